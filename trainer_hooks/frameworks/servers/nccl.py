"""Compare the NCCL of the trainer with that of the servers. Different versions or backends of it cannot connect."""

from __future__ import annotations

from argparse import Namespace

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.servers.interpreter import ask_python

#: Prints the NCCL version and backend of an environment, unless its packages show that they are those in `sys.argv`.
#: Importing torch takes seconds, so the usual case avoids it.
_PROBE = """
import importlib.metadata, sys
installed = {one.version for one in importlib.metadata.distributions() if one.name.startswith("nvidia-nccl-")}
if installed != {sys.argv[1]} or sys.argv[2] != "nccl-legacy" or importlib.metadata.version("torch") >= "2.14":
    import torch
    from megatron_rollout.runtime import device
    print(device.nccl_version(), torch.version.cuda, device.nccl_backend())
"""
BACKEND_REMEDY = (
    "Install the trainer's release of torch in the environment of --rollout-python on every node. With torch 2.15, "
    "TORCH_DIST_USE_NCCL2=0 selects nccl-legacy instead."
)


def backend_mismatch(trainer: str | None, servers: str | None) -> str:
    """Return an error message if torch's NCCL backends in the trainer and the servers differ, or else "".

    Different backends would wait for each other forever.
    """
    text = f"the trainer's torch has the NCCL backend {trainer} and the servers' has {servers}"
    return f"{text}, so weights cannot be broadcast" if trainer and servers and trainer != servers else ""


def dotted(version: int) -> str:
    """Format an NCCL version number with dots: 22809 becomes "2.28.9"."""
    return f"{version // 10000}.{version // 100 % 100}.{version % 100}"


def always_broadcasts(args: Namespace) -> bool:
    """Return whether every weight update of a run with these options needs NCCL between trainer and servers."""
    options = view(args)
    over_nccl = options.update_weight_transport in (None, "nccl")
    return over_nccl and not options.colocate and not options.debug_rollout_only


def check_nccl(args: Namespace) -> None:
    """Raise ConfigError if `--rollout-python` on this node could not receive the run's weights.

    An environment that cannot be examined here passes. Each server is checked again once it runs.
    """
    python = view(args).rollout_python
    if not python or view(args).rollout_external_engine_addrs or not always_broadcasts(args):
        return
    from megatron_rollout.runtime.device import nccl_backend, nccl_version  # The framework must import torch first.

    if not (trainer_version := nccl_version()):
        return
    match ask_python(python, _PROBE, dotted(trainer_version), nccl_backend())[-3:]:
        case [theirs, _, backend] if theirs.isdecimal() and (problem := backend_mismatch(nccl_backend(), backend)):
            raise ConfigError([f"{problem}. {BACKEND_REMEDY}"])
        case [theirs, cuda, _] if theirs.isdecimal() and int(theirs) != trainer_version:
            package = f"nvidia-nccl-cu{cuda.partition('.')[0]}=={dotted(trainer_version)}"
            problem = f"the trainer has NCCL {dotted(trainer_version)} and --rollout-python has {dotted(int(theirs))}"
            remedy = f"run install.py again, or: uv pip install --no-config --python {python} {package}"
            raise ConfigError([f"{problem}, so weights cannot be broadcast; on every node, {remedy}"])
