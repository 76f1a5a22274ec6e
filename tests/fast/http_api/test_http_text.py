"""Test detokenization: stop trimming, streaming of whole characters, and deltas that add up to the text."""

from __future__ import annotations

import pytest
from frontend_support import byte_fallback_tokenizer, byte_level_tokenizer
from hypothesis import given, settings
from hypothesis import strategies as st

from megatron_rollout.http.chat.tools import partial_match_length
from megatron_rollout.http.protocol import SamplingFields
from megatron_rollout.http.tokenization import ReasoningCounter, TextStream, TokenText, cut_at_stop, response_text

TOKENIZERS = {"byte-level": byte_level_tokenizer(), "byte-fallback": byte_fallback_tokenizer()}
BYTE_LEVEL = TOKENIZERS["byte-level"]
TOKENS = {name: TokenText(tokenizer) for name, tokenizer in TOKENIZERS.items()}
TEXTS = st.text(st.sampled_from("abc the cat é你😀ß\n "), max_size=40)


def chunks(ids: list[int], sizes: list[int]) -> list[list[int]]:
    out, start = [], 0
    while start < len(ids):
        size = sizes[len(out) % len(sizes)]
        out.append(ids[start : start + size])
        start += size
    return out


@pytest.mark.parametrize("name", TOKENIZERS)
@settings(max_examples=200, deadline=None)
@given(text=TEXTS, sizes=st.lists(st.integers(1, 5), min_size=1, max_size=4))
def test_streamed_pieces_add_up_and_contain_whole_characters(name, text, sizes):
    tokenizer = TOKENIZERS[name]
    ids = tokenizer.encode(text, add_special_tokens=False)
    decoder = TextStream(TOKENS[name], SamplingFields())
    pieces = [decoder.push(part) for part in chunks(ids, sizes)] + [decoder.finish(None)]
    assert "".join(pieces) == tokenizer.decode(ids, clean_up_tokenization_spaces=False)
    assert not any("\ufffd" in piece for piece in pieces)


@settings(max_examples=200, deadline=None)
@given(ids=st.lists(st.integers(0, len(BYTE_LEVEL) - 1), max_size=80), sizes=st.lists(st.integers(1, 4), min_size=1))
def test_streaming_any_ids_matches_decoding_them_at_once(ids, sizes):
    """This includes ids that decode to invalid text, which a model with random weights samples."""
    decoder = TextStream(TOKENS["byte-level"], SamplingFields())
    streamed = "".join([decoder.push(part) for part in chunks(ids, sizes)] + [decoder.finish(None)])
    assert streamed == BYTE_LEVEL.decode(ids, skip_special_tokens=True, clean_up_tokenization_spaces=False)


@pytest.mark.parametrize("name", TOKENIZERS)
def test_undecodable_output_is_not_buffered_indefinitely(name):
    bad = next(i for i in range(len(TOKENIZERS[name])) if TOKENS[name].utf8(i) == b"\xff")
    decoder = TextStream(TOKENS[name], SamplingFields())
    emitted = "".join(decoder.push([bad]) for _ in range(500))
    assert len(emitted) >= 490 and set(emitted) == {"\ufffd"}
    assert len(decoder.finish(None)) <= 10


def test_skipping_a_special_token_keeps_the_following_space():
    tokenizer = TOKENIZERS["byte-fallback"]
    ids = [*tokenizer.encode("the cat", add_special_tokens=False), tokenizer.eos_token_id]
    ids += tokenizer.encode("the", add_special_tokens=False)
    decoder = TextStream(TOKENS["byte-fallback"], SamplingFields())
    assert "".join(decoder.push([i]) for i in ids) + decoder.finish(None) == "the cat the"


def test_stop_string_in_the_middle_of_a_token():
    ids = BYTE_LEVEL.encode("the cat sat on")
    text = response_text(TOKENS["byte-level"], ids, "cat s", SamplingFields(stop=["cat s"]))
    assert text == "the "
    assert (
        response_text(TOKENS["byte-level"], ids, "cat s", SamplingFields(stop=["cat s"], no_stop_trim=True))
        == "the cat s"
    )


def test_stop_token_is_left_out_of_the_text_only_if_it_ended_the_response():
    ids = BYTE_LEVEL.encode("the cat")
    last = ids[-1]
    assert response_text(TOKENS["byte-level"], ids, last, SamplingFields()) == BYTE_LEVEL.decode(ids[:-1])
    assert response_text(TOKENS["byte-level"], ids, None, SamplingFields()) == "the cat"
    assert response_text(TOKENS["byte-level"], ids, last, SamplingFields(no_stop_trim=True)) == "the cat"
    eos = BYTE_LEVEL.eos_token_id
    assert response_text(TOKENS["byte-level"], [*ids, eos], eos, SamplingFields(skip_special_tokens=False)) == "the cat"
    assert (
        response_text(
            TOKENS["byte-level"], [*ids, eos], eos, SamplingFields(skip_special_tokens=False, no_stop_trim=True)
        )
        == "the cat<|im_end|>"
    )


@settings(max_examples=200, deadline=None)
@given(
    text=TEXTS,
    stop=st.lists(st.text(st.sampled_from("abc the"), min_size=1, max_size=4), max_size=3),
    sizes=st.lists(st.integers(1, 5), min_size=1, max_size=4),
    keep=st.booleans(),
    ends_on_token=st.booleans(),
)
def test_streamed_and_complete_responses_have_the_same_text(text, stop, sizes, keep, ends_on_token):
    ids = BYTE_LEVEL.encode(text)
    for end in range(1, len(ids) + 1):  # The engine stops at the first token that completes a stop string.
        if any(s in BYTE_LEVEL.decode(ids[:end]) for s in stop):
            ids = ids[:end]
            break
    text = BYTE_LEVEL.decode(ids)
    matched = next((s for s in stop if s in text), None)
    stop_ids = ()
    if matched is None and ends_on_token and ids:
        matched = ids[-1]
        stop_ids = (matched,)
    shown = SamplingFields(stop=stop, stop_token_ids=list(stop_ids), no_stop_trim=keep)
    stream = TextStream(TOKENS["byte-level"], shown)
    pieces = [stream.push(part) for part in chunks(ids, sizes)] + [stream.finish(matched)]
    assert "".join(pieces) == response_text(TOKENS["byte-level"], ids, matched, shown)


def test_a_possible_stop_string_prefix_is_held_back():
    stream = TextStream(TOKENS["byte-level"], SamplingFields(stop=["sat down"]))
    assert stream.push(BYTE_LEVEL.encode("the cat sat")) == "the cat "
    assert stream.push(BYTE_LEVEL.encode(" on")) == "sat on"


def test_stop_trimming_and_partial_match_length():
    assert cut_at_stop("abcdef", ["de", "bc"], False) == ("a", True)
    assert cut_at_stop("abcdef", ["b", "bcd"], True) == ("abcd", True)
    assert cut_at_stop("abc", [], False) == ("abc", False)
    assert partial_match_length("xxST", ["STOP", "T!"]) == 2
    assert partial_match_length("xx", ["STOP"]) == 0
    assert partial_match_length("ab", ["ab", "abc"]) == 2


def test_a_long_stop_string_costs_no_more_than_the_text():
    cuts = []

    class Stop(str):
        def __getitem__(self, part):
            cuts.append(part)
            return super().__getitem__(part)

    assert partial_match_length("xST", [Stop("ST" * 1000)]) == 2
    assert len(cuts) <= 3


@pytest.mark.parametrize("name", TOKENIZERS)
@given(parts=st.lists(TEXTS | st.sampled_from(["</think>", "</th", "ink>"]), max_size=5), step=st.integers(1, 4))
def test_reasoning_ends_with_the_token_that_completes_its_closing_tag(name, parts, step):
    tokenizer = TOKENIZERS[name]
    ids = tokenizer.encode("".join(parts), add_special_tokens=False)
    expected = next((end for end in range(len(ids)) if "</think>" in tokenizer.decode(ids[:end])), len(ids))
    assert ReasoningCounter().length(TOKENS[name], ids) == expected
    counter, ends = ReasoningCounter(), [*range(0, len(ids), step), len(ids)]
    assert [counter.length(TOKENS[name], ids[:end]) for end in ends] == [min(end, expected) for end in ends]


@pytest.mark.parametrize("name", TOKENIZERS)
def test_bytes_of_single_tokens(name):
    tokens = TOKENS[name]
    ids = TOKENIZERS[name].encode("é😀", add_special_tokens=False)
    joined = b"".join(tokens.utf8(token_id) for token_id in ids)
    assert joined.decode().strip() == "é😀"
