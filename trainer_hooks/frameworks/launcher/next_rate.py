"""The actor's learning rate in the first step after a load, by the checkpoint's schedule and by the command's."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.checkpoints.identity import common_state, loaded_rollout
from trainer_hooks.frameworks.checkpoints.resume import Start
from trainer_hooks.frameworks.option_view import view
from trainer_hooks.frameworks.settings import Settings


def next_rate(start: Start) -> str:
    """Describe that rate, or return "" if the launch continues no schedule, or its length follows from the dataset.

    Raises:
        ConfigError: A change of the options has made the schedule end before the run does.
    """
    actor = start.roles["actor"]
    options, rollout = view(actor), loaded_rollout(actor)
    if rollout is None or start.is_finished or not options.num_rollout:
        return ""
    state = common_state(options.load, rollout)
    if not (saved := state.get("opt_param_scheduler")) or (options.no_load_optim and not Settings(actor).resumes_run):
        return ""
    position = saved["num_steps"]
    before = _rate(state["args"], saved, position)
    if options.use_checkpoint_opt_param_scheduler:
        return (
            f"{before:.3g}, because --use-checkpoint-opt_param-scheduler keeps the checkpoint's schedule and constants"
        )
    schedule = _schedule(actor)
    _check_length(actor, position, saved["lr_decay_steps"], schedule["lr_decay_steps"], start.first_rollout)
    after = _rate(actor, schedule, position)
    return f"{after:.3g}" + f", where the checkpoint's options give {before:.3g}" * (f"{after:.3g}" != f"{before:.3g}")


def _samples_per_rollout(args: Namespace) -> int:
    return int(view(args).rollout_batch_size * view(args).n_samples_per_prompt)


def _schedule(args: Namespace) -> dict[str, Any]:
    """Return the schedule that the frameworks derive from the options, in the form in which Megatron saves one."""
    options = view(args)
    batch, fraction = options.global_batch_size, options["lr_warmup_fraction"]
    length = (options["lr_decay_iters"] or options.num_rollout * _samples_per_rollout(args) // batch) * batch
    warmup = options["lr_warmup_iters"] * batch if fraction is None else fraction * length
    rates = {"max_lr": options["lr"], "min_lr": options["min_lr"], "lr_decay_style": options["lr_decay_style"]}
    return rates | {"lr_decay_steps": length, "lr_warmup_steps": warmup}


def _rate(args: Namespace, schedule: Mapping[str, Any], position: int) -> float:
    """Let Megatron compute the rate after `position` samples."""
    from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler

    options = view(args)
    scheduler = OptimizerParamScheduler(
        SimpleNamespace(param_groups=[]),
        init_lr=options["lr_warmup_init"],
        **{
            name: schedule[name] for name in ("max_lr", "min_lr", "lr_warmup_steps", "lr_decay_steps", "lr_decay_style")
        },
        **{"start_wd": 0.0, "end_wd": 0.0, "wd_incr_steps": 1, "wd_incr_style": "constant"},
        wsd_decay_steps=(options["lr_wsd_decay_iters"] or 0) * options.global_batch_size,
        lr_wsd_decay_style=options["lr_wsd_decay_style"],
    )
    scheduler.step(position)
    return float(scheduler.get_lr({}))


def _check_length(args: Namespace, position: int, old_length: int, length: int, first_rollout: int) -> None:
    """Raise ConfigError if a shorter schedule has ended, or one that should span the run would end before it."""
    options = view(args)
    batch = options.global_batch_size
    end = position + (options.num_rollout - first_rollout) * _samples_per_rollout(args)
    needed = position + 1 if options["lr_decay_iters"] else end - batch
    if options["lr_decay_style"] != "constant" and position < old_length and length < min(old_length, needed):
        raise ConfigError(
            [
                f"These options shorten the learning rate schedule from {old_length} to {length} samples, but the run has "
                f"trained {position} and ends at {end}. It would go on at --min-lr {options['min_lr']}. To let "
                f"the schedule end with the run, add --lr-decay-iters {-(-end // batch)}."
            ]
        )
