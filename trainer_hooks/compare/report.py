"""The result of a comparison: a report that can be shared, and the table and the sentence that are made from it."""

from __future__ import annotations

import json
import math
import os
import platform
import re
import shlex
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

from megatron_rollout import __version__
from trainer_hooks.compare.client import Replay
from trainer_hooks.compare.engines import MEGATRON, Engine
from trainer_hooks.compare.rounds import Comparison
from trainer_hooks.compare.verdict import Verdict, judge, speed_ratio

#: What the report takes from /server_info, which in SGLang also has paths and keys.
_SERVER_FACTS = ("backend", "version", "plugin_version", "dtype", "tp_size", "pp_size", "max_total_num_tokens")
#: A logprob difference is beyond rounding if it exceeds both this multiple of the engines' own and this value.
_ROUNDING_FACTOR = 3.0
_LEAST_DIFFERENCE = 1e-3
_ABSOLUTE_PATH = re.compile(r"""(?<=[\s"'=])/[^\s"'\\]+""")


def gpus_here() -> list[str]:
    """Describe each GPU that the servers can use, without taking any of its memory."""
    query = ["nvidia-smi", "--query-gpu=name,memory.total,driver_version", "--format=csv,noheader"]
    try:
        gpus = subprocess.run(query, capture_output=True, text=True, timeout=60, check=True).stdout.splitlines()
    except (OSError, subprocess.SubprocessError):
        return []
    if (visible := os.environ.get("CUDA_VISIBLE_DEVICES")) is not None:
        return gpus[: len([name for name in visible.split(",") if name.strip() not in ("", "-1")])]
    return gpus


def report_of(comparison: Comparison, gpus: Sequence[str]) -> dict[str, Any]:
    """Describe the finished rounds. Nothing here has a token, a text or an address of the user."""
    engines, recording, settings = comparison.engines, comparison.recording, comparison.settings
    times = {one.name: [turns.replays[one.name].seconds for turns in comparison.rounds] for one in engines}
    verdict = judge(engines, times)
    doubted = _beyond_rounding(comparison)
    sentence = verdict.sentence
    if verdict.winner and verdict.winner.name in doubted and len(doubted) < len(engines):
        sentence += ", but its logprobs are not the recorded ones"
    episodes = recording.episodes
    return {
        "verdict": f"{sentence}.",
        "winner": verdict.winner and verdict.winner.name,
        "advice": _advice(verdict, engines[0]),
        "warnings": list(_warnings(comparison, doubted)),
        "baseline": engines[0].name,
        "engines": {one.name: _engine_entry(comparison, one, times) for one in engines},
        "groups_by_round": [turns.groups for turns in comparison.rounds],
        "recording": {
            "groups": len(recording.groups),
            "samples": len(episodes),
            "turns": sum(len(episode.turns) for episode in episodes),
            "generated_tokens": sum(episode.generated for episode in episodes),
            "longest_sample": max(len(episode.tokens) for episode in episodes),
            "cached_share": recording.cached_tokens / recording.prompt_tokens if recording.prompt_tokens else None,
        },
        "model": settings.checkpoint and Path(settings.checkpoint).name,
        "sampling": {name: settings.sampling[name] for name in ("temperature", "top_p", "top_k")},
        "versions": {"megatron-rollout": __version__, "python": platform.python_version()},
        "hardware": {"gpus": list(gpus), "cores": len(os.sched_getaffinity(0)), "architecture": platform.machine()},
    }


def shared_text(report: Mapping[str, Any]) -> str:
    """Return the report as JSON, with PATH1, PATH2 and so on in place of the paths in its options."""
    names: dict[str, str] = {}
    text = json.dumps(report, indent=1) + "\n"
    return _ABSOLUTE_PATH.sub(lambda path: names.setdefault(path[0], f"PATH{len(names) + 1}"), text)


def _engine_entry(comparison: Comparison, engine: Engine, times: Mapping[str, Sequence[float]]) -> dict[str, Any]:
    findings = comparison.findings[engine.name]
    replays = [turns.replays[engine.name] for turns in comparison.rounds]
    ratio = speed_ratio(times[engine.name], times[comparison.engines[0].name])
    cached = sum(one.cached_tokens.total() for one in replays)
    return {
        "rollout_s": fmean(times[engine.name]),
        "tokens_per_s": sum(one.tokens for one in replays) / sum(times[engine.name]),
        "ratio": ratio.value,
        "ratio_interval": [ratio.low, ratio.high] if math.isfinite(ratio.high) else None,
        "cached_share": cached / sum(one.prompt_tokens.total() for one in replays),
        "logprob_diff": findings.difference,
        "own_logprob_diff": findings.own_difference,
        "servers": None if engine.url else engine.servers,
        "script_options": list(engine.script_options),
        "server": {name: findings.server_info[name] for name in _SERVER_FACTS if name in findings.server_info},
        "rounds": [_round_entry(one) for one in replays],
    }


def _round_entry(replay: Replay) -> dict[str, Any]:
    turns = range(len(replay.prompt_tokens))
    return {
        "seconds": replay.seconds,
        "tokens": replay.tokens,
        "prompt_tokens_by_turn": [replay.prompt_tokens[turn] for turn in turns],
        "cached_tokens_by_turn": [replay.cached_tokens[turn] for turn in turns],
        "continuations": replay.continuations,
        "continuation_prefill_tokens": replay.continuation_tokens,
    }


def _rounding(comparison: Comparison) -> float:
    return max(findings.own_difference or 0.0 for findings in comparison.findings.values())


def _beyond_rounding(comparison: Comparison) -> dict[str, float]:
    limit = max(_ROUNDING_FACTOR * _rounding(comparison), _LEAST_DIFFERENCE)
    differences = {name: findings.difference or 0.0 for name, findings in comparison.findings.items()}
    return {name: difference for name, difference in differences.items() if difference > limit}


def _warnings(comparison: Comparison, doubted: Mapping[str, float]) -> Iterator[str]:
    if doubted:
        yield (
            f"the logprobs of {' and '.join(doubted)} differ from the recorded ones by up to {max(doubted.values()):.2g}, "
            f"and rounding explains {_rounding(comparison):.2g}, so the recording was made with other weights, another "
            "precision or another --rollout-temperature"
        )
    if names := [name for name, findings in comparison.findings.items() if findings.other_text]:
        yield f"{' and '.join(names)} read the recorded tokens as another text, so the tokenizer may be another"
    if len(comparison.rounds) < comparison.settings.rounds:
        yield f"only {len(comparison.rounds)} of {comparison.settings.rounds} rounds have finished"
    fewest = min(turns.groups for turns in comparison.rounds)
    if fewest < comparison.whole:
        yield (
            f"a rollout had only {fewest} of {comparison.whole} groups, so the batches were smaller than in the run; "
            "give a larger --time-budget"
        )
    if comparison.has_repeated_groups and any(engine.url for engine in comparison.engines):
        yield "running servers got the same prompts in several rounds, which flatters drafts; give one dump per round"


def _advice(verdict: Verdict, baseline: Engine) -> str:
    engine = verdict.advised
    if engine is baseline:
        return f"Keep the options of {baseline.name}."
    if engine.url:
        return f"Use the options with which {engine.name} was started."
    where = "your script, behind the launcher" if engine.kind == MEGATRON else "your script"
    return f"Options for {where}: {shlex.join(engine.script_options)}"


def summary(report: Mapping[str, Any]) -> str:
    """Return the table, the warnings, the verdict and the advice."""
    rows = [("engine", "rollout", "tokens/s", "speed ratio (95 % interval)", "cached", "logprob diff")]
    for name, entry in report["engines"].items():
        ratio = f"{entry['ratio']:.2f}"
        if name != report["baseline"]:
            interval = entry["ratio_interval"]
            ratio += f" ({interval[0]:.2f} to {interval[1]:.2f})" if interval else " (one round)"
        difference = "not recorded" if entry["logprob_diff"] is None else f"{entry['logprob_diff']:.2g}"
        speed = f"{entry['tokens_per_s']:,.0f}"
        rows.append((name, f"{entry['rollout_s']:.1f} s", speed, ratio, f"{entry['cached_share']:.0%}", difference))
    if (cached := report["recording"]["cached_share"]) is not None:
        rows.append(("the recorded run", "", "", "", f"{cached:.0%}", ""))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    table = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
    warnings = [f"warning: {line}" for line in report["warnings"]]
    return "\n".join([*table, "", *warnings, report["verdict"], report["advice"]])
