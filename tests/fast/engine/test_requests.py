"""How the engine validates, queues and ends requests."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from dist_utils import RankPool


def _limits_case(rank: int, world: int, checkpoint: str) -> dict[str, Any]:
    from megatron_ranks import build_rank, drain

    from megatron_rollout.types import GenerationRequest, SamplingParams

    engine = build_rank(checkpoint).engine
    refused = {}
    for name, prompt in {"empty": (), "long": (1,) * 129, "unknown token": (1, 500)}.items():
        try:
            engine.check(GenerationRequest(name, prompt))
        except ValueError as error:
            refused[name] = str(error)
    try:
        engine.check(GenerationRequest("alternatives", (1,), SamplingParams(top_logprobs=1000)))
    except ValueError as error:
        refused["alternatives"] = str(error)
    engine.add(GenerationRequest("full", (1,) * 128, SamplingParams(max_new_tokens=9)))
    engine.add(GenerationRequest("none", (1, 2), SamplingParams(max_new_tokens=0)))
    outputs = drain(engine)
    return {
        "refused": refused,
        "full": (len(outputs["full"].output_ids), outputs["full"].finish_reason == "length"),
        "none": (outputs["none"].output_ids, outputs["none"].finish_reason),
    }


def test_limits_and_invalid_requests(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    (result,) = one_rank.run(_limits_case, str(checkpoints["qwen2"]))
    assert "empty" in result["refused"]["empty"]
    assert "129" in result["refused"]["long"] and "128" in result["refused"]["long"]
    assert "500" in result["refused"]["unknown token"] and "128" in result["refused"]["unknown token"]
    assert "1000" in result["refused"]["alternatives"] and "128" in result["refused"]["alternatives"]
    assert result["full"] == (1, True)
    assert result["none"] == ((), "length")


def _waiting_case(rank: int, world: int, checkpoint: str) -> list[str]:
    from megatron_ranks import build_rank

    from megatron_rollout.types import GenerationRequest, SamplingParams

    engine = build_rank(checkpoint, max_requests=16).engine
    long = SamplingParams(max_new_tokens=30, ignore_eos=True)
    for i in range(40):
        engine.add(GenerationRequest(f"long {i}", (1, 2), long))
    engine.step()
    engine.add(GenerationRequest("short", (1, 2), SamplingParams(max_new_tokens=2, ignore_eos=True)))
    ended: list[str] = []
    while engine.has_work:
        ended.extend(output.request_id for output in engine.step().finished)
    return ended


def test_a_short_request_does_not_wait_for_all_long_ones(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    (ended,) = one_rank.run(_waiting_case, str(checkpoints["qwen2"]))
    assert ended.index("short") == 16, "with the second batch of 16, which it leaves first"
    assert sorted(ended[:16]) == sorted(f"long {i}" for i in range(16)) and len(ended) == 41


def _suspended_scoring_case(rank: int, world: int, checkpoint: str) -> dict[str, Any]:
    import torch
    from megatron_ranks import build_rank, drain

    from megatron_rollout.types import GenerationRequest, SamplingParams

    engine = build_rank(checkpoint).engine

    def add() -> None:
        for length in (0, 2):
            sampling = SamplingParams(temperature=0, max_new_tokens=length, prompt_logprobs=True)
            engine.add(GenerationRequest(str(length), (3, 1, 4), sampling))

    def scores() -> list[Any]:
        outputs = drain(engine)
        return [outputs[key].prompt_logprobs for key in ("0", "2")]

    add()
    expected = scores()
    norm = engine.model.decoder.final_layernorm.weight
    kept = norm.detach().clone()
    engine.suspend()
    with torch.no_grad():
        norm.zero_()  # Simulate a partly applied weight update.
        engine.add(GenerationRequest("given up", (1, 2), SamplingParams(prompt_logprobs=True)))
        given_up = engine.abort(["given up"])[0].prompt_logprobs
        add()
        norm.copy_(kept)
    engine.resume()
    return {"same": scores() == expected, "given up": given_up}


def test_prompt_scoring_waits_until_the_engine_resumes(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    (result,) = one_rank.run(_suspended_scoring_case, str(checkpoints["llama"]))
    assert result == {"same": True, "given up": None}


def _ends(rank: int, world: int, directory: str) -> set[int | str | None]:
    import json

    from megatron_ranks import build_rank, drain

    from megatron_rollout.types import GenerationRequest, SamplingParams
    from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint

    for file in make_checkpoint(directory, characters="ab").glob("*config.json"):
        if file.name != "tokenizer_config.json":
            file.write_text(json.dumps(json.loads(file.read_text()) | {"eos_token_id": 7}))
    engine = build_rank(directory, max_sequence_length=48).engine
    for seed in range(16):
        engine.add(GenerationRequest(str(seed), (3, 4), SamplingParams(max_new_tokens=40, seed=seed)))
    return {output.matched_stop for output in drain(engine).values()}


def test_both_the_tokenizer_eos_and_the_config_eos_end_a_response(one_rank: RankPool, tmp_path: Path) -> None:
    assert one_rank.run(_ends, str(tmp_path)) == [{1, 7}]
