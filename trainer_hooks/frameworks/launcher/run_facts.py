"""Save a launch's record, and the versions, GPUs, model sizes and layout that `megatron-rollout report` shows.

The report is meant to be published, so its facts may hold no path, host name or value of a free-text option.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from argparse import Namespace
from pathlib import Path

from trainer_hooks.failures import optional_file
from trainer_hooks.frameworks.checkpoints.restart_state import RestartState
from trainer_hooks.frameworks.options.args import trains_in_cells
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.runs.launch_record import (
    FACTS_FILE,
    TRUE_ON_POLICY,
    installed_versions,
    print_record_path,
    record_launch,
)

_MODEL_KEYS = ("model_type", "num_hidden_layers", "hidden_size", "num_experts", "n_routed_experts", "num_local_experts")


def gpus_here() -> list[str]:
    """Describe each GPU that this process can use, without taking any of its memory."""
    query = ["nvidia-smi", "--query-gpu=name,memory.total,driver_version", "--format=csv,noheader"]
    try:
        gpus = subprocess.run(query, capture_output=True, text=True, timeout=60, check=True).stdout.splitlines()
    except (OSError, subprocess.SubprocessError):
        return []
    if (visible := os.environ.get("CUDA_VISIBLE_DEVICES")) is not None:
        return gpus[: len([name for name in visible.split(",") if name.strip() not in ("", "-1")])]
    return gpus


def record_plan(args: Namespace, plan: str, framework_version: str) -> None:
    """Write the record of a launch with cells. It has the actor's options, and those in which the critic differs."""
    options, critic = (dict(Settings(args).parsed_options.get(role, {})) for role in ("actor", "critic"))
    options |= {f"{flag} for the critic": text for flag, text in critic.items() if text != options.get(flag)}
    is_restart = RestartState.current().is_restart
    record_launch(args.output_dir, plan.splitlines(), options, framework_version, is_restart=is_restart)
    print_record_path()


def write_run_facts(args: Namespace, framework_version: str) -> None:
    """Write `FACTS_FILE` into --scratch-dir, or into the --output-dir of cells. The run goes on if that fails."""
    if not (directory := args.scratch_dir or (trains_in_cells(args) and view(args).output_dir)):
        return
    path = Path(directory, FACTS_FILE)
    with optional_file(path):
        versions = installed_versions(framework_version)
        facts = {"versions": versions, "gpus": gpus_here(), "model": _model(args), "layout": _layout(args)}
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(facts, indent=1) + "\n")


def _model(args: Namespace) -> dict[str, object]:
    """Return the model's type and sizes. Its name is left out, because it is part of a path and may be confidential."""
    try:
        config = json.loads(Path(view(args).hf_checkpoint or "", "config.json").read_text())
    except (OSError, ValueError):
        return {}
    config = config.get("text_config") or config
    return {key: config[key] for key in _MODEL_KEYS if config.get(key)}


def _layout(args: Namespace) -> dict[str, object]:
    options = view(args)
    layout = {
        "trainer nodes": options.actor_num_nodes,
        "trainer GPUs per node": options.actor_num_gpus_per_node,
        "TP": options.tensor_model_parallel_size,
        "PP": options.pipeline_model_parallel_size,
        "CP": options.context_parallel_size,
        "EP": options.expert_model_parallel_size,
        "trainer cells": args.num_trainer_cells,
        "colocated": bool(options.colocate) or "--colocate" in sys.argv,  # --debug-rollout-only resets it.
        "rollout GPUs": options.rollout_num_gpus,
        "GPUs per server": options.rollout_num_gpus_per_engine,
        "engine": args.rollout_backend or "sglang",
        TRUE_ON_POLICY: options.true_on_policy or options.true_on_policy_mode or None,
    }
    return {name: value for name, value in layout.items() if value is not None}
