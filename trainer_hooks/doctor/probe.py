"""Collect facts about one Python environment: `python -m trainer_hooks.doctor.probe PROBE [ARGUMENT ...]`.

Each probe runs in a process of its own, because it imports and patches large packages. It loads no model.
"""

from __future__ import annotations

import importlib
import json
import sys
from collections.abc import Callable, Iterable
from importlib import metadata
from typing import Any

import megatron_rollout
from trainer_hooks.frameworks.servers.interpreter import import_engine

#: Marks the result among whatever the imported packages print.
PREFIX = "doctor-probe "


def _failure(action: Callable[..., object], *arguments: object) -> str:
    """Run `action`, and return its error as one line, or "" if it succeeds."""
    try:
        action(*arguments)
    except Exception as error:  # A broken environment can raise anything.
        return " ".join(f"{type(error).__name__}: {error}".split())
    return ""


def _environment() -> dict[str, Any]:
    import torch

    from megatron_rollout.runtime.device import nccl_version

    return {
        "plugin": megatron_rollout.__version__,
        "torch": torch.__version__,
        "cuda": torch.version.cuda,
        "nccl": nccl_version(),
        "gpus": torch.cuda.device_count(),  # This also counts GPUs whose driver is too old.
        "cuda_works": torch.cuda.is_available(),
    }


def _backend() -> dict[str, str]:
    """Return the NCCL backend that torch uses.

    Call this after all imports, because SGLang's may choose the backend, and torch fixes it at the first query.
    """
    from megatron_rollout.runtime.device import nccl_backend

    return {"nccl_backend": nccl_backend()}


def server(model: str = "", gpus: str = "1") -> dict[str, Any]:
    """Probe the environment of the rollout servers and, if one is given, the model."""
    facts = _environment()
    facts["megatron_core"] = installed_version("megatron-core")
    facts["unmet_pins"] = _unmet(metadata.requires("megatron-rollout") or ())
    facts["engine"] = _failure(import_engine)
    if model:
        facts["model"] = _failure(_read_model, model, int(gpus))
    return facts | _backend()


def _unmet(requirements: Iterable[str]) -> dict[str, str]:
    """Return each unmet version requirement, mapped to the installed version. Extras are left out."""
    from packaging.requirements import Requirement

    unmet = {}
    for requirement in map(Requirement, requirements):
        if requirement.specifier and requirement.marker is None:
            installed = installed_version(requirement.name)
            if not installed or not requirement.specifier.contains(installed, prereleases=True):
                unmet[str(requirement)] = installed or "not installed"
    return unmet


def installed_version(package: str) -> str:
    return next((distribution.version for distribution in metadata.distributions(name=package)), "")


def _read_model(directory: str, gpus: int) -> None:
    from megatron_rollout.config.flags import raise_if
    from megatron_rollout.model.checkpoint import HFReader
    from megatron_rollout.model.hub import local_checkpoint
    from megatron_rollout.serve.args import model_problems

    directory = local_checkpoint(directory)
    raise_if(model_problems(directory, gpus, 1, None))
    HFReader(directory)


def framework(name: str) -> dict[str, Any]:
    """Probe slime or Miles: import what each feature wraps, as the launcher does."""
    from trainer_hooks.frameworks.releases.installed import OPTIONS, Installed
    from trainer_hooks.frameworks.seam.adapter import installed_adapter, use_adapter

    facts = _environment()
    installed = Installed(use_adapter(installed_adapter(name)))
    facts["import"] = _failure(installed.adapter.targets.parse_args.get)
    facts["version"] = installed.version
    facts["tested"] = installed.is_tested
    if not facts["import"]:
        facts["obstacles"] = {feature: installed.obstacle(feature) for feature in OPTIONS}
        facts["unread_files"] = installed.unread_files
    facts["dashboard"] = _failure(importlib.import_module, "trainer_hooks.view.control")
    return facts | _backend()


if __name__ == "__main__":
    probes: dict[str, Any] = {"server": server, "framework": framework}
    print(f"\n{PREFIX}{json.dumps(probes[sys.argv[1]](*sys.argv[2:]))}", flush=True)
