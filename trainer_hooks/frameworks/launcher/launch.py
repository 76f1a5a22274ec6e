"""The launcher, which runs an unmodified slime or Miles script with Megatron rollouts or trainer cells.

    python -m trainer_hooks.miles train.py --rollout-backend megatron [framework options]

It also accepts a Python launch script that submits the training script as a job. Options after `--` go to that job:

    python -m trainer_hooks.miles scripts/run_qwen3_4b.py train -- --rollout-backend megatron
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.metadata
import itertools
import logging
import os
import runpy
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from types import ModuleType
from typing import Any

from megatron_rollout.config.flags import ConfigError
from megatron_rollout.patches import Original, PatchError, wrapper_of
from megatron_rollout.runtime.driver_exit import exit_if_driver
from megatron_rollout.runtime.ray_utils import ray
from trainer_hooks.cells.supervision.hardware import near_driver
from trainer_hooks.failures import needed_directory, reject, reject_usage
from trainer_hooks.frameworks.admin_token import choose_admin_token
from trainer_hooks.frameworks.auth import choose_token
from trainer_hooks.frameworks.checkpoints.destinations import lock_saves
from trainer_hooks.frameworks.checkpoints.initial_weights import parse_with_initial_weights
from trainer_hooks.frameworks.checkpoints.load_options import given_load_options
from trainer_hooks.frameworks.checkpoints.open_samples import keep_open_samples
from trainer_hooks.frameworks.checkpoints.resume import (
    Start,
    keep_wandb_run,
    prepare_resume,
    prepare_without_cells,
    preview_start,
)
from trainer_hooks.frameworks.checkpoints.roles import options_by_role, separate_critic
from trainer_hooks.frameworks.imported_names import replace_everywhere
from trainer_hooks.frameworks.init_hooks import add_init_hook
from trainer_hooks.frameworks.launcher.ahead import use_rollouts_ahead
from trainer_hooks.frameworks.launcher.defaults import (
    choose_lean_steps,
    choose_low_memory_logprobs,
    choose_recovery_saves,
)
from trainer_hooks.frameworks.launcher.on_policy import use_exact_training
from trainer_hooks.frameworks.launcher.plan import Plan
from trainer_hooks.frameworks.launcher.run_dir import check_save, expand_command_line, refuse_preview_of_live_run
from trainer_hooks.frameworks.launcher.run_facts import write_run_facts
from trainer_hooks.frameworks.launcher.scratch import parse_into_scratch
from trainer_hooks.frameworks.launcher.start_check import StartCheck
from trainer_hooks.frameworks.launcher.step_gate import gate_omissions, refuse_unread_code
from trainer_hooks.frameworks.launcher.unread_options import refuse_unknown, used_parsers
from trainer_hooks.frameworks.launcher.usage import HELP_ALL, answer, is_launch_script, short_help
from trainer_hooks.frameworks.options.args import (
    RUN_DIR,
    add_launcher_arguments,
    raise_if,
    trainer_cell_problems,
    wants_megatron,
)
from trainer_hooks.frameworks.options.lean_steps import use_lean_steps
from trainer_hooks.frameworks.options.rope import use_rope_scaling
from trainer_hooks.frameworks.options.trainer_memory import use_memory_hooks
from trainer_hooks.frameworks.options.zero_advantages import skip_problems
from trainer_hooks.frameworks.releases.installed import Installed
from trainer_hooks.frameworks.releases.needs import Feature, Layout
from trainer_hooks.frameworks.releases.source import Source
from trainer_hooks.frameworks.restart.exit_path import listen_for_stops
from trainer_hooks.frameworks.restart.launches import choose_gpus, handle_failure, watch_launch
from trainer_hooks.frameworks.rollouts.run_settings import record_settings
from trainer_hooks.frameworks.servers.drafts import choose_speculation
from trainer_hooks.frameworks.servers.interpreter import check_interpreter
from trainer_hooks.frameworks.servers.nccl import check_nccl
from trainer_hooks.frameworks.settings import Settings, option
from trainer_hooks.samples.zero_advantages import SKIP

logger = logging.getLogger(__name__)

type _AddArguments = Callable[[argparse.ArgumentParser], argparse.ArgumentParser]

_SUBMIT = "ray job submit"
#: The check of this process's run, if it has our servers or trainer cells.
_start_checks: list[StartCheck] = []


@dataclass(frozen=True)
class Framework:
    """Describes how the launcher hooks into an RL framework.

    Attributes:
        arguments: The module with the framework's `parse_args(add_custom_arguments=None)`.
        use_servers: Makes the framework start Megatron servers instead of SGLang.
        problems: Returns one message for each option that Megatron rollouts do not support.
        submit: Makes the framework's `execute_train` submit this launcher with additional options.
        parsers: Returns the framework's other parsers. None if the framework rejects unknown options itself.
        cells: The module that implements trainer cells for this framework.
        tested: The tested commit of the framework.
        read: Calls the framework's parser, and returns (all options in one namespace, what the script receives).
    """

    name: str
    arguments: str
    use_servers: Callable[[argparse.Namespace], None]
    problems: Callable[[argparse.Namespace], list[str]]
    submit: Callable[[str], None]
    parsers: Callable[[], Iterable[argparse.ArgumentParser]] | None = None
    cells: str | None = None
    tested: str = ""
    read: Callable[[Callable[[], Any]], tuple[Any, Any]] = lambda parse: (args := parse(), args)
    #: Further tested commits or versions.
    also_tested: tuple[str, ...] = ()
    #: Returns whether the framework keeps its GPUs reserved when its driver restarts.
    keeps_gpus: Callable[[], bool] = lambda: False
    #: Returns the name of the adapter module for the installed version, or None if the fields above apply to it. That
    #: module's `adapt` function replaces the fields.
    other_version: Callable[[], str | None] = lambda: None
    #: Returns the installed version's entry in `releases/needs.py`, or None if its features are not checked.
    layout: Callable[[], Layout | None] = lambda: None
    #: The name of the release with which every feature is tested.
    tested_release: str = ""

    def for_installed_version(self) -> Framework:
        """Return the `Framework` for the version that is installed, so that later code deals with only one version."""
        if (module := self.other_version()) is None:
            return self
        chosen: Framework = importlib.import_module(module).adapt(self)
        return replace(chosen, other_version=lambda: None)

    def installed(self) -> Installed:
        """Return what can be asked about the installed version. Call this on the result of `for_installed_version`."""
        layout = self.layout()
        source = None if layout is None else Source(Path(next(iter(importlib.import_module(self.name).__path__))))
        return Installed(framework_version(self), self.tested_release or f"commit {self.tested}", layout, source)

    def is_tested(self, version: str) -> bool:
        """Return whether whole runs are tested with the version that `framework_version` describes."""
        return any(tested[:12] in version for tested in (self.tested, *self.also_tested))


def launch(framework: Framework, argv: Sequence[str]) -> None:
    """Run the script `argv[0]` with the remaining arguments. Raises SystemExit if it is missing or unsupported."""
    if answer(framework.name, argv):
        return
    if not argv or not argv[0].endswith(".py"):
        raise SystemExit(short_help(framework.name).partition("\n")[0])
    if not os.path.isfile(argv[0]):
        raise SystemExit(f"{argv[0]}: no such file; give the path of {framework.name}'s own training script")
    sys.argv = list(argv)
    sys.path.insert(0, os.path.dirname(os.path.abspath(argv[0])))
    source = Path(argv[0]).read_text()
    try:
        if is_launch_script(argv[0]):
            end = sys.argv.index("--") if "--" in sys.argv else len(sys.argv)
            refuse_preview_of_live_run(sys.argv[end + 1 :])
            with _explained(framework):
                framework.submit(shlex.join(sys.argv[end + 1 :]))
            del sys.argv[end:]
        # The script would bypass the launcher and run SGLang.
        elif "--" in argv or (_SUBMIT in source and framework.arguments not in source):
            hint = f"where it starts train.py, write -m trainer_hooks.{framework.name} train.py and our options"
            raise SystemExit(f"{Path(argv[0]).name} does not call execute_train; {hint}")
        else:
            sys.argv = ["--help" if word == HELP_ALL else word for word in argv]
            with _explained(framework):
                install(framework)
        runpy.run_path(argv[0], run_name="__main__")
        while _start_checks:
            _start_checks.pop().warn_if_skipped()
    except BaseException as error:
        # A program that calls `launch` itself gets the exception instead of being ended or run again.
        handle_failure(error, is_command=_is_command(framework))
        if isinstance(error, ConfigError) and _is_command(framework):
            raise SystemExit(reject(error)) from None
        if isinstance(error, subprocess.CalledProcessError) and _SUBMIT in str(error.cmd) and _is_command(framework):
            # A traceback would bury the job's own error.
            raise SystemExit(error.returncode if error.returncode > 0 else 128 - error.returncode) from None
        raise
    handle_failure(None)
    if _is_command(framework):
        exit_if_driver()


def _is_command(framework: Framework) -> bool:
    """Return whether this process was started as `python -m trainer_hooks.<framework>`, so that it can be run again."""
    return ("-m", f"trainer_hooks.{framework.name}") in itertools.pairwise(sys.orig_argv)


def install(framework: Framework) -> None:
    """Patch the framework's `parse_args` to accept and apply our options."""
    module = importlib.import_module(framework.arguments)
    framework = framework.for_installed_version()

    @wrapper_of(module, "parse_args")
    def parse_args(original: Original, add_custom_arguments: _AddArguments | None = None, **more: object) -> Any:
        """Make the framework accept our options."""
        seen: list[argparse.ArgumentParser] = []

        def add(parser: argparse.ArgumentParser) -> argparse.ArgumentParser:
            add_launcher_arguments(parser)
            seen.append(parser)
            if _is_command(framework):
                parser.error = partial(reject_usage, parser)  # type: ignore[method-assign, assignment]
            return parser if add_custom_arguments is None else add_custom_arguments(parser)

        passed_over = expand_command_line()
        with _explained(framework), used_parsers() as used:
            parse = partial(parse_into_scratch, module, lambda: original(add, **more))
            args, parsed = framework.read(lambda: parse_with_initial_weights(module, parse))
            separate_critic(args)
        if framework.parsers is not None:
            seen += framework.parsers()
            refuse_unknown(sys.argv[1:], seen, used, framework.name)
        check_save(args)
        installed = framework.installed()
        plan = Plan(framework.name, installed.version, passed_over)
        plan.no_low_memory = choose_low_memory_logprobs(framework.name, installed, args)
        plan.no_lean_steps = choose_lean_steps(framework.name, installed, args)
        plan.no_recovery_saves = choose_recovery_saves(args)
        features = _requested_features(args)
        installed.require(*features)
        refuse_unread_code(installed, args)
        if installed.has(Feature.DUMP_SETTINGS):
            record_settings(framework.name, args, seen, sys.argv[1:])
        if args.recovery_save_interval and args.num_trainer_cells is None:
            raise ConfigError(["--recovery-save-interval saves only in trainer cells; add --run-dir DIR"])
        if args.skip_zero_advantages:
            raise_if(skip_problems(args), SKIP)
        if args.max_rollouts_ahead:
            use_rollouts_ahead(framework.name, args)
        if Feature.ROLLOUTS in features:
            with _explained(framework, Feature.ROLLOUTS):
                choose_token(args)
                raise_if(framework.problems(args))
                check_interpreter(args)
                check_nccl(args)
                choose_speculation(args)
                framework.use_servers(args)
        if args.scratch_dir and installed.has(Feature.INIT_HOOKS):
            add_init_hook(framework.name, args, "trainer_hooks.frameworks.rank.step_lines.install")
        if installed.has(Feature.LOW_MEMORY):
            use_memory_hooks(framework.name, args)
        if gate_omissions(installed, args):
            use_lean_steps(framework.name, args)
        if args.true_on_policy:
            use_exact_training(framework.name, args)
        use_rope_scaling(framework.name, installed, args)
        _check_start(framework.name, installed, args, features)
        if Feature.CELLS in features:
            plan_text = use_trainer_cells(framework, args, plan)
        else:
            plan.loads(prepare_without_cells(args))
            plan_text = plan.describe(args)
        if not framework.is_tested(installed.version):
            joint = " and " if framework.also_tested else " at "
            tested = joint.join(filter(None, (framework.tested_release, f"commit {framework.tested}")))
            logger.warning("this is %s; whole runs are tested with %s only", installed.version, tested)
        if args.dry_run:
            print(plan_text)
            raise SystemExit(0)
        if Feature.CELLS not in features:
            write_run_facts(args, installed.version)
        if _is_command(framework):  # A program that calls `install` itself may only want to read the options.
            lock_saves(options_by_role(args))
        if Feature.ROLLOUTS in features and installed.layout in (Layout.SLIME, Layout.MILES_0_1):  # Others send none.
            choose_admin_token(args)
        if installed.has(Feature.OPEN_SAMPLES):
            keep_open_samples(args)
        print(plan_text, file=sys.stderr)
        return parsed


def _requested_features(args: argparse.Namespace) -> list[Feature]:
    """Return the features without which this run must not start. `--lean-steps` is not one, as it can omit nothing."""
    if (has_engines := option(args, "starts_inference_engines")) is None:
        has_engines = not option(args, "debug_train_only")
    requested = {
        Feature.ROLLOUTS: wants_megatron(args) and has_engines,
        Feature.CELLS: args.num_trainer_cells is not None and not option(args, "debug_rollout_only"),
        Feature.ON_POLICY: args.true_on_policy,
        Feature.LOW_MEMORY: args.low_memory_logprobs,
        Feature.AHEAD: args.max_rollouts_ahead,
    }
    return [feature for feature, is_requested in requested.items() if is_requested]


def _check_start(framework: str, installed: Installed, args: argparse.Namespace, features: Sequence[Feature]) -> None:
    """Make the driver verify that our servers and cells have started. No patch starts external servers."""
    started = {*features} & {Feature.CELLS, *[Feature.ROLLOUTS] * (not option(args, "rollout_external"))}
    if started and installed.layout not in (None, Layout.MILES_0_2):  # Miles 0.2.0 has `CheckingController` instead.
        _start_checks.append(check := StartCheck(installed, args, started))
        if installed.has(Feature.START_CHECK):
            check.install(framework)


def use_trainer_cells(framework: Framework, args: argparse.Namespace, plan: Plan) -> str:
    """Enable trainer cells, and resume the run in --output-dir if there is one. Return the plan, or raise ConfigError."""
    problems = trainer_cell_problems(args)
    if framework.cells is None:
        problems = [f"{framework.name} has no trainer cells yet"]
    if option(args, "recovery_save_interval") and not option(args, "save"):
        problems.append(f"--recovery-save-interval {args.recovery_save_interval} needs a directory; add --save")
    raise_if(problems, "--num-trainer-cells")
    args.output_dir = args.output_dir or f"runs/{framework.name}-{time.strftime('%Y%m%d-%H%M%S')}"
    if only_evaluates := option(args, "num_rollout") == 0:  # An evaluation must not resume or roll back the run.
        args.output_dir = f"{args.output_dir}/evaluations/{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}"
        logger.warning("--num-rollout 0 loads --load %s, resumes no run, and logs to %s.", args.load, args.output_dir)
    # Ray's actors may start elsewhere, so they need an absolute path.
    Settings(args).dashboard_samples_dir = os.path.abspath(f"{args.output_dir}/samples")
    Settings(args).load_options = dict(given_load_options(sys.argv[1:], args))
    Settings(args).position_directory = option(args, "save") or ""
    Settings(args).ignores_epochs = bool(option(args, "num_rollout") and option(args, "num_epoch"))
    is_dry_run = option(args, "dry_run")
    if not is_dry_run:
        watch_launch(args)
    try:
        with needed_directory(RUN_DIR if option(args, "run_dir") else "--output-dir", args.output_dir):
            pass
    except OSError as error:
        raise ConfigError([str(error)]) from None
    if only_evaluates:
        plan.loads(Start(options_by_role(args)))
    elif is_dry_run:
        plan.loads(preview_start(args))
    resumes = not (only_evaluates or is_dry_run) and prepare_resume(args, plan.loads)
    with _explained(framework, Feature.CELLS):
        if not is_dry_run:
            _begin_launch(framework, args, resumes)
        plan_text = plan.describe(args)  # The adapter of slime 0.4.0 removes the cells' options.
        importlib.import_module(str(framework.cells)).use_trainer_cells(args)
    return plan_text


def _begin_launch(framework: Framework, args: argparse.Namespace, resumes: bool) -> None:
    """Do the part of a launch with cells that writes files or connects to Ray."""
    if is_command := _is_command(framework):
        lock_saves(options_by_role(args))  # A second launch must not take the requests that are meant for the first.
        listen_for_stops(args)
    keep_wandb_run(args, resumes)
    if not framework.keeps_gpus():
        choose_gpus(framework.name, args, resumes=resumes, is_command=is_command)
    write_run_facts(args, framework_version(framework))


@contextlib.contextmanager
def _explained(framework: Framework, feature: Feature | None = None) -> Iterator[None]:
    """Turn an error about a name that the framework lacks, while `feature` is set up, into a ConfigError."""
    try:
        yield
    except (AttributeError, ImportError, PatchError) as error:
        if framework.name not in str(error):  # The error is about another package.
            raise
        problem = f"this {framework_version(framework)} is not the tested commit {framework.tested}: {error}"
        if feature is not None:
            problem = f"{feature} cannot run this: {problem.rstrip('.')}. {framework.installed().alternatives(feature)}"
        raise ConfigError([problem]) from error


def framework_version(framework: Framework) -> str:
    """Return the framework's name with its version and commit, where known."""
    words = [framework.name]
    with contextlib.suppress(importlib.metadata.PackageNotFoundError):
        words.append(importlib.metadata.version(framework.name))
    for package in list(getattr(sys.modules.get(framework.name), "__path__", ()))[:1]:
        if commit := _commit_of(package):
            words += ["at", commit]
    return " ".join(words)


@cache
def _commit_of(package: str) -> str:
    """Return the commit of the checkout that holds a package's folder, or "" if there is none."""
    git = ["git", "--git-dir", f"{package}/../.git", "rev-parse", "--short=12", "HEAD"]
    try:
        return subprocess.run(git, capture_output=True, text=True, check=True, timeout=10).stdout.strip()
    except (OSError, subprocess.SubprocessError):
        return ""


def submit_by_shell(command_utils: ModuleType, name: str, framework: str, options: str) -> None:
    """Patch the function `name` that a launch script uses for `ray job submit`, so that the job runs our launcher.

    `options` are appended to the job's command line.
    """

    @wrapper_of(command_utils, name)
    def exec_command(original: Original, command: str, *given: object, **named: object) -> Any:
        """Make launch scripts submit our launcher."""
        if _SUBMIT in command:
            job, python, script = command.partition(" -- python3 ")
            if not python:
                raise ConfigError(
                    [
                        f"the plugin cannot add its launcher to the job, because {framework}'s `ray job submit` does not "
                        "run `python3 SCRIPT`; use a version that docs/compatibility.md lists"
                    ]
                )
            command = f"{job}{python}-m trainer_hooks.{framework} {script} {options}"
        return original(command, *given, **named)


def derive_actor(module: str, name: str, derive: Callable[[type], type]) -> None:
    """Replace the Ray actor class `name` in `module`, and in its importers, with the subclass that `derive` returns."""
    owner = importlib.import_module(module)
    upstream = getattr(owner, name).__ray_actor_class__
    derived = derive(upstream)
    derived.__name__ = derived.__qualname__ = upstream.__name__
    replace_everywhere(owner, name, ray.remote(derived))


def tie_to_driver(manager: Any) -> None:
    """Make the rollout manager start on the driver's node and exit with the driver.

    A manager that outlived a restart of the driver would skip prompts.
    """

    @wrapper_of(manager, "options")
    def tied(original: Original, **given: object) -> object:
        """End the manager with the driver, and not with a worker node."""
        options = {name: given[name] for name in given.keys() - {"lifetime", "name", "namespace", "get_if_exists"}}
        return original(**{"scheduling_strategy": near_driver(), **options})
