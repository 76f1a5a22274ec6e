"""Runs a host's own training script with rollout cells in the place of its engines.

    python -m trainer_hooks.miles train.py --rollout-backend megatron …the host's own options

The script stays as it is. What changes around it: the host's parser knows our options, and where the host would start
`sglang.launch_server` it starts `megatron-rollout-server`. With `--rollout-backend sglang` nothing changes at all.

A starter is a script that puts the options of a run together and submits the training script as a job. What stands behind
`--` are further options of that run, which then starts by this launcher:

    python -m trainer_hooks.miles scripts/run_qwen3_4b.py train -- --rollout-backend megatron
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.metadata
import logging
import os
import runpy
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from megatron_rollout.config import ConfigError
from trainer_hooks.hosts.args import add_host_arguments, raise_if, trainer_cell_problems, wants_megatron

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Host:
    """A trainer, and where in it our servers and trainer cells take the place of its own.

    arguments: module that has `parse_args(add_custom_arguments=None)`. use_servers(args): lets it start our server where
    it would start SGLang's. problems(args): what of the options a Megatron cell cannot do, a line each. parsers(): other
    parsers that the host reads its command line with, if it ignores what none of them knows; None if it refuses unknown
    options itself. cells: module that puts trainer cells into the host's trainer. submit(options): lets the host's
    `execute_train`, which starters call, submit this launcher with these options besides. tested: the commit that all this
    was tested with. read(parse): (all options in one namespace, what the script gets) of the host's `parse`.
    """

    name: str
    arguments: str
    use_servers: Callable[[Any], None]
    problems: Callable[[Any], list[str]]
    submit: Callable[[str], None]
    parsers: Callable[[], Iterable[argparse.ArgumentParser]] | None = None
    cells: str | None = None
    tested: str = ""
    read: Callable[[Callable[[], Any]], tuple[Any, Any]] = lambda parse: (args := parse(), args)


def launch(host: Host, argv: Sequence[str]) -> None:
    """Run the script argv[0] with the rest as its options. Raises SystemExit for a call without a script, and for
    one that starts its run out of our reach."""
    if not argv or not argv[0].endswith(".py"):
        raise SystemExit(f"usage: python -m trainer_hooks.{host.name} TRAIN_SCRIPT.py [options of {host.name}]")
    if not os.path.isfile(argv[0]):
        raise SystemExit(f"{argv[0]}: no such file; give the path of {host.name}'s own training script")
    sys.argv = list(argv)
    sys.path.insert(0, os.path.dirname(os.path.abspath(argv[0])))
    source = Path(argv[0]).read_text()
    if "execute_train" in source:
        end = sys.argv.index("--") if "--" in sys.argv else len(sys.argv)
        with _explained(host):
            host.submit(shlex.join(sys.argv[end + 1 :]))
        del sys.argv[end:]
    elif "--" in argv or ("ray job submit" in source and host.arguments not in source):  # it would run SGLang
        hint = f"where it starts train.py, write -m trainer_hooks.{host.name} train.py and our options"
        raise SystemExit(f"{Path(argv[0]).name} does not call execute_train; {hint}")
    else:
        with _explained(host):
            install(host)
    runpy.run_path(argv[0], run_name="__main__")


def install(host: Host) -> None:
    """Let the host's `parse_args` take our options, and act on them."""
    module: Any = importlib.import_module(host.arguments)
    original = module.parse_args

    def parse_args(add_custom_arguments: Callable[[Any], Any] | None = None, **more: Any) -> Any:
        seen: list[argparse.ArgumentParser] = []

        def add(parser: argparse.ArgumentParser) -> argparse.ArgumentParser:
            add_host_arguments(parser)
            seen.append(parser)
            return parser if add_custom_arguments is None else add_custom_arguments(parser)

        with _explained(host):
            args, parsed = host.read(lambda: original(add, **more))
        if isinstance(args, tuple):  # slime 0.4.0 adds where a run is restored from
            args = args[0]
        if host.parsers is not None:
            refuse_unknown(sys.argv[1:], args, [*seen, *host.parsers()], host.name)
        has_engines = getattr(args, "starts_inference_engines", not getattr(args, "debug_train_only", False))
        if wants_megatron(args) and has_engines:
            with _explained(host):
                raise_if(host.problems(args))
                host.use_servers(args)
        if args.num_trainer_cells is not None and not getattr(args, "debug_rollout_only", False):
            use_trainer_cells(host, args)
        if host.tested[:12] not in (found := _version(host)):
            logger.warning("this is %s; whole runs are tested with commit %s only", found, host.tested)
        return parsed

    module.parse_args = parse_args


def refuse_unknown(argv: Sequence[str], args: Any, parsers: Iterable[argparse.ArgumentParser], host: str) -> None:
    """Raises ConfigError for options that the host would ignore without a word, a misspelt one of ours among them."""
    known = {option for parser in parsers for option in parser._option_string_actions}
    known |= {"--" + name.replace("_", "-") for name in vars(args)}
    given = [text.partition("=")[0] for text in argv if text.startswith("--") and len(text) > 2]
    unknown = [option for option in given if not any(name.startswith(option.replace("_", "-")) for name in known)]
    if unknown:
        raise ConfigError([f"{host} does not know {', '.join(unknown)} and would ignore it"])


def use_trainer_cells(host: Host, args: Any) -> None:
    """Let the host's script train in `args.num_trainer_cells` cells. Raises ConfigError with all that cannot be done so."""
    problems = trainer_cell_problems(args)
    if host.cells is None:
        problems = [f"{host.name} has no trainer cells yet"]
    raise_if(problems, "--num-trainer-cells")
    args.output_dir = args.output_dir or f"runs/{host.name}-{time.strftime('%Y%m%d-%H%M%S')}"
    with _explained(host):
        cells: Any = importlib.import_module(str(host.cells))
        cells.use_trainer_cells(args)


@contextlib.contextmanager
def _explained(host: Host) -> Iterator[None]:
    """Says so if a name of the host's is missing because it is another than the tested one."""
    try:
        yield
    except (AttributeError, ImportError) as error:
        if host.name not in str(error):  # a module that is not installed
            raise
        raise ConfigError([f"this {_version(host)} is not the tested commit {host.tested}: {error}"]) from error


def _version(host: Host) -> str:
    """The host's name, with its version and the commit of its checkout as far as they are known."""
    words = [host.name]
    with contextlib.suppress(importlib.metadata.PackageNotFoundError):
        words.append(importlib.metadata.version(host.name))
    for package in list(getattr(sys.modules.get(host.name), "__path__", ()))[:1]:
        git = ["git", "--git-dir", f"{package}/../.git", "rev-parse", "--short=12", "HEAD"]
        with contextlib.suppress(OSError, subprocess.SubprocessError):
            words += ["at", subprocess.run(git, capture_output=True, text=True, check=True, timeout=10).stdout.strip()]
    return " ".join(words)


def derive_actor(module: str, name: str, derive: Callable[[Any], Any]) -> None:
    """Replace the actor class `name`, which the host looks up in `module`, by one derived from it."""
    import ray

    owner = importlib.import_module(module)
    upstream: Any = getattr(owner, name).__ray_actor_class__
    derived = derive(upstream)
    derived.__name__ = derived.__qualname__ = upstream.__name__
    setattr(owner, name, ray.remote(derived))
