"""Trains a tiny MiMo model with an MTP head in transformers, on the language reference that ships with Python.

The head learns as published ones do: together with the model, by cross-entropy on the token after the next.
"""

from __future__ import annotations

import json
from pathlib import Path
from pydoc_data.topics import topics

import torch
import torch.nn.functional as F
from safetensors.torch import save_file
from tokenizers import ByteLevelBPETokenizer
from transformers import Qwen2Config, Qwen2ForCausalLM, Qwen2Model

_VOCAB, _WIDTH, _LENGTH, _HELD_OUT = 512, 128, 66, 6600
_SHAPE = dict(
    vocab_size=_VOCAB, hidden_size=_WIDTH, intermediate_size=256, num_attention_heads=4, num_key_value_heads=2
)


def train(directory: Path, *, steps: int) -> tuple[list[int], dict[str, float]]:
    """Write a checkpoint into `directory`. Return held-out tokens, and the losses of model and head on them."""
    torch.manual_seed(0)
    text = "\n".join(dict.fromkeys(" ".join(part.split()) for topic in topics.values() for part in topic.split("\n\n")))
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator([text], vocab_size=_VOCAB, show_progress=False)
    held_out, tokens = torch.tensor(tokenizer.encode(text).ids).tensor_split([_HELD_OUT])
    model = Qwen2ForCausalLM(Qwen2Config(num_hidden_layers=3, **_SHAPE))
    layer = Qwen2Model(Qwen2Config(num_hidden_layers=1, **_SHAPE))
    head = torch.nn.ModuleDict({f"{name}_layernorm": torch.nn.RMSNorm(_WIDTH, 1e-6) for name in ("hidden", "token")})
    head.update({"input_proj": torch.nn.Linear(2 * _WIDTH, _WIDTH, bias=False), "final_layernorm": layer.norm})

    def losses(ids: torch.Tensor) -> list[torch.Tensor]:
        hidden = model.model(ids[:, :-2], use_cache=False).last_hidden_state
        both = head.hidden_layernorm(hidden), head.token_layernorm(model.model.embed_tokens(ids[:, 1:-1]))
        further = layer(inputs_embeds=head.input_proj(torch.cat(both, -1)), use_cache=False).last_hidden_state
        pairs = (hidden, ids[:, 1:-1]), (further, ids[:, 2:])
        return [F.cross_entropy(model.lm_head(x).flatten(0, 1), wanted.flatten()) for x, wanted in pairs]

    optimizer = torch.optim.AdamW(torch.nn.ModuleList([model, layer, head]).parameters(), weight_decay=0.1, fused=True)
    schedule, windows = torch.optim.lr_scheduler.OneCycleLR(optimizer, 3e-3, steps), tokens.unfold(0, _LENGTH, 1)
    for _ in range(steps):
        main, extra = losses(windows[torch.randint(len(windows), (8,))])
        (main + 0.3 * extra).backward()
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    at = "model.mtp_layers.0."
    weights = model.state_dict() | head.state_dict(prefix=at) | layer.layers[0].state_dict(prefix=at)
    save_file(weights, directory / "model.safetensors")
    (directory / "config.json").write_text(json.dumps(model.config.to_dict() | {"model_type": "mimo"}))
    with torch.no_grad():
        main, extra = losses(held_out.view(-1, _LENGTH))
    return held_out.tolist(), {"model_loss": round(main.item(), 3), "head_loss": round(extra.item(), 3)}
