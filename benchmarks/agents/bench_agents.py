"""Agents whose conversations exceed the KV cache, with the scheduler's rule, without it, and with limits in the client.

    python -m benchmarks.agents.bench_agents [--parts drawn coding http] [--first-seed 1000] [--seconds S] [--output FILE]

`drawn` and `coding` run the real scheduler around the modelled GPUs of agent_model.py, for about 30 minutes. Their token
counts are measured, and ALL THEIR TIMES AND SPEED RATIOS ARE MODELLED. A ratio is a baseline's time / that with the rule.

`drawn` has the workloads of agent_workloads.py, with six models and four kinds of cache. Every third has a cache of under
300,000 tokens. The rule was tuned on seeds below 1000. The first baseline has no rule:

- `worst_ratio`, `best_ratio`: the lowest and the highest ratio.
- `timeouts_added`: the workloads, also of `coding`, in which the rule adds episodes with a turn over 600 s, or 900 s.
- `single_turn_schedules_changed`: the workloads of single turns in which any step differs.
- `side_request_delay_s`: by how much the rule lengthens the slowest request of a judge or an evaluation, at worst.

Where the conversations exceed the cache, the second baseline has no rule and the best of a few limits on the episodes that
the client runs at a time: 1, 2 and 4 times those that fit at their mean final length, and none.

- `worst_over_limit`, `over_best_limit`: the lowest ratio, and the geometric mean.
- `workloads_advised`: those for which the server logs a limit to set. They are repeated with that limit and the rule, and
  `worst_over_limit_as_advised` counts these runs in their place.

`coding` has Qwen3-4B and agents of about 29 turns. Each figure is a ratio of means, for the worse of two tools.

- `speedup`, `speedup_512`: the ratio for 128 agents, and for 512.
- `prefill_over_minimum`: the prefilled tokens / those that a cache without limit would need, for up to 128 agents. More
  agents reach the bound in seconds throughout, and then take turns.

`http` starts a real server with a tiny model and a small cache, first without the rule. `http_speedup` is measured.

Runs that --output already has are not repeated, so delete it to start over, or pass --again once after changing the rule.
With --seconds, the script starts no run after that time and exits with status 3. The same command then continues.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import functools
import gc
import json
import math
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import geometric_mean, mean
from typing import Any

from benchmarks import RESULTS
from benchmarks.result_file import Results

#: The seeds for each number of coding agents, whose conversations reach about 1, 4 and 16 times the cache.
CODING = {32: (0,), 128: (0, 1, 2, 3, 4), 512: (0,)}
#: The limits in the client, as multiples of the conversations that fit into the cache at their mean final length.
LIMITS = (1, 2, 4)
SMALL_CACHE_TOKENS = 300_000
#: With the workload at this scale, the cache of the HTTP server holds a third of the conversations.
_HTTP_SCALE, _HTTP_CACHE_GB = 0.02, 0.027

Run = dict[str, Any]


class OutOfTime(Exception):
    """The seconds of this call are used up. The results have every run so far."""


class ModelledRuns:
    """Runs each workload with the rule and its baselines, unless the results have these runs.

    Attributes:
        pairs: By workload, the runs without the rule and with it.
    """

    def __init__(self, results: Results, *, stop_at: float) -> None:
        from benchmarks.agents import (
            agent_model,  # It sets up torch and megatron-core.
            agent_shortcuts,
            agent_workloads,
        )

        self._model, self._workloads, self._shortcuts = agent_model, agent_workloads, agent_shortcuts.shortcuts
        self._rank = agent_model.set_up()
        self._results = results
        self._stop_at = stop_at
        self.pairs: dict[str, tuple[Run, Run]] = {}
        gc.freeze()
        gc.set_threshold(100_000)

    def _run(
        self, hardware: Any, clients: Callable[[Any], None], *, rule: bool, quick: bool = True, **client: Any
    ) -> Run:
        if time.monotonic() > self._stop_at:
            raise OutOfTime
        world = self._workloads.World(self._model.ModelledServer(self._rank, hardware, rule=rule), **client)
        with self._shortcuts() if quick else contextlib.nullcontext():
            clients(world)
        return world.figures()

    def _stored(self, name: str, hardware: Any, clients: Callable[[Any], None], **options: Any) -> Run:
        if name not in self._results:
            self._results.add(name, self._run(hardware, clients, **options))
        return self._results[name]

    def _pair(self, name: str, hardware: Any, clients: Callable[[Any], None]) -> tuple[Run, Run]:
        off = self._stored(f"{name}, no rule", hardware, clients, rule=False)
        on = self._stored(f"{name}, rule", hardware, clients, rule=True)
        self.pairs[name] = off, on
        print(f"{name}: {_ratio([(off, on)]):.3f}", flush=True)
        return off, on

    def best_limit(self, name: str, workload: Any) -> tuple[int | None, float] | None:
        """Return the best limit in the client, which may be none, and its seconds. Return None if all conversations fit.

        A run is given up once it has taken longer than the best, and no larger limit is tried after one has lost.
        """
        hardware = workload.hardware
        off = self._stored(f"{name}, no rule", hardware, workload.run, rule=False)
        if workload.task in self._workloads.SINGLE_TURNS:
            return None
        fit = hardware.conversations(off["final_tokens"] / workload.agents / workload.rollouts)
        if fit >= workload.agents:
            return None
        best, seconds = None, off["modelled_s"]
        for limit in (multiple * fit for multiple in LIMITS if multiple * fit < workload.agents):
            client = dict(limit=limit, deadline=seconds)
            run = self._stored(f"{name}, limit {limit}", hardware, workload.run, rule=False, **client)
            if run["modelled_s"] < seconds:
                best, seconds = limit, run["modelled_s"]
            elif best:
                break
        return best, seconds

    def check_shortcuts(self) -> None:
        """Raise RuntimeError unless small workloads with evictions take the same steps without agent_shortcuts.py."""
        for seed in (12, 22, 25):
            workload = self._workloads.Workload.draw(seed)
            quick = self._stored(f"check {seed} with shortcuts, rule", workload.hardware, workload.run, rule=True)
            slow = self._stored(f"check {seed}, rule", workload.hardware, workload.run, rule=True, quick=False)
            if quick["schedule"] != slow["schedule"]:
                raise RuntimeError(f"agent_shortcuts.py changes the run of {workload}: {quick} instead of {slow}")

    def drawn(self, seeds: range, crowded: int) -> dict[str, Any]:
        draw = self._workloads.Workload.draw
        named = {}
        for seed in seeds:
            named |= {f"seed {seed}": draw(seed)} if seed % 3 else {f"small seed {seed}": draw(seed).small()}
        named |= {f"crowded seed {seed}": draw(seed).crowded() for seed in seeds[:crowded]}
        workloads = {}
        limits = {}
        changed = 0
        delays = []
        for name, workload in named.items():
            off, on = self._pair(name, workload.hardware, workload.run)
            if workload.task in self._workloads.SINGLE_TURNS and off["schedule"] != on["schedule"]:
                changed += 1
            delays.append(on["longest_side_request_modelled_s"] - off["longest_side_request_modelled_s"])
            about = f"{name}: {workload.model}, {workload.cache}, {workload.agents} x {workload.task}"
            workloads[about] = round(_ratio([(off, on)]), 3)
            if best := self.best_limit(name, workload):
                limits[about] = self._against_limit(name, workload, *best)
        ratios = [one["ratio"] for one in limits.values()]
        return {
            "worst_ratio": min(workloads.values()),
            "best_ratio": max(workloads.values()),
            "geometric_mean_ratio": round(geometric_mean(workloads.values()), 3),
            "worst_over_limit": min(ratios, default=None),
            "over_best_limit": round(geometric_mean(ratios), 3) if ratios else None,
            "worst_over_limit_as_advised": min((one["ratio_as_advised"] for one in limits.values()), default=None),
            "workloads_advised": sum(one["advised_limit"] is not None for one in limits.values()),
            "workloads_over_cache": len(limits),
            "workloads_with_small_cache": sum(one.hardware.cache_tokens < SMALL_CACHE_TOKENS for one in named.values()),
            "workloads_with_rule": sum(self.pairs[name][1]["steps_with_rule"] > 0 for name in named),
            "single_turn_schedules_changed": changed,
            "side_request_delay_s": max(delays),
            "workloads": workloads,
            "against_limits": limits,
        }

    def _against_limit(self, name: str, workload: Any, limit: int | None, seconds: float) -> dict[str, Any]:
        on = as_advised = self.pairs[name][1]
        if advised := on["advised_limit"]:
            part = f"{name}, limit {advised}, rule"
            as_advised = self._stored(part, workload.hardware, workload.run, rule=True, limit=advised)
        return {
            "cache_tokens": workload.hardware.cache_tokens,
            "best_limit": limit,
            "ratio": round(seconds / on["modelled_s"], 3),
            "advised_limit": advised,
            "ratio_as_advised": round(seconds / as_advised["modelled_s"], 3),
        }

    def coding(self) -> dict[str, Any]:
        reference = self._model.REFERENCE
        cases: dict[int, dict[str, Run]] = {agents: {} for agents in CODING}
        for agents, seeds in CODING.items():
            for tools in self._workloads.TOOLS:
                clients = functools.partial(self._workloads.coding_agents, count=agents, tools=tools)
                name = f"{agents} agents, {tools} tools"
                pairs = [self._pair(f"{name}, seed {n}", reference, functools.partial(clients, seed=n)) for n in seeds]
                ours = {key: mean(on[key] for _, on in pairs) for key in pairs[0][1] if key.endswith("tokens")}
                cases[agents][name] = {
                    "conversations_over_cache": round(
                        ours["final_tokens"] / reference.size.blocks / self._model.BLOCK, 1
                    ),
                    "prefill_over_minimum": round(ours["prefilled_tokens"] / ours["least_prefilled_tokens"], 2),
                    "speedup": round(_ratio(pairs), 3),
                    "longest_request_modelled_s": max(on["longest_request_modelled_s"] for _, on in pairs),
                    "longest_without_rule": max(off["longest_request_modelled_s"] for off, _ in pairs),
                }
        return {
            "speedup": min(case["speedup"] for case in cases[128].values()),
            "speedup_512": min(case["speedup"] for case in cases[512].values()),
            "prefill_over_minimum": max(case["prefill_over_minimum"] for case in (cases[32] | cases[128]).values()),
            "cases": {name: case for by_name in cases.values() for name, case in by_name.items()},
        }

    def timeouts_added(self) -> int:
        keys = [f"episodes_over_{limit}_s" for limit in self._workloads.TIMEOUTS]
        return sum(any(on[key] > off[key] for key in keys) for off, on in self.pairs.values())


def _ratio(pairs: list[tuple[Run, Run]]) -> float:
    return sum(off["modelled_s"] for off, _ in pairs) / sum(on["modelled_s"] for _, on in pairs)


def over_http(results: Results) -> dict[str, float]:
    """Run the workload `agent_overflow` on a real server, without the rule and with it."""
    from benchmarks.server.bench_rollouts import Plan, _checkpoint, run_server

    if "http" not in results:
        server = f"{sys.executable} -m megatron_rollout.serve --rollout-kv-cache-gb {_HTTP_CACHE_GB}"
        runs = {}
        with tempfile.TemporaryDirectory(prefix="bench-agents-") as directory:
            model = _checkpoint("tiny-cpu", Path(directory))
            for name, command in {"no rule": f"{server} --rollout-max-hold-steps 0", "rule": server}.items():
                figures, _ = asyncio.run(run_server(name, command, model, Plan(("agent_overflow",)), _HTTP_SCALE))
                runs[name] = figures["agent_overflow"]
        results.add("http", runs)
    before, after = results["http"]["no rule"], results["http"]["rule"]
    prefilled = [run["prompt_tokens"] - run["cached_tokens"] for run in (before, after)]
    return {
        "http_speedup": round(before["seconds"] / after["seconds"], 2),
        "http_prefill_ratio": round(prefilled[1] / prefilled[0], 2),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parts = ("drawn", "coding", "http")
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument("--first-seed", type=int, default=1000, help="the seed of the first drawn workload")
    parser.add_argument("--workloads", type=int, default=60, help="how many workloads to draw")
    parser.add_argument("--crowded", type=int, default=0, help="how many of them to repeat with a crowded cache")
    parser.add_argument("--again", action="store_true", help="forget the runs with the rule, and keep the baselines")
    parser.add_argument("--seconds", type=float, default=math.inf, help="start no modelled run after this time")
    parser.add_argument("--output", type=Path, default=RESULTS / "agents-cpu.json")
    args = parser.parse_args()
    stop_at = time.monotonic() + args.seconds
    if args.again and args.output.exists():
        stored = json.loads(args.output.read_text())
        kept = {name: run for name, run in stored["parts"].items() if not name.endswith(", rule") and name != "http"}
        args.output.write_text(json.dumps({"machine": stored["machine"], "parts": kept}))
    results = Results(args.output)
    figures: dict[str, Any] = {"times": "modelled, except those of http"}
    if "http" in args.parts or "http" in results:
        figures |= over_http(results)
    if {"drawn", "coding"} & set(args.parts):
        runs = ModelledRuns(results, stop_at=stop_at)
        runs.check_shortcuts()
        if "drawn" in args.parts:
            figures |= runs.drawn(range(args.first_seed, args.first_seed + args.workloads), args.crowded)
        if "coding" in args.parts:
            figures |= runs.coding()
        figures["timeouts_added"] = runs.timeouts_added()
    figures = dict(sorted(figures.items(), key=lambda item: isinstance(item[1], dict)))
    args.output.write_text(json.dumps(figures | json.loads(args.output.read_text()) | figures, indent=1) + "\n")
    print(json.dumps(figures))


if __name__ == "__main__":
    try:
        main()
    except OutOfTime:
        print("the time is up; run the same command to continue", file=sys.stderr)
        sys.exit(3)
