"""The plan that a launch prints before it starts: what it loads, where and when it saves, and which features it has."""

from __future__ import annotations

import os
import shlex
from argparse import Namespace
from collections.abc import Iterator
from dataclasses import dataclass, field

from megatron_rollout import __version__
from trainer_hooks.events.ledger import plural
from trainer_hooks.frameworks.checkpoints.directories import path_of
from trainer_hooks.frameworks.checkpoints.identity import loaded_rollout
from trainer_hooks.frameworks.checkpoints.resume import Start
from trainer_hooks.frameworks.checkpoints.roles import options_by_role
from trainer_hooks.frameworks.checkpoints.save_schedule import ONLY_AT_THE_END
from trainer_hooks.frameworks.launcher.changes import changed_options, check_finished
from trainer_hooks.frameworks.launcher.memory_estimate import describe_memory
from trainer_hooks.frameworks.launcher.next_rate import next_rate
from trainer_hooks.frameworks.launcher.origin import check_origin
from trainer_hooks.frameworks.options.args import RUN_DIR, trains_in_cells, wants_megatron
from trainer_hooks.frameworks.options.lean_steps import (
    describe,
    describe_framework,
    describe_kept,
    describe_metrics,
    needs_of,
    omitted,
)
from trainer_hooks.frameworks.options.reference_updates import choose_reference
from trainer_hooks.frameworks.options.rules import ROLLOUTS
from trainer_hooks.frameworks.rollouts.prompt_data import check_prompt_data
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.samples.zero_advantages import SKIP


@dataclass
class Plan:
    """What the launcher has decided, beyond what the options show.

    Attributes:
        no_recovery_saves, no_lean_steps, no_low_memory: Why that feature is off, if it is.
        speed: The rows about the settings of `speed.py`, by their titles.
    """

    version: str
    no_recovery_saves: str = ""
    no_lean_steps: str = ""
    no_low_memory: str = ""
    memory_tuning: str = ""
    speed: dict[str, str] = field(default_factory=dict)

    def loads(self, args: Namespace, start: Start) -> None:
        """Record what the launch loads, which `describe` needs. Raise ConfigError if the command cannot have meant that."""
        check_origin(args, start)
        self._start, self._changes, self._rate, self._data = start, [], "", ""
        if trains_in_cells(args):
            self._changes, self._rate = changed_options(start.roles), next_rate(start)
            check_finished(args, start, self._changes)
            if data_change := check_prompt_data(args, start):
                self._data = data_change.describe()
            elif data_change is None and any(change.startswith("--prompt-data ") for change in self._changes):
                self._data = "The new dataset goes on at the old one's position"
        elif not view(args).debug_rollout_only:
            next_rate(start)  # Only for its check: without cells, Megatron rejects most changes of the schedule.
        if not view(args).debug_rollout_only:
            choose_reference(args, start)

    def describe(self, args: Namespace) -> str:
        """Return the plan of a launch with these options."""
        lines = [f"  {f'{title}:':<21}{text}" for title, text in self._rows(args, self._start)]
        return "\n".join([f"The plan of this launch, with megatron-rollout {__version__} and {self.version}:", *lines])

    def _rows(self, args: Namespace, start: Start) -> Iterator[tuple[str, str]]:
        has_cells = trains_in_cells(args)
        yield "Run", _run(args, start, has_cells)
        yield "Loads", "; for the critic, ".join(map(_loads, start.roles.values()))
        if changes := ". ".join(filter(None, (", ".join(self._changes), self._data))):
            yield "Changes", changes
        if self._rate:
            yield "Next learning rate", self._rate
        yield "Trains", _trains(args, start, has_cells)
        if has_cells and (memory := describe_memory(args)):
            yield "Memory", memory
        yield "Saves", _saves(args, start, has_cells)
        if has_cells:
            yield "Recovery saves", _feature(self.no_recovery_saves) or _recovery_interval(args)
        if exports := view(start.roles["actor"]).save_hf:
            yield "Exports", _exports(exports, has_cells, start.is_finished or view(args).num_rollout == 0)
        yield from self._lean_steps(args)
        yield "Low-memory logprobs", _feature(self.no_low_memory) or "on"
        yield from self.speed.items()
        if self.memory_tuning:
            yield "Memory tuning", self.memory_tuning
        yield "Engine", _engine(args)
        if has_cells:
            directory = shlex.quote(os.path.abspath(args.output_dir))
            yield "Dashboard", f"megatron-rollout view {directory}"
            yield "To save and stop", f"megatron-rollout stop {directory}"

    def _lean_steps(self, args: Namespace) -> Iterator[tuple[str, str]]:
        if not args.lean_steps:
            yield "Lean steps", _feature(self.no_lean_steps or "the warning above applies")
            return
        needs = needs_of(options_by_role(args)["actor"])
        only_switches = Settings(args).lean_switches and not omitted(needs)
        sentences = ["on.", describe_kept(needs) if only_switches else describe(needs), describe_framework(args)]
        if args.skip_zero_advantages:
            sentences.append(f"{SKIP} omits its samples in every rollout.")
        yield "Lean steps", " ".join(filter(None, sentences))
        if metrics := describe_metrics(needs):
            yield "Their metrics", metrics


def _feature(why_off: str) -> str:
    return f"off, because {why_off}" if why_off else ""


def _run(args: Namespace, start: Start, has_cells: bool) -> str:
    if not has_cells:
        unused = (
            f", and does not use --output-dir {args.output_dir}" if args.output_dir and not args.scratch_dir else ""
        )
        why = "--debug-rollout-only starts no trainer" if args.num_trainer_cells else f"the command has no {RUN_DIR}"
        return f"without trainer cells, because {why}. It has no event log{unused}"
    if start.starts_over:
        return f"{args.output_dir}, which starts over, because it has no checkpoint"
    return f"{args.output_dir}, which {'resumes' if start.resumes else 'is new'}"


def _loads(role: Namespace) -> str:
    load = view(role).load or view(role).hf_checkpoint
    if (rollout := loaded_rollout(role)) is None:
        return f"the weights in {load}"
    has_no_optimizer = view(role).no_load_optim and not view(role).lora_rank
    return f"the checkpoint {path_of(load, rollout)}{', without its optimizer' if has_no_optimizer else ''}"


def _trains(args: Namespace, start: Start, has_cells: bool) -> str:
    options = view(args)
    rollouts = options.num_rollout
    if options.debug_rollout_only or rollouts == 0:
        return "nothing"
    if start.is_finished:
        return f"nothing, because it has trained its {rollouts} rollouts. To go on, raise --num-rollout"
    end = f"to {rollouts - 1}" if rollouts else f"to the end of --num-epoch {options.num_epoch}"
    text = f"rollouts {start.first_rollout} {end}"
    if has_cells and (nodes := options.actor_num_nodes):
        cells, gpus = args.num_trainer_cells, nodes * options.actor_num_gpus_per_node
        text += f", in {plural(cells, 'trainer cell')} of {plural(gpus // cells, 'GPU')}"
    return text


def _saves(args: Namespace, start: Start, has_cells: bool) -> str:
    directories = [view(role).save for role in start.roles.values()]
    options = view(args)
    interval = options.save_interval
    if not directories[0] or options.debug_rollout_only or options.num_rollout == 0:
        return "nothing" if directories[0] else "nothing, because the run has no --save"
    occasions = [f"every {plural(interval, 'rollout')}"] if interval and interval != ONLY_AT_THE_END else []
    occasions += ["after each epoch" if options.num_epoch else "after the last rollout"]
    if has_cells:
        occasions.append("at a stop or an error")
    without = ", without the optimizer (--no-save-optim)" if options.no_save_optim else ""
    return f"to {' and '.join(filter(None, directories))}: {', '.join(occasions)}{without}"


def _exports(template: str, has_cells: bool, trains_nothing: bool) -> str:
    if trains_nothing and not has_cells:
        return "nothing, because the script saves nothing. `megatron-rollout export` converts a checkpoint"
    return f"to {template}, " + ("now, from the loaded checkpoint" if trains_nothing else "with the script's saves")


def _recovery_interval(args: Namespace) -> str:
    if Settings(args).measures_recovery_interval:
        return "after the first rollout, and then at the interval that loses the least time, by the measured durations"
    return f"every {plural(args.recovery_save_interval, 'rollout')}"


def _engine(args: Namespace) -> str:
    if view(args).debug_train_only:
        return "none, because the run only trains"
    if wants_megatron(args):
        engine = "Megatron rollouts, with --true-on-policy" if args.true_on_policy else "Megatron rollouts"
        replaced = Settings(args).replaced_transfer
        return f"{engine}. The servers get their weights by broadcast, without {replaced}" if replaced else engine
    return f"SGLang, because the command has no {ROLLOUTS}. Whoever reaches its ports can replace its weights"
