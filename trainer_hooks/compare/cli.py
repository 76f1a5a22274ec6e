"""Replay your recorded rollouts against SGLang and this engine, and say which is faster.

    megatron-rollout compare DIRECTORY --rollout-python /opt/rollout/bin/python
    megatron-rollout compare DUMP... --hf-checkpoint MODEL --rollout-python /opt/rollout/bin/python [script options]
    megatron-rollout compare DUMP... --url sglang=http://HOST:30000 --url megatron=http://HOST:30001

The first two forms start each engine in turn on this node's GPUs. A recording that was made behind the launcher has the
run's settings, which options given here override. The third sends only generation requests to running servers or routers.
Options of a slime or Miles script that the replay does not follow are listed.
"""

from __future__ import annotations

import argparse
import asyncio
import difflib
import functools
import shlex
import signal
import sys
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from megatron_rollout.config.flags import Number, count, option_group, positive, raise_if
from trainer_hooks.arguments import amount
from trainer_hooks.compare.budget import ROLLOUTS_PER_START, ROUNDS
from trainer_hooks.compare.client import ServerError
from trainer_hooks.compare.dumps import RunSettings, find_dumps, read_settings
from trainer_hooks.compare.engines import add_server_options, out_of_range
from trainer_hooks.compare.planning import comparison_of
from trainer_hooks.compare.report import report_of, shared_text, summary
from trainer_hooks.compare.rounds import Comparison
from trainer_hooks.failures import needed_directory, reject, reject_usage
from trainer_hooks.frameworks.launcher.run_facts import gpus_here
from trainer_hooks.frameworks.rollouts.run_settings import Options, by_name, is_passed_on
from trainer_hooks.frameworks.servers.interpreter import interpreter_problems

_TOP_P = Number(float, "in (0, 1]", lambda x: 0 < x <= 1)


def parser() -> argparse.ArgumentParser:
    command = argparse.ArgumentParser(
        prog="megatron-rollout compare",
        usage="%(prog)s DIRECTORY|DUMP... [options]",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    command.error = functools.partial(reject_usage, command)  # type: ignore[method-assign,assignment]
    command.set_defaults(recorded_options={}, drops_late_groups=False)
    dumps = "Files of --save-debug-rollout-data or of the built-in trainer's spill/ or samples/, or their directory."
    command.add_argument("dumps", nargs="+", type=Path, metavar="DUMP", help=dumps)
    add = option_group(command, "The comparison")
    add("--hf-checkpoint", str, "The model that made the first dump.")
    add("--rollout-python", str, "The Python of the Megatron servers (default: this one).")
    add("--sglang-python", str, "The Python, or its command, that has SGLang and its router (default: this one).")
    add("--no-sglang", None, "Compare only variants of the Megatron engine.")
    add("--variant", str, "One more engine, as in 'megatron --no-rollout-drafts'. Repeatable.", [], action="append")
    running = "A running server or router, as NAME=URL. Repeatable, and the first is the baseline."
    add("--url", str, running, [], action="append")
    add("--api-key", str, "The bearer token of the running servers.")
    add("--flush-cache", None, "Empty the prefix cache of the running servers before each rollout.")
    add("--repeats", count, "Rounds, in each of which every engine is started once.", ROUNDS)
    rollouts = (
        f"Rollouts that each engine generates in a round (default: {ROLLOUTS_PER_START}, or 1 if all are running)."
    )
    add("--rollouts-per-start", count, rollouts)
    add("--time-budget", positive, "Seconds for everything. Rollouts or groups are reduced to fit.", 3600.0)
    add("--report", Path, "The JSON file to write (default: compare.json).", Path("compare.json"))
    add("--trust-dump", None, "Load the dumps with torch.load, which runs code from them.")
    add("--no-recorded-settings", None, "Ignore the settings that the launcher has saved in the dumps.")
    add("--verbose", None, "Show the output of the servers.")
    add = option_group(command, "The run, as in your script")
    gpus = "GPUs of all servers (default: this node's). If the node has fewer, it replays that fraction of the groups."
    add("--rollout-num-gpus", count, gpus)
    add("--colocate", None, "The servers have the GPUs of the actor's nodes.")
    add("--actor-num-nodes", count, "With --colocate, the number of those nodes (default: 1).")
    add("--actor-num-gpus-per-node", count, "With --colocate, the GPUs of each (default: this node's).")
    add("--rollout-batch-size", count, "Groups that a rollout keeps (default: those of the first dump).")
    add("--over-sampling-batch-size", count, "Groups that a rollout draws at once. Copies replace the dropped ones.")
    add("--framework", ("slime", "miles"), "Whose router settings to use (default: detected from the dump).")
    add("--use-session-server", str, "Route by session, as Miles then does.", nargs="?", const="v1")
    add("--rollout-temperature", amount, "Sampling temperature.", 1.0)
    add("--rollout-top-p", _TOP_P, "Top-p (nucleus) sampling threshold.", 1.0)
    add("--rollout-top-k", int, "Sample from this many likeliest tokens, or with -1 from all.", -1)
    add("--rollout-stop", str, "Strings that end an answer.", nargs="+")
    add("--rollout-stop-token-ids", int, "Tokens that end an answer.", nargs="+")
    add("--use-rollout-routing-replay", None, "Ask for the routed experts.")
    add_server_options(command)
    return command


def main(argv: Sequence[str] | None = None) -> int:
    """Run `compare`. Return 0 whoever wins, 1 if a server failed, 2 for bad input, or 128 plus a signal's number.

    However the comparison ends, its finished rounds and an engine's failure are reported.
    """
    comparison = None
    status = 1
    try:
        args, others, saved = _parse(argv)
        gpus = gpus_here()
        comparison = comparison_of(args, others, saved, len(gpus))
        _remove_last_report(args.report)
        status = asyncio.run(_until_signal(comparison))
    except ServerError as error:
        reject(error)
        status = 1
    except (ValueError, OSError) as error:
        status = reject(error)
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        status = 128 + signal.SIGINT
    finally:
        if comparison is not None and (comparison.rounds or comparison.failed):
            status = _report(report_of(comparison, gpus), args.report) or status
    return status


async def _until_signal(comparison: Comparison) -> int:
    """Run the comparison, and cancel it on SIGTERM or SIGHUP. Return 0, or 128 plus the signal's number."""
    task = asyncio.current_task()
    assert task is not None
    received: list[int] = []

    def end(number: int) -> None:
        received.append(number)
        task.cancel()

    for number in (signal.SIGTERM, signal.SIGHUP):
        if threading.current_thread() is threading.main_thread() and signal.getsignal(number) == signal.SIG_DFL:
            asyncio.get_running_loop().add_signal_handler(number, end, number)
    try:
        await comparison.run()
    except asyncio.CancelledError:
        if not received:
            raise
    return 128 + received[0] if received else 0


def _remove_last_report(path: Path) -> None:
    """Keep an earlier result from passing for that of this comparison. A link, such as /dev/stdout, is only emptied."""
    if path.is_file():
        with needed_directory("--report", path.parent):
            if path.is_symlink():
                path.write_text("")
            else:
                path.unlink()


def _report(report: dict[str, Any], path: Path) -> int:
    """Write the JSON report, print the summary, and return the exit status.

    The file is written first, because the terminal may be gone.
    """
    try:
        with needed_directory("--report", path.parent):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(shared_text(report))
    except OSError as error:
        print(summary(report), flush=True)
        return reject(error)
    print(summary(report), flush=True)
    print(f"The report is in {path}.", file=sys.stderr)
    return 0


def _parse(argv: Sequence[str] | None) -> tuple[argparse.Namespace, Options, list[RunSettings | None]]:
    """Return the parsed options, the options that the parser does not know, and the recorded settings of each dump.

    Options on the command line override the recorded ones.
    """
    compare_parser = parser()
    args, rest = compare_parser.parse_known_args(argv)
    raise_if(out_of_range(compare_parser, args))
    others = by_name(rest)
    if "" in others:
        raise ValueError(f"{others[''][0]}: unexpected argument; list all dumps together, before the options")
    for name in others:
        similar = difflib.get_close_matches(name.replace("_", "-"), compare_parser._option_string_actions, 1, 0.9)
        if similar and not is_passed_on(name):
            raise ValueError(f"unknown option {name}; did you mean {similar[0]}?")
    dumps = find_dumps(args.dumps)
    if args.report.is_dir() or args.report.resolve() in [dump.resolve() for dump in dumps]:
        raise ValueError(f"--report {args.report}: is a directory or a dump; name a new file")
    raise_if(interpreter_problems(args.rollout_python))
    dumps = dumps[: _useful_dumps(args)]
    saved = [None if args.no_recorded_settings else read_settings(dump) for dump in dumps]
    if saved[0]:
        options = saved[0].options
        print(f"The recorded run had: {shlex.join(_as_words(options))}", file=sys.stderr)
        known = {name: values for name, values in options.items() if name in compare_parser._option_string_actions}
        args, _ = compare_parser.parse_known_args(argv, compare_parser.parse_args(["DUMP", *_as_words(known)]))
        raise_if(out_of_range(compare_parser, args))
        args.recorded_options = {name: values for name, values in options.items() if name not in known}
        others = args.recorded_options | others
    args.dumps = dumps
    with needed_directory("--report", args.report.parent):
        if ignored := [name for name in others if not is_passed_on(name)]:
            print(f"The replay does not follow these options: {' '.join(ignored)}", file=sys.stderr)
    return args, others, saved


def _useful_dumps(args: argparse.Namespace) -> int:
    """Return how many dumps are needed so that no server sees the same prompts twice.

    A server that we start forgets earlier rounds. One given by --url remembers them, and so needs more dumps.
    """
    if not args.url:
        return int(max(args.repeats, args.rollouts_per_start or ROLLOUTS_PER_START))
    rollouts = args.rollouts_per_start or (ROLLOUTS_PER_START if args.variant else 1)
    return int(args.repeats * rollouts + 1)  # The rollout that reveals speculative decoding does not count.


def _as_words(options: Options) -> Iterator[str]:
    for name, values in options.items():
        yield from [f"{name}={values[0]}"] if len(values) == 1 else [name, *values]  # A value may begin with a dash.
