"""Grammars, biases and min-p: the distribution that is sampled, and results that do not depend on the schedule."""

import copy
import json
from unittest import mock

import numpy as np
import pytest
import torch
from chat_model import EOS, VOCAB, chat_tokenizer, make_chat_model
from constraint_scenarios import constrained_lives
from megatron_ranks import build_rank

from megatron_rollout.engine.grammar import compiler, constraints, response
from megatron_rollout.engine.sampler.sampler import RequestSampler
from megatron_rollout.types import SamplingParams

DRAFTS = dict(speculative_algorithm="ngram", speculative_adaptive=False)


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory):
    return make_chat_model(tmp_path_factory.mktemp("chat"))


def _lives(rank, world, checkpoint, seeds, options):
    return constrained_lives(checkpoint, seeds, **options)


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("pool", "options", "seeds"),
    [
        ("one_rank", {}, [0, 4]),
        ("one_rank", DRAFTS, [1]),
        ("two_ranks", DRAFTS | dict(tp=2), [2, 5]),
        ("two_ranks", dict(pp=2), [3]),
        pytest.param("four_ranks", DRAFTS | dict(tp=2, pp=2), [0, 1], marks=pytest.mark.slow),
    ],
)
def test_responses_match_their_grammars_whatever_the_schedule(request, checkpoint, pool, options, seeds):
    seen, *others = request.getfixturevalue(pool).run(_lives, checkpoint, seeds, options)
    assert all(other == seen for other in others)
    assert seen["matches"] > 3 and seen["preemptions"] and seen["resumed"], seen
    assert bool(seen["accepted"]) == ("speculative_algorithm" in options)


def _masks_along(params, written, drafts):
    """Return the mask after each token of `written`, in a response of which every step rejects the text `drafts`."""
    grammars = compiler.Grammars(tokenizer := chat_tokenizer(), VOCAB, [EOS])
    answer = response.ConstrainedResponse(params, [EOS], grammars)
    masks, seen = np.empty((len(drafts) + 1, grammars.mask_bytes), np.uint8), []
    for token in [*tokenizer.encode(written), EOS]:
        constraints._fill(masks, [answer], [0], threads=1)
        seen.append(np.unpackbits(masks[0], bitorder="little").nonzero()[0].tolist())
        assert token in seen[-1], answer.error
        if drafts:
            constraints._fill_after_drafts(masks, [answer], np.array([tokenizer.encode(drafts)]), threads=1)
        answer.advance(token)
    return seen


@pytest.mark.parametrize(
    ("grammar", "reasoning", "written", "drafts"),
    [
        ('start: "(" NUMBER ")" | "[" NUMBER "]"\nNUMBER: /[01]+/', "none", "[1]", "(1"),
        ('start: "x" ("a" endless | "bc")\nendless: endless "a"', "none", "xbc", "a"),
        ('start: "x" ("a" endless | "bc")\nendless: endless "a"', "open", "a</think>xbc", "a"),
        ('start: body "c"\nbody[stop="."]: /[ab]+/', "none", "bab.c", "ab"),
        ('start: body "c"\nbody[max_tokens=9]: /[ab]+/', "none", "babc", "ab"),
        (
            'start: " <" "think>" body "<" "/think>c" // </think>\nbody[stop="."]: /[ab]+/',
            "open",
            " <think>ba.</think>c",
            "ab",
        ),
    ],
    ids=["plain", "dead end", "dead end after a thought", "stop", "max_tokens", "stop within a thought"],
)
def test_rejected_drafts_change_no_mask_at_any_length(monkeypatch, grammar, reasoning, written, drafts):
    params = SamplingParams(grammar=grammar, reasoning_state=reasoning)
    expected = _masks_along(params, written, "")
    for max_copied in (1000, 1, -1):  # A longer response rolls its matcher back.
        monkeypatch.setattr(response, "_MAX_COPIED_TOKENS", max_copied)
        assert _masks_along(params, written, drafts) == expected


@pytest.mark.parametrize(("patterns", "threads"), [("aaaa", 1), ("abab", 2), ("abcd", 3), ("", 1)])
def test_each_grammar_gets_at_most_one_thread(monkeypatch, patterns, threads):
    monkeypatch.setattr(constraints.os, "sched_getaffinity", lambda _: range(3))
    grammars = compiler.Grammars(chat_tokenizer(), VOCAB, [EOS])
    budget = SamplingParams(reasoning_state="open", thinking_token_budget=1)
    requests = [budget, *(SamplingParams(regex=pattern) for pattern in patterns)]
    assert constraints._threads_for([response.ConstrainedResponse(one, [EOS], grammars) for one in requests]) == threads


def _ends(rank, world, checkpoint):
    found = []
    for tags, template in _ENDS:
        tokenizer = chat_tokenizer(tags, template)
        with mock.patch("megatron_rollout.rank.rollout_rank._tokenizer", return_value=tokenizer):
            found.append(tokenizer.decode(build_rank(checkpoint).architecture.eos_token_ids))
    return found


_ENDS = [
    (["<|channel|>", "<|end|>", "<|call|>"], None),
    (["<|observation|>"], "<arg_key>"),
    (["<|observation|>", "<|call|>"], "<tool_call>"),
]


def test_the_tokens_that_end_a_call_of_the_models_format_end_a_response(one_rank, checkpoint):
    assert one_rank.run(_ends, checkpoint) == [["<|im_end|><|call|>", "<|im_end|><|observation|>", "<|im_end|>"]]


def _sample(logits, kinds, masks=None):
    sampler = RequestSampler(logits.shape[1], torch.device("cpu"))
    for slot, kind in enumerate(kinds):
        sampler.register(slot, SamplingParams(temperature=0.5, **kind), seed=slot, drawn=0)
    return sampler.sample(logits, list(range(len(kinds))), masks=masks)[1]


@pytest.mark.parametrize(
    ("kind", "weights"),
    [
        ({"min_p": 0.3}, [8, 4, 0, 0, 0]),
        ({"logit_bias": {0: -100, 4: 0.5 * 1.3862944}}, [0, 4, 2, 1, 4]),
        ({"regex": "a"}, [0, 4, 2, 0, 1]),
        ({"regex": "a", "top_k": 2}, [0, 4, 2, 0, 0]),
        ({"regex": "a", "min_p": 0.3}, [0, 4, 2, 0, 0]),
    ],
)
def test_tokens_follow_the_filtered_distribution_and_logprobs_the_models(kind, weights):
    n, model = 4000, torch.tensor([8.0, 4, 2, 1, 1]) / 16
    masks = torch.full((n, 1), 0b10110, dtype=torch.uint8) if "regex" in kind else None
    draws = _sample((0.5 * model.log()).expand(n, -1), [kind] * n, masks)
    expected = torch.tensor(weights) / sum(weights)
    shares = draws.tokens.bincount(minlength=5) / n
    torch.testing.assert_close(shares, expected, atol=0.025, rtol=0)
    assert not shares[expected == 0].any()
    torch.testing.assert_close(draws.logprobs, model.log()[draws.tokens])


def test_filtered_rows_change_no_bit_of_the_others():
    logits = torch.randn(6, 300, generator=torch.Generator().manual_seed(0)).bfloat16()
    plain = _sample(logits, [{}] * 6)
    masks = torch.ones(1, 38, dtype=torch.uint8)
    mixed = _sample(logits, [{}, {"min_p": 0.9}, {}, {"logit_bias": {3: 50}}, {}, {"regex": "a"}], masks)
    assert torch.equal(plain.tokens[::2], mixed.tokens[::2]) and torch.equal(plain.logprobs[::2], mixed.logprobs[::2])
    assert mixed.tokens[3] == 3 and mixed.tokens[5] % 8 == 0


CHAIN = {"$defs": {f"d{i}": {"$ref": f"#/$defs/d{i + 1}"} for i in range(5000)} | {"d5000": {}}, "$ref": "#/$defs/d0"}


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"json_schema": "{"}, "json_schema: Expecting property name"),
        ({"json_schema": "[" * 5000 + "]" * 5000}, "json_schema: "),
        ({"json_schema": '{"uniqueItems": true}'}, r'json_schema: .*Unimplemented keys: \["uniqueItems"\]'),
        ({"json_schema": '{"$ref": "#"}'}, "json_schema: no text matches it"),
        ({"json_schema": json.dumps(CHAIN)}, "json_schema: it is nested too deeply"),
        ({"regex": "(?=a)b"}, "regex: invalid regex .* look-around"),
        ({"regex": "a" * 300_000}, "regex: it has 300000 bytes, the limit is 262144"),
        ({"regex": "a?b*" * 60_000}, "regex: compiling it takes more than 1 s"),
        ({"grammar": "root ::= a"}, "grammar: it is neither Lark nor valid GBNF: Rule 'a' not found"),
    ],
    ids=range(9),
)
def test_a_bad_grammar_is_refused_in_one_line_and_harms_no_process(monkeypatch, fields, message):
    monkeypatch.setattr(compiler, "MAX_CPU_S", 1 if "takes more" in message else 30)
    with pytest.raises(ValueError, match=message) as error:
        compiler.Grammars(chat_tokenizer(tags=()), VOCAB, [EOS]).check(SamplingParams(**fields))
    assert "\n" not in str(error.value)


def test_a_schema_of_hundreds_of_optional_properties_compiles():
    schema = {"properties": {f"p{i}": {"type": "string"} for i in range(300)}}
    assert compiler.Grammars(chat_tokenizer(), VOCAB, [EOS]).check(SamplingParams(json_schema=json.dumps(schema)))


def test_a_tokenizer_that_pads_and_truncates_gives_the_same_masks():
    plain, padding = chat_tokenizer(), copy.deepcopy(chat_tokenizer())
    padding.backend_tokenizer.enable_padding(length=64)
    padding.backend_tokenizer.enable_truncation(1)
    first, second = (
        compiler.Grammars(one, VOCAB, [EOS]).check(SamplingParams(regex="ab+")) for one in (plain, padding)
    )
    assert first.compute_bitmask() == second.compute_bitmask() and any(first.compute_bitmask())


def test_a_tiktoken_tokenizer_gives_masks():
    from tiktoken import Encoding

    class Kimi(list):
        added_tokens_decoder = {}
        ranks = {bytes([byte]): byte for byte in range(256)} | {b"ab": 256}
        model = Encoding("tiny", pat_str=r"\w+|\W", mergeable_ranks=ranks, special_tokens={"[EOS]": 257})

    matcher = compiler.Grammars(Kimi(range(258)), 260, [257]).check(SamplingParams(regex="[ab]+"))
    assert [token for token, allowed in enumerate(matcher.compute_logit_bias()) if allowed] == [97, 98, 256]


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"regex": "a", "json_schema": "{}"}, "only one of json_schema and regex"),
        ({"json_schema": {}}, "json_schema must be a string, got dict"),
        ({"regex": "a", "min_new_tokens": 3}, "leave out min_new_tokens and ignore_eos"),
        ({"thinking_token_budget": 3}, "needs a reasoning_state"),
        ({"logit_bias": {"1": 2}}, "logit_bias must map token ids"),
    ],
)
def test_contradictory_parameters_are_rejected(fields, message):
    with pytest.raises(ValueError, match=message):
        SamplingParams(**fields)
