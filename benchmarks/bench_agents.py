"""Agents whose conversations exceed the KV cache, with and without the scheduler's rule for conversations.

    python benchmarks/bench_agents.py [--parts drawn coding http] [--first-seed 1000] [--workloads 60] [--output FILE]

`drawn` and `coding` run the real scheduler around the modelled GPUs of agent_model.py, for about 15 minutes. Their token
counts are measured, and ALL THEIR TIMES AND SPEED RATIOS ARE MODELLED. A ratio is the time without the rule / that with it.

`drawn` has the workloads of agent_workloads.py. Holding pays in few of them, so some are repeated with a crowded cache.
The rule was tuned on seeds below 1000.

- `worst_ratio`, `best_ratio`: the lowest and the highest ratio.
- `timeouts_added`: the workloads, also of `coding`, in which the rule adds episodes with a turn over 600 s, or 900 s.
- `single_turn_schedules_changed`: the workloads of single turns in which any step differs.
- `side_request_delay_s`: by how much the rule lengthens the slowest request of a judge or an evaluation, at worst.

`coding` has Qwen3-4B and agents of about 29 turns. Each figure is a ratio of means, for the worse of two tools.

- `speedup`, `speedup_512`: the ratio for 128 agents, and for 512.
- `prefill_over_minimum`: the prefilled tokens / those that a cache without limit would need, for up to 128 agents. More
  agents reach the bound in seconds throughout, and then take turns.

`http` starts a real server with a tiny model and a small cache, first without the rule. `http_speedup` is measured.

Runs that --output already has are not repeated, so delete it to start over, or pass --again after changing the rule.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import functools
import gc
import json
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from statistics import geometric_mean, mean
from typing import Any

from result_file import Results

#: The seeds for each number of coding agents, whose conversations reach about 1, 4 and 16 times the cache.
CODING = {32: (0,), 128: (0, 1, 2, 3, 4), 512: (0,)}
#: With the workload at this scale, the cache of the HTTP server holds a third of the conversations.
_HTTP_SCALE, _HTTP_CACHE_GB = 0.02, 0.027

Run = dict[str, Any]


class ModelledRuns:
    """Runs each workload with the rule and without it, unless the results have these runs.

    Attributes:
        pairs: By workload, the runs without the rule and with it.
    """

    def __init__(self, results: Results, *, again: bool) -> None:
        import agent_model  # It sets up torch and megatron-core.
        import agent_shortcuts
        import agent_workloads

        self._model, self._workloads, self._shortcuts = agent_model, agent_workloads, agent_shortcuts.shortcuts
        self._rank = agent_model.set_up()
        self._results = results
        self._again = again
        self.pairs: dict[str, tuple[Run, Run]] = {}
        gc.freeze()
        gc.set_threshold(100_000)

    def _run(self, hardware: Any, clients: Callable[[Any], None], *, rule: bool, quick: bool = True) -> Run:
        world = self._workloads.World(self._model.ModelledServer(self._rank, hardware, rule=rule))
        with self._shortcuts() if quick else contextlib.nullcontext():
            clients(world)
        return world.figures()

    def _pair(self, name: str, hardware: Any, clients: Callable[[Any], None], *, both: bool = False) -> tuple[Run, Run]:
        """If holding never paid, the scheduler has done nothing else than without the rule. Only `both` checks that."""
        results, on, off = self._results, f"{name}, rule", f"{name}, no rule"
        if self._again or on not in results:
            results.add(on, self._run(hardware, clients, rule=True))
        if off not in results and (both or results[on]["steps_with_rule"]):
            results.add(off, self._run(hardware, clients, rule=False))
        self.pairs[name] = pair = results[off if off in results else on], results[on]
        print(f"{name}: {_ratio([pair]):.3f}", flush=True)
        return pair

    def check_shortcuts(self) -> None:
        """Raise RuntimeError unless small workloads with evictions take the same steps without agent_shortcuts.py."""
        for seed in (12, 22, 25):
            workload = self._workloads.Workload.draw(seed)
            quick, slow = (self._run(workload.hardware, workload.run, rule=True, quick=one) for one in (True, False))
            if quick != slow:
                raise RuntimeError(f"agent_shortcuts.py changes the run of {workload}: {quick} instead of {slow}")

    def drawn(self, seeds: range, crowded: int) -> dict[str, Any]:
        draw = self._workloads.Workload.draw
        named = {f"seed {seed}": draw(seed) for seed in seeds}
        named |= {f"crowded seed {seed}": draw(seed).crowded() for seed in seeds[:crowded]}
        workloads = {}
        changed = 0
        delays = []
        for name, workload in named.items():
            single = workload.task in self._workloads.SINGLE_TURNS
            off, on = self._pair(name, workload.hardware, workload.run, both=single)
            changed += single and off["schedule"] != on["schedule"]
            delays.append(on["longest_side_request_modelled_s"] - off["longest_side_request_modelled_s"])
            about = f"{name}: {workload.model}, {workload.cache}, {workload.agents} x {workload.task}"
            workloads[about] = round(_ratio([(off, on)]), 3)
        return {
            "worst_ratio": min(workloads.values()),
            "best_ratio": max(workloads.values()),
            "geometric_mean_ratio": round(geometric_mean(workloads.values()), 3),
            "workloads_with_rule": sum(self.pairs[name][1]["steps_with_rule"] > 0 for name in named),
            "single_turn_schedules_changed": changed,
            "side_request_delay_s": max(delays),
            "workloads": workloads,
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
    from bench_rollouts import Plan, _checkpoint, run_server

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
    parser.add_argument("--crowded", type=int, default=12, help="how many of them to repeat with a crowded cache")
    parser.add_argument("--again", action="store_true", help="repeat the modelled runs with the rule")
    parser.add_argument("--output", type=Path, default=Path(__file__).parent / "results" / "agents-cpu.json")
    args = parser.parse_args()
    results = Results(args.output)
    figures: dict[str, Any] = {"times": "modelled, except those of http"}
    if "http" in args.parts or "http" in results:
        figures |= over_http(results)
    if {"drawn", "coding"} & set(args.parts):
        runs = ModelledRuns(results, again=args.again)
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
    main()
