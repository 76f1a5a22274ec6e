"""The benchmarks that replace the engine's model runner follow the engine's internals, so CI starts each of them."""

import json
import subprocess
import sys

import pytest

from benchmarks import ROOT

# Both benchmarks change the engine's modules, so they need a process of their own. One process saves an import of torch.
SCRIPT = """
import json
from benchmarks.agents import agent_model, agent_shortcuts, agent_workloads
from benchmarks.server import host_workloads
from dataclasses import replace

rank = agent_model.set_up()
figures = {}
for seed in range(len(agent_model.MODELS)):
    workload = replace(agent_workloads.Workload.draw(seed), task="search", agents=2, group=1, evaluation=False)
    world = agent_workloads.World(agent_model.ModelledServer(rank, workload.hardware, rule=True))
    with agent_shortcuts.shortcuts():
        workload.run(world)
    figures[workload.cache] = world.figures()["final_tokens"]

engine = host_workloads.build_rank(1024, max_sequence_length=64).engine
sampling = host_workloads.SamplingParams(max_new_tokens=3, ignore_eos=True)
engine.add(host_workloads.GenerationRequest("request", host_workloads.random_ids(4), sampling))
figures["host"] = sum(len(output.output_ids) for _ in range(6) for output in engine.step().finished)
print(json.dumps(figures))
"""


@pytest.mark.e2e
def test_the_engine_generates_around_the_runners_of_bench_agents_and_bench_host():
    output = subprocess.check_output([sys.executable, "-c", SCRIPT], cwd=ROOT, text=True, timeout=240)
    figures = json.loads(output.splitlines()[-1])
    assert figures.pop("host") == 3
    assert len(figures) == 4 and all(tokens > 640 for tokens in figures.values())
