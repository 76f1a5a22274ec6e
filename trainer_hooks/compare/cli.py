"""Replay your recorded rollouts against SGLang and this engine, and say which is faster.

    megatron-rollout compare DUMP... --hf-checkpoint MODEL --rollout-python /opt/rollout/bin/python [script options]
    megatron-rollout compare DUMP... --url sglang=http://HOST:30000 --url megatron=http://HOST:30001

The first form starts each engine in turn on this node's GPUs. The second sends only generation requests to running
servers or routers. Options of a slime or Miles script that do not matter here are listed and ignored.
"""

from __future__ import annotations

import argparse
import asyncio
import difflib
import functools
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from megatron_rollout.flags import Number, count, option_group, positive, raise_if
from trainer_hooks.arguments import amount
from trainer_hooks.compare.client import ServerError
from trainer_hooks.compare.engines import Options, add_server_options, by_name, engines_of, is_passed_on, out_of_range
from trainer_hooks.compare.recording import read_recording
from trainer_hooks.compare.report import gpus_here, report_of, shared_text, summary
from trainer_hooks.compare.rounds import Comparison, Settings
from trainer_hooks.failures import needed_directory, reject, reject_usage

_INTERRUPTED = 130
_TOP_P = Number(float, "in (0, 1]", lambda x: 0 < x <= 1)


def parser() -> argparse.ArgumentParser:
    made = argparse.ArgumentParser(
        prog="megatron-rollout compare",
        usage="%(prog)s DUMP... [options]",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    made.error = functools.partial(reject_usage, made)  # type: ignore[method-assign,assignment]
    dumps = "Files of --save-debug-rollout-data, or of the built-in trainer's spill/ or samples/. Each round takes the next."
    made.add_argument("dumps", nargs="+", type=Path, metavar="DUMP", help=dumps)
    add = option_group(made, "The comparison")
    add("--hf-checkpoint", str, "The model that made the first dump.")
    add("--rollout-python", str, "The Python of the Megatron servers (default: this one).")
    add("--sglang-python", str, "The Python, or its command, that has SGLang and its router (default: this one).")
    add("--no-sglang", None, "Compare only variants of the Megatron engine.")
    add("--variant", str, "One more engine, as in 'megatron --rollout-drafts'. Repeatable.", [], action="append")
    running = "A running server or router, as NAME=URL. Repeatable, and the first is the baseline."
    add("--url", str, running, [], action="append")
    add("--api-key", str, "The bearer token of the running servers.")
    add("--flush-cache", None, "Empty the prefix cache of the running servers before each rollout.")
    add("--repeats", count, "Rounds, in each of which every engine generates one rollout.", 3)
    add("--time-budget", positive, "Seconds for everything. If need be, a rollout has fewer groups.", 3600.0)
    add("--report", Path, "The JSON file to write (default: compare.json).", Path("compare.json"))
    add("--trust-dump", None, "Load the dumps with torch.load, which runs code from them.")
    add("--verbose", None, "Show the output of the servers.")
    add = option_group(made, "The run, as in your script")
    gpus = "GPUs of all servers (default: this node's). If the node has fewer, it gets its share of the groups."
    add("--rollout-num-gpus", count, gpus)
    add("--rollout-temperature", amount, "Sampling temperature.", 1.0)
    add("--rollout-top-p", _TOP_P, "Nucleus of the sampling.", 1.0)
    add("--rollout-top-k", int, "Sample from this many likeliest tokens, or with -1 from all.", -1)
    add("--rollout-stop", str, "Strings that end an answer.", nargs="+")
    add("--rollout-stop-token-ids", int, "Tokens that end an answer.", nargs="+")
    add("--use-rollout-routing-replay", None, "Ask for the routed experts.")
    add_server_options(made)
    return made


def main(argv: Sequence[str] | None = None) -> int:
    """Return 0 after any verdict, 1 if a server has failed, 2 for bad input and 130 after Ctrl-C.

    However the comparison ends, its finished rounds are reported.
    """
    comparison = None
    status = 0
    try:
        args, others = _parse(argv)
        gpus = gpus_here()
        comparison = _comparison(args, others, len(gpus))
        asyncio.run(comparison.run())
    except ServerError as error:
        reject(error)
        status = 1
    except (ValueError, OSError) as error:
        status = reject(error)
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        status = _INTERRUPTED
    if comparison is None or not comparison.rounds:
        return status
    report = report_of(comparison, gpus)
    print(summary(report), flush=True)
    try:
        with needed_directory("--report", args.report.parent):
            args.report.parent.mkdir(parents=True, exist_ok=True)
            args.report.write_text(shared_text(report))
    except OSError as error:
        return reject(error)
    print(f"The report is in {args.report}.", file=sys.stderr)
    return status


def _parse(argv: Sequence[str] | None) -> tuple[argparse.Namespace, Options]:
    made = parser()
    args, rest = made.parse_known_args(argv)
    raise_if(out_of_range(made, args))
    others = by_name(rest)
    if "" in others:
        raise ValueError(f"{others[''][0]}: the dumps must stand together, before the options")
    known = list(made._option_string_actions)
    ignored = [name for name in others if not is_passed_on(name)]
    for name in ignored:
        if similar := difflib.get_close_matches(name.replace("_", "-"), known, 1, 0.9):
            raise ValueError(f"unknown option {name}; did you mean {similar[0]}?")
    if args.report.is_dir() or args.report.resolve() in [dump.resolve() for dump in args.dumps]:
        raise ValueError(f"--report {args.report}: is a directory or a dump; name a new file")
    with needed_directory("--report", args.report.parent):
        if ignored:
            print(f"These options do not matter here, and are ignored: {' '.join(ignored)}", file=sys.stderr)
    return args, others


def _comparison(args: argparse.Namespace, others: Options, gpus: int) -> Comparison:
    recordings = []
    for path in args.dumps[: args.repeats]:
        recordings.append(read_recording(path, trusted=args.trust_dump, checkpoint=args.hf_checkpoint))
        episodes = recordings[-1].episodes
        tokens = sum(episode.generated for episode in episodes)
        groups = len(recordings[-1].groups)
        print(f"{path}: {len(episodes):,} samples in {groups:,} groups, {tokens:,} generated tokens", file=sys.stderr)
    run_gpus = args.rollout_num_gpus or gpus
    used = min(run_gpus, gpus) if gpus else run_gpus  # On the CPU, a process stands for a GPU.
    sampling = sampling_of(args, recordings[0].has_nuclei)
    settings = Settings(
        sampling=sampling,
        rounds=args.repeats,
        seconds=args.time_budget,
        share=used / run_gpus if used and not args.url else 1.0,
        checkpoint=args.hf_checkpoint,
        api_key=args.api_key or "",
        routed_experts=args.use_rollout_routing_replay,
        flush_running=args.flush_cache,
        verbose=args.verbose,
    )
    engines = engines_of(args, others, used or None, return_nuclei="custom_params" in sampling)
    return Comparison(engines, recordings, settings)


def sampling_of(args: argparse.Namespace, has_nuclei: bool) -> dict[str, Any]:
    """Return the `sampling_params` that slime sends for these options, without the length."""
    sampling = {
        "temperature": args.rollout_temperature,
        "top_p": args.rollout_top_p,
        "top_k": args.rollout_top_k,
        "stop": args.rollout_stop,
        "stop_token_ids": args.rollout_stop_token_ids,
        "skip_special_tokens": False,
        "no_stop_trim": True,
        "spaces_between_special_tokens": False,
    }
    if has_nuclei and args.rollout_top_p != 1:
        sampling["custom_params"] = {"return_top_p_token_ids": True}
    return sampling
