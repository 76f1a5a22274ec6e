"""Unmerged LoRA on a GPU: under CUDA graphs, in the MoE kernel, and at bfloat16's resolution."""

from unittest.mock import Mock

import pytest
import torch
from engine_support import finish, generate, greedy, prompts
from lora_support import check_expert_kernel, kept_share, load_adapter, random_adapter
from sizes import sized


@pytest.mark.parametrize("tokens", [7, 400])
def test_expert_kernel_applies_adapters(tokens):
    check_expert_kernel("cuda", torch.bfloat16, tokens, 0.02)


@pytest.mark.parametrize(
    ("model", "std"), [("small-cpu", 0.05), ("latent", sized(0.05, 0.1))], ids=["small-cpu", "latent"]
)
def test_graphs_use_the_current_adapter(make_rank, model, std):
    rank = make_rank(model, max_requests=8, num_cuda_graphs=2)

    def distance(outputs):
        """Compare with the plain forward pass, which uses no graph and none of the generation kernels."""
        scored = (rank.do_reference_logprobs(o.prompt_ids + o.output_ids, len(o.prompt_ids)) for o in outputs)
        expected = torch.tensor([one["logprobs"] for one in scored])
        return (torch.tensor([output.logprobs for output in outputs]) - expected).abs().mean()

    graphs = [rank.engine.runner.graphs]
    for seed in range(2):
        load_adapter(rank, random_adapter(rank, seed, std=std))
        graphs.append(rank.engine.runner.graphs)
        outputs = generate(rank, prompts(4, 1000), greedy(16))
        assert distance(outputs) < 0.03
        rank.do_unload_lora_adapter("adapter")
        assert distance(outputs) > 0.15
    assert graphs[1] and graphs[0] is not graphs[1] is graphs[2]
    for batch in (8, 256):
        share = kept_share(rank, 1e-5, batch, 8192 // batch)
        print(f"{model}, batch {batch}: {share:.4f} of a young adapter is kept")
        assert share == pytest.approx(1, abs=0.01)


def test_the_fixed_prompts_tell_an_adapter_that_overflows_from_broken_weights(make_rank, monkeypatch):
    rank = make_rank("small-cpu", max_requests=8, num_cuda_graphs=2, max_sequence_length=64)

    def fails():
        rank.engine.add(rank.fixed_prompts()[0])
        return finish(rank.engine)["probe"].finish_reason == "error"

    assert not fails()
    with pytest.raises(ValueError, match="NaN or infinity"):
        load_adapter(rank, random_adapter(rank, 0, std=float("inf")))
    load_adapter(rank, random_adapter(rank, 0, std=1e30))
    assert not rank.fails_without_adapter() and fails()
    rank.model.decoder.final_layernorm.weight.data.fill_(float("nan"))
    assert rank.fails_without_adapter()
    monkeypatch.setattr(rank.engine, "reference_scores", Mock(side_effect=torch.OutOfMemoryError))
    assert not rank.fails_without_adapter(), "a lack of memory says nothing about the weights"
