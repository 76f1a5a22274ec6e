"""Embed a small trained Llama model in a large one, so that a server writes real text at a large model's cost.

The large model computes the small model's function. Its other weights are random where nothing reads their results, and zero
elsewhere. For a machine without access to a model hub, this command halves the small model by storing its matrices as int8:

    python -m benchmarks.drafts.inflated_model MODEL_FOLDER PACKED_FOLDER
"""

from __future__ import annotations

import argparse
import json
import shutil
from pathlib import Path
from typing import Any, NamedTuple

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor

#: So many neighboring weights share a scale in a packed model.
_GROUP = 64


class Sizes(NamedTuple):
    """The fields of a Hugging Face config that decide what a dense model costs."""

    hidden_size: int
    intermediate_size: int
    num_hidden_layers: int
    num_attention_heads: int
    num_key_value_heads: int
    head_dim: int
    vocab_size: int

    @classmethod
    def of(cls, config: dict[str, Any]) -> Sizes:
        head_dim = config.get("head_dim") or config["hidden_size"] // config["num_attention_heads"]
        return cls(**{name: config.get(name) for name in cls._fields} | {"head_dim": head_dim})

    @property
    def group(self) -> int:
        """The query heads per KV head."""
        return self.num_attention_heads // self.num_key_value_heads

    def slightly_larger(self) -> Sizes:
        """Return sizes that all exceed these, for a rehearsal."""
        kv_heads = self.num_key_value_heads + 1
        heads = kv_heads * (self.group + 1)
        hidden = (self.hidden_size // (8 * heads) + 1) * 8 * heads  # transformers requires a multiple of the heads.
        # A trainer pads the vocabulary to a multiple of 128, and a random model would give the padding a large probability.
        vocabulary = (self.vocab_size // 128 + 1) * 128
        layers = self.num_hidden_layers + 1
        return Sizes(hidden, self.intermediate_size + 32, layers, heads, kv_heads, 2 * self.head_dim, vocabulary)


def read_config(folder: Path) -> dict[str, Any]:
    return json.loads((folder / "config.json").read_text())


def read_weights(folder: Path) -> dict[str, Tensor]:
    """Return the weights of an ordinary or a packed model in float32."""
    stored = {name: value for file in folder.glob("*.safetensors") for name, value in load_file(file).items()}
    return {
        name: (value * stored[f"{name}.scale"].float()).flatten(1) if value.dtype == torch.int8 else value.float()
        for name, value in stored.items()
        if not name.endswith(".scale")
    }


def write_model(source: Path, target: Path, weights: dict[str, Tensor], **config_changes: Any) -> Path:
    """Write a checkpoint with these weights, and with the tokenizer and the changed config of `source`."""
    target.mkdir(parents=True, exist_ok=True)
    for file in (*source.glob("*.json"), *source.glob("*.jinja")):
        if not file.name.endswith(".index.json"):
            shutil.copyfile(file, target / file.name)
    config = {key: value for key, value in read_config(source).items() if key != "transformers.js_config"}
    (target / "config.json").write_text(json.dumps(config | config_changes))
    save_file(weights, target / "model.safetensors", {"format": "pt"})
    return target


def pack(source: Path, target: Path) -> Path:
    """Write a copy of a model whose matrices are int8, which only `read_weights` understands."""
    packed = {}
    for name, weight in read_weights(source).items():
        if weight.dim() == 2 and weight.shape[1] % _GROUP == 0:
            groups = weight.view(len(weight), -1, _GROUP)
            scale = (groups.abs().amax(-1, keepdim=True).clamp_min(1e-8) / 127).bfloat16()
            packed[name], packed[f"{name}.scale"] = (groups / scale).round().clamp(-127, 127).to(torch.int8), scale
        else:
            packed[name] = weight.bfloat16()
    return write_model(source, target, packed)


def _require_fit(config: dict[str, Any], small: Sizes, large: Sizes) -> None:
    if config["model_type"] != "llama" or config.get("attention_bias") or config.get("mlp_bias"):
        raise ValueError("only a Llama model without biases can be inflated; use one such as SmolLM2-360M-Instruct")
    fits = all(size <= limit for size, limit in zip(small, large, strict=True)) and small.group <= large.group
    if not fits or small.hidden_size == large.hidden_size or large.head_dim % small.head_dim:
        raise ValueError(
            f"a model of {small} does not fit into {large}: no size may shrink, the hidden size must grow, and the "
            "head size must be a multiple; choose a smaller model"
        )


def inflate(source: Path, target: Path, large: Sizes, dtype: torch.dtype = torch.bfloat16) -> Path:
    """Write a Llama model of the sizes `large` whose logits are those of `source`. Raises ValueError if that cannot fit."""
    config = read_config(source)
    small = Sizes.of(config)
    _require_fit(config, small, large)
    trained, hidden, width = read_weights(source), small.hidden_size, large.hidden_size
    rng = torch.Generator().manual_seed(0)
    # Random numbers are slow on a CPU, so each matrix copies the first rows of this one.
    most_rows = max(large.vocab_size, large.intermediate_size, large.num_attention_heads * large.head_dim)
    noise = torch.empty(most_rows, width, dtype=dtype).normal_(0, 0.02, generator=rng)

    def norm(name: str) -> Tensor:
        """Return a norm's weight, which makes up for the zeros in the mean of the wider hidden state."""
        weight = torch.zeros(width, dtype=dtype)
        weight[:hidden] = trained[name] * (hidden / width) ** 0.5 if name in trained else 1
        return weight

    weights = {}
    for layer in range(large.num_hidden_layers):
        prefix = f"model.layers.{layer}."
        projections = _idle_projections(noise, large)
        if layer < small.num_hidden_layers:
            _embed(projections, {name: trained[f"{prefix}{name}_proj.weight"] for name in projections}, small, large)
        weights |= {f"{prefix}{name}_proj.weight": weight for name, weight in projections.items()}
        for name in (f"{prefix}input_layernorm.weight", f"{prefix}post_attention_layernorm.weight"):
            weights[name] = norm(name)

    embedding, head = torch.zeros(large.vocab_size, width, dtype=dtype), noise[: large.vocab_size]
    final_norm, words = norm("model.norm.weight"), small.vocab_size
    embedding[:words, :hidden] = trained["model.embed_tokens.weight"]
    head[:words, :hidden] = trained.get("lm_head.weight", trained["model.embed_tokens.weight"])
    # One spare dimension carries a small constant, through which the added tokens get logits far below the others.
    embedding[:, hidden], final_norm[hidden] = 2**-14, 2**16
    head[:words, hidden], head[words:, hidden] = 0, -(2**12)
    weights |= {"model.embed_tokens.weight": embedding, "lm_head.weight": head, "model.norm.weight": final_norm}
    changes = {"tie_word_embeddings": False, "rms_norm_eps": config["rms_norm_eps"] * hidden / width}
    return write_model(source, target, weights, **large._asdict(), **changes)


def _idle_projections(noise: Tensor, sizes: Sizes) -> dict[str, Tensor]:
    """Return the matrices of a layer that adds nothing to the hidden state."""
    queries, keys = sizes.num_attention_heads * sizes.head_dim, sizes.num_key_value_heads * sizes.head_dim
    inner = sizes.intermediate_size
    rows = {"self_attn.q": queries, "self_attn.k": keys, "self_attn.v": keys, "mlp.gate": inner, "mlp.up": inner}
    columns = {"self_attn.o": queries, "mlp.down": inner}
    inputs = {name: noise[:count].clone() for name, count in rows.items()}
    return inputs | {name: noise.new_zeros(sizes.hidden_size, count) for name, count in columns.items()}


def _embed(projections: dict[str, Tensor], trained: dict[str, Tensor], small: Sizes, large: Sizes) -> None:
    """Write the matrices of a trained layer into those of an idle one."""
    stride = (
        large.head_dim // small.head_dim
    )  # These dimensions of a wide head have a narrow head's rotary frequencies.

    def rows_of(heads: Tensor) -> Tensor:
        return (heads[:, None] * large.head_dim + torch.arange(small.head_dim) * stride).flatten()

    heads = torch.arange(small.num_attention_heads)
    queries = rows_of(heads // small.group * large.group + heads % small.group)
    keys = rows_of(torch.arange(small.num_key_value_heads))
    hidden, inner = slice(small.hidden_size), slice(small.intermediate_size)
    projections["self_attn.k"][: small.num_key_value_heads * large.head_dim] = 0
    trained["self_attn.q"] = trained["self_attn.q"] * stride**0.5  # Scores are divided by the root of the head size.
    regions = {
        "self_attn.q": (queries, hidden), "self_attn.k": (keys, hidden), "self_attn.v": (keys, hidden),
        "self_attn.o": (hidden, queries), "mlp.gate": (inner, hidden), "mlp.up": (inner, hidden),
        "mlp.down": (hidden, inner),
    }  # fmt: skip
    for name, region in regions.items():
        projections[name][region] = trained[name].to(projections[name].dtype)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model", type=Path)
    parser.add_argument("packed", type=Path)
    args = parser.parse_args()
    print(pack(args.model, args.packed))
