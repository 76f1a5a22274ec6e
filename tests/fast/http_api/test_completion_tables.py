"""`/v1/completions` names and locates tokens that are parts of characters, and `model` can name an adapter."""

import contextlib
import json
import random

import httpx
import pytest
from frontend_support import FakeEngine, byte_fallback_tokenizer, byte_level_tokenizer, served

BYTE_LEVEL, SENTENCE_PIECE = byte_level_tokenizer(), byte_fallback_tokenizer()


@contextlib.contextmanager
def completing(engine, **settings):
    with served(engine, settings=settings) as handle, httpx.Client(base_url=handle.url, trust_env=False) as client:
        yield lambda route="/v1/completions", **body: client.post(route, json={"prompt": [5]} | body)


def choices(reply):
    if not reply.text.startswith("data:"):
        return reply.json()["choices"]
    return [json.loads(line[5:])["choices"][0] for line in reply.text.splitlines() if line.startswith("data: {")]


def pieces(*names):
    return SENTENCE_PIECE.convert_tokens_to_ids(list(names))


def test_no_candidate_overwrites_another():
    """These are parts of characters, and two tokens with the same text."""
    candidates = pieces("<0xE4>", "<0xE5>", "<0x61>", "a", "<0xBD>")
    tops = tuple((token, -1.0 - rank) for rank, token in enumerate(candidates))
    engine = FakeEngine(SENTENCE_PIECE, script=[candidates[3], *pieces("<0xC3>")], tops=tops, logprob=-4.0)
    with completing(engine) as complete:
        table = choices(complete(max_tokens=2, logprobs=5))[0]["logprobs"]
    shared = {r"bytes:\xe4": -1.0, r"bytes:\xe5": -2.0, r"bytes:\xbd": -5.0}
    assert table["tokens"] == ["a", r"bytes:\xc3"]
    assert table["top_logprobs"] == [
        shared | {f"token_id:{candidates[2]}": -3.0, "a": -4.0},
        shared | {"a": -3.0, f"token_id:{candidates[3]}": -4.0, r"bytes:\xc3": -4.0},
    ]


@pytest.mark.parametrize("tokenizer", [BYTE_LEVEL, SENTENCE_PIECE], ids=["byte-level", "SentencePiece"])
@pytest.mark.parametrize("stream", [False, True])
def test_offsets_are_those_of_the_tokenizer(tokenizer, stream):
    text = "the é=1 答案 cat 🙂!"
    encoded = tokenizer(text, add_special_tokens=False, return_offsets_mapping=True)
    starts = [start for start, _ in encoded.offset_mapping]
    with completing(FakeEngine(tokenizer, script=encoded.input_ids, step_s=0.002)) as complete:
        parts = choices(complete(max_tokens=len(starts), logprobs=0, stream=stream))
        [echoed] = choices(complete(prompt=text, max_tokens=len(starts), logprobs=0, echo=True))
    assert "".join(part["text"] for part in parts) == text and echoed["text"] == 2 * text
    assert [offset for part in parts if part["logprobs"] for offset in part["logprobs"]["text_offset"]] == starts
    assert echoed["logprobs"]["text_offset"] == starts + [len(text) + start for start in starts]


@pytest.mark.parametrize(
    ("tokens", "fields", "text", "offsets"),
    [
        (["<|im_start|>", "a", "b"], {}, "ab", [0, 0, 1, 2]),
        (["<|im_start|>", "a"], {"skip_special_tokens": False}, "<|im_start|>a", [0, 12, 13]),
        (["a", "b", "c", "d"], {"stop": "bcd"}, "a", [0, 1, 1, 1]),
        (["ä", "a", "b"], {}, "\ufffdab", [0, 1, 2, 3]),  # In a byte-level vocabulary, this is the lone byte 0xE4.
    ],
)
def test_offsets_leave_out_what_the_text_leaves_out(tokens, fields, text, offsets):
    with completing(FakeEngine(BYTE_LEVEL, script=BYTE_LEVEL.convert_tokens_to_ids(tokens))) as complete:
        [choice] = choices(complete(logprobs=0, **fields))
    assert (choice["text"], choice["logprobs"]["text_offset"]) == (text, offsets)


@pytest.mark.parametrize("tokenizer", [BYTE_LEVEL, SENTENCE_PIECE], ids=["byte-level", "SentencePiece"])
@pytest.mark.parametrize("mode", ["whole", "stream", "echo"])
def test_offsets_find_each_letter_among_invalid_bytes(tokenizer, mode):
    """Parts of characters, spaces, special tokens and spare ids come in any order, between numbered letters."""
    rng, engine = random.Random(0), FakeEngine(tokenizer)
    noise = [*tokenizer.encode("é答🙂 1\n\ud7ff", add_special_tokens=False), max(tokenizer.all_special_ids)]
    noise += [engine.vocab - 1] * (engine.vocab > len(tokenizer))
    letters = dict(zip(tokenizer.convert_tokens_to_ids(list("qvwxz")), "qvwxz", strict=True))
    with completing(engine) as complete:
        for _ in range(100):
            ids = [token for letter in letters for token in (*rng.choices(noise, k=rng.randrange(6)), letter)]
            engine.script = ids
            fields = dict(stream=mode == "stream", echo=mode == "echo", prompt=ids, ignore_eos=True)
            parts = choices(complete(max_tokens=len(ids), logprobs=0, **fields))
            text = "".join(part["text"] for part in parts)
            offsets = [offset for part in parts if part["logprobs"] for offset in part["logprobs"]["text_offset"]]
            assert offsets == sorted(offsets)
            located = zip(ids * (1 + (mode == "echo")), offsets, strict=True)
            found = [offset for token, offset in located if token in letters]
            assert found == [index for index, character in enumerate(text) if character in "qvwxz"], ids


def test_a_stop_token_that_is_a_byte_does_not_garble_the_offsets_before_it():
    script = pieces("<0xC3>", "<0xA9>", "<0xE4>")
    with completing(FakeEngine(SENTENCE_PIECE, script=script)) as complete:
        [choice] = choices(complete(logprobs=0, stop_token_ids=script[-1:]))
    assert (choice["text"], choice["logprobs"]["text_offset"]) == ("é", [0, 0, 1])


@pytest.mark.parametrize("route", ["/v1/completions", "/v1/chat/completions"])
def test_a_model_of_the_form_base_adapter_gets_that_adapter_or_an_error(route):
    engine = FakeEngine(BYTE_LEVEL)
    with completing(engine, served_model_name="qwen3:4b") as complete:

        def send(**fields):
            return complete(route, messages=[{"role": "user", "content": "a"}], max_tokens=1, **fields)

        assert [send(model=model).status_code for model in ("any", "qwen3:4b", "base:sql")] == [200, 200, 400]
        engine.adapter = "sql"
        models = "base:sql", "qwen3:4b:sql", "base:other", "qwen3:4b"
        assert [send(model=model).status_code for model in models] == [200, 200, 400, 400]
        assert send(model="base:sql", lora_path="sql").status_code == 200
        assert "names another adapter than lora_path" in send(model="base:other", lora_path="sql").text
