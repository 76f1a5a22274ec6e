"""Count what n-gram drafts add to a decode step, and MODEL what that costs Qwen3-4B on an H200. It needs no GPU.

    SIMULATED_CUDA_DRY=1 tests/simulated_gpu/run python benchmarks/bench_draft_cost.py [--before] [--output FILE]

On the simulated GPU, it runs plain steps, idle drafts, and one and three drafts, with 14 and 256 requests, Qwen3-4B's
vocabulary and one of its layers. For each it lists the launches inside and outside CUDA graphs, the bytes that they move,
the host's waits, and the host's time without that of the simulation. That time is noisy, and includes torch's detour into
the simulation; `bench_host.py --only drafts` measures it better. `draft_model.py` turns the counts into times.

| Figure | Meaning | Target |
| --- | --- | --- |
| `idle_cost` | A step with idle drafts over a plain one, by the number of requests | 1.02 |
| `math`, `worst` | As in `bench_speculation.py speed` | 1.35, 0.98 |
| `check` | The model's figures for the code of `before`, beside those that an H200 has measured for it | Within 0.03 |
| `fitted` | The figures if a constant is FITTED so that the model gives the measured `worst` of that code | |

`fitted` has two cases. With `per_launch`, each launch takes longer than the model thinks, so fewer launches save more. With
`per_step`, the time that the counts do not explain has another cause, and remains.

--before records the imported code as `before`, for which PYTHONPATH names a checkout of the code that was measured.
"""

from __future__ import annotations

import argparse
import collections
import json
import os
import time
from collections.abc import Callable
from pathlib import Path
from statistics import mean, median
from typing import Any

from draft_cases import DRAFTS, LOADS, decoding_engines
from draft_model import Model, launch_us
from shapes import SHAPES

RESULTS = Path(__file__).parent / "results"
_MEASURED = json.loads((RESULTS / "speculation-h200.json").read_text())
_CHANCES = _MEASURED["speed_method"]["math"]["chances"]


def count() -> dict[str, dict[str, Any]]:
    """Return the counts of one step, by the number of requests and the case."""
    from step_counts import Counter, instructions

    SHAPES["qwen3-4b"] |= dict(num_hidden_layers=1)
    counter = Counter()
    counts: dict[str, dict[str, Any]] = collections.defaultdict(dict)
    plain_instructions = 0
    for case, requests, engine in decoding_engines("qwen3-4b", LOADS, buffer_size_gb=2.0, num_cuda_graphs=8):
        steps = []
        for _ in range(15):
            counter.reset()
            start = time.thread_time()
            engine.step()
            steps.append(
                (counter.eager, counter.replayed, counter.waits, time.thread_time() - start - counter.simulating_s)
            )
        eager, replayed, waits, _ = min(steps, key=lambda step: len(step[0]))  # A few steps also add KV blocks.
        decoders = [graph for (kind, _), graph in engine.runner.graphs.items() if isinstance(kind, bool)]
        captured = [launch for graph in replayed if graph not in decoders for launch in graph.launches]
        around = [launch for launch in eager + captured if launch.name != "mm"]  # The logits count as the decoder's.
        (sampling,) = (instructions(launch.kernel) for launch in around if launch.name == "_reduce_chunks")
        plain_instructions = plain_instructions or sampling
        width = 1 + DRAFTS.get(case, 0)
        load = requests * width, width, sampling / plain_instructions
        counts[str(requests)][case] = found = {
            "launches": len(around),
            "in_graphs": len(captured),
            "graphs": len(replayed) - 1,
            "megabytes": round(sum(launch.bytes for launch in around) / 1e6, 1),
            "sampler_instructions": sampling,
            "waits": waits,
            "host_ms": round(1e3 * median(step[3] for step in steps), 2),
            "around_decoder_us": round(sum(launch_us(launch.name, launch.bytes, *load) for launch in around), 1),
            "kernels": ", ".join(
                f"{n} {name}" for name, n in collections.Counter(x.name for x in around).most_common()
            ),
        }
        print(requests, case, found, flush=True)
    return counts


def _useless(model: Model, workload: str) -> float:
    return model.tokens_per_s(workload, [0.0] * 3) / model.tokens_per_s(workload, None)


def figures(model: Model) -> dict[str, Any]:
    idle = {n: model.step_us(n, n * length, 0) / model.step_us(n, n * length, None) for n, length in LOADS.items()}
    useless = {workload: round(_useless(model, workload), 3) for workload in ("math", "medium")}
    drafting = mean(model.tokens_per_s("math", _CHANCES, seed) for seed in range(3))
    return {
        "idle_cost": {str(requests): round(cost, 3) for requests, cost in idle.items()},
        "math": round(drafting / model.tokens_per_s("math", None), 3),
        "worst": min(useless.values()),
        "useless_drafts": useless,
    }


def _fit(model_with: Callable[[float], Model]) -> float:
    """Return the constant with which useless drafts slow `math` as measured. The slowdown is almost linear in it."""
    none, some = (1 / _useless(model_with(constant), "math") for constant in (0.0, 10.0))
    return round(10 * (1 / _MEASURED["worst"] - none) / (some - none), 2)


def describe_before(counts: dict[str, Any]) -> dict[str, Any]:
    """Check the model against the measurements, and fit its two alternatives."""
    model, runs = Model(counts), _MEASURED["runs"]
    modelled = figures(model)
    check = {"math": {"modelled": modelled["math"], "measured": _MEASURED["math"]}}
    for workload, ratio in modelled["useless_drafts"].items():
        plain = runs["plain"][workload]["tokens_per_s"]
        measured = round(runs["worst"][workload]["tokens_per_s"] / plain, 3)
        check[f"useless_drafts_{workload}"] = {"modelled": ratio, "measured": measured}
        check[f"plain_tokens_per_s_{workload}"] = {
            "modelled": round(model.tokens_per_s(workload, None)),
            "measured": plain,
        }
    fitted = {}
    for name in ("per_launch", "per_step"):
        key = f"more_{name}_us"
        constants = {key: _fit(lambda constant, key=key: Model(counts, **{key: constant}))}
        fitted[name] = {"constants": constants} | figures(Model(counts, **constants))
    return {"check": check, "before": modelled | {"fitted": fitted, "counts": counts}}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--before", action="store_true")
    parser.add_argument("--output", type=Path, default=RESULTS / "draft-cost.json")
    args = parser.parse_args()
    if not (os.environ.get("SIMULATED_CUDA") and os.environ.get("SIMULATED_CUDA_DRY") == "1"):
        parser.error("it needs the simulated GPU: put SIMULATED_CUDA_DRY=1 tests/simulated_gpu/run before the command")
    counts = count()
    if args.before:
        result = describe_before(counts)
    else:
        kept = json.loads((RESULTS / "draft-cost.json").read_text())
        constants = {name: case["constants"] for name, case in kept["before"]["fitted"].items()}
        fitted = {name: figures(Model(counts, **own)) for name, own in constants.items()}
        result = {"method": "modelled", **figures(Model(counts)), "fitted": fitted, "check": kept["check"]}
        result |= {"counts": counts, "before": kept["before"]}
    args.output.write_text(json.dumps(result, indent=1) + "\n")
    print(json.dumps(result))


if __name__ == "__main__":
    main()
