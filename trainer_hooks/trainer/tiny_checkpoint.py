"""Write a tiny Hugging Face checkpoint with random weights and a character-level tokenizer."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

PAD, EOS, UNKNOWN = "<pad>", "<eos>", "<unk>"
_SPECIAL = {"pad_token": PAD, "eos_token": EOS, "unk_token": UNKNOWN}
#: The config fields that each `model_type` needs in addition to its sizes.
KINDS: dict[str, dict[str, Any]] = {
    "llama": {},
    "qwen2": {},
    "qwen3": {},
    "qwen3_moe": dict(num_experts=8, num_experts_per_tok=2, moe_intermediate_size=64, norm_topk_prob=True),
}


def make_checkpoint(
    directory: str | Path,
    *,
    characters: str,
    seed: int = 0,
    kind: str = "qwen3",
    layers: int = 2,
    hidden: int = 64,
    heads: int = 4,
    kv_heads: int = 2,
    head_dim: int = 16,
    ffn: int = 128,
    max_positions: int = 64,
    tied: bool = True,
    chat_template: str | None = None,
) -> Path:
    """Write a float32 model and its tokenizer, and return the directory. Equal arguments give equal files.

    Args:
        characters: Each becomes one token. All other characters map to the unknown token.
        kind: One of `KINDS`.
        tied: Share one matrix between the embedding and the output layer.

    Raises:
        ValueError: The sizes or characters do not describe a model.
    """
    if min(layers, hidden, heads, kv_heads, head_dim, ffn, max_positions) < 1:
        raise ValueError("all sizes of the model must be at least 1")
    if heads % kv_heads:
        raise ValueError(f"heads ({heads}) must be a multiple of kv_heads ({kv_heads})")
    if len(set(characters)) < len(characters):
        raise ValueError(f"characters must not repeat, got {characters!r}")

    import torch
    import transformers

    vocabulary = [PAD, EOS, UNKNOWN, *characters]
    # Pad the vocabulary to a multiple of 8, so that TP can shard it.
    vocabulary += [f"<unused{i}>" for i in range(-len(vocabulary) % 8)]
    config = transformers.AutoConfig.for_model(
        kind,
        vocab_size=len(vocabulary),
        hidden_size=hidden,
        intermediate_size=ffn,
        num_hidden_layers=layers,
        num_attention_heads=heads,
        num_key_value_heads=kv_heads,
        head_dim=head_dim,
        max_position_embeddings=max_positions,
        tie_word_embeddings=tied,
        bos_token_id=None,
        eos_token_id=vocabulary.index(EOS),
        pad_token_id=vocabulary.index(PAD),
        dtype="float32",
        **KINDS[kind],
    )
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        model = transformers.AutoModelForCausalLM.from_config(config)
    directory = Path(directory)
    _tokenizer(vocabulary, chat_template).save_pretrained(str(directory))
    (directory / "special_tokens_map.json").write_text(json.dumps(_SPECIAL, indent=2) + "\n")
    transformers.utils.logging.disable_progress_bar()
    model.save_pretrained(directory)
    return directory


def _tokenizer(vocabulary: list[str], chat_template: str | None) -> Any:
    import transformers
    from tokenizers import Regex, Tokenizer, decoders, models, pre_tokenizers

    tokenizer = Tokenizer(models.WordLevel({token: i for i, token in enumerate(vocabulary)}, unk_token=UNKNOWN))
    tokenizer.pre_tokenizer = pre_tokenizers.Split(Regex(r"[\s\S]"), "isolated")
    tokenizer.decoder = decoders.Fuse()
    fast = transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, **_SPECIAL)
    fast.chat_template = chat_template
    return fast
