"""The MoE routing that the engine returns for routing replay matches transformers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from dist_utils import RankPool


def _routing_case(rank: int, world: int, checkpoint: str, tp: int, pp: int, sp: bool) -> dict[str, Any]:
    """Return for each sample whether its routed experts match those of transformers."""
    import torch
    from megatron_ranks import build_rank, drain
    from tiny_models import load_reference, random_prompts

    from megatron_rollout.types import GenerationRequest, SamplingParams

    options = dict(block_size_tokens=16, kv_cache_management_mode="recompute", enable_prefix_caching=True)
    engine = build_rank(checkpoint, tp=tp, pp=pp, sequence_parallel=sp, return_routed_experts=True, **options).engine
    prompts = [*random_prompts(10), list(range(40)), list(range(40))]  # The last two share KV blocks.

    def add(name: str, prompt: list[int], **sampling: Any) -> None:
        engine.add(GenerationRequest(name, tuple(prompt), SamplingParams(temperature=0, **sampling)))

    for i, prompt in enumerate(prompts):
        add(str(i), prompt, max_new_tokens=4 + 2 * i)  # Some requests allocate blocks while others free theirs.
    outputs = drain(engine)
    ends = outputs["9"].output_ids[6]
    add("stopped", prompts[9], max_new_tokens=20, stop_token_ids=(ends,))
    add("suspended", prompts[10], max_new_tokens=20)
    add("aborted", prompts[3], max_new_tokens=60)
    for _ in range(10):
        outputs |= {output.request_id: output for output in engine.step().finished}
    engine.suspend()
    engine.resume()
    engine.step()
    outputs["aborted"] = engine.abort(["aborted"])[0]
    add("unborn", prompts[0])
    result: dict[str, Any] = {"unborn": engine.abort(["unborn"])[0].routed_experts is None}
    outputs |= drain(engine)

    if rank:
        return {"has nothing": engine._routing is None and not any(one.routed_experts for one in outputs.values())}
    assert engine._routing._table.shape[2] == len(engine.architecture.experts.layers)
    model = load_reference(checkpoint)
    config = model.config
    for name, output in outputs.items():
        ids = [*output.prompt_ids, *output.output_ids][:-1]
        noted = torch.frombuffer(bytearray(output.routed_experts), dtype=torch.int32)
        noted = noted.view(len(ids), config.num_hidden_layers, config.num_experts_per_tok).long()
        with torch.no_grad():
            logits = model(torch.tensor([ids]), output_router_logits=True).router_logits
        dense = config.num_hidden_layers - len(logits)
        chosen = torch.stack([x.topk(config.num_experts_per_tok).indices for x in logits], 1)
        same = torch.equal(noted[:, dense:].sort().values, chosen.sort().values)
        result[name] = same and not noted[:, :dense].any()
    return result


@pytest.mark.parametrize(
    ("family", "tp", "pp", "sp"),
    # In the last case, one pipeline stage has only dense layers.
    [("qwen3_moe", 1, 1, False), ("qwen3_moe", 2, 1, True), ("qwen2_moe", 1, 2, False)],
)
def test_outputs_include_the_moe_routing(
    one_rank: RankPool, two_ranks: RankPool, checkpoints: dict[str, Path], family: str, tp: int, pp: int, sp: bool
) -> None:
    pool = one_rank if tp * pp == 1 else two_ranks
    result, *followers = pool.run(_routing_case, str(checkpoints[family]), tp, pp, sp)
    assert len(result) == 16 and all(result.values()), result
    assert all(follower["has nothing"] for follower in followers)


def test_arrays_from_the_buffer_of_routed_experts_stay_valid():
    import numpy as np
    import torch

    from megatron_rollout.engine.routed_experts import Int32Bytes, _Page

    values = np.arange(100, dtype=np.uint8)
    kept = Int32Bytes([_Page(values)], len(values))
    array = np.frombuffer(Int32Bytes([_Page(values)], len(values)), np.int32)
    tensor = torch.frombuffer(kept, dtype=torch.int32)
    _reusing_freed_memory = [np.full(len(values), -1, np.int32) for _ in range(20)]
    assert array.tolist() == tensor.tolist() == values.tolist()


def test_any_part_of_a_reply_has_zeros_for_the_layers_that_are_not_stored():
    import pickle
    import random

    import numpy as np

    from megatron_rollout.engine.routed_experts import Int32Bytes, _Page

    rng, is_stored = random.Random(0), [False, True, False, True, True]
    whole = np.random.default_rng(0).integers(1, 256, (12, 5, 3)) * np.array(is_stored)[:, None]
    pages = [_Page(block.astype(np.uint8).ravel()) for block in np.split(whole[:, is_stored], 3)]
    found, expected = Int32Bytes(pages, 11 * 3 * 3, is_stored, 3), whole[:11].astype(np.int32).tobytes()
    assert len(found) == len(expected) and bytes(found) == pickle.loads(pickle.dumps(found)) == expected
    for _ in range(200):
        part = slice(rng.randrange(len(expected) + 9), rng.randrange(len(expected) + 9))
        assert found[part] == expected[part]
