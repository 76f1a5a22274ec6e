"""With --true-on-policy, training and rollout logprobs are bitwise equal, whatever the layouts and batches."""

from __future__ import annotations

import functools
import json
import math
import os
import random
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

import pytest
import tiny_models
import torch
import value_model_support
from dist_utils import RankPool
from megatron_ranks import build_rank, drain
from true_on_policy import use_interpreter

from megatron_rollout.types import GenerationRequest, SamplingParams

SUPPORT = Path(__file__).parents[1] / "support"
TEMPERATURE = 0.7
CUTS = ({"micro_batch_size": 3}, {"micro_batch_size": 2, "qkv_format": "bshd"})
SHAPES = {
    "qwen3": {"num_key_value_heads": 8},
    "qwen3_moe": {"num_key_value_heads": 4},
    "qwen3_next": {"linear_num_key_heads": 4, "num_key_value_heads": 2},
    "glm4_moe": {"n_group": 1, "topk_group": 1},
}


@pytest.fixture(scope="module")
def run():
    """Run a function in Triton's interpreter on the ranks of a layout such as `tp2-sp-pp2`."""
    with ExitStack() as stack:

        @functools.cache
        def pool(world):
            return stack.enter_context(RankPool(world))

        def run(layout, function, *arguments):
            words = layout.split("-")
            sizes = {"tp": 1, "pp": 1} | {word[:2]: int(word[2:]) for word in words if word != "sp"}
            sizes["sequence_parallel"] = "sp" in words
            return pool(sizes["tp"] * sizes["pp"] * sizes.get("cp", 1)).run(_interpreted, function, sizes, *arguments)

        yield run


def _interpreted(rank, world, function, *arguments):
    if "TRITON_INTERPRET" not in os.environ:
        use_interpreter()
    from megatron_rollout.kernels.exact import attention

    attention.SPLIT = 64  # Short prompts then have several splits.
    return function(*arguments)


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory):
    @functools.cache
    def make(family):
        directory = tmp_path_factory.mktemp(family)
        return str(tiny_models.make_model(family, directory, num_attention_heads=8, **SHAPES.get(family, {})))

    return make


def _check_kernels(layout, seed):
    import exact_kernels

    new = exact_kernels.Numbers(seed, "cpu", torch.float32)
    exact_kernels.attention.SPLIT = 128
    exact_kernels.check_products(new, 72, 24, 8 * 72)
    exact_kernels.check_experts(new, 20, 8, 32, 16)
    exact_kernels.check_attention(new, 270, 16)
    exact_kernels.check_attention(new, 270, 200)  # Such a head has two programs, and is padded.
    exact_kernels.check_logprobs(new, 5000)


@pytest.mark.interpreter
def test_kernels_depend_neither_on_the_batch_nor_on_the_shards(run):
    run("tp1", _check_kernels, 0)


def _generate(layout, path, seed, exact):
    """Requests join a running batch. The long prompts are chunked, share a cached block, and decode with two splits."""
    rng = random.Random(seed)
    drafts = {"speculative_algorithm": "ngram", "speculative_adaptive": False} if seed % 2 else {}
    options = dict(block_size_tokens=64, max_tokens=48, max_requests=8, async_scheduling=True, true_on_policy=exact)
    engine = build_rank(path, **layout, **options, **drafts).engine
    text, outputs = rng.choices(range(120), k=rng.randint(66, 70)), {}
    for number, prompt in enumerate((text, text[: rng.randint(1, 9)], [*text[:64], 5])):
        sampling = SamplingParams(temperature=TEMPERATURE, max_new_tokens=3, seed=number)
        engine.add(GenerationRequest(str(number), tuple(prompt), sampling))
        outputs |= {output.request_id: output for output in engine.step().finished}
    outputs |= drain(engine)
    assert outputs["2"].cached_tokens == 64
    return [(list(o.prompt_ids), list(o.output_ids), list(o.logprobs)) for _, o in sorted(outputs.items())]


def _score(layout, path, samples, cut, exact):
    trainer = value_model_support.build(path, "actor", true_on_policy=exact, temperature=TEMPERATURE, **layout, **cut)
    shard = {"tokens": [p + o for p, o, _ in samples], "response_lengths": [len(o) for _, o, _ in samples]}
    return [row.tolist() for row in trainer.logprobs(shard)]


def _slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.interpreter
@pytest.mark.parametrize(
    ("family", "server", "trainer", "seed"),
    [
        ("qwen3", "tp1", "tp2-sp", 0),
        ("qwen2_moe", "tp2", "pp2", 3),
        _slow("qwen3", "tp1", "cp2", 0),
        _slow("qwen3_moe", "tp1", "tp2-sp-cp2", 0),
        _slow("qwen3", "tp1", "cp4", 1),
        _slow("qwen3", "tp8", "tp2-sp-pp2", 2),
        _slow("qwen3_moe", "tp2-sp-pp2", "tp4", 4),
        _slow("glm4_moe", "tp4", "tp1", 1),
        _slow("glm4-yarn", "tp1", "tp2", 6),
        _slow("llama-llama3", "pp2", "tp1", 5),
        _slow("qwen3_5_text", "tp1", "tp2-sp", 1),
        _slow("qwen3_5_moe_text", "tp2-sp", "pp2", 2),
        _slow("qwen3_next", "tp4", "tp1", 3),
    ],
)
def test_training_and_rollout_logprobs_are_bitwise_equal(run, checkpoint, family, server, trainer, seed):
    """Odd seeds verify drafts, and every other pair of seeds trains on padded instead of packed sequences."""
    path = checkpoint(family)
    samples = run(server, _generate, path, seed, True)[0]
    assert run(trainer, _score, path, samples, CUTS[seed // 2 % 2], True)[0] == [logprobs for *_, logprobs in samples]
    reference = tiny_models.load_reference(path)
    for prompt, output, logprobs in samples:
        assert logprobs == pytest.approx(tiny_models.logprobs(reference, prompt, output, TEMPERATURE), abs=2e-4)


def _with_mtp_and_preemption(layout, path):
    options = dict(speculative_algorithm="mtp", speculative_adaptive=False, max_requests=2, true_on_policy=True)
    engine = build_rank(path, **options).engine
    for number in range(2):
        sampling = SamplingParams(temperature=TEMPERATURE, max_new_tokens=6, seed=number)
        engine.add(GenerationRequest(str(number), tuple(range(1 + number, 63)), sampling))
    engine.step()
    engine.step()
    engine.retract()
    outputs = drain(engine).values()
    assert engine.counters.drafts.proposed and len(outputs) == 2
    return [(list(o.prompt_ids), list(o.output_ids), list(o.logprobs)) for o in outputs]


@pytest.mark.interpreter
@pytest.mark.slow
@pytest.mark.parametrize("family", ["mimo", "qwen3_5_text"])
def test_mtp_drafts_and_preemption_change_no_bit(run, tmp_path, family):
    from drafts import ModelWithHead

    path = str(ModelWithHead(family, tmp_path).path)
    samples = run("tp1", _with_mtp_and_preemption, path)[0]
    assert run("tp1", _score, path, samples, CUTS[0], True)[0] == [logprobs for *_, logprobs in samples]


@pytest.mark.interpreter
def test_without_the_option_they_differ_by_rounding(run, checkpoint):
    samples = run("tp1", _generate, checkpoint("qwen3"), 0, False)[0]
    trained = run("tp1", _score, checkpoint("qwen3"), samples, CUTS[0], False)[0]
    assert 0 < (torch.tensor(trained) - torch.tensor([logprobs for *_, logprobs in samples])).abs().max() < 2e-4


def _gradient_error(layout, path):
    found = []
    for exact in (True, False):
        trainer = value_model_support.build(path, "actor", true_on_policy=exact, micro_batch_size=4, **layout)
        trainer.forward_backward(value_model_support.batch(8))
        found.append(value_model_support.gradients(trainer))
    return value_model_support.relative(*found)


@pytest.mark.interpreter
@pytest.mark.parametrize(
    ("family", "layout"),
    [("qwen2_moe", "tp2-sp"), _slow("qwen3-tied", "pp2"), _slow("qwen3", "cp2"), _slow("qwen3_next", "tp2-sp")],
)
def test_the_option_changes_gradients_only_by_rounding(run, checkpoint, family, layout):
    assert max(run(layout, _gradient_error, checkpoint(family))) < 1e-4


def _gradients_around_a_step(layout, path):
    """Return each parameter's gradient before and after a step. On every rank but the first, all have been changed."""
    trainer = value_model_support.build(path, "actor", true_on_policy=True, micro_batch_size=4, **layout)
    trainer.forward_backward(value_model_support.batch(4))
    parameters = dict(trainer.model.named_parameters())
    for parameter in parameters.values():
        parameter.main_grad += trainer.groups.tp.rank()
    before = {name: parameter.main_grad.tolist() for name, parameter in parameters.items()}
    with mock.patch.object(trainer.optimizer, "step", return_value=(True, 1.0, 0)):  # It would clip them.
        trainer.step()
    return before, {name: parameter.main_grad.tolist() for name, parameter in parameters.items()}


@pytest.mark.interpreter
@pytest.mark.slow
def test_replicated_weights_get_the_first_ranks_gradient_and_shards_keep_theirs(run, checkpoint):
    (of_first_rank, _), (before, after) = run("tp2", _gradients_around_a_step, checkpoint("qwen3_next"))
    replicated = {name for name in after if any(word in name for word in ("norm", "router", "shared_gate"))}
    assert replicated and replicated < after.keys()
    assert [name for name in after if after[name] != (of_first_rank if name in replicated else before)[name]] == []


def _check_guards(layout, path):
    from megatron_rollout.config.flags import ConfigError
    from megatron_rollout.model.build import make_invariant
    from megatron_rollout.model.exact.agreement import require_same_bits
    from megatron_rollout.model.exact.probe import fingerprint

    trainer = value_model_support.build(path, "actor", micro_batch_size=4)
    model, mlp = trainer.model, trainer.model.decoder.layers[0].mlp
    mlp.extra = torch.nn.Linear(1, 1)
    with pytest.raises(ConfigError, match=r"the class torch.nn.modules.linear.Linear of layer 1 mlp.extra"):
        make_invariant(model)
    del mlp.extra
    mlp.extra = torch.nn.Parameter(torch.ones(1))
    with pytest.raises(ConfigError, match=r"the parameters mlp.extra of layer 1"):
        make_invariant(model)
    del mlp.extra
    model.rotary_pos_emb.inv_freq *= 2
    with pytest.raises(ConfigError, match="--rotary-base"):
        make_invariant(model)
    model.rotary_pos_emb.inv_freq /= 2

    mlp.activation_func = mlp.config.activation_func = torch.tanh  # No list of classes or parameters shows this.
    make_invariant(model)
    with pytest.raises(RuntimeError, match=r"layer . differs from that of --hf-checkpoint"):
        trainer.forward_backward(value_model_support.batch(4))

    ours, other = fingerprint(trainer.architecture, torch.float32), fingerprint(trainer.architecture, torch.float16)
    require_same_bits("one", ours, "another", ours | {"GPU": "H100"})
    with pytest.raises(RuntimeError, match="dtype float32 against float16; GPU none against B200"):
        require_same_bits("one", ours, "another", other | {"GPU": "B200"})


@pytest.mark.interpreter
def test_a_trainer_that_would_compute_something_else_is_stopped(run, checkpoint):
    run("tp1", _check_guards, checkpoint("qwen3"))


def _check_power(layout, hidden):
    """Plant another order of sums in one tile at a time. That changes about 2 in 10,000 results in bfloat16."""
    from triton.runtime.interpreter import InterpreterBuilder, TensorHandle

    from megatron_rollout.model.architecture import Architecture, MoEConfig
    from megatron_rollout.model.exact.probe import fingerprint
    from megatron_rollout.model.families import ExpertNames

    experts = MoEConfig(frozenset(), 8, 2, 64, 0, True, False, 1.0, None, ExpertNames()) if hidden == 64 else None
    a = Architecture(1, hidden, 6144, 32, 4, 128, 151936, 4096, 1e-6, 1e6, False, False, True, experts=experts)
    fingerprint(a, torch.bfloat16)
    dot = InterpreterBuilder.create_dot

    def in_halves(self, is_faulty, left, right, total, *rest):
        if not is_faulty(left.data.shape, right.data.shape):
            return dot(self, left, right, total, *rest)
        for half in (slice(0, None, 2), slice(1, None, 2)):
            halves = TensorHandle(left.data[:, half], left.dtype), TensorHandle(right.data[half], right.dtype)
            total = dot(self, *halves, total, *rest)
        return total

    products = "plain products, gated products, sliced products" + ", expert products" * bool(experts)
    for names, is_faulty in ((products, lambda _, right: right[1] == 16), ("attention", lambda left, _: left[0] == 64)):
        with (
            mock.patch.object(InterpreterBuilder, "create_dot", functools.partialmethod(in_halves, is_faulty)),
            pytest.raises(RuntimeError, match=f"depends on its batch in {names}"),
        ):
            fingerprint(a, torch.bfloat16)


@pytest.mark.interpreter
@pytest.mark.parametrize("hidden", [64, _slow(1024), _slow(2560)])
def test_the_start_up_check_notices_another_order_of_sums(run, hidden):
    run("tp1", _check_power, hidden)


@functools.cache
def _compiled(model):
    ended = subprocess.run([sys.executable, SUPPORT / "exact_compiled.py", "90", model], capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr[-3000:]
    return json.loads(ended.stdout.splitlines()[-1])


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_kernels_compile_for_hopper_with_one_order_of_sums():
    """Three batch sizes and two TP sizes share each kernel that reduces floats, and one tensor core instruction."""
    binaries = _compiled("mixture")
    assert [len(binaries[name]) for name in ("_add_norm", "_rotate", "_attend", "_choose")] == [1, 1, 2, 1]
    for name in ("_product", "_expert_product", "_attend"):
        assert all(binary["products"] == ["wgmma.mma_async"] for binary in binaries[name])
    assert all(binary["shared_kb"] <= 227 for found in binaries.values() for binary in found)
    # A warp has whole rows in both tiles, and the same instructions for them.
    assert sorted(binary["layouts"] for binary in binaries["_attend"]) == [
        [[warps, 1, 16, 64, 16], [warps, 1, 16, 128, 16]] for warps in (4, 8)
    ]


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_kernels_for_hopper_do_not_spill_and_load_ahead():
    binaries = _compiled("qwen3-4b")
    for binary in binaries["_attend"] + binaries["_product"]:
        assert binary["spilled"] == 0 and min(binary["loads_in_flight"]) >= 2
        assert not binary["serialized"]
    assert all(len(binary["loads_in_flight"]) == 1 for binary in binaries["_product"]), "one loop covers all slices"


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("model", ["qwen3.5-4b", "qwen3.5-35b-a3b"])
def test_recurrent_kernels_for_hopper_add_only_pairs_and_all_kernels_fit(model):
    """Each of four TP sizes has its own recurrent kernels, and all share the other kernels that reduce floats."""
    binaries = _compiled(model)
    for name in ("_token_scalars", "_delta_decode", "_delta_prefill", "_gated_norm"):
        assert [binary["terms_of_sums"] for binary in binaries[name]] == [[2]] * 4
    assert [binary["terms_of_sums"] for binary in binaries["_convolve"]] == [[]] * 4
    assert [len(binaries[name]) for name in ("_add_norm", "_rotate", "_attend")] == [1, 1, 2]
    assert all(binary["shared_kb"] <= 227 for found in binaries.values() for binary in found)
    assert not any(binary["serialized"] for binary in binaries["_attend"])
    assert sorted(binary["layouts"] for binary in binaries["_attend"]) == [
        [[warps, 1, 16, 64, 16], [warps, 1, 16, 128, 16]] for warps in (4, 8)
    ]
    for binary in binaries["_delta_decode"]:  # With sums in the compiler's order, it has 1,304 instructions.
        assert binary["registers"] <= 72 and binary["spilled"] == 0 and binary["instructions"] <= 1.05 * 1304


@pytest.mark.e2e
def test_slices_of_one_tile_compile_for_hopper():
    binaries = _compiled("short-slices")["_product"]
    assert [binary["products"] for binary in binaries] == [["wgmma.mma_async"]] * 2


@pytest.mark.parametrize("tp", [1, 2])
def test_products_of_qwen3_4b_fill_a_hopper_gpu(monkeypatch, tp):
    from megatron_rollout.kernels.exact import products

    launches = []

    def launch(x, weight, bias, out, activation, slices, tile):
        parts, tokens, width = out.shape
        launches.append((parts * math.ceil(width / tile[0]) * math.ceil(tokens / tile[1]), min(tile)))

    monkeypatch.delenv("TRITON_INTERPRET", raising=False)
    monkeypatch.setattr(products, "_launch", launch)
    monkeypatch.setattr(products, "tree_sum", len)
    monkeypatch.setattr(products, "multiprocessors", lambda device: 132)
    empty = functools.partial(torch.empty, dtype=torch.bfloat16, device="meta")
    for tokens in range(129, 513):
        products.product(empty(tokens, 2560), empty(6144 // tp, 2560))
        products.product(empty(tokens, 2560), empty(2 * 9728 // tp, 2560), activation="swiglu")
        products.product(empty(tokens, 2560), empty(151936 // tp, 2560))
        for length in (4096 // tp, 9728 // tp):
            products.sliced_product(empty(tokens, length), empty(2560, length), 8 // tp)
    programs, sides = zip(*launches, strict=True)
    assert len(launches) == 5 * 384 and min(programs) >= 120 and min(sides) >= 64
