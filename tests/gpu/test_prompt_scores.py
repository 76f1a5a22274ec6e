"""Prompt logprobs from the chunked prefill, in bfloat16 with graphs, beside requests that decode."""

import random
import statistics

import pytest
from engine_support import finish
from float32_head import errors, model_with_large_logits
from megatron_ranks import build_rank
from tiny_models import load_reference, logprobs, make_model

from megatron_rollout.types import GenerationRequest, PromptScoring, SamplingParams

SIZES = dict(block_size_tokens=64, max_sequence_length=256, max_requests=4, max_tokens=96, num_cuda_graphs=2)


@pytest.mark.parametrize("family", ["qwen3", "deepseek_v3", "qwen3_5_text", "gpt_oss"])
def test_prompt_logprobs_are_about_as_accurate_as_those_of_transformers(world, tmp_path, family):
    path = make_model(family, tmp_path, initializer_range=0.05)
    engine = build_rank(str(path), dtype="bfloat16", buffer_size_gb=0.002, **SIZES).engine
    text = tuple(random.Random(0).choices(range(1, 120), k=180))
    engine.add(GenerationRequest("decodes", text[::-9], SamplingParams(max_new_tokens=4)))
    found = []
    for end, start, cached in (110, 1, 0), (180, 110, 64):
        scoring = PromptScoring(start, top_k=2, token_ids=tuple((token,) for token in text[:end]))
        sampling = SamplingParams(max_new_tokens=0, prompt_logprobs=True, prompt_scoring=scoring)
        engine.add(GenerationRequest("scored", text[:end], sampling))
        output = finish(engine)["scored"]
        assert output.cached_tokens == cached
        assert tuple(memoryview(output.prompt_chosen_logprobs).cast("f")) == output.prompt_logprobs[start:]
        found += output.prompt_logprobs[start:]
    reference = load_reference(path)
    exact = logprobs(reference, text[:1], text[1:])
    rounded = logprobs(reference.bfloat16(), text[:1], text[1:])
    error, rounding = (statistics.mean(abs(a - b) for a, b in zip(one, exact, strict=True)) for one in (found, rounded))
    assert error < 2 * rounding


def test_a_float32_output_layer_is_not_rounded(world, tmp_path):
    drafts = dict(speculative_algorithm="ngram", speculative_num_steps=1, sampling_noise="gumbel")
    assert max(errors(model_with_large_logits("qwen3", tmp_path), buffer_size_gb=0.002, **SIZES, **drafts)) < 0.05
