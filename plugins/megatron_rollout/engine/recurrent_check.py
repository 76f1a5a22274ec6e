"""Checks at an engine's start that the kernels of its recurrent layers agree with the layer's own torch code.

A fault in those kernels would be silent, because the server would report the logprobs with which it has sampled. The check
has its own weights, inputs and cache. Its reference computes in float32 on the CPU, so it takes no GPU memory, and depends
neither on a CUDA library nor on TF32.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.engine.cache.state_ring import StateRing
from megatron_rollout.engine.cache.state_writes import RingSize, StateWrites
from megatron_rollout.engine.forward import Forward
from megatron_rollout.kernels.recurrent_plan import recurrent_plan, upload_plan
from megatron_rollout.model.layers.recurrent import RecurrentLayer
from megatron_rollout.model.recurrent_config import GatedDeltaNetConfig, RecurrentConfig
from megatron_rollout.runtime.device import device, on_gpu

CHECK_VARIABLE = "MEGATRON_ROLLOUT_RECURRENT_CHECK"
#: The largest relative difference from torch of a token's output or of a state. Rounding stays below 0.01 with the
#: heads of published models, and below 0.02 with a single head of 8 dimensions.
_TOLERANCE = 0.1
#: The requests, the tokens of a prompt and the decode steps. On a GPU, the kernels' programs then loop, a prompt has
#: several chunks, and every ring wraps around.
_ON_GPU, _INTERPRETED = (8, 72, 24), (1, 5, 6)
#: The tokens in the snapshot that a prefill saves, and the tokens that follow the snapshot that decoding saves.
_FIRST_SNAPSHOT, _LAST_PREFILL = 2, 3
#: The epsilon of the gated norm. With a model's own, the norm would magnify the rounding of an output that is nearly 0.
_EPS = 1e-4
#: The mean and the standard deviation of the weights that are not standard normal. The states fade slowly, so a lost
#: update shows for long.
_WEIGHTS = {"A_log": (-3.0, 0.5), "conv": (0.0, 0.5), "D": (0.0, 0.125), "norm": (1.0, 0.125)}


class RecurrenceErrors(NamedTuple):
    """The largest relative differences of a token's output or of a state, after prefills, snapshots and decoding.

    Attributes:
        from_torch: The difference from the layer's torch code.
        from_prefill: The difference from one prefill by the kernels. It is measured only with --true-on-policy.
    """

    from_torch: float
    from_prefill: float = 0.0


class _Result(NamedTuple):
    """Outputs [tokens, outputs] and final states [requests, elements], on the CPU. The requests are concatenated."""

    outputs: Tensor
    states: Tensor

    def difference(self, expected: _Result) -> float:
        """Return the largest error of a row, relative to its own length or to the mean length, whichever is larger."""
        errors = []
        for actual, wanted in zip(self, expected, strict=True):
            lengths = wanted.norm(dim=1)
            errors.append((actual - wanted).norm(dim=1) / lengths.clamp(min=lengths.mean()))
        return float(torch.cat(errors).max())


def _with_weights(layer: RecurrentLayer, weights: Mapping[str, Tensor]) -> RecurrentLayer:
    """Return a shallow copy of `layer` that has these weights between its projections, and the check's epsilon."""
    other, config = copy.copy(layer), copy.copy(layer.config)
    config.layernorm_epsilon = _EPS
    other.__dict__.update(_parameters=layer._parameters | dict(weights), config=config)
    return other


class _Kernels:
    """A layer's kernels with a cache of their own, in which request i has the slot i and the snapshot slot `requests` + i.

    All sizes and types are those of the engine, so this runs the same compiled kernels.
    """

    def __init__(
        self, layer: RecurrentLayer, sizes: RecurrentConfig, config: EngineConfig, tp: int, requests: int
    ) -> None:
        self._layer, self._sizes, self._config = layer, sizes, config
        self._slots, self._snapshots = np.arange(2 * requests).reshape(2, requests)
        dtype = getattr(torch, config.dtype)
        shapes = StateRing.shapes(sizes, RingSize.for_drafts(sizes, requests, config.draft_tokens), tp, dtype)
        self._ring = StateRing(*(torch.zeros(shape, dtype=kind, device=device()) for shape, kind in shapes))
        self._history = torch.zeros(2 * requests, sizes.window - 1, sizes.channels // tp, dtype=dtype, device=device())
        self._states = torch.zeros(2 * requests, *sizes.state_shape(tp), dtype=torch.float32, device=device())

    def prefill_at_once(self, texts: Sequence[Tensor]) -> _Result:
        """Run each of the `texts` [tokens, width] in one prefill."""
        return self._result([self._step(texts)])

    def serve(self, texts: Sequence[Tensor], prompt: int, accepted: np.ndarray) -> _Result:
        """Run each of the `texts` [tokens, width] through everything that a server does with a state.

        A prefill saves a snapshot, and a second one goes on from there to the end of the `prompt`. Decoding then accepts
        `accepted` [steps, requests] tokens, and saves a snapshot in one more step. A last prefill goes on from that.
        """
        requests, width = len(texts), self._config.draft_tokens + 1
        opening = self._step([text[: _FIRST_SNAPSHOT + 1] for text in texts], snapshot_after=_FIRST_SNAPSHOT)
        pieces: list[Sequence[Tensor]] = [[out[:_FIRST_SNAPSHOT] for out in opening]]
        rest_of_prompts = [text[_FIRST_SNAPSHOT:prompt] for text in texts]
        pieces.append(self._step(rest_of_prompts, sources=self._snapshots, positions=_FIRST_SNAPSHOT))
        writes, positions = StateWrites(requests, self._sizes.write_interval), np.full(requests, prompt)
        writes.plan(self._slots, 0 * positions, positions, decoding=0)

        def decode(counts: np.ndarray, snapshot_at: np.ndarray | int = 0) -> list[Tensor]:
            rejected = [text[:width].neg() for text in texts]
            inputs = [
                torch.cat((texts[i][positions[i] :][:count], rejected[i][count:])) for i, count in enumerate(counts)
            ]
            stored, written = writes.plan(self._slots, positions, np.full(requests, width), decoding=requests).T
            ring = dict(stored=stored, written=written, snapshot_at=snapshot_at, positions=positions)
            outputs = self._step(inputs, decoding=requests, sources=self._slots, **ring)
            return [out[:count] for out, count in zip(outputs, counts, strict=True)]

        for counts in accepted:
            pieces.append(decode(counts))
            positions += counts
        decode(0 * positions, snapshot_at=positions)
        endings = [text[position:] for text, position in zip(texts, positions, strict=True)]
        pieces.append(self._step(endings, sources=self._snapshots, positions=positions))
        return self._result(pieces)

    def _step(self, inputs: Sequence[Tensor], decoding: int = 0, **columns: Any) -> Sequence[Tensor]:
        """Return each request's outputs for its `inputs`. The other arguments are those of `recurrent_plan`."""
        from megatron_rollout.kernels.gated_delta import gated_delta
        from megatron_rollout.kernels.mamba2 import mamba2

        counts = [len(tokens) for tokens in inputs]
        slots: dict[str, Any] = dict(targets=self._slots, snapshots=self._snapshots, rings=self._slots)
        plan = upload_plan(recurrent_plan(counts, decoding=decoding, **slots, **columns), device())
        arguments = self._layer, torch.cat(list(inputs)).to(device()), self._history, self._states, plan, len(inputs)
        options: dict[str, Any] = dict(prefills=not decoding, ring=self._ring, eps=_EPS)
        if isinstance(self._sizes, GatedDeltaNetConfig):
            out = gated_delta(*arguments, **options, precise=self._config.true_on_policy)
        else:
            out = mamba2(*arguments, **options)
        return out.cpu().float().split(counts)

    def _result(self, steps: Sequence[Sequence[Tensor]]) -> _Result:
        outputs = [out for of_request in zip(*steps, strict=True) for out in of_request]
        return _Result(torch.cat(outputs), self._states[: len(self._slots)].flatten(1).to("cpu", copy=True))


def _by_torch(layer: RecurrentLayer, texts: Sequence[Tensor]) -> _Result:
    outputs, carried = zip(*(layer.extend(text, None) for text in texts), strict=True)
    return _Result(torch.cat(outputs).float(), torch.stack([state.mT.flatten() for _, state in carried]))


@torch.inference_mode()
def recurrence_errors(layer: RecurrentLayer, sizes: RecurrentConfig, config: EngineConfig, tp: int) -> RecurrenceErrors:
    """Measure the kernels of `layer`, which has one TP rank's part of `sizes`, on random weights and inputs.

    Of the layer's own weights, only the shapes and types are used. With the speculative decoding of `config`, the
    requests accept different numbers of their draft tokens.
    """
    generator = torch.Generator().manual_seed(0)

    def random(shape: Sequence[int], dtype: torch.dtype, mean: float = 0.0, deviation: float = 1.0) -> Tensor:
        return (mean + deviation * torch.randn(shape, generator=generator, dtype=torch.float32, device="cpu")).to(dtype)

    parameters = layer.named_parameters(recurse=False)
    weights = {name: random(like.shape, like.dtype, *_WEIGHTS.get(name, ())) for name, like in parameters}
    (requests, prompt, steps), width = _ON_GPU if on_gpu() else _INTERPRETED, config.draft_tokens + 1
    accepted = 1 + np.add.outer(np.arange(steps), np.arange(requests)) % width
    lengths = prompt + accepted.sum(0) + _LAST_PREFILL
    texts = [random((length, sizes.width // tp), getattr(torch, config.dtype)) for length in lengths.tolist()]
    on_device = _with_weights(layer, {name: weight.to(device()) for name, weight in weights.items()})
    kernels = _Kernels(on_device, sizes, config, tp, requests)
    served = kernels.serve(texts, prompt, accepted)
    reference = _with_weights(layer, {name: weight.float() for name, weight in weights.items()})
    from_prefill = served.difference(kernels.prefill_at_once(texts)) if config.true_on_policy else 0.0
    return RecurrenceErrors(served.difference(_by_torch(reference, texts)), from_prefill)


def require_sound_recurrence(forward: Forward, tp: int) -> None:
    """Raise RuntimeError if `forward` runs recurrent layers with kernels that differ from torch by more than rounding.

    With --true-on-policy, their decoding must also have the bits of their prefill, and that cannot be turned off.
    """
    sizes, exact = forward.architecture.recurrent, forward.config.true_on_policy
    layer = next((module for module in forward.model.decoder.modules() if isinstance(module, RecurrentLayer)), None)
    compares_with_torch = os.environ.get(CHECK_VARIABLE) != "0"
    if sizes is None or layer is None or not (exact or (on_gpu() and forward.name != "torch" and compares_with_torch)):
        return
    errors = recurrence_errors(layer, sizes, forward.config, tp)
    if compares_with_torch and not errors.from_torch <= _TOLERANCE:
        remedy = "remove --true-on-policy and use" if exact else "use"
        raise RuntimeError(
            f"the {sizes.name} kernels differ from torch on this GPU, by {errors.from_torch:.1e} of the result, so samples "
            f"would be wrong; {remedy} --rollout-attention-backend torch, and please report this. "
            f"{CHECK_VARIABLE}=0 in the environment of every rank skips this check"
        )
    if errors.from_prefill != 0:
        raise RuntimeError(
            f"--true-on-policy: decoding differs from a prefill in the {sizes.name} kernels on this GPU, by "
            f"{errors.from_prefill:.1e} of the result; remove the option, and please report this"
        )
