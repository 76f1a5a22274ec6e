"""The released builders of `meta_info` return lists and strings."""

import base64
from array import array

from megatron_rollout.http import logprobs

NUCLEI = [array("i", ids).tobytes() for ids in ([5, 7], [9])]


def test_nuclei_are_base64_strings_in_slimes_format():
    fields = logprobs.top_p_fields(NUCLEI)
    decoded = {name: array("i", base64.b64decode(text)).tolist() for name, text in fields.items()}
    assert decoded == {"top_p_token_ids": [5, 7, 9], "top_p_token_offsets": [0, 2, 3]}


def test_nuclei_are_lists_in_sglangs_format():
    expected = {"output_token_sampling_mask": [[5, 7], [9]], "output_token_sampling_mask_length": 2}
    assert logprobs.sampling_mask_fields(NUCLEI) == expected
