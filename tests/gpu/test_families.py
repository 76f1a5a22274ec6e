"""The kernels that gpt-oss, Gemma 4 and Nemotron add, at their real sizes, and their layers under CUDA graphs."""

import pytest
import torch
from activation_kernels import ACTIVATIONS, check_elementwise, check_experts
from engine_support import full_precision_logits, generate, plain_logits, prompts
from sizes import sized

from megatron_rollout.types import SamplingParams

_, GELU, CLAMPED, RELU2 = ACTIVATIONS


@pytest.mark.parametrize("tokens", [5, 2000])
@pytest.mark.parametrize("adapted", [False, True])
@pytest.mark.parametrize(
    ("activation", "hidden", "size"),
    sized(
        [(CLAMPED, 2880, 2880), (GELU, 2816, 704), (RELU2, 2688, 1856)],
        [(CLAMPED, 320, 320), (GELU, 256, 192), (RELU2, 256, 160)],
    ),
)
def test_experts_match_torch(activation, hidden, size, tokens, adapted):
    biased = activation is CLAMPED
    check_experts("cuda", torch.bfloat16, activation, tokens, hidden, size, biased=biased, adapted=adapted)


def test_activations_and_the_soft_cap_match_torch():
    check_elementwise("cuda", torch.bfloat16)


@pytest.mark.parametrize("model", ["gpt-oss-2-layers", "gemma-4-6-layers", "nemotron-5-layers"])
def test_generation_is_as_close_to_float32_as_the_training_forward(make_rank, model):
    """The sequences are up to three windows long, and both references replay the routing."""
    rank = make_rank(model, return_routed_experts=True)
    texts = prompts(sized(16, 6), rank.architecture.vocab_size, longest=320)
    outputs = generate(rank, texts, lambda i: SamplingParams(max_new_tokens=64, ignore_eos=True, seed=i))
    assert rank.engine.runner.graphs
    generated = trained = 0.0
    for output, logits in zip(outputs, full_precision_logits(rank, outputs), strict=True):
        ids = torch.tensor(output.output_ids, device="cuda")[:, None]
        exact, plain = (x.log_softmax(-1).gather(1, ids)[:, 0] for x in (logits, plain_logits(rank, output)))
        generated += float((exact - torch.tensor(output.logprobs, device="cuda")).abs().sum())
        trained += float((exact - plain).abs().sum())
    assert generated <= 1.5 * trained
