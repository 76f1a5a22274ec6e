"""The tokens that end a response, as both trainers read them from the tokenizer, the checkpoint and the options."""

import json
from argparse import Namespace

import pytest
from chat_model import EOS, chat_tokenizer

from trainer_hooks.samples.response_end import ResponseEnd


@pytest.mark.parametrize("generation", [None, {"eos_token_id": [8, 9]}])
def test_every_source_of_end_tokens_counts(tmp_path, generation):
    config = {"model_type": "only_in_sglang", "eos_token_id": 0, "text_config": {"eos_token_id": [6, 7]}}
    (tmp_path / "config.json").write_text(json.dumps(config))
    if generation:
        (tmp_path / "generation_config.json").write_text(json.dumps(generation))
    tokenizer = chat_tokenizer()
    expected = {0, 5, 6, 7, EOS, *([8, 9] if generation else [])}
    end = ResponseEnd(Namespace(hf_checkpoint=tmp_path, rollout_stop=None, rollout_stop_token_ids=[5]), tokenizer)
    assert {token for token in range(len(tokenizer)) if end.is_reached([3, token])} == expected
    assert not end.is_reached([])


def test_a_stop_string_ends_a_response_with_its_last_byte():
    tokenizer = chat_tokenizer()
    end = ResponseEnd(
        Namespace(hf_checkpoint=None, rollout_stop=["x", "</答>"], rollout_stop_token_ids=None), tokenizer
    )
    tokens = tokenizer.encode("a long answer </答</答>")
    assert [length for length in range(len(tokens) + 1) if end.is_reached(tokens[:length])] == [len(tokens)]
