"""The kernels behind --rollout-drafts equal torch's operators in Triton's interpreter, and compile for each kind of GPU."""

import itertools
import json

import on_simulated_gpu
import pytest
from dist_utils import RankPool, run_ranks
from engine_scenarios import gpu_like_engine
from megatron_ranks import build_rank, drain
from true_on_policy import use_interpreter

from megatron_rollout.types import GenerationRequest, SamplingParams
from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint

pytestmark = pytest.mark.slow

KERNELS = {"_reduce_chunks", "_draw_gumbel", "_class_maxima", "_learn", "_draft", "_locate", "_accept"}


def _interpret(rank, world):
    use_interpreter()
    import draft_kernels

    draft_kernels.check_gumbel_bound("cpu")
    draft_kernels.check_gumbel_winners("cpu", 9000, rows=32)
    for vocab, gumbel in ((9000, True), (5, True), (300, False)):
        draft_kernels.check_drafter("cpu", vocab, gumbel=gumbel, steps=12)


@pytest.mark.interpreter
def test_the_kernels_equal_torch():
    run_ranks(_interpret, 1)


def _generate(rank, world, checkpoint, fused):
    use_interpreter()
    drafting = dict(speculative_algorithm="ngram", speculative_adaptive=False, sampling_noise="gumbel")
    engine = gpu_like_engine(checkpoint, 24, max_sequence_length=64, block_size_tokens=16, **drafting)
    engine.runner.fused = engine.runner.drafter.fused = fused
    lengths = itertools.cycle((3, 1, 0, 2, 3, 0, 0))
    engine.context.draft_length.choose = lambda *_: next(lengths)
    for number in range(3):
        sampling = SamplingParams(max_new_tokens=24, seed=number, temperature=number / 2, ignore_eos=True)
        engine.add(GenerationRequest(str(number), (3, 4, 5) * (1 + number), sampling))
        for _ in range(3):
            engine.step()
    return {name: (out.output_ids, out.logprobs) for name, out in drain(engine).items()}, engine.counters.drafts


@pytest.mark.interpreter
def test_an_engine_drafts_and_accepts_the_same_with_the_kernels(tmp_path):
    checkpoint = str(make_checkpoint(tmp_path, characters="abc", max_positions=64))
    with RankPool(1) as pool:
        (with_kernels,), (with_torch,) = (pool.run(_generate, checkpoint, fused) for fused in (True, False))
    outputs, drafts = with_kernels
    assert with_kernels == with_torch and len(outputs) == 3 and 5 < drafts.accepted < drafts.proposed


def _compile(rank, world, checkpoint):
    from simulated_cuda import kernels

    for noise in ("gumbel", "uniform"):
        options = dict(speculative_algorithm="ngram", sampling_noise=noise, max_requests=1024, cuda_graph_impl="none")
        build_rank(checkpoint, load_weights=False, dtype="bfloat16", **options).engine.resume()
    return [(kernel.name, kernel.resources()) for kernel in kernels.compiled if kernel.name in KERNELS]


@pytest.mark.parametrize("capability", [80, 89, 90, 100])
def test_the_kernels_compile_without_spills(capability, tmp_path):
    config = make_checkpoint(tmp_path, characters="abc") / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"vocab_size": 151_936}))
    (found,) = on_simulated_gpu.run_ranks(_compile, 1, str(config.parent), capability=capability, dry=True)
    assert {name for name, _ in found} == KERNELS
    assert [(name, needs) for name, needs in found if needs["spilled"] or needs["shared"] > 48 * 1024] == []
