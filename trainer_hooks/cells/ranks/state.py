"""Read and restore a rank's model, optimizer and RNG state as plain containers and tensors.

State moves only between ranks at the same position of the same parallel layout, so nothing is resharded.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

#: A plain tensor, or the data and scales of a Transformer Engine quantized tensor by name.
type Raw = Tensor | dict[str, Tensor]
#: The prefixes of the names of a quantized tensor's columnwise copy, which the backward pass reads.
_COLUMNWISE = ("data_transpose", "columnwise")


def raw_tensor(tensor: Any) -> Raw:
    """Return the memory behind `tensor` without copying it and without megatron-core's attributes."""
    if not _is_quantized(tensor):
        return tensor.detach()
    fields = {name: value for name, value in tensor.get_metadata().items() if isinstance(value, Tensor)}
    if getattr(tensor, "_transpose_invalid", False):  # It is outdated, and will be computed again before it is read.
        fields.pop("data_transpose", None)
    return fields


def load_raw_tensor(tensor: Tensor, saved: Raw) -> None:
    """Overwrite `tensor` with the `raw_tensor` of another rank."""
    if isinstance(saved, dict) and _has_columnwise(saved) != _has_columnwise(raw_tensor(tensor)):
        # Transformer Engine creates and drops the columnwise copy on demand.
        tensor.update_usage(rowwise_usage=True, columnwise_usage=_has_columnwise(saved))  # type: ignore[attr-defined]
    targets = dict(named_tensors(raw_tensor(tensor)))
    for name, value in named_tensors(saved):
        if targets[name].data_ptr() != value.data_ptr():  # Otherwise it was received in place.
            targets[name].copy_(value)


def _has_columnwise(raw: Raw) -> bool:
    return isinstance(raw, dict) and any(name.startswith(_COLUMNWISE) for name in raw)


def weight_values(weight: Tensor) -> list[Tensor]:
    """Return the tensors that define a weight's values, to compare or check them. A heal needs all of `raw_tensor`.

    This omits a columnwise copy that is only a transpose: not every rank holds it, and the padding of its scales is
    uninitialized. MXFP8 quantizes that copy separately.
    """
    raw = raw_tensor(weight)
    if isinstance(raw, Tensor):
        return [raw]
    transposed = () if "MXFP8" in type(weight).__name__ else _COLUMNWISE
    return [tensor for name, tensor in raw.items() if not name.startswith(transposed)]


def named_tensors(state: Any, path: str = "") -> Iterator[tuple[str, Tensor]]:
    """Yield every tensor in nested dicts, lists and tuples, with its path."""
    if isinstance(state, Tensor):
        yield path, state
    elif isinstance(state, Mapping | list | tuple):
        for key, value in state.items() if isinstance(state, Mapping) else enumerate(state):
            yield from named_tensors(value, f"{path}/{key}")


def named_weights(model: torch.nn.Module) -> Iterator[tuple[str, Tensor]]:
    """Yield what training changes in a model: parameters and MoE router biases."""
    yield from model.named_parameters()
    yield from ((name, buffer) for name, buffer in model.named_buffers() if name.endswith("expert_bias"))


def replicated_weights(model: torch.nn.Module) -> Iterator[Tensor]:
    """Yield the tensors that must be bitwise equal in all cells."""
    for _, weight in named_weights(model):
        yield from weight_values(weight)


def model_state(model: torch.nn.Module) -> dict[str, Raw | bytes]:
    """Return the model's own parameters and buffers, and the serialized extra state of each module that has one."""
    state: dict[str, Raw | bytes] = {
        name: raw_tensor(value)
        for name, value in model.state_dict(keep_vars=True).items()
        if isinstance(value, Tensor) and "_extra_state" not in name
    }
    for name, module in model.named_modules():
        if type(module).get_extra_state is not torch.nn.Module.get_extra_state:
            extra = module.get_extra_state()
            if isinstance(extra, Tensor) and extra.numel():
                state[name] = extra.cpu().numpy().tobytes()
    return state


def load_model_state(model: torch.nn.Module, state: Mapping[str, Raw | bytes]) -> None:
    """Restore the result of `model_state`."""
    current = model.state_dict(keep_vars=True)
    for name, saved in state.items():
        if isinstance(saved, bytes):
            model.get_submodule(name).set_extra_state(torch.frombuffer(bytearray(saved), dtype=torch.uint8))
            continue
        if isinstance(saved, Tensor) and saved.dtype != current[name].dtype and not current[name].requires_grad:
            # A MoE router raises its bias to float32 in its first forward pass, which a replacement has not run yet.
            current[name].data = current[name].data.to(saved.dtype)
        load_raw_tensor(current[name], saved)


def _is_quantized(tensor: Any) -> bool:
    return hasattr(tensor, "get_metadata")


def optimizer_state(optimizer: Any) -> list[dict[str, Any]]:
    """Return this rank's optimizer state in the format of the built-in trainer's checkpoints.

    `DistributedOptimizer.state_dict` is not enough: it omits the moments and the master weights.
    """
    from megatron.core.optimizer.distrib_optimizer import DistributedOptimizer

    states: list[dict[str, Any]] = []
    for part in optimizer_parts(optimizer):
        if isinstance(part, DistributedOptimizer):
            inner = part.optimizer.state_dict()
            inner["param_groups"] = [_settings(group) | {"params": group["params"]} for group in inner["param_groups"]]
            states.append({"inner": inner, "masters": [master.detach() for master in parameters_of(part.optimizer)]})
            continue
        state = part.state_dict()
        if groups := state.get("fp32_from_fp16_params"):  # `detach` drops the attributes that mark tied embeddings.
            state["fp32_from_fp16_params"] = [[master.detach() for master in group] for group in groups]
        states.append({"plain": state})
    return states


def live_optimizer_state(optimizer: Any) -> list[dict[str, Any]]:
    """Return the tensors that the optimizer really uses, so that a heal needs no second copy of them.

    This bypasses `state_dict` and `load_state_dict`. Transformer Engine's FusedAdam converts or reallocates every moment
    in those methods, and the CPU-offloaded optimizer rebuilds its master weights.
    """
    states = []
    for part in optimizer_parts(optimizer):
        scaler = getattr(part, "grad_scaler", None)
        # The offloaded optimizer lists each parameter of its sub-optimizers again as "master_param".
        skipped = "master_param" if hasattr(part.optimizer, "sub_optimizers") else None
        states.append(
            {
                "groups": [_settings(group) for group in part.optimizer.param_groups],
                "shards": [raw_tensor(shard) for shard in parameters_of(part.optimizer)],
                "live": [_live_state(inner, skipped) for inner in torch_optimizers(part)],
                "loss_scaler": None if scaler is None else scaler.state_dict(),
            }
        )
    return states


def load_optimizer_state(optimizer: Any, state: list[Mapping[str, Any]]) -> None:
    """Restore the result of `optimizer_state` or `live_optimizer_state`. The optimizer may keep the given tensors.

    Raises:
        ValueError: The state has a different number of optimizers, groups or parameters.
    """
    for part, saved in zip(optimizer_parts(optimizer), state, strict=True):
        if "live" in saved:
            _load_live_part(part, saved)
        elif "plain" in saved:
            part.load_state_dict(dict(saved["plain"]))
        else:
            _load_sharded_part(part.optimizer, saved)


def optimizer_parts(optimizer: Any) -> list[Any]:
    """Flatten chains of megatron-core optimizers, and drop the stubs of ranks without trainable parameters."""
    if hasattr(optimizer, "chained_optimizers"):
        return [part for chained in optimizer.chained_optimizers for part in optimizer_parts(chained)]
    return [] if optimizer is None or optimizer.optimizer is None else [optimizer]


def torch_optimizers(part: Any) -> list[Any]:
    """Return the torch optimizers that take the steps of one megatron-core optimizer. CPU offloading uses several."""
    return getattr(part.optimizer, "sub_optimizers", [part.optimizer])


def parameters_of(inner: Any) -> list[Tensor]:
    """Return the tensors that a torch optimizer updates: master weights, or views of the model's parameters."""
    return [parameter for group in inner.param_groups for parameter in group["params"]]


def _settings(group: Mapping[str, Any]) -> dict[str, Any]:
    """Return a parameter group's hyperparameters, without the optimizer classes that CPU offloading stores there."""
    return {name: value for name, value in group.items() if name != "params" and not isinstance(value, type)}


def _live_state(inner: Any, skipped: str | None) -> dict[str, Any]:
    parameters = parameters_of(inner)

    def moments(parameter: Tensor) -> dict[str, Any]:
        entries = inner.state.get(parameter, {}).items()
        return {name: raw_tensor(v) if isinstance(v, Tensor) else v for name, v in entries if name != skipped}

    return {
        "groups": [_settings(group) for group in inner.param_groups],
        "shards": [raw_tensor(parameter) for parameter in parameters],
        "moments": [moments(parameter) for parameter in parameters],
        # FusedAdam keeps a scale for each low-precision moment.
        "scales": [getattr(inner, "_scales", {}).get(parameter) for parameter in parameters],
    }


def _load_live_part(part: Any, saved: Mapping[str, Any]) -> None:
    _load_groups(part.optimizer, saved)
    for inner, state in zip(torch_optimizers(part), saved["live"], strict=True):
        _load_groups(inner, state)
        inner.state.clear()
        for parameter, moments, scales in zip(parameters_of(inner), state["moments"], state["scales"], strict=True):
            for name, value in moments.items():
                if isinstance(value, dict) and hasattr(inner, "_initialize_state"):  # An FP8 moment of FusedAdam.
                    inner._initialize_state(parameter, name, zero_buffer=True)
                    load_raw_tensor(inner.state[parameter][name], value)
                else:
                    inner.state[parameter][name] = value
            if scales is not None:
                inner._scales[parameter] = scales
    if hasattr(part.optimizer, "sub_optimizers"):
        part.optimizer._sync_sub_optimizers_state_to_hdo()
    if saved["loss_scaler"] is not None:
        part.grad_scaler.load_state_dict(saved["loss_scaler"])


def _load_groups(inner: Any, saved: Mapping[str, Any]) -> None:
    for group, settings in zip(inner.param_groups, saved["groups"], strict=True):
        group.pop("step", None)  # FusedAdam adds it in its first step, which the source may not have taken.
        group.update(settings)
    for parameter, shard in zip(parameters_of(inner), saved["shards"], strict=True):
        load_raw_tensor(parameter, shard)


def _load_sharded_part(inner: Any, saved: Mapping[str, Any]) -> None:
    # The master weights come first, because an offloaded optimizer copies them while it loads.
    for parameter, master in zip(parameters_of(inner), saved["masters"], strict=True):
        load_raw_tensor(parameter, master)
    state = saved["inner"]
    if hasattr(inner, "sub_optimizers") and not state["state"]:  # It cannot load the state before the first step.
        inner.state.clear()
        inner._init_sub_optimizers()
        return
    groups = [{**a, **b} for a, b in zip(inner.param_groups, state["param_groups"], strict=True)]
    inner.load_state_dict({**state, "param_groups": groups})


def random_states() -> dict[str, Tensor]:
    """Return the states of megatron-core's RNG tracker by name."""
    states = _tracker().get_states()
    return {name: s.get_state() if isinstance(s, torch.Generator) else s for name, s in states.items()}


def load_random_states(saved: Mapping[str, Tensor]) -> None:
    """Restore the result of `random_states`. Generators are updated in place, because CUDA graphs refer to them."""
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
