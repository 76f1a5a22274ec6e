"""The further patches with which Miles v0.2 trains without GPUs. `no_gpu.py` imports this module for that release."""

from __future__ import annotations

import os
from typing import Any

import wrapt

from megatron_rollout.patches import patch
from megatron_rollout.patches.checked import Overlay
from tests.chaos.testbed.no_gpu import on_gpu

# The manual asks for this, because the image's torch has another NCCL backend than the servers'.
os.environ.setdefault("TORCH_DIST_USE_NCCL2", "0")


def _stand_in(owner: Any, name: str, replacement: Any) -> None:
    if not on_gpu():
        patch(owner, name, replacement, reason="The chaos testbed runs the frameworks without GPUs.")


@wrapt.when_imported("megatron_rollout.runtime.device")
def _ignore_the_version_of_nccl(device: Any) -> None:
    """`install.py` gives the servers the job's NCCL. Here, all frameworks share their environment, and send over gloo."""
    _stand_in(device, "nccl_version", lambda: None)


@wrapt.when_imported("miles.backends.megatron_utils.arguments")
def _train_in_float32(arguments: Any) -> None:
    """Choose float32 before Miles freezes its options, unless $TESTBED_BFLOAT16 is set."""
    set_defaults = arguments.set_default_megatron_args

    def in_float32(args: Any) -> Any:
        set_defaults(args).bf16 = bool(os.environ.get("TESTBED_BFLOAT16"))
        return args

    _stand_in(arguments, "set_default_megatron_args", in_float32)


@wrapt.when_imported("miles.backends.megatron_utils.model")
def _ignore_output_type(_: Any) -> None:
    """Drop `fp32_output`, which Miles always passes, and which only Megatron's half-precision wrapper takes."""
    from megatron.core.models.gpt import GPTModel

    forward = GPTModel.forward
    _stand_in(GPTModel, "forward", lambda self, *given, fp32_output=None, **more: forward(self, *given, **more))


@wrapt.when_imported("miles.backends.megatron_utils.named_weights")
def _read_paused_weights_from_their_backup(weights: Any) -> None:
    """Ask the memory saver for the backup of a CPU tensor too. Miles asks only for those on a GPU."""

    def backup_if_paused(tensor: Any) -> Any:
        from torch_memory_saver import torch_memory_saver

        backup = torch_memory_saver.get_cpu_backup(tensor, zero_copy=True)
        return tensor if backup is None else backup

    _stand_in(weights, "_maybe_get_cpu_backup", backup_if_paused)


@wrapt.when_imported("miles.platforms")
def _stand_in_for_the_accelerator(platforms: Any) -> None:
    """Make the CPU the platform of Miles, which also calls `torch.accelerator` directly."""
    import torch

    if on_gpu():
        return
    platform = platforms.current_platform
    platform.device_type = "cpu"
    platform.triton_kernels = platform.nvml_numa_affinity = platform.dynamic_shapes = False
    platform.current_device = lambda: torch.device("cpu")
    for name in ("synchronize", "empty_cache"):
        _stand_in(torch.accelerator, name, lambda *given: None)
    for name in ("current_device_index", "memory_allocated", "memory_reserved"):
        _stand_in(torch.accelerator, name, lambda *given: 0)
    _stand_in(torch.cuda, "ipc_collect", lambda: None)
    _stand_in(torch._C, "_host_emptyCache", lambda: None)
    _stand_in(torch.accelerator, "get_memory_info", lambda *given: (1 << 36, 1 << 36))


@wrapt.when_imported("miles.backends.sglang_utils.server_args_utils")
def _allow_lora_patterns(utils: Any) -> None:
    """Accept the patterns that Miles gives to --lora-target-modules, which the released SGLang refuses."""
    make = utils._make_cli_parser

    def make_lenient() -> Any:
        parser = make()
        parser._option_string_actions["--lora-target-modules"].choices = None
        return parser

    _stand_in(utils, "_make_cli_parser", make_lenient)


@wrapt.when_imported("megatron.bridge.models.conversion.param_mapping")
def _scatter_contiguous_shards(mappings: Any) -> None:
    """gloo's scatter ignores strides."""
    scatter = mappings.MegatronParamMapping.scatter_to_tp_ranks

    def scatter_copies(mapping: Any, shards: Any, *given: Any, **more: Any) -> Any:
        return scatter(mapping, shards and [shard.contiguous() for shard in shards], *given, **more)

    _stand_in(mappings.MegatronParamMapping, "scatter_to_tp_ranks", scatter_copies)


@wrapt.when_imported("torchft.process_group")
def _join_cells_over_gloo(groups: Any) -> None:
    """Let Miles' own trainer cells reduce their gradients without NCCL."""
    _stand_in(groups, "ProcessGroupNCCL", groups.ProcessGroupGloo)


@wrapt.when_imported("miles.backends.megatron_utils.ft.checkpoint_transfer")
def _heal_cells_on_the_cpu(transfer: Any) -> None:
    """Keep the state that heals one of Miles' own trainer cells on the CPU."""
    import torch

    cpu = torch.device("cpu")
    _stand_in(transfer, "_create_transport", lambda cells, limit: transfer.PGTransport(cells.group, limit, cpu))


@wrapt.when_imported("miles.utils.env_report.collector")
def _list_no_packages(collector: Any) -> None:
    """The environment has no pip, so every process would spend seconds on the packages of another Python."""
    _stand_in(collector, "_collect_pip_info", lambda environment: collector._PipInfo(probed=False))


@wrapt.when_imported("miles.backends.megatron_utils.update_weight.hf_weight_iterator_direct")
def _gather_experts_on_the_cpu(iterator: Any) -> None:
    """Miles names a CUDA device there, and does not ask its platform."""
    import torch

    if not on_gpu():
        _stand_in(iterator, "torch", Overlay(torch, device=lambda *given: torch.device("cpu")))
