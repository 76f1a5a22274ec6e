"""A rank's state: what its next step depends on beside its parameters, as plain dicts and tensors; on its way to another
rank, which heals; and in a file, written while the rank goes on, and read back without trusting it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

# -- optimizer ----------------------------------------------------------------------------------------------------------

# megatron-core's `DistributedOptimizer.state_dict` leaves out the moments and the fp32 shards (they go into a checkpoint
# of another kind) and cannot be called before the first step. Between ranks of equal layout neither matters: each takes
# over exactly the shard that its counterpart holds.


def optimizer_state(optimizer: Any) -> list[dict[str, Any]]:
    """State of every optimizer of a chain, of this rank alone. Tensors are the optimizer's own, not copies."""
    from megatron.core.optimizer.distrib_optimizer import DistributedOptimizer

    found: list[dict[str, Any]] = []
    for part in _parts(optimizer):
        if isinstance(part, DistributedOptimizer):
            inner = part.optimizer.state_dict()
            # --optimizer-cpu-offload: its groups name classes of optimizers, which every rank has
            inner["param_groups"] = [
                {name: value for name, value in group.items() if not isinstance(value, type)}
                for group in inner["param_groups"]
            ]
            found.append({"inner": inner, "masters": [master.detach() for master in _masters(part)]})
            continue
        state = part.state_dict()
        if groups := state.get("fp32_from_fp16_params"):  # without the attributes that mark tied embeddings
            state["fp32_from_fp16_params"] = [[master.detach() for master in group] for group in groups]
        found.append({"plain": state})
    return found


def load_optimizer_state(optimizer: Any, state: list[Mapping[str, Any]]) -> None:
    """Take over `optimizer_state` of a rank with the same layout. Raises ValueError if the parts do not correspond."""
    from megatron.core.optimizer.cpu_offloading import HybridDeviceOptimizer

    for part, saved in zip(_parts(optimizer), state, strict=True):
        if "plain" in saved:
            part.load_state_dict(dict(saved["plain"]))
            continue
        with torch.no_grad():  # first: an offloaded optimizer makes its own copies of them while it loads
            for mine, theirs in zip(_masters(part), saved["masters"], strict=True):
                mine.copy_(theirs)
        optimizer, inner = part.optimizer, saved["inner"]
        if isinstance(optimizer, HybridDeviceOptimizer) and not inner["state"]:  # which loads no state without a step
            optimizer.state.clear()
            optimizer._init_sub_optimizers()
            continue
        groups = [{**a, **b} for a, b in zip(optimizer.param_groups, inner["param_groups"], strict=True)]
        optimizer.load_state_dict({**inner, "param_groups": groups})


def _parts(optimizer: Any) -> list[Any]:
    return getattr(optimizer, "chained_optimizers", [optimizer])


def _masters(part: Any) -> list[torch.Tensor]:
    """The shards that the inner optimizer updates (views of the parameters in fp32, fp32 copies in bf16)."""
    return [parameter for group in part.optimizer.param_groups for parameter in group["params"]]


# -- random states ------------------------------------------------------------------------------------------------------

# Where CUDA graphs are captured megatron-core's tracker holds generators, which the graphs know: those are set, never
# replaced.


def random_states() -> dict[str, torch.Tensor]:
    """{name: state} of megatron-core's tracker in this process."""
    states = _tracker().get_states()
    return {name: s.get_state() if isinstance(s, torch.Generator) else s for name, s in states.items()}


def load_random_states(saved: Mapping[str, torch.Tensor]) -> None:
    """Take over what `random_states` gave, here or in another process."""
    states = _tracker().get_states()
    for name, state in saved.items():
        if isinstance(known := states.get(name), torch.Generator):
            known.set_state(state)
        else:
            states[name] = state
    _tracker().set_states(states)


def _tracker() -> Any:
    from megatron.core.tensor_parallel.random import get_cuda_rng_tracker

    return get_cuda_rng_tracker()
