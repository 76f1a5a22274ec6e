"""At the real shapes, every kernel is known after the warm-up, and compiles for each GPU within its shared memory.

The simulated GPU computes only shapes here.
"""

import functools
import runpy
from contextlib import ExitStack
from pathlib import Path

import on_simulated_gpu
import pytest

BENCHMARKS = Path(__file__).parents[3] / "benchmarks"
TENSOR_MEMORY_COLUMNS = 512
ONE_LAYER = dict(num_hidden_layers=1)
BOTH_WINDOWS = dict(num_hidden_layers=2, layer_types=["sliding_attention", "full_attention"])
#: Nemotron 3 Super's layers, and a dense one.
SUPER = dict(
    hybrid_override_pattern="ME*-", hidden_size=4096, mamba_num_heads=128, n_routed_experts=512, num_experts_per_tok=22,
    moe_intermediate_size=2688, moe_shared_expert_intermediate_size=5376,
)  # fmt: skip
#: The shapes of published models in benchmarks/shapes.py, each cut to one layer of every kind.
MODELS = {
    **dict.fromkeys(("smollm2", "0.5b", "1.5b", "8b", "qwen3-4b", "qwen3-4b-rank-of-2", "qwen3-4b-fp8"), ONE_LAYER),
    **dict.fromkeys(("30b-a3b", "30b-a3b-rank-of-8", "30b-a3b-fp8"), ONE_LAYER),
    "moonlight": dict(num_hidden_layers=2),
    "sparse": dict(num_hidden_layers=2),
    "qwen3.5-4b": dict(num_hidden_layers=2, full_attention_interval=2),
    "nemotron-3-nano": dict(hybrid_override_pattern="ME*"),
    "nemotron-5-layers": SUPER,
    "gpt-oss-20b": BOTH_WINDOWS,
    "gemma-4-26b-a4b": BOTH_WINDOWS,
}
OPTIONS = {
    "defaults": {},
    "drafts-fp8-cache": dict(speculative_algorithm="ngram", sampling_noise="gumbel", kv_cache_dtype="fp8_e4m3"),
    "no-prefill-graphs": dict(use_cuda_graphs_for_non_decode_steps=False),
}
CASES = [
    *((model, "defaults") for model in MODELS),
    *(
        (model, "drafts-fp8-cache")
        for model in ("qwen3-4b", "moonlight", "qwen3.5-4b", "gpt-oss-20b", "gemma-4-26b-a4b", "nemotron-3-nano")
    ),
    ("moonlight", "no-prefill-graphs"),
]
#: Numbers of requests, the length of their prompts, and their sampling parameters.
LOADS = (
    *((1, length, {}) for length in (1, 5, 40, 100, 150, 200, 333, 400, 700, 1500, 2100, 3000, 4100, 6000, 9000)),
    (7, 333, {}),
    (100, 4, dict(top_p=0.9)),
    (1024, 4, {}),
)


def _start(model, options, directory):
    from megatron_ranks import use_layout

    from megatron_rollout.config.engine import EngineConfig
    from megatron_rollout.rank.rollout_rank import RolloutRank
    from megatron_rollout.types import RolloutSpec

    shapes = runpy.run_path(BENCHMARKS / "shapes.py")
    shapes["SHAPES"][model] |= MODELS[model]
    use_layout()
    if model == "sparse":  # Its default is the torch path.
        options = options | dict(attention_backend="triton")
    config = EngineConfig(max_sequence_length=16384, max_requests=1024, buffer_size_gb=20, **options)
    engine = RolloutRank(RolloutSpec(str(shapes["write_config"](model, directory)), config, load_weights=False)).engine
    engine.resume()
    return engine


def _describe(kernel):
    names = kernel.source.fn.arg_names
    constants = {names[path[0]]: value for path, value in kernel.source.constants.items() if value is not None}
    return f"{kernel.name} {constants}"


def _serve(rank, world, model, options, directory):
    """Return the kernels that were first launched by requests."""
    from megatron_ranks import drain
    from simulated_cuda import kernels

    from megatron_rollout.types import GenerationRequest, SamplingParams

    engine = _start(model, options, directory)
    assert engine.runner.graphs
    ready = len(kernels.compiled)
    for load, (count, length, params) in enumerate(LOADS):
        for number in range(count):
            sampling = SamplingParams(max_new_tokens=2 + number % 3, ignore_eos=True, seed=number, **params)
            engine.add(GenerationRequest(f"{load}-{number}", (1 + load, 1 + number, *[1] * length)[:length], sampling))
        assert not any(output.error for output in drain(engine).values())
    return [_describe(kernel) for kernel in kernels.compiled[ready:]]


def _warm_up(rank, world, model, options, directory):
    assert _start(model, options, directory).runner.graphs


def _too_large(rank, world):
    """Compile the kernels that are new since the last call, and return those that do not fit."""
    import torch
    from simulated_cuda import kernels

    limit = torch.cuda.get_device_properties(0).shared_memory_per_block_optin
    found = []
    while kernels.compiled:
        kernel = kernels.compiled.pop()
        needs = kernel.resources()
        if needs["shared"] > limit or needs["tensor_memory"] > TENSOR_MEMORY_COLUMNS:
            found.append(f"{_describe(kernel)} needs {needs}")
    return found


@pytest.mark.e2e
def test_no_kernel_compiles_while_an_moe_model_serves(tmp_path):
    assert on_simulated_gpu.run_ranks(_serve, 1, "30b-a3b", {}, tmp_path, dry=True) == [[]]


@pytest.mark.slow
@pytest.mark.parametrize(("model", "options"), CASES)
def test_on_hopper_all_kernels_are_known_at_the_start_and_fit(tmp_path, model, options):
    with on_simulated_gpu.SimulatedRanks(1, dry=True) as pool:  # A new process knows no kernel of another model.
        (late,) = pool.run(_serve, model, OPTIONS[options], tmp_path)
        (too_large,) = pool.run(_too_large)
    assert (late, too_large) == ([], [])


@pytest.fixture(scope="module")
def pool_with():
    """Provide `pool_with(capability)`. Models share these processes, so that their common kernels compile once."""
    with ExitStack() as stack:
        yield functools.cache(
            lambda one: stack.enter_context(on_simulated_gpu.SimulatedRanks(1, capability=one, dry=True))
        )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("capability", "model", "options"),
    [
        (capability, model, options)
        for capability in (80, 89, 100)
        for model, options in CASES
        if options != "no-prefill-graphs" and (capability >= 89 or "fp8" not in model + options)
    ],
)
def test_the_kernels_fit_other_gpus(pool_with, tmp_path, capability, model, options):
    pool_with(capability).run(_warm_up, model, OPTIONS[options], tmp_path)
    assert pool_with(capability).run(_too_large) == [[]]
