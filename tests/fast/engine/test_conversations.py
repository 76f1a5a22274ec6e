"""Agents keep their contexts in a cache that they exceed, and other requests keep their schedule."""

import itertools
import random
import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from engine_scenarios import gpu_like_engine
from megatron_ranks import drain
from tiny_models import make_model

from megatron_rollout.engine.cache.prefix_cache import extend_hashes
from megatron_rollout.engine.conversations import Conversations
from megatron_rollout.rank.prefill_log import PrefillLog
from megatron_rollout.types import GenerationRequest, PrefillCounts, SamplingParams

BLOCK = 16


def _text(rng, length):
    return tuple(rng.choices(range(3, 90), k=length))


def _hashes(tokens):
    hashes = []
    extend_hashes(hashes, tokens, BLOCK)
    return hashes


@pytest.mark.parametrize("length", range(3 * BLOCK, 4 * BLOCK))
def test_only_a_later_turn_continues_a_conversation(length):
    rng, conversations = random.Random(length), Conversations(BLOCK)
    prompt, response, tool = _text(rng, length), _text(rng, 40), _text(rng, 20)

    def resume(tokens):
        return conversations.recognize(tokens, _hashes(tokens), 9)

    for seniority in (1, 2):
        conversations.end(prompt, _hashes(prompt + response), step=5, seniority=seniority, continued=False)
    assert resume(prompt) is None, "another sample of the prompt"
    assert resume(prompt[:-12] + _text(rng, 100)) is None, "another question after the same system prompt"
    whole, rewritten = resume(prompt + response + tool), resume(prompt[:-8] + _text(rng, 10) + tool)
    assert (whole.seniority, whole.blocks) == (2, (length + 40) // BLOCK)
    assert (rewritten.seniority, rewritten.blocks) == (1, (length - 8) // BLOCK)
    assert resume(prompt + response + tool) is None, "each turn has one successor"


@pytest.mark.parametrize("gap", [0, 40, 3000])
def test_the_lease_follows_the_gaps_unless_prefilling_again_is_cheaper(gap):
    rng, conversations, step = random.Random(0), Conversations(BLOCK), 0
    for number in range(1200):
        prompt = _text(rng, 30)
        conversations.end(prompt, _hashes(prompt), step=step, seniority=0, continued=True)
        step += 10**6 if number < 600 or number % 50 == 0 else gap  # Earlier gaps and rare long ones do not count.
        conversations.recognize(prompt + prompt, _hashes(prompt + prompt), step)
    assert conversations.lease(10**7) == gap + 1
    assert conversations.lease(25_000) == min(gap + 1, 97)
    assert conversations.lease(0) == 0


def test_the_log_reports_only_intervals_with_held_requests_or_much_repeated_prefill(caplog):
    log = PrefillLog(0.0)
    assert not log.is_due(100.0) and log.is_due(120.0)
    for minutes, counts in enumerate([(1000, 100, 0), (2000, 900, 0), (3000, 900, 0), (4000, 900, 7)], 1):
        log.note(PrefillCounts(*counts), minutes * 120.0)
    first, second = caplog.messages
    assert "120 s, 800 of 1000 prefilled tokens" in first and "7 requests are held" in second


def _engine(checkpoint, size=None, blocks=300, **options):
    """Return an engine whose steps only draw random tokens. `size` replaces fields of its `CacheSize`."""
    from megatron_rollout.engine.runner import Launched
    from megatron_rollout.engine.sampler.draws import Draws

    engine = gpu_like_engine(checkpoint, blocks, block_size_tokens=BLOCK, max_requests=64, max_tokens=512, **options)
    if size:
        engine.size = replace(engine.size, **size)
        engine._build()
    rng, engine.schedule = random.Random(0), []

    def launch(batch, samples, version, *shape):
        engine.schedule.append(([sample.request.request_id for sample in samples], batch.counts.tolist()))
        draws = Draws(torch.tensor(_text(rng, len(samples)), dtype=torch.long), -torch.ones(len(samples)))
        done = SimpleNamespace(synchronize=lambda: None)
        return Launched(samples, [sample.id for sample in samples], version, draws, None, done, batch)

    engine._routing = None
    engine.runner.launch = launch
    engine.runner.launch_dummy = lambda shape: None
    return engine


def _request(name, prompt, tokens):
    return GenerationRequest(str(name), prompt, SamplingParams(max_new_tokens=tokens, ignore_eos=True))


def _run_agents(engine, agents=24, turns=12, rewrite=False, each_step=lambda step: None):
    """Return the prefilled tokens over the least possible. The conversations reach 900 tokens each."""
    rng = random.Random(1)
    away = [(0, number, _text(rng, 150)) for number in range(agents)]
    left, least = dict.fromkeys(range(agents), turns), 150 * agents
    for step in range(20_000):
        for _, number, prompt in (one for one in away if one[0] <= step):
            engine.add(_request(number, prompt, rng.randint(4, 20)))
        away = [one for one in away if one[0] > step]
        if not (away or engine.has_work):
            return engine.prefill_counts.tokens / least
        for output in engine.step().finished:
            number = int(output.request_id)
            left[number] -= 1
            if left[number]:
                new = _text(rng, 50 + len(output.output_ids) * rewrite)
                history = output.prompt_ids + (() if rewrite else output.output_ids)
                away.append((step + rng.randint(0, 8), number, history + new))
                least += len(new)
        each_step(step)
    raise AssertionError("the engine has stalled")


def _with_and_without(rank, world, checkpoint, size, rewrite, options):
    from group_scenarios import AsTheLeader

    found = []
    for setting in ({}, {"max_hold_steps": 0}):
        engine = _engine(checkpoint, size, **options, **setting)
        found.append(_run_agents(AsTheLeader(engine) if world > 1 else engine, 24 * world, rewrite=rewrite))
    return found


def _assert_gain(with_rule, without):
    print(f"{with_rule:.2f} times the least prefill, and {without:.2f} without the rule")
    assert with_rule <= 2 and without >= 2 * with_rule


@pytest.mark.parametrize("rewrite", [False, pytest.param(True, marks=pytest.mark.e2e)])
def test_agents_that_exceed_the_cache_repeat_little_prefill(one_rank, checkpoints, rewrite):
    _assert_gain(*one_rank.run(_with_and_without, str(checkpoints["qwen3"]), None, rewrite, {})[0])


@pytest.mark.e2e
@pytest.mark.parametrize("rewrite", [False, True])
def test_the_same_when_recurrent_states_run_out_first(one_rank, checkpoints, rewrite):
    size = dict(blocks=3000, snapshots=20)
    _assert_gain(*one_rank.run(_with_and_without, str(checkpoints["qwen3_5_text"]), size, rewrite, {})[0])


@pytest.mark.e2e
@pytest.mark.parametrize("rewrite", [False, True])
def test_the_same_when_window_pages_run_out_first(one_rank, tmp_path, rewrite):
    checkpoint = make_model("olmo3", tmp_path, sliding_window=128, max_position_embeddings=8192)
    size = dict(blocks=3000, window=128, window_pages=200)
    _assert_gain(*one_rank.run(_with_and_without, str(checkpoint), size, rewrite, {})[0])


@pytest.mark.e2e
def test_the_same_with_attention_dp(two_ranks, checkpoints):
    options = dict(tp=2, attention_dp=2)
    first, second = two_ranks.run(_with_and_without, str(checkpoints["qwen3_moe"]), None, False, options)
    assert first == second
    _assert_gain(*first)


def _single_turns(rank, world, checkpoint):
    """Send groups with a common system prompt and short questions, for longer than a request may be held."""
    schedules = []
    for steps in (20, 0):
        rng, engine = random.Random(0), _engine(checkpoint, blocks=40, max_hold_steps=steps)
        system, names = _text(rng, 100), itertools.count()
        for _ in range(20):
            prompt = system + _text(rng, rng.randint(12, 40))
            for _ in range(4):
                engine.add(_request(next(names), prompt, rng.randint(1, 60)))
                engine.step()
        drain(engine)
        schedules.append(engine.schedule)
    return schedules


def test_single_turns_keep_their_schedule(one_rank, checkpoints):
    [(with_rule, without)] = one_rank.run(_single_turns, str(checkpoints["qwen3"]))
    assert len(with_rule) > 100 and with_rule == without


def _deterministic_schedules(rank, world, checkpoint):
    engines = [_engine(checkpoint, deterministic=True, max_hold_steps=steps) for steps in (20, 0)]
    for engine in engines:
        _run_agents(engine, turns=4)
    return [engine.schedule for engine in engines]


def test_deterministic_agents_keep_their_schedule(one_rank, checkpoints):
    """The same steps give the same bits."""
    [(with_rule, without)] = one_rank.run(_deterministic_schedules, str(checkpoints["qwen3"]))
    assert len(with_rule) > 50 and with_rule == without


def _waits(rank, world, checkpoint, most):
    """Return the steps for which a late request and a health check wait, and whether any step with work was empty."""
    engine, idle = _engine(checkpoint, max_hold_steps=most, async_scheduling=False), []
    late = {"late": _request("late", (5,) * 200, 2000), "check": _request("check", (5,), 10)}
    first_steps = {}

    def each_step(step):
        if step == 150:
            for request in late.values():
                engine.add(request)
        idle.append(bool(engine.scheduler.waiting_request_ids) and len(engine.schedule) == each_step.launched)
        each_step.launched = len(engine.schedule)
        for name in late.keys() & engine.schedule[-1][0]:
            first_steps.setdefault(name, step - 150)
            engine.abort([name])

    each_step.launched = 0
    _run_agents(engine, each_step=each_step)
    return first_steps, any(idle)


def test_no_request_is_held_for_long_or_by_an_idle_engine(one_rank, checkpoints):
    [(unbounded, idled)] = one_rank.run(_waits, str(checkpoints["qwen3"]), 10**6)
    assert not idled and unbounded["check"] <= 20 and unbounded["late"] > 150
    [(bounded, idled)] = one_rank.run(_waits, str(checkpoints["qwen3"]), 40)
    # Overdue requests wait only for those before them, whose turns take up to 20 steps.
    assert not idled and bounded["late"] <= 40 + 2 * 20


def _calls_per_held_step(rank, world, checkpoint):
    rng, engine = random.Random(2), _engine(checkpoint)
    _run_agents(engine, turns=6)
    engine.add(_request("long", _text(rng, 260 * BLOCK + 1), 100))
    counts, names = [], itertools.count()
    for more in (10, 500):
        for _ in range(more):
            engine.add(_request(next(names), _text(rng, 100), 100))
        for _ in range(BLOCK - 1):  # Both measurements are at the same place in a block.
            engine.step()
        calls = itertools.count()
        sys.setprofile(lambda *_, calls=calls: next(calls))
        engine.step()
        sys.setprofile(None)
        counts.append((engine.prefill_counts.held_requests, next(calls)))
    return counts


def test_a_step_does_the_same_work_however_many_requests_are_held(one_rank, checkpoints):
    [((few, calls), (many, more_calls))] = one_rank.run(_calls_per_held_step, str(checkpoints["qwen3"]))
    assert (few, many) == (10, 510) and more_calls == calls
