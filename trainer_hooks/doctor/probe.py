"""Collect facts about one Python environment: `python -m trainer_hooks.doctor.probe PROBE [ARGUMENT ...]`.

Each probe runs in a process of its own, because it imports and patches large packages. It loads no model.
"""

from __future__ import annotations

import argparse
import importlib
import json
import sys
from collections.abc import Callable, Iterable
from importlib import metadata
from typing import TYPE_CHECKING, Any

import megatron_rollout
from trainer_hooks.frameworks.servers.interpreter import import_engine

if TYPE_CHECKING:
    from trainer_hooks.frameworks.launcher.launch import Framework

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


class _Defaults(argparse.Namespace):
    """Parsed options for a probe: the plugin's options have their defaults, and any other option reads as None."""

    def __getattr__(self, name: str) -> None:
        if name.startswith("_"):
            raise AttributeError(name)


def framework(name: str) -> dict[str, Any]:
    """Probe slime or Miles: ask what the launcher asks, and then apply the patches of the features that it accepts."""
    from trainer_hooks.frameworks.launcher import launch
    from trainer_hooks.frameworks.options.args import add_launcher_arguments
    from trainer_hooks.frameworks.releases.installed import OPTIONS
    from trainer_hooks.frameworks.releases.needs import Feature

    facts = _environment()
    adapters = importlib.import_module(f"trainer_hooks.{name}").FRAMEWORK
    args = _Defaults(**vars(add_launcher_arguments(argparse.ArgumentParser()).parse_args(["--output-dir", "unused"])))
    facts["import"] = _failure(importlib.import_module, adapters.arguments) or _failure(adapters.for_installed_version)
    facts["version"] = launch.framework_version(adapters)
    facts["tested"] = adapters.is_tested(facts["version"])
    if not facts["import"]:
        adapters = adapters.for_installed_version()
        installed = adapters.installed()
        facts["obstacles"] = {feature: installed.obstacle(feature) for feature in OPTIONS}
        facts["unread_files"] = installed.unread_files
        patches = {
            "rollouts": (Feature.ROLLOUTS, _patch_for_rollouts),
            "cells": (Feature.CELLS, _patch_for_cells),
            "true_on_policy": (Feature.ON_POLICY, _patch_for_exactness),
        }
        for fact, (feature, apply) in patches.items():
            facts[fact] = installed.obstacle(feature) or _failure(apply, adapters, args)
    facts["dashboard"] = _failure(importlib.import_module, "trainer_hooks.view.control")
    return facts | _backend()


def _patch_for_rollouts(adapters: Framework, args: argparse.Namespace) -> None:
    from trainer_hooks.frameworks.releases.miles_version import has_rollout_manager, is_v0_2

    adapters.use_servers(args)
    if adapters.name == "slime":
        importlib.import_module("trainer_hooks.frameworks.slime.server")
    elif has_rollout_manager():
        importlib.import_module("trainer_hooks.frameworks.miles.servers").prepare_manager(args)
    elif is_v0_2():
        importlib.import_module("trainer_hooks.frameworks.miles.v0_2_controller")


def _patch_for_cells(adapters: Framework, args: argparse.Namespace) -> None:
    from trainer_hooks.frameworks.rank.train_actor import FrameworkRank

    importlib.import_module(str(adapters.cells)).use_trainer_cells(args)
    importlib.import_module(f"trainer_hooks.frameworks.{adapters.name}.actor").install(FrameworkRank())


def _patch_for_exactness(adapters: Framework, args: argparse.Namespace) -> None:
    from trainer_hooks.frameworks.rank.on_policy import try_patches

    try_patches(adapters.name)


if __name__ == "__main__":
    probes: dict[str, Any] = {"server": server, "framework": framework}
    print(f"\n{PREFIX}{json.dumps(probes[sys.argv[1]](*sys.argv[2:]))}", flush=True)
