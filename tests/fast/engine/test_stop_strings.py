"""The search for stop strings ends a response at the same token as decoding it at every step would."""

import random
from bisect import bisect_left
from itertools import accumulate
from os.path import commonprefix

import pytest
from engine_scenarios import gpu_like_engine
from frontend_support import byte_fallback_tokenizer, byte_level_tokenizer
from hypothesis import given, settings
from hypothesis import strategies as st
from tiny_models import make_model
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
from transformers import PreTrainedTokenizerFast

from megatron_rollout.engine.stop_strings import StopSearch
from megatron_rollout.http.protocol import SamplingFields
from megatron_rollout.http.tokenization import TextStream, TokenText, cut_at_stop, response_text
from megatron_rollout.types import GenerationRequest, SamplingParams

WORDS = ["</answer>", "the", "answer", " ", " ", "\n", "is", "42.", "größer", "答案", "🙂"]


def trained(kind):
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer, tokenizer.decoder = getattr(pre_tokenizers, kind)(), getattr(decoders, kind)()
    text = "".join(random.Random(0).choices(WORDS, k=500))
    tokenizer.train_from_iterator([text], trainers.BpeTrainer(vocab_size=45, show_progress=False))
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer)


TOKENS = {
    "byte-level": TokenText(byte_level_tokenizer()),
    "byte-level with merges across characters": TokenText(trained("ByteLevel")),
    "SentencePiece": TokenText(trained("Metaspace")),
    "SentencePiece with byte fallback": TokenText(byte_fallback_tokenizer()),
}


def first_match(tokens, ids, params, resumed=0):
    """Return the length of the response and its stop string. An earlier call has generated `resumed` of the tokens."""
    search = StopSearch(tokens, GenerationRequest("", (0,), params, output_ids=tuple(ids[:resumed])))
    for length, token in enumerate(ids[resumed:], resumed + 1):
        if stop := search.push(token):
            return length, stop
    return len(ids), None


def first_match_by_decoding(tokenizer, ids, params):
    """The reference: the search of release 0.6.0, which decodes the end of the response again at each token."""
    stops = params.stop
    for length in range(max(params.min_new_tokens, 1), len(ids) + 1):
        text = tokenizer.decode(ids[length - 1 : length])
        if text and "\ufffd" not in text and not any(stop[-1] in text or stop[-1] == " " for stop in stops):
            continue
        window = ids[:length][-32 - max(len(stop.encode(errors="replace")) for stop in stops) :]
        tail = tokenizer.decode(window)
        old = len(commonprefix([tail, tokenizer.decode(window[:-1])])) if params.min_new_tokens else 0
        if stop := next((stop for stop in stops if stop in tail[max(old - len(stop) + 1, 0) :]), None):
            return length, stop
    return len(ids), None


@pytest.mark.parametrize("name", TOKENS)
@settings(max_examples=300, deadline=None)
@given(words=st.lists(st.sampled_from(WORDS), min_size=3, max_size=20), data=st.data())
def test_stop_strings_give_the_tokens_and_the_text_of_the_reference(name, words, data):
    tokens = TOKENS[name]
    ids = tokens.tokenizer.encode("".join(words), add_special_tokens=False)
    text = tokens.tokenizer.decode(ids) + "x"
    parts = st.builds(lambda start, size: text[start:][:size], st.integers(0, len(text) - 1), st.integers(1, 9))
    stops = data.draw(st.lists(parts | st.sampled_from([*WORDS, "e ", "\ud83d", "^]-\\"]), min_size=1, max_size=4))
    # With byte fallback the reference matches too early after `min_new_tokens`. The next test covers that case.
    least = 0 if "fallback" in name else data.draw(st.just(0) | st.integers(0, len(ids)))
    params = SamplingParams(stop=stops, min_new_tokens=least)
    length, matched = expected = first_match_by_decoding(tokens.tokenizer, ids, params)
    if "fallback" in name and expected != first_match(tokens, ids, params):
        # Its window may also begin inside a character, which garbles all of the byte tokens after it.
        length, matched = expected = next(
            (end, stop) for end in range(length + 1) for stop in stops if stop in tokens.tokenizer.decode(ids[:end])
        )
        assert length > 32
    assert first_match(tokens, ids, params) == expected
    assert first_match(tokens, ids, params, resumed=data.draw(st.integers(0, length - 1))) == expected

    early = commonprefix([text, tokens.tokenizer.decode(ids[: max(least - 1, 0)])])
    expected_text, _ = cut_at_stop(tokens.tokenizer.decode(ids[:length]), stops, False, len(early))
    shown = SamplingFields.model_construct(stop=stops, min_new_tokens=least)
    assert response_text(tokens, ids[:length], matched, shown) == expected_text


@pytest.mark.parametrize("name", ["byte-level", "SentencePiece with byte fallback"])
def test_a_stop_string_counts_only_if_it_is_completed_from_min_new_tokens_on(name):
    rng, tokens = random.Random(0), TOKENS[name]
    for _ in range(300):
        ids = tokens.tokenizer.encode("".join(rng.choices(WORDS[1:], k=12)), add_special_tokens=False)
        stop, least = rng.choice([*WORDS, "the the", "e "]), rng.randrange(1, len(ids))
        length, matched = first_match(tokens, ids, SamplingParams(stop=stop, min_new_tokens=least))
        pieces = [tokens.utf8(token, first=not position) for position, token in enumerate(ids)]
        ends, data = list(accumulate(map(len, pieces), initial=0)), b"".join(pieces)
        start = data.find(stop.encode(), max(ends[least - 1] - len(stop.encode()) + 1, 0))
        if start < 0:
            assert matched is None
        else:
            assert length == bisect_left(ends, start + len(stop.encode())) >= least
        shown = SamplingFields(stop=[stop], min_new_tokens=least)
        stream, output = TextStream(tokens, shown), ids[:length]
        cut = rng.randrange(len(output))
        streamed = stream.push(output[:cut]) + stream.push(output[cut:]) + stream.finish(matched)
        assert (
            streamed == response_text(tokens, output, matched, shown) == (data if start < 0 else data[:start]).decode()
        )


@settings(max_examples=200, deadline=None)
@given(ids=st.lists(st.integers(0, len(TOKENS["byte-level"].tokenizer) - 1), min_size=1, max_size=60), data=st.data())
def test_invalid_bytes_and_special_tokens_hide_no_stop_string(ids, data):
    tokens = TOKENS["byte-level"]
    words = [word for word in tokens.tokenizer.decode(ids).split("\ufffd") if word]
    params = SamplingParams(stop=data.draw(st.lists(st.sampled_from([*words, "never"]), min_size=1, max_size=3)))
    assert first_match(tokens, ids, params) == first_match_by_decoding(tokens.tokenizer, ids, params)


def _generate_with_drafts(rank, world, checkpoint, name):
    """A grammar keeps the text valid, and so repetitive that draft tokens are accepted."""
    tokenizer, rng = TOKENS[name].tokenizer, random.Random(0)
    drafting = dict(speculative_algorithm="ngram", sampling_noise="uniform")
    engine = gpu_like_engine(checkpoint, 80, tokenizer=tokenizer, max_sequence_length=64, **drafting)
    engine.context.draft_length.choose = lambda *load: engine.config.draft_tokens
    requests = {}
    for number in range(24):
        stops = [rng.choice(WORDS[-3:]) + rng.choice(WORDS[-3:])[: rng.randint(1, 3)], rng.choice(["er ", "案 ", "x"])]
        params = SamplingParams(stop=stops, regex="(größer|答案|🙂| ){99}", max_new_tokens=32, seed=number)
        engine.add(requests.setdefault(str(number), GenerationRequest(str(number), (5, 6), params)))
    outputs = {}
    while engine.has_work:
        outputs |= {output.request_id: output for output in engine.step().finished}
    return [(request.sampling, outputs[name]) for name, request in requests.items()], engine.counters.drafts


@pytest.mark.e2e
@pytest.mark.parametrize("name", ["byte-level", "SentencePiece with byte fallback"])
def test_accepted_draft_tokens_end_at_the_stop_string_of_the_reference(one_rank, tmp_path, name):
    tokenizer = TOKENS[name].tokenizer
    checkpoint = make_model("qwen3", tmp_path, vocab=320, eos_token_id=tokenizer.eos_token_id)
    [(results, drafts)] = one_rank.run(_generate_with_drafts, str(checkpoint), name)
    for params, output in results:
        ids = list(output.output_ids)
        assert first_match_by_decoding(tokenizer, ids, params) == (len(ids), output.matched_stop)
    assert drafts.accepted > 20 and sum(output.finish_reason == "stop" for _, output in results) > 5
