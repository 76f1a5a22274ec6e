"""Combined features in bfloat16 against transformers, through the step loop, which has a thread and a stream of its own."""

import random
import statistics

import pytest
import torch
from drafts import ModelWithHead
from lora_support import load_adapter, random_adapter
from megatron_ranks import build_rank, end, start_loop
from tiny_models import load_reference, logprobs, make_model

from megatron_rollout.types import GenerationRequest, SamplingParams

SIZES = dict(block_size_tokens=64, max_sequence_length=400, max_requests=6, max_tokens=96, num_cuda_graphs=3)
NGRAM = dict(speculative_algorithm="ngram", sampling_noise="gumbel")
MTP = dict(speculative_algorithm="mtp")
FP8 = dict(kv_cache_dtype="fp8_e4m3")
TRITON = dict(attention_backend="triton")
EXACT = dict(true_on_policy=True)
CASES = {
    "qwen2_moe": NGRAM | FP8,
    "deepseek_v3": MTP | FP8,
    "deepseek_v32": MTP | TRITON,
    "glm_moe_dsa": NGRAM | FP8 | TRITON,
    "qwen3_next": MTP | FP8,
    "nemotron_h": NGRAM | FP8,
    "minimax_m2": NGRAM,
    "gpt_oss": NGRAM | FP8,
    "gemma4_text": NGRAM | FP8,
    "qwen3_moe": NGRAM | EXACT,
    "glm4_moe": MTP,
    "mimo": MTP | EXACT,
}
#: This repeats `rotary_dim`, which transformers 5.17 ignores.
CONFIGS = {"minimax_m2": dict(rope_parameters=dict(rope_type="default", rope_theta=5e6, partial_rotary_factor=0.5))}
SAMPLERS = (
    {},
    {"top_p": 0.8, "return_nucleus": True, "return_nucleus_distribution": True},
    {"top_k": 5, "top_logprobs": 2},
    {"presence_penalty": 0.5, "min_new_tokens": 3},
    {"min_p": 0.1, "logit_bias": {3: 2.0}},
    {"prompt_logprobs": True},
)


def _serve(rank):
    """Generate three waves on shared prompts. Beside running requests, sleep, and capture the graphs again."""

    def load_and_unload_an_adapter():
        if not (rank.engine.config.true_on_policy or rank.architecture.attention(0).sinks):
            load_adapter(rank, random_adapter(rank, 0, std=0.02))
            rank.do_unload_lora_adapter("adapter")

    rank.do_adapt = load_and_unload_an_adapter
    rng = random.Random(0)
    prompts = [tuple(rng.choices(range(120), k=length)) for length in (1, 30, 63, 140, 200)]
    loop = start_loop(rank)
    futures = []
    for wave, commands in enumerate(([], ["release_memory", "resume_memory"], ["adapt"])):
        sampling = [SamplingParams(max_new_tokens=rng.randint(5, 40), seed=i, **one) for i, one in enumerate(SAMPLERS)]
        requests = [GenerationRequest(f"{wave} {i}", rng.choice(prompts), one) for i, one in enumerate(sampling)]
        futures += loop.submit(requests)
        futures[-len(requests)].result(120)
        for command in commands:
            loop.call(command).result(120)
    outputs = [future.result(120) for future in futures]
    end(loop)
    return outputs


def _scores(model, outputs):
    return [x for output in outputs for x in logprobs(model, list(output.prompt_ids), list(output.output_ids))]


def _distance(found, exact):
    return statistics.mean(abs(a - b) for a, b in zip(found, exact, strict=True))


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")  # `end` raises SystemExit there.
@pytest.mark.parametrize("family", CASES)
def test_logprobs_are_about_as_accurate_as_those_of_transformers(world, tmp_path, family):
    options = CASES[family]
    if "fp8_e4m3" in options.values() and torch.cuda.get_device_capability() < (8, 9):
        pytest.skip("the FP8 cache needs compute capability 8.9")
    if "mtp" in options.values():
        with_head = ModelWithHead(family, tmp_path)
        path, reference = with_head.path, with_head.reference
    else:
        path = make_model(family, tmp_path, initializer_range=0.05, **CONFIGS.get(family, {}))
        reference = load_reference(path)
    memory = dict(buffer_size_gb=0.002, kv_cache_management_mode="offload", releasable_weights=True)
    outputs = _serve(build_rank(str(path), dtype="bfloat16", **SIZES, **memory, **options))
    assert not [output.error for output in outputs if output.error]
    exact = _scores(reference, outputs)
    rounding = _distance(_scores(reference.bfloat16(), outputs), exact)
    error = _distance([x for output in outputs for x in output.logprobs], exact)
    assert error < (8 if "kv_cache_dtype" in options else 2) * rounding
