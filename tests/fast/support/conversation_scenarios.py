"""Conversations that come back to an engine whose cache they exceed. The CPU and GPU suites share them."""

import random
from collections import Counter, deque
from dataclasses import replace

from engine_scenarios import BLOCK, _check, run_alone

from megatron_rollout.engine.step_costs import StepCosts
from megatron_rollout.types import GenerationRequest, SamplingParams


def scripts(reference, seed, count=12, turns=4):
    """Return each conversation's (request, expected output) pairs. Some share a prompt, and some are rewritten."""
    rng, found = random.Random(seed), []

    def text(length):
        return tuple(rng.choices(range(3, 120), k=length))

    for number in range(count):
        prompt = found[-1][0][0].prompt_ids if number % 4 == 3 else text(BLOCK + rng.randint(8, BLOCK))
        found.append([])
        for turn in range(turns):
            sampling = SamplingParams(max_new_tokens=rng.randint(1, 8), seed=number * turns + turn)
            request = GenerationRequest(f"{number}-{turn}", prompt, sampling)
            expected = run_alone(reference, request)
            found[-1].append((request, expected))
            prompt = prompt[:-4] + text(6) if number % 3 == 0 else prompt + expected.output_ids
            prompt += text(rng.randint(8, BLOCK // 2))
    return found


def converse(engine, conversations, seed, tolerance=1e-5):
    """Drive `engine` with these `scripts`, random gaps, aborts and updates. Return how often each thing happened."""
    rng, seen = random.Random(seed), Counter()
    rule = engine.scheduler._rule  # So few and short conversations would not be worth holding for.
    rule.costs, rule._decide = StepCosts(1), lambda requests: None
    engine.drop_prefix_cache()
    free = engine.context.kv_block_allocator.pool_avail
    away = [(0, deque(script)) for script in conversations]
    running = {}

    def receive(outputs, step):
        for output in outputs:
            script = running.pop(output.request_id)
            request, expected = script.popleft()
            _check(engine, request, output, expected, tolerance)
            seen.update({output.finish_reason: 1, "prefix hit": output.cached_tokens > 0})
            if output.finish_reason == "abort":
                kept = {name: getattr(output, name) for name in ("output_ids", "logprobs", "weight_versions")}
                script.appendleft((replace(request, **kept), expected))
            if script:
                away.append((step + rng.choice((0, 0, 0, 1, 3, 30)), script))

    for step in range(2000):
        rule.pays = step % 40 < 35
        for script in [script for due, script in away if due <= step]:
            request = script[0][0]
            running[request.request_id] = script
            engine.add(request)
        away[:] = [(due, script) for due, script in away if due > step]
        if not (away or running):
            break
        receive(engine.step().finished, step)
        seen["held"] += engine.counters.prefill.held_requests > 0
        if running and step % 23 == 22:
            receive(engine.abort([rng.choice(list(running))]), step)
        if step % 50 == 49:
            engine.suspend(keep_memory=True)
            engine.drop_prefix_cache()
            engine.resume()
    assert not (away or running), "the engine has stalled"
    engine.drop_prefix_cache()
    assert engine.context.kv_block_allocator.pool_avail == free, "blocks have leaked"
    return +(seen + Counter(repeated=engine.counters.prefill.repeated_tokens))


EVENTS = {"length", "abort", "prefix hit", "held", "repeated"}
