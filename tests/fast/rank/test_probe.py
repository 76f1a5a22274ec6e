"""After non-finite logits, a bad prompt fails alone and a broken engine fails as a whole."""

import sys
import threading
from dataclasses import replace
from math import inf, nan

import pytest

from megatron_rollout.rank.probe import NonFiniteLogits, Probe, fixed_prompts, reports_non_finite_logits
from megatron_rollout.types import EngineFailed, GenerationRequest, SamplingParams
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
        self.probe = Probe(fixed_prompts(1000, 4096), groups, self.queued.extend)

    def answer(self, outcome=lambda group, request: finished(request)):
        """Run the queued probes, and return the ids of the samples that this releases."""
        queued = [*self.queued]
        self.queued.clear()
        return [one.request_id for probe in queued for one in self.probe.sift(outcome(*probe))]


def test_one_broken_group_fails_the_engine_although_another_works():
    leader = Leader(groups=2)
    assert leader.probe.sift(failed(sample(0))) == []
    with pytest.raises(NonFiniteLogits, match="weight version 3"):
        leader.answer(lambda group, request: failed(request) if group else finished(request))


def test_any_number_of_prompts_may_fail_while_the_fixed_ones_work():
    leader = Leader()
    for number in range(200):
        assert leader.probe.sift(failed(sample(number))) == []
        assert leader.answer() == [str(number)]


@pytest.mark.parametrize(("vocabulary", "room", "length"), [(151_936, 40_960, 384), (128, 64, 62), (5, 2, 1)])
def test_the_fixed_prompts_share_no_token_and_fit_the_engine(vocabulary, room, length):
    prompts = [request.prompt_ids for request in fixed_prompts(vocabulary, room)]
    tokens = [token for prompt in prompts for token in set(prompt)]
    assert len(tokens) == len(set(tokens)) and max(tokens) < vocabulary
    assert list(map(len, prompts)) == [length] * 3


def test_a_broken_engine_without_memory_for_scores_is_tried_without_them():
    def outcome(group, request):
        return request.ended("error", error="no memory") if request.sampling.prompt_logprobs else failed(request)

    leader = Leader()
    leader.probe.sift(failed(sample(0)))
    assert leader.answer(outcome) == []
    with pytest.raises(NonFiniteLogits):
        leader.answer(outcome)


def test_a_probe_of_older_weights_proves_nothing():
    leader = Leader()
    leader.probe.sift(failed(sample(0)))
    assert leader.probe.forget() == [failed(sample(0))]
    assert leader.answer(lambda group, request: failed(request)) == [] and leader.queued == []


def test_an_abort_releases_only_its_own_sample():
    leader = Leader()
    for number in range(2):
        leader.probe.sift(failed(sample(number)))
    assert leader.probe.release(["1"]) == [failed(sample(1))]
    assert leader.answer() == ["0"]


def _worker(checkpoint, **options):
    import torch.distributed as dist
    from megatron_ranks import build_rank

    from megatron_rollout.rank.worker import RolloutWorker

    rollout = build_rank(checkpoint, async_scheduling=True, **options)
    rollout.do_exit = sys.exit
    worker = RolloutWorker.__new__(RolloutWorker)  # Its constructor would set up this process again.
    worker._store = dist.HashStore()
    worker.host_rollout(rollout, 0)
    return worker


def _bad_embeddings(rank, world, checkpoint):
    loop = _worker(checkpoint).loop
    embeddings = loop.rank.model.embedding.word_embeddings.weight.data
    bad = loop.rank.fixed_prompts()[0].prompt_ids[0]
    embeddings[bad] = float("nan")
    sampling = SamplingParams(max_new_tokens=20, ignore_eos=True, logit_bias={bad: -100})
    requests = [GenerationRequest("bad", (bad, 5, 5), sampling), GenerationRequest("good", (5, 6), sampling)]
    alone = [future.result(WAIT_S) for future in loop.submit(requests)]
    many = [GenerationRequest(str(number), (number, bad), sampling) for number in range(40)]
    assert {future.result(WAIT_S).finish_reason for future in loop.submit(many)} == {"error"}
    embeddings.fill_(float("nan"))
    errors = [str(future.exception(WAIT_S)) for future in loop.submit(requests)]
    loop.join(WAIT_S)
    return alone, errors


@pytest.mark.parametrize("family", ["llama", "gpt_oss"])
def test_a_real_engine_survives_a_bad_prompt_but_not_bad_weights(one_rank, checkpoints, family):
    [((bad, good), errors)] = one_rank.run(_bad_embeddings, str(checkpoints[family]))
    assert bad.finish_reason == "error" and len(good.output_ids) == 20
    assert all(map(reports_non_finite_logits, errors)) and not reports_non_finite_logits(bad.error)


def _broken_expert(rank, world, checkpoint, layer, expert):
    loop = _worker(checkpoint).loop
    loop.rank.model.decoder.layers[layer].mlp.fc2.data[expert] = float("nan")
    [future] = loop.submit([GenerationRequest("r", tuple(range(100)), SamplingParams(prompt_logprobs=True))])
    error = future.exception(WAIT_S)
    loop.call("exit")
    loop.join(WAIT_S)
    return str(error)


@pytest.mark.parametrize("layer", [0, 1])
def test_one_broken_expert_fails_the_engine_also_in_the_last_layer(one_rank, checkpoints, layer):
    for expert in (0, 5):
        [error] = one_rank.run(_broken_expert, str(checkpoints["qwen3_moe"]), layer, expert)
        assert reports_non_finite_logits(error)


def _bad_adapters(rank, world, checkpoint):
    import pickle

    import torch

    loop = _worker(checkpoint, tp=world).loop
    if rank:
        return loop.join(WAIT_S)

    def load(value, alpha=4):
        at = "model.layers.0.self_attn.v_proj"
        tensors = {f"{at}.lora_A.weight": torch.full((4, 64), value), f"{at}.lora_B.weight": torch.full((32, 4), value)}
        body = dict(config_dict=dict(r=4, lora_alpha=alpha), serialized_named_tensors=[pickle.dumps(tensors)])
        loop.call("load_lora_adapter_from_tensors", lora_name="a", **body).result(WAIT_S)

    def generate():
        request = GenerationRequest("r", (4, 5, 6), SamplingParams(max_new_tokens=3, seed=0))
        return loop.submit([request])[0].result(WAIT_S)

    base = generate()
    load(0.1)
    adapted = generate()
    for value, alpha, said in (
        (nan, 4, "NaN or infinity: .*lora_A"),
        (-inf, 4, "NaN or infinity"),
        (1, inf, "alpha=inf"),
    ):
        with pytest.raises(ValueError, match=said):
            load(value, alpha)
    assert generate().logprobs == adapted.logprobs != base.logprobs
    load(1e30)  # It is finite, but its product is not.
    assert all("works without the LoRA adapter" in generate().error for _ in range(2))
    loop.call("unload_lora_adapter", lora_name="a").result(WAIT_S)
    assert generate().logprobs == base.logprobs
    if world == 1:
        load(0.1)
        loop.rank.model.embedding.word_embeddings.weight.data.fill_(nan)
        with pytest.raises(EngineFailed, match="even fixed prompts fail"):
            generate()
    loop.call("exit")
    return loop.join(WAIT_S)


@pytest.mark.parametrize("ranks", ["one_rank", pytest.param("two_ranks", marks=pytest.mark.e2e)])
def test_no_adapter_ends_an_engine_nor_hides_broken_weights(request, checkpoints, ranks):
    request.getfixturevalue(ranks).run(_bad_adapters, str(checkpoints["llama"]))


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
