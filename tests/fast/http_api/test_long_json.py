"""A long body is parsed in pieces, with the result that orjson gives for the whole."""

import json
import random

import httpx
import orjson
import pytest
from frontend_support import FakeEngine, served

from megatron_rollout.http import long_json

SIGNS = '[]{},:"\\ 0.1eé'


def random_json(rng, depth):
    """Return a text with strings that look like JSON, repeated keys and whitespace."""

    def string():
        return json.dumps("".join(rng.choices(SIGNS, k=rng.choice([0, 0, 1, 9]))), ensure_ascii=rng.random() < 0.5)

    kind, count = rng.randrange(5 if depth else 2), rng.randrange(5)
    if kind < 2:
        text = string() if kind else rng.choice(["null", "0", "-12.5e3", "151643"])
    elif kind < 4:
        text = f"[{','.join(random_json(rng, depth - 1) for _ in range(count))}]"
    else:
        text = "{" + ",".join(f"{string()}:{random_json(rng, depth - 1)}" for _ in range(count)) + "}"
    return rng.choice(["", "", " "]) + text + rng.choice(["", "", "\n"])


def in_pieces(text):
    list(long_json.parse_in_pieces(text, values := []))
    return values[0]


def outcome(parse, text):
    try:
        return repr(parse(text))  # This also compares the order of keys.
    except ValueError:
        return "invalid"


def test_the_result_is_that_of_orjson_also_for_damaged_texts(monkeypatch):
    invalid = 0
    for seed in range(4000):
        rng = random.Random(seed)
        text = bytearray(random_json(rng, 3).encode())
        for _ in range(rng.choice([0, 1, 1, 2])):
            place = rng.randrange(len(text) + 1)
            text[place : place + rng.randrange(2)] = rng.choice(["", *SIGNS]).encode()
        monkeypatch.setattr(long_json, "_WINDOW_BYTES", rng.choice([1, 2, 3, 7, 20, 1000]))
        expected = outcome(orjson.loads, text)
        assert outcome(in_pieces, text) == expected, seed
        invalid += expected == "invalid"
    assert 1000 < invalid < 3000


@pytest.mark.parametrize(
    "text", [b"[,1]", b"[1,]", b"[1,,2]", b"1,2", b"1,", b"[1][2]", b"{[1]:2}", b'{"a":[1].5}', b" "]
)
@pytest.mark.parametrize("window", [1, 2, 3, 4])
def test_a_cut_hides_no_error(monkeypatch, text, window):
    monkeypatch.setattr(long_json, "_WINDOW_BYTES", window)
    assert outcome(in_pieces, text) == "invalid"


def test_a_piece_of_a_long_list_has_few_items():
    text = orjson.dumps({"input_ids": [[7] * 500_000]})
    values = []
    sizes = [len(values[0]["input_ids"][0]) for _ in long_json.parse_in_pieces(text, values)]
    assert sizes[-1] == 500_000 and all(b - a <= 2**16 for a, b in zip([0, *sizes], sizes, strict=False))


def test_a_long_body_is_served_and_its_error_has_a_place():
    start = '{"mm_hashes": [' + '"é",' * 300_000  # The server ignores this field.
    with served(FakeEngine()) as handle:
        good, bad, deep = (
            httpx.post(f"{handle.url}/generate", content=start + end, headers={"content-type": "application/json"})
            for end in ('0], "input_ids": [5, 6], "sampling_params": {"max_new_tokens": 1}}', "x]}", "[" * 5000)
        )
    assert good.json()["meta_info"]["prompt_tokens"] == 2
    assert bad.status_code == 400 and f"near byte {len(start.encode())}" in bad.text
    assert deep.status_code == 400 and "more than 1024 levels" in deep.text
