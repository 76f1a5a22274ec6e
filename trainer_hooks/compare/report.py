"""The result of a comparison: a report that can be shared, and the table and the sentence that are made from it."""

from __future__ import annotations

import json
import math
import os
import platform
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from statistics import fmean
from typing import Any

from megatron_rollout import __version__
from trainer_hooks.compare.client import Replay
from trainer_hooks.compare.engines import MEGATRON, Engine
from trainer_hooks.compare.mismatch import RecordedRun, cached_share
from trainer_hooks.compare.rounds import Comparison, times_of
from trainer_hooks.compare.tolerance import DECODING, PREFILL, Entries, Tolerance, tolerance_of
from trainer_hooks.compare.verdict import Times, Verdict, choose_winner, speed_ratio

#: What the report takes from /server_info, which in SGLang also has paths and keys.
_SERVER_FACTS = (
    *("backend", "version", "plugin_version", "dtype", "tp_size", "pp_size", "max_total_num_tokens"),
    "enable_deterministic_inference",
)
_ABSOLUTE_PATH = re.compile(r"""(?<=[\s"'=])/[^\s"'\\]+""")


def report_of(comparison: Comparison, gpus: Sequence[str]) -> dict[str, Any]:
    """Return the JSON report on the finished rounds. It holds none of the user's tokens, texts or addresses."""
    engines, recording, settings = comparison.engines, comparison.recording, comparison.settings
    setup = {
        "model": settings.checkpoint and Path(settings.checkpoint).name,
        "sampling": {name: settings.sampling[name] for name in ("temperature", "top_p", "top_k")},
        "versions": {"megatron-rollout": __version__, "python": platform.python_version()},
        "hardware": {"gpus": list(gpus), "cores": len(os.sched_getaffinity(0)), "architecture": platform.machine()},
    }
    if not comparison.rounds:
        return _early_failure(comparison) | setup
    times = times_of(comparison.rounds)
    entries = {engine.name: _engine_entry(comparison, engine, times) for engine in engines}
    tolerance = tolerance_of(entries)
    correct = [engine for engine in engines if not tolerance.exceeded_by(entries[engine.name])]
    verdict = _decide(correct, times, comparison.failed)
    like_recorded = _like_recorded(comparison)
    recorded = RecordedRun((like_recorded or engines[0]).name, comparison.rounds, comparison.recordings)
    differences = [f"the replay is not the recorded load: {line}" for line in recorded.mismatches() if like_recorded]
    if differences:
        verdict = Verdict("There is no winner, because the replay is not the recorded load", None, correct[0])
    episodes = recording.episodes
    generation_fraction = gain = None
    has_whole_rollouts = all(turns.groups == comparison.whole for turns in comparison.rounds)
    if like_recorded and has_whole_rollouts and not (differences or settings.not_followed):
        generation_fraction = recorded.generation_share
        if generation_fraction is not None and verdict.winner and verdict.winner is not like_recorded:
            ratio = speed_ratio(times[verdict.winner.name], times[like_recorded.name]).value
            gain = 1 / (1 - generation_fraction + generation_fraction / ratio)
    return {
        "verdict": f"{verdict.sentence}.",
        "winner": verdict.winner and verdict.winner.name,
        "failed_engine": comparison.failed and comparison.failed.name,
        "whole_rollout_ratio": gain,
        "advice": _advice(verdict, engines[0], comparison.failed),
        "warnings": [*_logprob_warnings(entries, tolerance), *_warnings(comparison), *differences],
        "mismatches": differences,
        "baseline": engines[0].name,
        "engines": entries,
        "groups_by_round": [turns.groups for turns in comparison.rounds],
        "rollouts_per_round": len(comparison.rounds[0].replays[engines[0].name]),
        "forced_lengths": comparison.forces_lengths,
        "over_sampling": asdict(settings.over_sampling),
        "recording": {
            "groups": len(recording.groups),
            "samples": len(episodes),
            "turns": sum(len(episode.turns) for episode in episodes),
            "generated_tokens": sum(episode.generated for episode in episodes),
            "longest_sample": max(len(episode.tokens) for episode in episodes),
            "cached_share": recorded.cached_share,
            "rollout_s": recorded.rollout_s,
            "whole_rollout_s": recorded.whole_rollout_s,
            "generation_share": generation_fraction,
        },
        **setup,
    }


def _early_failure(comparison: Comparison) -> dict[str, Any]:
    """Return what the report can say if an engine has failed before any round has finished."""
    assert comparison.failed is not None
    return {
        "verdict": f"There is no winner, because {comparison.failed.name} has failed in the first round.",
        "winner": None,
        "failed_engine": comparison.failed.name,
        "engines": {},
        "groups_by_round": [],
    }


def _decide(correct: Sequence[Engine], times: Times, failed: Engine | None) -> Verdict:
    """Decide between the engines with correct logprobs. One that has failed can still be beaten, but cannot win."""
    if len(correct) == 1:
        return Verdict(f"There is no winner, because only {correct[0].name} has correct logprobs", None, correct[0])
    verdict = choose_winner(correct, times)
    if failed is None or verdict.advised is not failed:
        return verdict
    others = [engine for engine in correct if engine is not failed]
    if len(others) > 1 and any(engine.kind == failed.kind for engine in others):  # Another variant takes its place.
        return choose_winner(others, times)
    return Verdict(f"There is no winner, because {failed.name} has failed", None, correct[0])


def shared_text(report: Mapping[str, Any]) -> str:
    """Return the report as JSON, with PATH1, PATH2 and so on in place of the paths in its options."""
    names: dict[str, str] = {}
    text = json.dumps(report, indent=1) + "\n"
    return _ABSOLUTE_PATH.sub(lambda path: names.setdefault(path[0], f"PATH{len(names) + 1}"), text)


def _like_recorded(comparison: Comparison) -> Engine | None:
    """Return the engine whose replays are checked against the recorded run's times, or None if there is none.

    It is the first engine that has the recorded backend, or that was given by URL and so may have it.
    """
    kind = comparison.settings.recorded_kind
    return next((engine for engine in comparison.engines if engine.url or engine.kind == kind), None)


def _engine_entry(comparison: Comparison, engine: Engine, times: Times) -> dict[str, Any]:
    findings = comparison.findings[engine.name]
    replays = [replay for turns in comparison.rounds for replay in turns.replays[engine.name]]
    ratio = speed_ratio(times[engine.name], times[comparison.engines[0].name])
    return {
        "rollout_s": fmean(times[engine.name]),
        "tokens_per_s": sum(replay.tokens for replay in replays) / sum(replay.seconds for replay in replays),
        "ratio": ratio.value,
        "ratio_interval": [ratio.low, ratio.high] if math.isfinite(ratio.high) else None,
        "cached_share": cached_share(replays),
        PREFILL: findings.difference,
        DECODING: findings.own_difference,
        "servers": None if engine.url else engine.servers,
        "script_options": list(engine.script_options),
        "server_flags": list(engine.flags),
        "router_flags": list(engine.router_flags),
        "server": {name: findings.server_info[name] for name in _SERVER_FACTS if name in findings.server_info},
        "rounds": [_round_entry(turns.replays[engine.name]) for turns in comparison.rounds],
    }


def _round_entry(replays: Sequence[Replay]) -> dict[str, Any]:
    """Return the report's entry for one engine in one round, with the means over that round's rollouts."""
    turns = range(max(len(replay.prompt_tokens) for replay in replays))
    return {
        "seconds": fmean(replay.seconds for replay in replays),
        "seconds_by_rollout": [replay.seconds for replay in replays],
        "tokens": round(fmean(replay.tokens for replay in replays)),
        "prompt_tokens_by_turn": [round(fmean(replay.prompt_tokens[turn] for replay in replays)) for turn in turns],
        "cached_tokens_by_turn": [round(fmean(replay.cached_tokens[turn] for replay in replays)) for turn in turns],
        "continuations": math.ceil(fmean(replay.continuations for replay in replays)),
        "continuation_prefill_tokens": round(fmean(replay.continuation_tokens for replay in replays)),
    }


def _logprob_warnings(entries: Entries, tolerance: Tolerance) -> Iterator[str]:
    reference = tolerance.reference
    if tolerance.limits and (difference := entries[reference][PREFILL]) > tolerance.rounding:
        yield (
            f"the logprobs of {reference} differ from the recorded ones by {difference:.2g}, and rounding explains "
            f"{tolerance.rounding:.2g}, so the recording was made with other weights, another precision or another "
            "--rollout-temperature"
        )
    compared = {PREFILL: "from the recorded ones", DECODING: "between its decoding and its prefill"}
    for name, entry in entries.items():
        for key in tolerance.exceeded_by(entry):
            yield (
                f"the logprobs of {name} differ {compared[key]} by more than those of {reference} allow, so it cannot "
                f"win: {tolerance.describe(entry, key)}; if both have the same weights and precision, report it"
            )


def _warnings(comparison: Comparison) -> Iterator[str]:
    if names := [name for name, findings in comparison.findings.items() if findings.other_text]:
        yield f"{' and '.join(names)} decode the recorded tokens to other text, so the tokenizer may differ"
    if comparison.failed:
        yield f"{comparison.failed.name} has failed or hung in round {len(comparison.rounds) + 1}, so it cannot win"
    if len(comparison.rounds) < comparison.settings.rounds:
        yield f"only {len(comparison.rounds)} of {comparison.settings.rounds} rounds have finished"
    fewest = min(turns.groups for turns in comparison.rounds)
    if fewest < comparison.whole:
        yield (
            f"a rollout had only {fewest} of {comparison.whole} groups, so the batches were smaller than in the run; "
            "give a larger --time-budget"
        )
    has_running = any(engine.url for engine in comparison.engines)
    if comparison.has_repeated_groups and has_running and not comparison.forces_lengths:
        yield (
            "running servers got the same prompts in several rounds, which favors speculative decoding; "
            f"give {comparison.needed_dumps} dumps"
        )
    if options := comparison.settings.not_followed:
        yield f"the replay does not follow {', '.join(options)}, so its load may differ from the run's"


def _advice(verdict: Verdict, baseline: Engine, failed: Engine | None) -> str:
    engine = verdict.advised
    if engine is failed:
        return f"Find out why {engine.name} has failed, and repeat the comparison."
    if engine is baseline:
        return f"Keep the options of {baseline.name}."
    if engine.url:
        return f"Use the options with which {engine.name} was started."
    where = "your script, behind the launcher" if engine.kind == MEGATRON else "your script"
    return f"Options for {where}: {shlex.join(engine.script_options)}"


def summary(report: Mapping[str, Any]) -> str:
    """Return the text for the terminal: the table of engines, a note on the method, warnings, the result and advice."""
    if not report["engines"]:
        return str(report["verdict"])
    rows = [("engine", "rollout", "tokens/s", "speed ratio (95 % interval)", "cached", "logprob diff", "decode diff")]
    tolerance = tolerance_of(report["engines"])
    for name, entry in report["engines"].items():
        ratio = f"{entry['ratio']:.2f}"
        if name != report["baseline"]:
            interval = entry["ratio_interval"]
            ratio += f" ({interval[0]:.2f} to {interval[1]:.2f})" if interval else " (one round)"
        rollout, speed = f"{entry['rollout_s']:.1f} s", f"{entry['tokens_per_s']:,.0f}"
        prefill, decoding = tolerance.describe(entry, PREFILL), tolerance.describe(entry, DECODING)
        rows.append((name, rollout, speed, ratio, f"{entry['cached_share']:.0%}", prefill, decoding))
    seconds, cached = report["recording"]["whole_rollout_s"], report["recording"]["cached_share"]
    time = "not recorded" if seconds is None else f"{seconds:.1f} s"
    rows.append(("the recorded run", time, "", "", "" if cached is None else f"{cached:.0%}", "", ""))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    table = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
    warnings = [f"warning: {line}" for line in report["warnings"]]
    conclusion = [report["verdict"], *_whole_rollouts(report), report["advice"]]
    return "\n".join([*table, *_continued_answers(report), "", *warnings, *conclusion])


def _continued_answers(report: Mapping[str, Any]) -> Iterator[str]:
    """Yield a note on the extra prefills, if the replay had to continue answers that ended before their recorded length."""
    rounds = [entry for engine in report["engines"].values() for entry in engine["rounds"]]
    if prefilled := sum(entry["continuation_prefill_tokens"] for entry in rounds):
        yield (
            "Method: answers that ended early were continued to their recorded lengths. The times include those "
            f"prefills, of {prefilled / sum(entry['tokens'] for entry in rounds):.2f} tokens per generated token."
        )


def _whole_rollouts(report: Mapping[str, Any]) -> Iterator[str]:
    """Yield a sentence on generation's part of a whole rollout with its tools and rewards, and on the expected speedup."""
    share, gain = report["recording"]["generation_share"], report["whole_rollout_ratio"]
    if share is None:
        return
    line = f"Generation took about {share:.0%} of a recorded rollout"
    if gain is not None:
        line += f", so expect whole rollouts to be about {gain:.2f} times as fast with {report['winner']}"
    yield f"{line}."
