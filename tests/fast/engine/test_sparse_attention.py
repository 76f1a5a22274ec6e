"""Sparse MLA equals transformers, selects the same keys, and reads no others."""

import base64
import json
import random
from dataclasses import replace

import numpy as np
import pytest
from tiny_models import load_reference, logprobs, make_model

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.engine.cache.cache_size import cache_size, kv_bytes_per_token
from megatron_rollout.model.hf_config import architecture_from_config
from megatron_rollout.types import GenerationRequest, SamplingParams

TOP_K = 8
TEXT = tuple(random.Random(0).choices(range(120), k=100))
GLM_5_2 = dict(
    model_type="glm_moe_dsa", num_hidden_layers=78, hidden_size=6144, num_attention_heads=64, vocab_size=154880,
    index_topk_freq=4, index_skip_topk_offset=3, indexer_rope_interleave=True, index_topk_pattern=None,
    rope_interleave=True, scoring_func="sigmoid", topk_method="noaux_tc", index_share_for_mtp_iteration=True,
    layer_types=["deepseek_sparse_attention"] * 78,
)  # fmt: skip


def _selections(model, ids):
    """Return transformers' selected positions [tokens, layers, top-k], ascending and padded with -1."""
    import torch

    found = {}
    indexers = [layer.self_attn.indexer for layer in model.model.layers]
    hooks = [one.register_forward_hook(lambda one, _, out: found.update({one: out[0]})) for one in indexers if one]
    with torch.no_grad():
        model(torch.tensor([ids]))
    for hook in hooks:
        hook.remove()
    layers = []
    for one in indexers:
        # Newer releases pad with -1, and older ones with future positions.
        layers.append(found[one].masked_fill(found[one] < 0, len(ids)).sort().values if one else layers[-1])
    selected = torch.stack(layers, 1)
    return selected.masked_fill(selected > torch.arange(len(ids))[:, None, None], -1)


def _generate_and_compare(engine, checkpoint, leads):
    """Generate with chunked prefill, a prefix hit, a preemption and prompt logprobs, at up to 12 times the top-k."""
    from megatron_ranks import drain

    for number, prompt in enumerate((TEXT[:70], TEXT[:85], TEXT[97:])):
        sampling = SamplingParams(max_new_tokens=12, seed=number, prompt_logprobs=number == 0)
        engine.add(GenerationRequest(str(number), prompt, sampling))
    for _ in range(7):
        assert not engine.step().finished
    engine.retract()
    outputs = drain(engine)
    assert len(outputs) == 3
    if not leads:
        return
    assert outputs["1"].cached_tokens >= 64
    model = load_reference(checkpoint)
    assert outputs["0"].prompt_logprobs[1:] == pytest.approx(logprobs(model, TEXT[:1], TEXT[1:70]), abs=1e-4)
    for output in outputs.values():
        assert output.logprobs == pytest.approx(logprobs(model, output.prompt_ids, output.output_ids), abs=1e-4)
        assert (
            output.indexer_topk == _selections(model, [*output.prompt_ids, *output.output_ids][:-1]).numpy().tobytes()
        )


def _before_and_after_refit(rank, world, first, second, options):
    """Each of `first` and `second` is a checkpoint to load, and one with the same weights for transformers."""
    from unittest.mock import patch

    from fp8_support import send
    from megatron_ranks import build_rank

    from megatron_rollout.model.layers import sparse_mla

    # After the refit, the longer prompt would otherwise count as the next turn of the shorter one, and go first.
    sizes = dict(max_tokens=37, max_requests=4, max_hold_steps=0)
    ours = build_rank(str(first[0]), return_indexer_topk=True, **sizes, **options)
    _generate_and_compare(ours.engine, first[1], rank == 0)
    send(ours, second[0])
    with patch.object(sparse_mla, "MOST_ELEMENTS", 3000):  # This cuts all work into pieces, as at real sizes.
        _generate_and_compare(ours.engine, second[1], rank == 0)
    return [name for name, weight in ours.model.named_parameters() if weight.element_size() == 1]


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("family", "ranks", "options"),
    [
        ("deepseek_v32", "one_rank", {}),
        ("glm_moe_dsa", "one_rank", dict(async_scheduling=True)),
        pytest.param("deepseek_v32", "two_ranks", dict(tp=2), marks=pytest.mark.e2e),
        pytest.param("glm_moe_dsa", "two_ranks", dict(tp=2, sequence_parallel=True), marks=pytest.mark.e2e),
        pytest.param("glm_moe_dsa", "two_ranks", dict(pp=2), marks=pytest.mark.e2e),
        pytest.param("glm_moe_dsa", "two_ranks", dict(tp=2, attention_dp=2), marks=pytest.mark.e2e),
    ],
)
def test_logprobs_and_selections_match_transformers(request, checkpoints, tmp_path, family, ranks, options):
    first, second = checkpoints[family], make_model(family, tmp_path, seed=1)
    request.getfixturevalue(ranks).run(_before_and_after_refit, (first, first), (second, second), options)


@pytest.mark.e2e
def test_fp8_checkpoints_and_updates_match_transformers(one_rank, tmp_path):
    from fp8_support import MODELS, make_checkpoints

    made = [
        make_checkpoints(
            "deepseek_v32", tmp_path / str(seed), seed, MODELS["glm4_moe_lite"] | dict(n_group=1, topk_group=1)
        )
        for seed in (0, 1)
    ]
    pairs = [(path / "fp8", path / "plain") for path in made]
    (in_fp8,) = one_rank.run(_before_and_after_refit, *pairs, dict(fp8_weights="keep"))
    assert "decoder.layers.1.self_attention.indexer.wq_b.weight" in in_fp8


def _fp8_cache_errors(rank, world, checkpoint):
    from engine_scenarios import run_alone
    from megatron_ranks import build_rank

    engine = build_rank(checkpoint, kv_cache_dtype="fp8_e4m3").engine
    output = run_alone(engine, GenerationRequest("r", TEXT[:60], SamplingParams(max_new_tokens=30)))
    return np.abs(np.subtract(output.logprobs, logprobs(load_reference(checkpoint), TEXT[:60], output.output_ids)))


@pytest.mark.e2e
def test_an_fp8_cache_stays_near_transformers(one_rank, tmp_path):
    """With one layer, rounded latents cannot change a selection."""
    (errors,) = one_rank.run(_fp8_cache_errors, str(make_model("deepseek_v32", tmp_path, layers=1)))
    assert 1e-4 < np.median(errors) < 0.1


def _bytes_per_step(rank, world, checkpoint, lengths):
    """Return the bytes that torch's operators read in a decode step at each length: in the indexer, and elsewhere."""
    import torch
    from megatron_ranks import build_rank
    from torch.utils._python_dispatch import TorchDispatchMode
    from torch.utils._pytree import tree_leaves

    class Reads(TorchDispatchMode):
        total = 0

        def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
            out = operator(*args, **kwargs or {})
            name = operator.overloadpacket.__name__
            if name in ("index", "index_select", "embedding"):  # A gather reads as much of its source as it returns.
                args = out, args[1:]
            elif name in ("index_put_", "_index_put_impl_"):
                args = args[1:]
            if not operator.is_view:
                self.total += sum(x.nbytes for x in tree_leaves(args) if torch.is_tensor(x))
            return out

    engine = build_rank(checkpoint, max_sequence_length=512).engine
    layers, found = engine.runner.forward.attention_layers, []
    originals = {number: (attention, attention.select) for number, attention in layers.items()}

    def counted(function, reads):
        def run(*args):
            with reads:
                return function(*args)

        return run

    for length in lengths:
        for number, (attention, select) in originals.items():
            layers[number], attention.select = attention, select
        engine.add(GenerationRequest("r", (TEXT * 5)[:length], SamplingParams(max_new_tokens=2)))
        engine.step()
        whole, indexer = Reads(), Reads()
        for number, (attention, select) in originals.items():
            layers[number], attention.select = counted(attention, whole), counted(select, indexer)
        assert engine.step().finished
        found.append((indexer.total, whole.total - indexer.total))
    return found


def test_decode_reads_no_more_beyond_the_top_k(one_rank, checkpoints):
    (found,) = one_rank.run(_bytes_per_step, str(checkpoints["glm_moe_dsa"]), [TOP_K, 8 * TOP_K, 60 * TOP_K])
    indexer, others = zip(*found, strict=True)
    assert others[0] == others[1] == others[2] > 0
    assert indexer[0] < indexer[1] < indexer[2]


def _drafts(rank, world, directory):
    from drafts import ModelWithHead, speculative_lives

    checkpoint = str(ModelWithHead("deepseek_v32", directory).path)
    return speculative_lives(checkpoint, [0], dict(speculative_algorithm="mtp", max_tokens=100), count=12)


@pytest.mark.e2e
def test_mtp_drafts_change_neither_tokens_nor_selections(one_rank, tmp_path):
    (seen,) = one_rank.run(_drafts, tmp_path)
    assert seen["prefix hit"] and seen["abort"]


def _replies(rank, world, checkpoint, calls):
    import httpx
    from megatron_ranks import build_rank, end, start_loop

    from megatron_rollout.distributed.ports import FrontendSettings, bind_socket
    from megatron_rollout.http.app import build_app, serve
    from megatron_rollout.http.leader import LeaderClient

    loop = start_loop(build_rank(checkpoint, return_indexer_topk=True))
    server = serve(build_app(LeaderClient(loop), FrontendSettings()), bind_socket("127.0.0.1"))
    try:
        return [httpx.post(f"{server.url}/generate", json=call, timeout=120, trust_env=False).json() for call in calls]
    finally:
        server.stop(120)
        end(loop)


@pytest.mark.e2e
def test_a_server_returns_the_selections_as_miles_reads_them(one_rank, checkpoints):
    checkpoint, call = checkpoints["glm_moe_dsa"], {"input_ids": TEXT[:40], "sampling_params": {"max_new_tokens": 4}}
    calls = [call | {"return_indexer_topk": value} for value in (True, None, False)]  # A router may drop the field.
    ((*recorded, declined),) = one_rank.run(_replies, str(checkpoint), calls)
    assert "indexer_topk" not in declined["meta_info"]
    for reply in recorded:
        meta, ids = reply["meta_info"], [*TEXT[:40], *reply["output_ids"]][:-1]
        selected = np.frombuffer(base64.b64decode(meta["indexer_topk"]), np.int32)
        selected = selected.reshape(len(ids), meta["indexer_topk_num_layers"], -1)
        assert np.array_equal(selected, _selections(load_reference(checkpoint), ids))


def test_the_memory_estimate_counts_the_indexers_and_the_record():
    model = architecture_from_config(GLM_5_2)
    assert [layer for layer in range(78) if model.indexer_of(layer)] == [0, 1, *range(2, 78, 4)]
    assert kv_bytes_per_token(model, tp=8) == 2 * (78 * 576 + 21 * 128)
    assert kv_bytes_per_token(model, mtp=True) == 2 * (79 * 576 + 22 * 128)
    assert kv_bytes_per_token(model, dtype="fp8_e4m3") == 78 * (576 + 8) + 2 * 21 * 128
    config = EngineConfig(max_tokens=8192)
    lost = cache_size(model, config).blocks - cache_size(model, replace(config, return_indexer_topk=True)).blocks
    assert lost == pytest.approx(8192 * 78 * 2048 * 4 / (64 * kv_bytes_per_token(model)), abs=1)


def test_a_record_that_the_host_cannot_hold_is_rejected():
    from megatron_rollout.engine.routed_experts import RoutedExperts

    with pytest.raises(ValueError, match="GB of host memory .* lower --rollout-kv-cache-gb"):
        RoutedExperts.of_selected_keys(10**8, architecture_from_config(GLM_5_2), EngineConfig())


def test_a_config_class_that_a_framework_registers_is_not_used(monkeypatch):
    import transformers

    monkeypatch.setitem(transformers.CONFIG_MAPPING._extra_content, "deepseek_v32", transformers.DeepseekV3Config)
    sizes = dict(num_hidden_layers=61, hidden_size=7168, num_attention_heads=128, vocab_size=129280)
    assert architecture_from_config(sizes | {"model_type": "deepseek_v32"}).indexer.top_k == 2048


def test_pipeline_stages_begin_with_an_indexer():
    model = architecture_from_config(GLM_5_2)
    assert [list(map(len, model.stages(pp))) for pp in (2, 4)] == [[38, 40], [18, 20, 20, 20]]
    for pp in range(1, 17):
        model.check_parallel(tp=8, pp=pp)
    with pytest.raises(ValueError, match="size 26 separates layers that share an indexer"):
        model.check_parallel(tp=8, pp=26)


@pytest.mark.parametrize(
    ("family", "change"),
    [
        ("glm_moe_dsa", {"indexer_rope_interleave": False}),
        ("glm_moe_dsa", {"indexer_types": ["shared", "full", "full", "full"]}),
        ("glm_moe_dsa", {"index_head_dim": 4, "index_topk": 0, "index_kpool": 4}),
        ("deepseek_v32", {"indexer_rope_interleave": True, "index_topk_freq": 4}),
        ("deepseek_v3", {"index_topk": 2048}),
    ],
)
def test_other_indexers_are_rejected_by_name(checkpoints, family, change):
    with pytest.raises(ValueError) as error:
        architecture_from_config(json.loads((checkpoints[family] / "config.json").read_text()) | change)
    assert all(key in str(error.value) for key in change)
