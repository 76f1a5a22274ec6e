"""The released names of renamed fields, as attributes and as constructor keywords."""

from __future__ import annotations

from types import ModuleType
from typing import Any

from megatron_rollout.compat.deprecation import warn, wrap

_FIELDS = {
    "Family": {"rotates_pairs": "interleaved_rope"},
    "Router": {"overruled": "routing_mismatch"},
    "MoEConfig": {"count": "num_experts", "chosen": "top_k"},
    "MLAConfig": {
        "q_rank": "q_lora_rank",
        "kv_rank": "kv_lora_rank",
        "content": "qk_nope_head_dim",
        "rotated": "qk_rope_head_dim",
        "value": "v_head_dim",
    },
}


def adapt(module: ModuleType) -> None:
    for name in _FIELDS.keys() & vars(module).keys():
        if (cls := vars(module)[name]).__module__ == module.__name__:
            for old, new in _FIELDS[name].items():
                _alias(cls, old, new)


def _alias(cls: type, old: str, new: str) -> None:
    def read(self: Any) -> Any:
        warn(f"{cls.__name__}.{old} (now {new})")
        return getattr(self, new)

    setattr(cls, old, property(read))

    @wrap(cls, "__init__")
    def init(original: Any, self: Any, *args: Any, **kwargs: Any) -> None:
        if old in kwargs:
            warn(f"{cls.__name__}({old}=...) (now {new})")
            kwargs[new] = kwargs.pop(old)  # `dataclasses.replace` passes both names, and the old one has the change.
        original(self, *args, **kwargs)
