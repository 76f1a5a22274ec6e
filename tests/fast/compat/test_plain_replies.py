"""The released builders of `meta_info` return lists and strings, and `plain_message` adds no key."""

import base64
from array import array

from megatron_rollout.http import logprobs
from megatron_rollout.http.openai import plain_message

NUCLEI = [array("i", ids).tobytes() for ids in ([5, 7], [9])]


def test_nuclei_are_base64_strings_in_slimes_format():
    fields = logprobs.top_p_fields(NUCLEI)
    decoded = {name: array("i", base64.b64decode(text)).tolist() for name, text in fields.items()}
    assert decoded == {"top_p_token_ids": [5, 7, 9], "top_p_token_offsets": [0, 2, 3]}


def test_nuclei_are_lists_in_sglangs_format():
    expected = {"output_token_sampling_mask": [[5, 7], [9]], "output_token_sampling_mask_length": 2}
    assert logprobs.sampling_mask_fields(NUCLEI) == expected


def test_a_plain_message_only_decodes_the_arguments_of_its_calls():
    call = {"id": "1", "function": {"name": "f", "arguments": '{"a": 1}', "strict": True}}
    plain = plain_message({"role": "assistant", "tool_calls": [call]}, "messages.0")
    assert plain["tool_calls"] == [{"id": "1", "function": {"name": "f", "arguments": {"a": 1}, "strict": True}}]
