"""Keep credentials out of what a launch prints and of the files that it writes. The options keep their real values."""

from __future__ import annotations

import contextlib
import os
import pkgutil
import sys
import threading
from argparse import Namespace
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

from megatron_rollout.patches import Original, patched, wrapper_of
from trainer_hooks.credentials import HIDDEN, cleaned, without_credentials
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.init_hooks import add_worker_variables
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import SETTINGS

#: The paths of the functions that each of Ray's workers calls when it starts.
_FILTERS_VARIABLE = "MEGATRON_ROLLOUT_CREDENTIAL_FILTERS"
#: How long the last output of a command that has ended may take to be printed.
_DRAIN_S = 30.0


def has_credentials(args: Namespace, ignored: Collection[str] = ()) -> bool:
    """Return whether an option, other than the `ignored` ones, holds a credential."""
    options = {name: value for name, value in vars(args).items() if name not in (SETTINGS, *ignored)}
    return HIDDEN in repr(without_credentials(options))


def filter_output() -> None:
    """Filter what this process prints. In the driver, that includes the output that Ray forwards from its workers."""
    if "--help" in sys.argv:  # The filter would take the placeholder after --wandb-key for a key.
        return
    for stream in (sys.stdout, sys.stderr):
        # The streams stay the same objects, because logging's handlers may already hold them.
        if not hasattr(stream.write, "__wrapped__"):

            @wrapper_of(stream, "write")
            def write_without_credentials(original: Original, text: str) -> int:
                """Hide credentials in the frameworks' output, such as Megatron's table of arguments."""
                original(cleaned(text))
                return len(text)


def filter_commands_with(text: str) -> None:
    """Pass the output of each command that contains `text` through this process, and so through `filter_output`."""

    @wrapper_of("subprocess", "run")
    def run_through_filter(original: Original, args: object, *arguments: object, **options: object) -> object:
        """Hide credentials in the output of `ray job submit`, which repeats the job's command."""
        if text not in str(args) or any(map(options.get, ("capture_output", "stdout", "stderr"))):
            return original(args, *arguments, **options)
        with _pipe_to(sys.stdout) as output, _pipe_to(sys.stderr) as errors:
            return original(args, *arguments, **options | {"stdout": output, "stderr": errors})


@contextlib.contextmanager
def _pipe_to(stream: Any) -> Iterator[int]:
    reader, writer = os.pipe()

    def copy_lines() -> None:
        with open(reader, errors="replace", newline="") as lines:
            for line in lines:
                print(line, end="", file=stream, flush=True)

    (thread := threading.Thread(target=copy_lines, daemon=True)).start()
    try:
        yield writer
    finally:
        os.close(writer)
        thread.join(_DRAIN_S)


def filter_checkpoints(args: Namespace | None = None) -> None:
    """Filter the options that this train actor saves. This is an init hook."""

    @wrapper_of("megatron.training.checkpointing", "generate_state_dict")
    def save_without_credentials(original: Original, *arguments: object, **options: object) -> dict[str, Any]:
        """Leave keys and passwords out of the saved options, because checkpoints get shared."""
        state: dict[str, Any] = original(*arguments, **options)
        state["args"] = cleaned(state["args"])
        return state


def filter_workers(args: Namespace) -> None:
    """Filter the other files that would hold credentials. The driver and Ray's workers write them before any hook runs."""
    paths = []
    if _has_wandb_files_in_run(args) and has_credentials(args):
        paths.append(f"{__name__}.filter_wandb_files")
    # The frameworks keep W&B's key out of their own files. Miles also stores its environment, with a proxy's URL.
    has_url = any(HIDDEN in cleaned(value) for value in os.environ.values() if "://" in value)
    if (path := adapter().credential_filter(args)) and (has_url or has_credentials(args, ignored=["wandb_key"])):
        paths.append(path)
    if not paths:
        return
    variables = {_FILTERS_VARIABLE: " ".join(paths)}
    install_filters(variables)
    add_worker_variables(variables, worker_process_setup_hook=f"{__name__}.install_filters")


def install_filters(variables: Mapping[str, str] = os.environ) -> None:
    """Call the functions that `filter_workers` has chosen."""
    for path in variables[_FILTERS_VARIABLE].split():
        pkgutil.resolve_name(path)()


def _has_wandb_files_in_run(args: Namespace) -> bool:
    options = view(args)
    if not options.use_wandb:
        return False
    folder = Path(options["wandb_dir"] or os.environ.get("WANDB_DIR", ""), "wandb").resolve()
    return any(folder.is_relative_to(Path(path).resolve()) for path in (options.save, options.output_dir) if path)


def filter_wandb_files() -> None:
    """Filter the options and the command line that W&B stores. Its login still gets the key."""

    @wrapper_of("wandb", "init")
    def init_without_credentials(original: Original, *arguments: object, **options: object) -> object:
        """Keep credentials out of W&B's files in a run's directory."""
        with patched(sys, "argv", sys.argv[:1], reason="W&B stores the command line, with its credentials."):
            return original(*arguments, **options | {"config": cleaned(options.get("config"))})

    filter_output()  # W&B copies the output through a wrapper of its own, which its import has put around ours.
