"""Agents whose conversations exceed the KV cache, with and without the scheduler's rule for conversations.

    python benchmarks/bench_agents.py [--parts modelled http] [--limits 32 40 48 56] [--output FILE]

`modelled` runs the real scheduler around the modelled GPU of agent_model.py, for about ten minutes. Its token counts are
measured, and ALL ITS TIMES AND SPEED RATIOS ARE MODELLED. Each is a ratio of means over three seeds, in the worst case:

- `prefill_over_minimum`: the prefilled tokens / those that a cache without limit would need.
- `speedup`: the time without the rule, which schedules as release 31bfec3 does, / the time with it, for 128 agents.
- `over_best_limit`: the time without the rule, but with the best limit of agents in the client, / the time with the rule.
  Without --limits, 128 agents try 40 and 48 at a time, and 240 agents the better of those.
- `single_turn_ratio`, `fitting_agents_ratio`: as `speedup`, for single answers, and for agents that fit in the cache.

`http` starts a real server with a tiny model and a small cache, first without the rule. `http_speedup` is measured.

Runs that --output already has are not repeated, so delete it to start over.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import sys
import tempfile
from pathlib import Path
from statistics import mean
from typing import Any

from result_file import Results

SEEDS = (0, 1, 2)
#: These agents' conversations reach about 1, 4 and 8 times the cache.
FITTING, USUAL, MOST = 32, 128, 240
_LIMITS = (40, 48)
#: With the workload at this scale, the cache of the HTTP server holds a third of the conversations.
_HTTP_SCALE, _HTTP_CACHE_GB = 0.02, 0.027


class ModelledRuns:
    """Runs each schedule once per seed, unless the results have it."""

    def __init__(self, results: Results) -> None:
        import agent_model  # It sets up torch and megatron-core.

        self._model = agent_model
        self._server = agent_model.ModelledServer()
        self._results = results
        gc.freeze()

    def mean(self, episodes: int, tools: str | None, *, rule: bool, limit: int | None = None) -> dict[str, float]:
        """Return the mean of each figure over the seeds."""
        case = self._model.Case(episodes, tools)
        schedule = "rule" if rule else f"limit {limit}" if limit else "no rule"
        names = [f"{_name(episodes, tools)}, {schedule}, seed {seed}" for seed in SEEDS]
        for name, seed in zip(names, SEEDS, strict=True):
            if name not in self._results:
                self._results.add(name, self._model.run(self._server.engine(rule=rule), case, seed, limit=limit))
                print(name, self._results[name], flush=True)
        runs = [self._results[name] for name in names]
        return {key: mean(run[key] for run in runs) for key in runs[0] if key != "commit"}

    def baselines(self, tools: str, limits: list[int] | None) -> dict[int, dict[int, float]]:
        """Return the seconds without the rule, by the number of agents and by the limit. All at once is a limit too."""
        seconds: dict[int, dict[int, float]] = {}
        for agents in (FITTING, USUAL, MOST):
            tried = limits or (_LIMITS if agents != MOST else [min(seconds[USUAL], key=seconds[USUAL].__getitem__)])
            seconds[agents] = {
                limit: self.mean(agents, tools, rule=False, limit=limit)["modelled_s"]
                for limit in tried
                if limit < agents
            }
            if agents != MOST:
                seconds[agents][agents] = self.mean(agents, tools, rule=False)["modelled_s"]
        return seconds

    def figures(self, limits: list[int] | None) -> dict[str, Any]:
        """Return the figures of every case, and the worst of each."""
        cases = {}
        for tools in ("fast", "slow"):
            for agents, seconds in self.baselines(tools, limits).items():
                ours = self.mean(agents, tools, rule=True)
                cases[_name(agents, tools)] = {
                    "conversations_over_cache": round(ours["final_tokens"] / self._model.CACHE, 1),
                    "prefill_over_minimum": round(ours["prefilled_tokens"] / ours["least_prefilled_tokens"], 2),
                    "speedup": round(seconds[agents] / ours["modelled_s"], 3) if agents in seconds else None,
                    "over_best_limit": round(min(seconds.values()) / ours["modelled_s"], 3),
                    "modelled_s": round(ours["modelled_s"]),
                    "modelled_s_by_limit": {limit: round(taken) for limit, taken in seconds.items()},
                }
        before, after = (self.mean(512, None, rule=rule)["modelled_s"] for rule in (False, True))

        def speedup(agents: int) -> float:
            return min(cases[_name(agents, tools)]["speedup"] for tools in ("fast", "slow"))

        return {
            "prefill_over_minimum": max(case["prefill_over_minimum"] for case in cases.values()),
            "speedup": speedup(USUAL),
            "over_best_limit": min(case["over_best_limit"] for case in cases.values()),
            "single_turn_ratio": round(before / after, 3),
            "fitting_agents_ratio": speedup(FITTING),
            "times": "modelled, except those of http",
            "cases": cases,
        }


def _name(episodes: int, tools: str | None) -> str:
    return f"{episodes} agents, {tools} tools" if tools else f"{episodes} single turns"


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
    parser.add_argument("--parts", nargs="+", choices=("modelled", "http"), default=["modelled", "http"])
    parser.add_argument("--limits", nargs="+", type=int, help="the limits of the client to try in every case")
    parser.add_argument("--output", type=Path, default=Path(__file__).parent / "results" / "agents-cpu.json")
    args = parser.parse_args()
    results = Results(args.output)
    figures: dict[str, Any] = {}
    if "http" in args.parts or "http" in results:
        figures |= over_http(results)
    if "modelled" in args.parts:
        figures = ModelledRuns(results).figures(args.limits) | figures
    args.output.write_text(json.dumps(figures | json.loads(args.output.read_text()) | figures, indent=1) + "\n")
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
