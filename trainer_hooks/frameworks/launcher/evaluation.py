"""A launch with --num-rollout 0, which only evaluates or exports what it loads."""

from __future__ import annotations

import logging
import os
import time
from argparse import Namespace
from pathlib import Path

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.checkpoints.destinations import has_finished_export, staging_folders
from trainer_hooks.frameworks.checkpoints.identity import loaded_rollout
from trainer_hooks.frameworks.checkpoints.restart_state import RestartState
from trainer_hooks.frameworks.checkpoints.roles import options_by_role
from trainer_hooks.frameworks.seam.option_view import view

logger = logging.getLogger(__name__)

_NAME = f"{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}"


def schedule_one_step(args: Namespace) -> None:
    """Before the framework's validation, give such a launch a schedule of one step, as Megatron rejects one of none."""
    options = view(args)
    if options.num_rollout == 0 and (options.eval_interval or options.save_hf):
        vars(args).update(lr_decay_iters=1, lr_warmup_iters=0, no_load_optim=True)
        vars(args).update(weight_decay_incr_style="constant", start_weight_decay=None, end_weight_decay=None)


def evaluation_directory(run_dir: str) -> str:
    """Return where such a launch writes, apart from the run that it evaluates."""
    state = RestartState.current()
    return state.output_dir if state.is_restart else f"{run_dir}/evaluations/{_NAME}"


def separate_evaluation_outputs(args: Namespace) -> None:
    """Give such a launch with cells its own event log, and keep its --save-hf off any model. Raise ConfigError."""
    options, state = view(args), RestartState.current()
    args.output_dir = evaluation_directory(args.output_dir)
    logger.warning("--num-rollout 0 loads --load %s, resumes no run, and logs to %s.", options.load, args.output_dir)
    if not options.save_hf:
        return
    rollout = loaded_rollout(options_by_role(args)["actor"])
    target = options.save_hf.format(rollout_id=-1 if rollout is None else rollout)
    is_finished = has_finished_export(target)
    if target != options.save_hf:  # The script's own option must not be an error.
        if is_finished:
            logger.warning("%s already holds an export, which stays. For another, name a new --save-hf.", target)
            args.save_hf = None
        return
    is_interrupted = staging_folders(target)[1].exists() and not is_finished
    if any(Path(target).glob("*")) and not (is_interrupted or state.is_restart):
        raise ConfigError(
            [f"--save-hf {target} is not empty, and --num-rollout 0 replaces no model; name a new directory"]
        )
