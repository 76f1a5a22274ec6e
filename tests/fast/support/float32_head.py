"""Compares the logprobs of a bfloat16 engine that has a float32 output layer with those of transformers."""

import torch
from megatron_ranks import build_rank, drain
from safetensors.torch import load_file, save_file
from tiny_models import load_reference, make_model

from megatron_rollout.types import GenerationRequest, SamplingParams

PROMPT = tuple(range(3, 23))


def model_with_large_logits(family, directory):
    """Write a model whose layers add nothing to the embedding, so that only its output layer has a rounding error."""
    path = make_model(family, directory, tie_word_embeddings=False)
    weights = load_file(path / "model.safetensors")
    for name, weight in weights.items():
        weight *= 0 if "o_proj" in name or "down_proj" in name else 1
    weights["model.norm.weight"].fill_(1)
    weights["lm_head.weight"] *= 0.5 / weights["lm_head.weight"].std()
    save_file(weights, path / "model.safetensors", {"format": "pt"})
    return str(path)


@torch.no_grad()
def errors(path, adapter=False, **options):
    """Return the median errors of the prompt's and the response's logprobs, as fractions of a bfloat16 layer's."""
    rank = build_rank(path, dtype="bfloat16", fp32_lm_head=True, **options)
    reference = load_reference(path).bfloat16()
    head = reference.lm_head.weight.float()
    if adapter:
        a, b = torch.eye(1, head.shape[1]), torch.arange(len(head))[:, None] % 2.0  # Their products are exact.
        matrices = [("lm_head.lora_A.weight", a), ("lm_head.lora_B.weight", b)]
        rank._load_adapter("a", {"r": 1, "lora_alpha": 1}, lambda: matrices)
        head = head + b @ a
    sampling = SamplingParams(
        temperature=2.0, top_p=0.95, max_new_tokens=20, ignore_eos=True, seed=1, prompt_logprobs=True, top_logprobs=4
    )
    rank.engine.add(GenerationRequest("a", PROMPT, sampling))
    output = drain(rank.engine)["a"]
    ids = torch.tensor([*PROMPT, *output.output_ids])
    logits = reference.model(ids[None, :-1]).last_hidden_state[0].float() @ head.T

    def logprobs(logits):
        if cap := getattr(reference.config, "final_logit_softcapping", None):
            logits = (logits / cap).tanh() * cap
        return (logits / 2).log_softmax(-1).gather(1, ids[1:, None])[:, 0]

    rows = zip(map(dict, output.top_logprobs), output.output_ids, output.logprobs, strict=True)
    assert max(abs(top[token] - logprob) for top, token, logprob in rows if token in top) < 1e-4
    rounding = (logprobs(logits.bfloat16().float()) - logprobs(logits)).abs().median()
    error = (torch.tensor([*output.prompt_logprobs[1:], *output.logprobs]) - logprobs(logits)).abs()
    return [float(part.median() / rounding) for part in error.tensor_split([len(PROMPT) - 1])]
