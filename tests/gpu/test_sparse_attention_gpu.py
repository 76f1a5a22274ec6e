"""The kernels of sparse MLA at real sizes, and in the engine with CUDA graphs."""

import pytest
import torch
from engine_scenarios import gpu_like_engine, live
from engine_support import add_all, finish, greedy, prompts
from sparse_support import check_kernels
from tiny_models import make_model


@pytest.mark.parametrize("heads", [32, 64])
def test_kernels_at_real_sizes(heads):
    sizes = dict(heads=heads, width=128, top_k=2048, rank=512, rope=64)
    check_kernels("cuda", torch.bfloat16, **sizes, positions=[5, 0, 2046, 2047, 2048, 70_000, 9000])


@pytest.mark.parametrize("family", ["deepseek_v32", "glm_moe_dsa"])
def test_requests_equal_the_torch_path_run_alone(world, tmp_path, family):
    checkpoint = str(make_model(family, tmp_path))
    reference = gpu_like_engine(checkpoint, 16, attention_backend="torch", async_scheduling=False)
    engine = gpu_like_engine(
        checkpoint, 9, attention_backend="triton", max_tokens=100, kv_cache_management_mode="offload"
    )
    seen = live(engine, reference, seed=0, tolerance=2e-4)
    assert seen["prefix hit"] and seen["abort"] and seen["sleep"]


@pytest.mark.real_gpu("real sizes")
@pytest.mark.parametrize("backend", ["triton", "flash"])
def test_graphs_in_bfloat16_agree_with_torch_in_bounded_memory(make_rank, backend):
    """Rounding changes a few selected keys, so only the mean error is bounded."""
    if backend == "flash":
        pytest.importorskip("sgl_kernel")
    texts, results = prompts(3, 8000, shortest=9000, longest=20_000), []
    for name in ("torch", backend):
        engine = make_rank("sparse", attention_backend=name, max_sequence_length=131_072, max_tokens=8192).engine
        add_all(engine, texts, greedy(32))
        torch.cuda.reset_peak_memory_stats()
        before = torch.cuda.memory_allocated()
        results.append(finish(engine))
        assert torch.cuda.max_memory_allocated() - before < 2 * 2**30
    assert engine.runner.graphs
    errors = []
    for name, expected in results[0].items():
        found = results[1][name]
        for *tokens, ours, theirs in zip(
            found.output_ids, expected.output_ids, found.logprobs, expected.logprobs, strict=True
        ):
            errors.append(abs(ours - theirs))
            if tokens[0] != tokens[1]:
                break
    assert sum(errors) / len(errors) < 0.03
