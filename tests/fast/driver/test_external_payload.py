"""A new sampling option cannot be dropped silently on its way to an external server."""

import dataclasses

import pytest

from megatron_rollout.driver.external import output_of, payload
from megatron_rollout.types import GenerationRequest, SamplingParams

SENT = dict(
    temperature=0.5, top_p=0.5, top_k=3, min_p=0.1, max_new_tokens=9, min_new_tokens=2, stop=("a",), stop_token_ids=(1,),
    ignore_eos=True, seed=1, repetition_penalty=1.1, frequency_penalty=0.1, presence_penalty=0.1, logit_bias=((1, 1.0),),
    json_schema="{}", regex="a", grammar='root ::= "a"',
)  # fmt: skip
#: A budget needs a `reasoning_state`.
REJECTED = {"reasoning_state", "thinking_token_budget"}
#: These ask for further outputs, except for the last two, in which SGLang has no choice.
NOT_SENT = {
    "top_logprobs", "pack_top_logprobs", "prompt_logprobs", "prompt_scoring", "return_nucleus",
    "return_nucleus_distribution", "top_p_first", "logprobs_in_nucleus",
}  # fmt: skip


def payload_with(**options):
    return payload(GenerationRequest("0", (1, 2), SamplingParams(**options)))


def test_every_option_is_sent_rejected_or_exempt():
    assert {field.name for field in dataclasses.fields(SamplingParams)} == {*SENT, *REJECTED, *NOT_SENT}
    assert [name for name, value in SENT.items() if payload_with(**{name: value}) == payload_with()] == []
    with pytest.raises(ValueError, match="cannot resume a grammar or limit reasoning"):
        payload_with(reasoning_state="open", thinking_token_budget=4)


@pytest.mark.parametrize(("label", "version"), [("3", 3), ("default", 0), ("step-3", 0)])
def test_a_version_that_is_no_number_counts_as_the_initial_one(label, version):
    meta = {"output_token_logprobs": [[-1.0, 5]], "finish_reason": None, "weight_version": label}
    for spans in ({}, {"weight_versions": [{"start": 0, "version": label}]}):
        assert output_of(GenerationRequest("0", (1,)), {"meta_info": meta | spans}).weight_versions == ((0, version),)
