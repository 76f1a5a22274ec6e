"""The features that --run-dir turns on, where nothing in the run speaks against them.

Each function turns its feature on or leaves it alone, and returns why it is off, or "". An explicit option always wins.
--trust-training-step vouches only for the options that a command names, so it changes no default.
"""

from __future__ import annotations

from argparse import Namespace

from trainer_hooks.frameworks.checkpoints.open_samples import has_stock_data_source
from trainer_hooks.frameworks.checkpoints.roles import options_by_role
from trainer_hooks.frameworks.launcher.step_gate import unread_code
from trainer_hooks.frameworks.options.args import RUN_DIR
from trainer_hooks.frameworks.options.lean_steps import (
    Work,
    describe_framework,
    describe_kept,
    lean_switches,
    needs_of,
    omitted,
)
from trainer_hooks.frameworks.options.rules import LOW_MEMORY, rule_problems
from trainer_hooks.frameworks.options.zero_advantages import trainer_functions
from trainer_hooks.frameworks.releases.installed import Installed
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.frameworks.seam.targets import Feature
from trainer_hooks.samples.zero_advantages import LEAN

_UNREAD = "the trainer runs code that the plugin has not read: {}"


def choose_recovery_saves(args: Namespace) -> str:
    """Turn on recovery saves at a measured interval."""
    if args.recovery_save_interval is not None:
        return "" if args.recovery_save_interval else "the command has --recovery-save-interval 0"
    if reason := _why_no_default(args, "--recovery-save-interval N"):
        return reason
    options = view(args)
    if not options.save:
        return "the framework has turned --save off"
    if options.save_interval == 1:
        return "the script saves after every rollout"
    if options.rollout_global_dataset and not (has_stock_data_source(args) or options.stop_by):
        return "a custom --data-source-path saves its position only as planned, so it needs --recovery-save-interval N"
    Settings(args).measures_recovery_interval = True
    return ""


def choose_lean_steps(installed: Installed, args: Namespace) -> str:
    """Turn on --lean-steps if it omits any work."""
    if args.no_lean_steps:
        args.lean_steps = False
        return "the command has --no-lean-steps"
    if args.lean_steps:
        return ""
    if reason := _why_no_default(args, LEAN) or installed.obstacle(Feature.LEAN_STEPS):
        return reason
    if unread := (*unread_code(installed, args).step, *installed.foreign_scripts):
        return _UNREAD.format(", ".join(unread))
    needs = needs_of(options_by_role(args)["actor"])
    if not (omitted(needs) or lean_switches(args)):
        if functions := unread_code(installed, args).functions:
            return _UNREAD.format(", ".join(functions))
        sentences = ["nothing more can be omitted.", describe_kept(needs), describe_framework(args)]
        return " ".join(filter(None, sentences)).rstrip(".")
    if Work.ZEROS in omitted(needs) and (view(args).deterministic or view(args).deterministic_mode):
        return "the run is deterministic, and a resume would omit samples in other rollouts, which changes the rounding"
    args.lean_steps = True
    return ""


def choose_low_memory_logprobs(installed: Installed, args: Namespace) -> str:
    """Turn on --low-memory-logprobs if no code can replace the loss. Such code would end the run only when it runs."""
    if args.no_low_memory_logprobs:
        args.low_memory_logprobs = False
        return "the command has --no-low-memory-logprobs"
    if args.low_memory_logprobs:
        return ""
    if reason := _why_no_default(args, LOW_MEMORY) or installed.obstacle(Feature.LOW_MEMORY):
        return reason
    if installed.adapter.has_fused_logprobs:
        return f"the framework's fused logprobs have not run on a GPU with the plugin, and need {LOW_MEMORY}"
    if args.true_on_policy:
        return "--true-on-policy computes the logprobs"
    roles = options_by_role(args).values()
    if problems := [problem for options in roles for problem in rule_problems(options, LOW_MEMORY)]:
        return f"the run has {problems[0].partition(':')[0]}"
    if unread := unread_code(installed, args):
        return _UNREAD.format(unread)
    if flags := [flag for options in roles for flag in trainer_functions(options)]:
        return f"the run has {flags[0]}"
    args.low_memory_logprobs = True
    return ""


def _why_no_default(args: Namespace, flag: str) -> str:
    if not args.run_dir:
        return f"the command has neither {RUN_DIR} nor {flag}"
    return "the launch trains nothing" if view(args).debug_rollout_only or view(args).num_rollout == 0 else ""
