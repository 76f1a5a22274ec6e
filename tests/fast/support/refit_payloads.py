"""Weight update payloads as RL frameworks send them."""

from __future__ import annotations

from pathlib import Path
from typing import Any


def _weights(checkpoint: str, factor: float, dtype: str = "bfloat16") -> dict[str, Any]:
    import torch
    from safetensors.torch import load_file

    return {
        name: (tensor * factor).to(getattr(torch, dtype))
        for name, tensor in load_file(Path(checkpoint) / "model.safetensors").items()
    }


def _checksums(weights: dict[str, Any]) -> dict[str, str]:
    from megatron_rollout.refit.checksums import tensor_checksum

    return {name: tensor_checksum(tensor.float()) for name, tensor in weights.items()}


def _payload(tensors: list[tuple[str, Any]]) -> bytes:
    """Serialize tensors with torch's multiprocessing pickler, which sends shared memory handles."""
    from multiprocessing.reduction import ForkingPickler

    return bytes(ForkingPickler.dumps(tensors))


def _said(call: Any, *arguments: Any, **options: Any) -> str:
    try:
        call(*arguments, **options)
    except (ValueError, RuntimeError) as error:
        return f"{type(error).__name__}: {error}"
    return ""
