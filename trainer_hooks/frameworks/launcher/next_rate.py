"""Check the learning rate schedules that a launch continues, and describe the actor's rate in its first step."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.checkpoints.identity import common_state, loaded_rollout
from trainer_hooks.frameworks.checkpoints.resume import Start
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.runs.schedule import check_schedule

_LENGTH_OPTIONS = ("num_rollout", "num_epoch", "rollout_batch_size", "n_samples_per_prompt")


def next_rate(start: Start) -> str:
    """Describe that rate, or return "" if the launch continues no schedule, or its length follows from the dataset.

    Raises:
        ConfigError: The options end a role's decay before the run ends.
    """
    states = {role: _loaded_state(args) for role, args in start.roles.items() if not start.is_finished}
    for role, state in states.items():
        if state:
            _check_decay(role, start.roles[role], state, start.first_rollout)
    actor = start.roles["actor"]
    if not (state := states.get("actor", {})) or not view(actor).num_rollout:
        return ""
    position = state["opt_param_scheduler"]["num_steps"]
    before = f"{_rate(state['args'], state['opt_param_scheduler'], position):.3g}"
    if view(actor).use_checkpoint_opt_param_scheduler:
        return f"{before}, because --use-checkpoint-opt_param-scheduler keeps the checkpoint's schedule and constants"
    after = f"{_rate(actor, _schedule(actor, view(actor).num_rollout), position):.3g}"
    return after if after == before else f"{after}, where the checkpoint's options give {before}"


def _loaded_state(args: Namespace) -> dict[str, Any]:
    """Return the unsharded part of the checkpoint whose schedule a role continues, or {} if it continues none."""
    options, rollout = view(args), loaded_rollout(args)
    if rollout is None or options.num_rollout == 0 or (options.no_load_optim and not Settings(args).resumes_run):
        return {}
    state = common_state(options.load, rollout)
    return state if state.get("opt_param_scheduler") else {}


def _check_decay(role: str, args: Namespace, state: Mapping[str, Any], first_rollout: int) -> None:
    """Raise ConfigError if a role's options end its decay too early. `state` is from `_loaded_state`."""
    options, saved = view(args), state["opt_param_scheduler"]
    if options.use_checkpoint_opt_param_scheduler:
        return
    # A checkpoint of Miles alone has only Megatron's options.
    earlier = {name: vars(state["args"]).get(name) for name in _LENGTH_OPTIONS}
    rollouts = options.num_rollout or _rollouts_in_epochs(args, earlier) or first_rollout + 1
    schedule = _schedule(args, rollouts)
    present = {name: options[name] for name in _LENGTH_OPTIONS} | {"num_rollout": rollouts}
    # Rollouts with more samples than planned outrun the schedule. That must not keep the same command from restarting.
    if earlier == present and all(saved[name] == schedule[name] for name in ("lr_decay_style", "lr_decay_steps")):
        return
    if role == "actor" and options.use_critic:
        first_rollout = max(first_rollout, options.num_critic_only_steps)
    try:
        check_schedule(
            saved,
            style=schedule["lr_decay_style"],
            decay_end=schedule["lr_decay_steps"],
            is_typed=bool(options["lr_decay_iters"]),
            remaining=(rollouts - first_rollout) * _samples_per_rollout(args),
            step=options.global_batch_size,
        )
    except ConfigError as error:
        estimate = "" if options.num_rollout else f", if --num-epoch {options.num_epoch} makes {rollouts} rollouts"
        raise ConfigError([f"The {role}'s schedule cannot go on. {error}{estimate}."]) from None


def _rollouts_in_epochs(args: Namespace, earlier: Mapping[str, Any]) -> int:
    """Estimate the length of a run with --num-epoch from the checkpoint's options, or return 0. No dataset is read yet."""
    if not (earlier["num_epoch"] and earlier["num_rollout"]):
        return 0
    prompts = earlier["num_rollout"] // earlier["num_epoch"] * earlier["rollout_batch_size"]
    return int(prompts // view(args).rollout_batch_size * view(args).num_epoch)


def _samples_per_rollout(args: Namespace) -> int:
    return int(view(args).rollout_batch_size * view(args).n_samples_per_prompt)


def _schedule(args: Namespace, rollouts: int) -> dict[str, Any]:
    """Return the schedule that the frameworks derive from the options, in the form in which Megatron saves one."""
    options = view(args)
    batch, fraction = options.global_batch_size, options["lr_warmup_fraction"]
    length = (options["lr_decay_iters"] or rollouts * _samples_per_rollout(args) // batch) * batch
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
