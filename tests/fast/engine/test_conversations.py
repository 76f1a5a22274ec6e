"""Agents keep their contexts in a cache that they exceed, and other requests keep their schedule."""

import itertools
import random
import sys
import time
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from engine_scenarios import gpu_like_engine
from megatron_ranks import build_rank, drain
from tiny_models import make_model

from megatron_rollout.engine import conversations
from megatron_rollout.engine.cache.prefix_cache import extend_hashes
from megatron_rollout.engine.conversations import HoldRule, Turns
from megatron_rollout.engine.step_costs import StepCosts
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
def test_only_a_later_turn_or_its_retry_continues_a_conversation(length):
    rng, turns = random.Random(length), Turns(BLOCK)
    prompt, response, tool = _text(rng, length), _text(rng, 40), _text(rng, 40)

    def resume(tokens, step=9):
        return turns.recognize(tokens, _hashes(tokens), (step, step / 2))

    for step in (1, 2):
        turns.end(prompt, _hashes(prompt + response), None, step, False)
    assert resume(prompt) is None, "another sample of the prompt"
    assert resume(prompt[:-12] + _text(rng, 100)) is None, "another question after the same system prompt"
    second = prompt + response + tool
    whole, rewritten = resume(second), resume(prompt[:-8] + _text(rng, 10) + tool)
    assert (whole.step, whole.blocks) == (2, (length + 40) // BLOCK)
    assert (rewritten.step, rewritten.blocks) == (1, (length - 8) // BLOCK)
    assert resume(prompt + response + _text(rng, 40)) is None, "each turn has one successor"
    assert resume(second, 20) is resume(second + _text(rng, 30), 30) is whole and whole.next_arrival == (9, 4.5)
    turns.end(second, _hashes(second), whole, 40, False)
    assert resume(second) is None, "a turn that has ended is not retried"


def _rule(
    *, context=20_000, answer=200, gap=100, requests=96, cache=240_000, ends=10**6, step=128, turns=700, rule=None
):
    """Return the rule after many alike turns, whose `gap` is in steps of twice the fixed cost. A few gaps are long."""
    rule = rule or HoldRule(Turns(BLOCK), StepCosts(step), cache_tokens=cache, max_ends=ends)
    ended, rng = rule._turns, random.Random(gap + answer)
    for number in range(turns):
        prompt, steps = _text(rng, 30), 10**6 if number % 50 == 0 else gap
        ended.end(prompt, _hashes(prompt), None, 0, False)
        ended.work += 2 * step * steps
        turn = ended.recognize(2 * prompt, _hashes(2 * prompt), (steps, 0.0))
        turn.blocks = context // BLOCK
        rule.note_return(turn, requests)
        rule.note_end(turn, answer, requests)
    return rule


@pytest.mark.parametrize("gap", [0, 40, 3000])
def test_the_lease_follows_the_gaps_unless_prefilling_again_is_cheaper(gap):
    rule = _rule(gap=gap, rule=_rule(gap=10**5))
    assert [rule.lease(tokens) for tokens in (10**7, 12_500, 0)] == [gap + 1, min(gap + 1, 97), 0]


@pytest.mark.parametrize("cache", [50_000, 240_000, 1_400_000])
def test_holding_begins_however_small_the_cache_is(cache):
    assert _rule(cache=cache, gap=20).pays


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(dict(cache=4_000_000), id="all conversations fit"),
        pytest.param(dict(context=1000, cache=12_000), id="short contexts"),
        pytest.param(dict(answer=8000), id="long answers"),
        pytest.param(dict(gap=1000), id="slow tools"),
        pytest.param(dict(step=2000), id="dear steps"),
        pytest.param(dict(requests=6), id="few conversations"),
        pytest.param(dict(ends=4), id="few recurrent states"),
        pytest.param(dict(turns=20), id="little evidence"),
    ],
)
def test_holding_begins_only_if_the_lost_prefill_exceeds_the_cost_of_the_smaller_batch(change):
    assert _rule().pays and not _rule(**change).pays


def test_holding_goes_on_while_it_saves_prefill():
    assert _rule(answer=8000, rule=_rule()).pays
    assert not _rule(answer=20_000, rule=_rule()).pays


def test_the_episodes_that_fit_are_bounded_by_the_cache_and_the_recurrent_states():
    assert [_rule(**change).episodes_that_fit for change in ({}, dict(ends=10), dict(turns=0))] == [9, 5, 0]


def test_the_log_reports_only_intervals_with_held_requests_or_much_repeated_prefill(caplog):
    log = PrefillLog(0.0)
    assert not log.is_due(100.0) and log.is_due(120.0)
    for minutes, counts in enumerate([(1000, 100, 0), (2000, 900, 0), (3000, 900, 0), (4000, 900, 7)], 1):
        log.note(PrefillCounts(*counts), minutes * 120.0)
    first, second = caplog.messages
    assert "120 s, 800 of 1000 prefilled tokens" in first and "7 requests are held" in second


def test_the_log_names_a_limit_while_many_turns_are_overdue(caplog):
    log = PrefillLog(0.0)
    for minutes, (turns, overdue) in enumerate([(100, 10), (200, 80), (210, 80)], 1):
        log.note(PrefillCounts(returned_turns=turns, overdue_turns=overdue, episodes_that_fit=7), minutes * 120.0)
    [message] = caplog.messages
    assert "80 of 200 turns" in message and "Limit the client to 7 episodes" in message


def _engine(checkpoint, size=None, blocks=300, **options):
    """Return an engine whose steps only draw random tokens. `size` replaces fields of its `CacheSize`."""
    from megatron_rollout.engine.launched import Launched
    from megatron_rollout.engine.sampler.draws import Draws

    options = dict(block_size_tokens=BLOCK, max_requests=64, max_tokens=512) | options
    engine = gpu_like_engine(checkpoint, blocks, **options)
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
            return engine.counters.prefill.tokens / least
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


def _with_and_without(rank, world, checkpoint, size, rewrite, options, margin=1):
    """These tools take steps, which are long while the cache thrashes, so the default margin would delay the rule."""
    from group_scenarios import AsTheLeader

    found = []
    for setting in ({}, {"max_hold_steps": 0}):
        engine = _engine(checkpoint, size, **options, **setting)
        if size:  # Contexts as short as these would not be worth so small a batch, which also waits for the tools.
            engine.scheduler._rule.costs = StepCosts(1)
            engine.scheduler._turns.gap_work = lambda share: 0
        with mock.patch.object(conversations, "_MARGIN", margin):
            found.append(_run_agents(AsTheLeader(engine) if world > 1 else engine, 24 * world, rewrite=rewrite))
    return found


def _assert_gain(with_rule, without):
    print(f"{with_rule:.2f} times the least prefill, and {without:.2f} without the rule")
    assert with_rule <= 2 and without >= 2 * with_rule


@pytest.mark.e2e
@pytest.mark.parametrize("rewrite", [False, True])
def test_agents_that_exceed_the_cache_repeat_little_prefill(one_rank, checkpoints, rewrite):
    _assert_gain(*one_rank.run(_with_and_without, str(checkpoints["qwen3"]), None, rewrite, {})[0])


@pytest.mark.e2e
def test_the_default_margin_saves_two_thirds_of_the_prefill(one_rank, checkpoints):
    arguments = str(checkpoints["qwen3"]), None, False, {}, conversations._MARGIN
    [(with_rule, without)] = one_rank.run(_with_and_without, *arguments)
    assert without >= 3 * with_rule


@pytest.mark.e2e
@pytest.mark.parametrize("rewrite", [False, True])
def test_the_same_when_recurrent_states_run_out_first(one_rank, checkpoints, rewrite):
    size, batch = dict(blocks=3000, snapshots=6), dict(max_requests=24)  # Ten conversations fit.
    _assert_gain(*one_rank.run(_with_and_without, str(checkpoints["qwen3_5_text"]), size, rewrite, batch)[0])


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


def _with_updates(rank, world, checkpoint, clients):
    schedules = []
    for steps in (1000, 0):
        engine = _engine(checkpoint, blocks=300 if clients == "agents" else 60, max_hold_steps=steps)
        engine.scheduler._rule.costs = StepCosts(0.01)  # Any lost context would be worth holding for.
        if clients == "agents":
            _run_agents(engine, 4, each_step=lambda step, engine=engine: step % 20 or engine.drop_prefix_cache())
        else:
            rng = random.Random(0)
            prompts = [prompt for prompt in (_text(rng, 100) for _ in range(5)) for _ in range(4)]
            for _ in range(3):
                for name, prompt in enumerate(prompts):
                    engine.add(_request(name, prompt, rng.randint(16, 30)))
                ended = [output for _ in range(50) for output in engine.step().finished]
                prompts = [output.prompt_ids + output.output_ids for output in ended + engine.abort()]
                engine.retract()
        schedules.append((engine.schedule, engine.scheduler._rule.pays))
    return schedules


@pytest.mark.e2e
@pytest.mark.parametrize("clients", ["responses in parts", "agents"])
def test_a_cache_that_an_update_has_emptied_is_no_evidence_of_competition(one_rank, checkpoints, clients):
    [((with_rule, pays), (without, _))] = one_rank.run(_with_updates, str(checkpoints["qwen3"]), clients)
    assert len(with_rule) > 100 and with_rule == without and not pays


def _deterministic_schedules(rank, world, checkpoint):
    engines = [_engine(checkpoint, deterministic=True, max_hold_steps=steps) for steps in (20, 0)]
    for engine in engines:
        _run_agents(engine, turns=4)
    return [engine.schedule for engine in engines]


def test_deterministic_agents_keep_their_schedule(one_rank, checkpoints):
    """The same steps give the same bits."""
    [(with_rule, without)] = one_rank.run(_deterministic_schedules, str(checkpoints["qwen3"]))
    assert len(with_rule) > 50 and with_rule == without


def _waits(rank, world, checkpoint, options):
    """Return the longest wait of a turn and of a single request in steps, which take a second each."""
    engine, rng = _engine(checkpoint, async_scheduling=False, **options), random.Random(3)
    add, sent, waits = engine.add, {}, {"turn": 0, "single": 0}
    engine.add = lambda request: (add(request), sent.update({request.request_id: engine.scheduler.now}))
    launched = 0

    def each_step(step):
        nonlocal launched
        assert len(engine.schedule) > launched or not engine.scheduler.waiting_request_ids, "an idle engine holds"
        launched = len(engine.schedule)
        for name in sent.keys() & engine.schedule[-1][0]:
            kind = "turn" if name.isdigit() else "single"
            waits[kind] = max(waits[kind], step - sent.pop(name))
            engine.abort([name] * (kind == "single"))
        if step > 100 and engine.counters.prefill.held_requests and step % 20 == 0:
            engine.add(_request(f"judge {step}", _text(rng, 200), 2000))
        engine.scheduler.now = step + 1

    _run_agents(engine, each_step=each_step)
    return waits, engine.scheduler.samples, engine.counters.prefill


@pytest.mark.e2e
def test_single_requests_do_not_wait_behind_held_conversations(one_rank, checkpoints):
    [(waits, left, counts)] = one_rank.run(_waits, str(checkpoints["qwen3"]), {"max_hold_seconds": 1e6})
    assert waits["turn"] > 150 and 0 < waits["single"] <= 30 and not left
    assert counts.returned_turns == 24 * 11 and not counts.overdue_turns


@pytest.mark.e2e
@pytest.mark.parametrize("bound", ["max_hold_seconds", "max_hold_steps"])
def test_no_turn_is_held_beyond_the_bound(one_rank, checkpoints, bound):
    [(waits, _, counts)] = one_rank.run(_waits, str(checkpoints["qwen3"]), {bound: 60})
    # Overdue turns wait only for those before them, which take up to 20 steps.
    assert 60 <= waits["turn"] <= 60 + 2 * 20
    assert counts.overdue_turns and 5 <= counts.episodes_that_fit <= 10


def _with_evicted_turns(checkpoint, count, **options):
    """Return a busy engine that holds all evicted turns, and `count` such turns."""
    rng, engine = random.Random(2), _engine(checkpoint, blocks=40, **options)
    for name in range(count):
        engine.add(_request(name, _text(rng, 2 * BLOCK), 1))
    turns = [_request(name, one.prompt_ids + _text(rng, 2 * BLOCK), 50) for name, one in drain(engine).items()]
    engine.add(_request("evicts", _text(rng, 39 * BLOCK + 1), 1))
    drain(engine)
    engine.add(_request("long", (5,), 500))
    engine.step()
    rule = engine.scheduler._rule
    rule.pays, rule.most_running, rule._decide = True, 1, lambda requests: None
    return engine, turns


def _retries(rank, world, checkpoint):
    engine, (first, second) = _with_evicted_turns(checkpoint, 2, max_hold_seconds=10)
    states = []
    for engine.scheduler.now, sent in ((0, first), (3, second), (6, replace(first, request_id="retry")), (10, None)):
        if sent:
            engine.abort(["0"] * (sent.request_id == "retry"))
            engine.add(sent)
        engine.step()
        states.append(
            [engine.scheduler.samples[one].request.request_id for one in engine.scheduler.waiting_request_ids]
        )
    return states


def test_a_retried_turn_keeps_its_place_and_its_deadline(one_rank, checkpoints):
    assert one_rank.run(_retries, str(checkpoints["qwen3"])) == [[["0"], ["0", "1"], ["retry", "1"], ["1"]]]


def _after_the_rule_ends(rank, world, checkpoint):
    engine, [turn] = _with_evicted_turns(checkpoint, 1)
    engine.add(turn)
    waiting = []
    for engine.scheduler._rule.pays in (True, False):
        engine.add(_request(f"later {len(waiting)}", (6,), 50))
        engine.step()
        waiting.append(len(engine.scheduler.waiting_request_ids))
    return waiting, engine.schedule[-1][0], engine.counters.prefill.overdue_turns


def test_held_turns_get_their_places_back_when_holding_no_longer_pays(one_rank, checkpoints):
    assert one_rank.run(_after_the_rule_ends, str(checkpoints["qwen3"])) == [
        ([1, 0], ["long", "later 0", "0", "later 1"], 0)
    ]


def _costs(rank, world, checkpoint):
    engine = build_rank(checkpoint, pp=world).engine
    return engine.scheduler._rule.costs, StepCosts.of(engine.architecture, tp=1, gpu=False)


def test_all_pipeline_stages_take_the_costs_from_the_whole_model(two_ranks, checkpoints):
    (first, expected), (second, _) = two_ranks.run(_costs, str(checkpoints["qwen3_moe"]))
    assert first == second == expected != StepCosts()


def _clocks(rank, world, checkpoint):
    from megatron_rollout.rank import step_loop

    rollout = build_rank(checkpoint, tp=world)
    rollout.do_exit = sys.exit
    loop = step_loop.StepLoop(rollout, torch.distributed.HashStore())
    clock = SimpleNamespace(**vars(time) | {"monotonic_ns": lambda: (rank + 7) * 10**9})
    with mock.patch.object(step_loop, "time", clock):
        loop.start()
        if rank == 0:
            loop.call("exit")
        loop.join(60)
    return rollout.engine.scheduler.now


def test_all_ranks_decide_by_the_leaders_clock(one_rank, two_ranks, checkpoints):
    assert one_rank.run(_clocks, str(checkpoints["qwen3"])) == [7.0]
    assert two_ranks.run(_clocks, str(checkpoints["qwen3"])) == [7.0, 7.0]


def _calls_per_held_step(rank, world, checkpoint):
    engine, turns = _with_evicted_turns(checkpoint, 110)
    counts = []
    for more in (turns[:10], turns[10:]):
        for request in more:
            engine.add(request)
        for _ in range(BLOCK - 1):  # Both measurements are at the same place in a block.
            engine.step()
        calls = itertools.count()
        sys.setprofile(lambda *_, calls=calls: next(calls))
        engine.step()
        sys.setprofile(None)
        counts.append((engine.counters.prefill.held_requests, next(calls)))
    return counts


def test_a_step_does_the_same_work_however_many_requests_are_held(one_rank, checkpoints):
    [((few, calls), (many, more_calls))] = one_rank.run(_calls_per_held_step, str(checkpoints["qwen3"]))
    assert (few, many) == (10, 110) and more_calls == calls
