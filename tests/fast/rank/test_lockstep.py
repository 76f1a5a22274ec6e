"""The ranks of a cell agree on their settings at the start, and stop with a message if they diverge later."""

import pytest
import torch.distributed as dist
from dist_utils import RankError, run_ranks
from megatron_ranks import build_rank, drain

from megatron_rollout.config.flags import ConfigError
from megatron_rollout.types import GenerationRequest, SamplingParams

WAIT_S = 120.0


def _requests(count):
    sampling = SamplingParams(max_new_tokens=24, ignore_eos=True, seed=1)
    return [GenerationRequest(str(i), (i + 1,) * 20, sampling) for i in range(count)]


def _uneven(rank, world, checkpoint):
    sizes = dict(buffer_size_gb=(1e-4, 1.3e-4)[rank], max_requests=(16, 12)[rank], max_tokens=(64, 80)[rank])
    engine = build_rank(checkpoint, tp=2, **sizes).engine
    for request in _requests(16):
        engine.add(request)
    tokens = {name: output.output_ids for name, output in drain(engine).items()}
    return engine.config, engine.counters.preemptions, tokens


def test_ranks_take_the_smallest_sizes(two_ranks, checkpoints):
    first, second = two_ranks.run(_uneven, str(checkpoints["llama"]))
    config, preemptions, tokens = first
    assert first == second and len(tokens) == 16 and preemptions
    assert (config.buffer_size_gb, config.max_requests, config.max_tokens) == (1e-4, 12, 64)


def _refusal(rank, world, checkpoints, options):
    with pytest.raises(ConfigError) as refused:
        build_rank(checkpoints[rank], tp=2, **options[rank])
    return str(refused.value)


@pytest.mark.parametrize(
    ("other", "options", "message"),
    [
        ("llama", dict(max_sequence_length=64), "max_sequence_length is 128 on rank 0, but 64 on rank 1"),
        ("llama", dict(speculative_algorithm="ngram"), "speculative_algorithm is None on rank 0, but 'ngram'"),
        ("llama", dict(load_weights=False), "load_weights is True"),
        ("qwen3", {}, "the model's qk_norm is"),
    ],
)
def test_other_differences_are_refused_on_all_ranks(two_ranks, checkpoints, other, options, message):
    paths = str(checkpoints["llama"]), str(checkpoints[other])
    first, second = two_ranks.run(_refusal, paths, ({}, options))
    assert first == second and message in first and "same flags" in first


def _diverge(rank, world, checkpoint, cause):
    from megatron_rollout.rank.step_loop import StepLoop

    rollout = build_rank(checkpoint, tp=2, async_scheduling=True)
    rollout.do_uneven = lambda: setattr(rollout, "paused", rank == 1)
    if rank == 1 and cause == "tokens":
        logits = rollout.engine.runner._logits
        rollout.engine.runner._logits = lambda *args: logits(*args).roll(1, -1)
    loop = StepLoop(rollout, dist.distributed_c10d._get_default_store())
    if rank == 1:
        loop.run()
    futures = loop.submit(_requests(4))
    if cause == "command":
        loop.call("uneven")
    loop.start()
    futures[0].result(WAIT_S)


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("cause", "named"), [("tokens", "hash of the sampled tokens"), ("command", "readiness to step is 0 here")]
)
def test_ranks_that_diverge_stop_with_a_message(checkpoints, cause, named):
    with pytest.raises(RankError, match=f"EngineFailed: rank 1: .*the ranks have diverged after . steps: the {named}"):
        run_ranks(_diverge, 2, str(checkpoints["llama"]), cause)
