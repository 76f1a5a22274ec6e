"""Write the models and the recorded samples of the cases, so that nothing is downloaded."""

import json
import random
import string

import torch
from safetensors.torch import load_file, save_file

from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint

#: With the three special tokens, these make a vocabulary of 128.
_CHARACTERS = string.printable + "".join(map(chr, range(0xC0, 0xC0 + 25)))
_EXPERTS, _EXPERT_WIDTH = 4, 128


def write_model(folder, hidden, *, moe):
    """Write a Qwen3 in bfloat16. Blockwise FP8 needs sizes that are multiples of 128."""
    sizes = {"hidden": hidden, "head_dim": hidden // 4, "ffn": 2 * hidden, "max_positions": 2048}
    make_checkpoint(folder, characters=_CHARACTERS, tied=False, seed=5, **sizes)
    config = json.loads((folder / "config.json").read_text()) | {"dtype": "bfloat16"}
    weights, rng = load_file(folder / "model.safetensors"), torch.Generator().manual_seed(0)

    def normal(*shape):
        return 0.02 * torch.randn(shape, generator=rng)

    # The padding token's embedding is zero, where a norm would give it a gradient that hides all others.
    weights["model.embed_tokens.weight"][config["pad_token_id"]] = normal(hidden)
    if moe:
        config |= {"model_type": "qwen3_moe", "architectures": ["Qwen3MoeForCausalLM"], "norm_topk_prob": True}
        config |= {"num_experts": _EXPERTS, "num_experts_per_tok": 2, "moe_intermediate_size": _EXPERT_WIDTH}
        config |= {"mlp_only_layers": [], "decoder_sparse_step": 1}
        weights = {name: weight for name, weight in weights.items() if ".mlp." not in name}
        for layer in range(config["num_hidden_layers"]):
            mlp = f"model.layers.{layer}.mlp"
            weights[f"{mlp}.gate.weight"] = 10 * normal(_EXPERTS, hidden)  # Rounding then rarely changes a route.
            for expert in range(_EXPERTS):
                weights[f"{mlp}.experts.{expert}.gate_proj.weight"] = normal(_EXPERT_WIDTH, hidden)
                weights[f"{mlp}.experts.{expert}.up_proj.weight"] = normal(_EXPERT_WIDTH, hidden)
                weights[f"{mlp}.experts.{expert}.down_proj.weight"] = normal(hidden, _EXPERT_WIDTH)
    (folder / "config.json").write_text(json.dumps(config))
    weights = {name: weight.bfloat16() for name, weight in weights.items()}
    save_file(weights, folder / "model.safetensors", {"format": "pt"})


def random_prompts(count, longest):
    rng = random.Random(2)
    return ["".join(rng.choices(string.ascii_letters, k=rng.randint(2, longest))) for _ in range(count)]


def write_recording(folder, *, rollouts, groups, answers, longest, half_equal=False):
    """Write random samples in the format of --load-debug-rollout-data. With `half_equal`, odd groups have no advantage."""
    folder.mkdir(exist_ok=True)
    rng, batch = random.Random(1), groups * answers
    for rollout in range(rollouts):
        samples = []
        for index in range(rollout * batch, (rollout + 1) * batch):
            prompt, response = rng.randint(2, longest // 2), rng.randint(longest // 3, 3 * longest)
            sample = {"index": index, "group_index": index // answers, "status": "completed"}
            sample |= {"prompt": "p", "response": "r", "response_length": response}
            sample["tokens"] = [rng.randrange(3, 90) for _ in range(prompt + response)]
            sample["reward"] = float(rng.random() < 0.5) + 0.1 * (index % answers)
            if half_equal and sample["group_index"] % 2:
                sample["reward"] = 1.0
            sample["rollout_log_probs"] = [-4.6] * response
            samples.append(sample)
        torch.save({"rollout_id": rollout, "samples": samples}, folder / f"{rollout}.pt")
