"""After non-finite logits, a bad prompt fails alone and a broken engine fails as a whole."""

import sys
import threading
from dataclasses import replace

import pytest

from megatron_rollout.rank.probe import MOST_IN_A_ROW, NonFiniteLogits, Probe, reports_non_finite_logits
from megatron_rollout.types import GenerationRequest, SamplingParams
from trainer_hooks.cells.supervision.broken_weights import BrokenWeights

WAIT_S = 120


def failed(request):
    return request.ended("error", error="the logits of weight version 3 are not finite")


def finished(request):
    return replace(request.ended("length"), output_ids=(1,), logprobs=(-1.0,))


def sample(number):
    return GenerationRequest(str(number), (number,))


class Leader:
    def __init__(self, groups=1):
        self.queued = []
        self.probe = Probe(1000, groups, self.queued.extend)

    def answer(self, outcome=lambda group, request: finished(request)):
        """Run the queued probes, and return the ids of the samples that this releases."""
        queued = [*self.queued]
        self.queued.clear()
        return [one.request_id for probe in queued for one in self.probe.sift(outcome(*probe), 1)]


def test_one_broken_group_fails_the_engine_although_another_works():
    leader = Leader(groups=2)
    assert leader.probe.sift(failed(sample(0)), 1) == []
    with pytest.raises(NonFiniteLogits, match="weight version 3"):
        leader.answer(lambda group, request: failed(request) if group else finished(request))


def test_one_prompt_may_fail_for_ever():
    leader = Leader()
    for _ in range(10 * MOST_IN_A_ROW):
        assert leader.probe.sift(failed(sample(0)), 1) == []
        assert leader.answer() == ["0"]


@pytest.mark.parametrize(
    ("others_succeed", "running", "ends"), [(False, 1, True), (True, 1, False), (False, 500, False)]
)
def test_many_prompts_in_a_row_fail_the_engine_although_the_fixed_ones_work(others_succeed, running, ends):
    leader = Leader()
    for number in range(MOST_IN_A_ROW - 1):
        leader.probe.sift(failed(sample(number)), running)
        assert leader.answer() == [str(number)]
    if others_succeed:
        leader.probe.sift(finished(sample(99)), running)
    if ends:
        with pytest.raises(NonFiniteLogits, match=f"{MOST_IN_A_ROW} different prompts"):
            leader.probe.sift(failed(sample(100)), running)
    else:
        assert leader.probe.sift(failed(sample(100)), running) == []


def test_a_probe_of_older_weights_proves_nothing():
    leader = Leader()
    leader.probe.sift(failed(sample(0)), 1)
    assert leader.probe.forget() == [failed(sample(0))]
    assert leader.answer(lambda group, request: failed(request)) == [] and leader.queued == []


def test_an_abort_releases_only_its_own_sample():
    leader = Leader()
    for number in range(2):
        leader.probe.sift(failed(sample(number)), 2)
    assert leader.probe.release(["1"]) == [failed(sample(1))]
    assert leader.answer() == ["0"]


def _worker(checkpoint):
    import torch.distributed as dist
    from megatron_ranks import build_rank

    from megatron_rollout.rank.worker import RolloutWorker

    rollout = build_rank(checkpoint, async_scheduling=True)
    rollout.do_exit = sys.exit
    worker = RolloutWorker.__new__(RolloutWorker)  # Its constructor would set up this process again.
    worker._store = dist.HashStore()
    worker.host_rollout(rollout, 0)
    return worker


def _bad_embeddings(rank, world, checkpoint):
    loop = _worker(checkpoint).loop
    embeddings = loop.rank.model.embedding.word_embeddings.weight.data
    bad = loop.rank.architecture.vocab_size // 5  # The first fixed prompt has this token too.
    embeddings[bad] = float("nan")
    sampling = SamplingParams(max_new_tokens=20, ignore_eos=True, logit_bias={bad: -100})
    requests = [GenerationRequest("bad", (bad, 5, 5), sampling), GenerationRequest("good", (5, 6), sampling)]
    alone = [future.result(WAIT_S) for future in loop.submit(requests)]
    embeddings.fill_(float("nan"))
    errors = [str(future.exception(WAIT_S)) for future in loop.submit(requests)]
    loop.join(WAIT_S)
    return alone, errors


@pytest.mark.parametrize("family", ["llama", "gpt_oss"])
def test_a_real_engine_survives_a_bad_prompt_but_not_bad_weights(one_rank, checkpoints, family):
    [((bad, good), errors)] = one_rank.run(_bad_embeddings, str(checkpoints[family]))
    assert bad.finish_reason == "error" and len(good.output_ids) == 20
    assert all(map(reports_non_finite_logits, errors)) and not reports_non_finite_logits(bad.error)


def _heartbeats(rank, world, checkpoint):
    worker = _worker(checkpoint)
    loop, beats = worker.loop, []
    entered, released = threading.Semaphore(0), threading.Semaphore(0)

    def hold():
        entered.release()
        released.acquire()

    def step(real=loop.rank.engine.step):
        loop.rank.engine.step = real
        hold()
        exec(compile("hold()", "site-packages/triton/compiler/compiler.py", "exec"), {"hold": hold})
        loop.call("hold")
        return real()

    loop.rank.engine.step, loop.rank.do_hold = step, hold
    [future] = loop.submit([GenerationRequest("r", (1,), SamplingParams(max_new_tokens=9, ignore_eos=True))])
    for _ in range(3):
        assert entered.acquire(timeout=WAIT_S)
        beats.append(worker.beat()[1:])
        released.release()
    future.result(WAIT_S)
    loop.call("exit")
    loop.join(WAIT_S)
    return beats


def test_a_heartbeat_tells_a_step_from_a_compilation_and_a_command(one_rank, checkpoints):
    [beats] = one_rank.run(_heartbeats, str(checkpoints["llama"]))
    assert beats == [("working", "generate"), ("working", "compile"), ("idle", "generate")]


@pytest.mark.parametrize(
    ("exits", "blamed"),
    [
        ([(0, 1), (1, 1), (0, 1)], True),
        ([(0, 1), (1, 1)], False),  # Their replacements may work.
        ([(0, 1)] * 9, False),  # The other server works.
        ([(0, 1), (1, 1), (0, 2), (1, 3), (1, 3)], False),
    ],
)
def test_weights_are_blamed_only_if_all_servers_and_a_replacement_fail_with_them(exits, blamed):
    weights = BrokenWeights()
    *earlier, last = [weights.note_exit(server, version, range(2)) for server, version in exits]
    assert not any(earlier) and ("trainer's weights are not finite" in last) == blamed
