"""Random mixes of grammars, thinking budgets, biases and plain requests. The CPU and GPU suites share them."""

import json
import random
import re
from collections import Counter
from dataclasses import replace

import jsonschema
from chat_model import END_THINK, EOS, THINK, chat_tokenizer
from drafts import Script
from engine_scenarios import gpu_like_engine, run_alone

from megatron_rollout.types import GenerationRequest, SamplingParams

SCHEMA = {
    "type": "object",
    "properties": {"n": {"type": "integer", "minimum": -5, "maximum": 70}, "é": {"enum": ["x", "yz", None]}},
    "required": ["n", "é"],
    "additionalProperties": False,
}
GRAMMARS = (
    {},
    {"json_schema": json.dumps(SCHEMA)},
    {"regex": r"(ab|é)+-[0-9]{8,20}"},
    {"grammar": 'root ::= "(" root ")" | "x"'},
)
SAMPLERS = ({}, {"temperature": 0.0}, {"top_p": 0.8}, {"min_p": 0.3}, {"frequency_penalty": 0.5, "top_k": 20})
REASONING = (
    {},
    {},
    {"reasoning_state": "open", "thinking_token_budget": 5},
    {"reasoning_state": "open", "logit_bias": {END_THINK: 4, EOS: 3}},
    {"reasoning_state": "optional", "thinking_token_budget": 3, "logit_bias": {THINK: 2}},
)
BLOCK = 16


def _check_text(tokenizer, params, output):
    """Check a response against its constraints, with other libraries than the engine's."""
    ids = list(output.output_ids)
    begun = re.match(r"\s*<think>", tokenizer.decode(ids)) if params.reasoning_state == "optional" else None
    if params.reasoning_state == "open" or begun:
        thought = ids[next(n for n in range(len(ids) + 1) if not begun or begun[0] in tokenizer.decode(ids[:n])) :]
        end = thought.index(END_THINK) if END_THINK in thought else len(thought)
        assert params.thinking_token_budget is None or end <= params.thinking_token_budget + (thought[-1:] == [EOS])
        ids = thought[end + 1 :]
    if output.finish_reason != "stop" or not (params.json_schema or params.regex or params.grammar):
        return False
    assert ids.pop() == EOS
    text = tokenizer.decode(ids)
    if params.json_schema:
        jsonschema.validate(json.loads(text), SCHEMA)
    elif params.regex:
        assert re.fullmatch(params.regex, text), text
    else:
        assert text == "(" * (len(text) // 2) + "x" + ")" * (len(text) // 2)
    return True


def constrained_lives(checkpoint, seeds, count=20, tolerance=2e-5, tp=1, pp=1, block_size_tokens=BLOCK, **options):
    """Run requests together, through preemptions and aborts, and compare each with its run alone in a plain engine."""
    tokenizer, seen = chat_tokenizer(), Counter()
    shared = dict(tp=tp, pp=pp, tokenizer=tokenizer, block_size_tokens=block_size_tokens)
    reference = gpu_like_engine(checkpoint, 32, async_scheduling=False, **shared)
    engine = gpu_like_engine(checkpoint, 12 if block_size_tokens == BLOCK else 6, max_tokens=40, **shared, **options)
    script = Script(engine, 0.7) if options.get("speculative_algorithm") else None
    for seed in seeds:
        rng, waiting, running = random.Random(seed), [], {}
        answers = script.answers if script else {}
        for number in range(count):
            fields = rng.choice(GRAMMARS) | rng.choice(SAMPLERS) | rng.choice(REASONING)
            prompt = tuple(rng.choices(range(256), k=rng.randint(1, 40)))
            params = SamplingParams(max_new_tokens=rng.choice((6, 40)), seed=rng.getrandbits(63), **fields)
            waiting.append(GenerationRequest(str(number), prompt, params))
            answers[str(number)] = run_alone(reference, waiting[-1])
            seen["matches"] += _check_text(tokenizer, params, answers[str(number)])
        while waiting or engine.has_work:
            for _ in range(min(len(waiting), rng.randrange(3))):
                request = waiting.pop()
                running[request.request_id] = request
                engine.check(request)
                engine.add(request)
            outputs = list(engine.step().finished)
            if rng.random() < 0.03:
                engine.retract()
            if running and rng.random() < 0.08:
                outputs += engine.abort([rng.choice(sorted(running))])
            for output in outputs:
                request, expected = running.pop(output.request_id), answers[output.request_id]
                assert output.output_ids == expected.output_ids[: len(output.output_ids)], request
                assert all(abs(a - b) <= tolerance for a, b in zip(output.logprobs, expected.logprobs, strict=False))
                if output.finish_reason == "abort":
                    seen["resumed"] += bool(output.output_ids and request.sampling.constrained)
                    waiting.append(replace(request, output_ids=output.output_ids, logprobs=output.logprobs))
                else:
                    assert (output.output_ids, output.finish_reason) == (expected.output_ids, expected.finish_reason)
        assert not running
    return seen + Counter(preemptions=engine.counters.preemptions, accepted=engine.counters.drafts.accepted)
