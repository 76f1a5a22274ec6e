"""A script gives our engine the configuration that the benchmarks measure, except for what the script itself asks for.

The frameworks derive flags from their options and from the fields of their SGLang, so their own code builds each command.
"""

import asyncio
import dataclasses
import sys
import tempfile
from pathlib import Path
from unittest import mock

import pytest
import scripts
from framework_modules import framework_module
from script_servers import carry, command_of, on_hopper, options_of_server

from megatron_rollout.config.flags import ConfigError
from megatron_rollout.serve import args as server_args
from tests.chaos.testbed.job import options
from tests.chaos.testbed.no_gpu import FRAMEWORK
from tests.chaos.testbed.train_host import live_options
from trainer_hooks.frameworks.launcher.launch import install
from trainer_hooks.frameworks.servers.drafts import option_dropping_late_groups

ROOT = Path(__file__).parents[3]
#: The server's options for layout and memory. The benchmark gets the same values.
PLACE = ("tp_size", "pp_size", "attention_dp", "dp_size", "nnodes", "mem_fraction_static", "max_total_tokens")
#: Where the KV cache is while the trainer has the GPU.
MEMORY = {"kv_cache_management_mode"}
#: What follows from asking for drafts, or for repeatable samples.
DRAFTS = "sampling_noise draft_defaults"
#: The fields of the engine that an option of a script asks for. The default number of requests follows from the memory.
ASKS = {
    "--sglang-context-length": "max_sequence_length max_requests",
    "--sglang-max-running-requests": "max_requests",
    "--sglang-chunked-prefill-size": "max_tokens",
    "--sglang-kv-cache-dtype": "kv_cache_dtype max_requests buffer_size_gb",
    "--sglang-disable-cuda-graph": "cuda_graph_impl",
    "--sglang-disable-overlap-schedule": "async_scheduling",
    "--sglang-disable-radix-cache": "enable_prefix_caching",
    "--sglang-enable-deterministic-inference": "deterministic speculative_algorithm " + DRAFTS,
    "--sglang-speculative-algorithm": "speculative_algorithm speculative_num_steps max_requests buffer_size_gb "
    + DRAFTS,
    "--use-rollout-routing-replay": "return_routed_experts",
    "--use-rollout-indexer-replay": "return_indexer_topk",
}


def server_of_benchmark():
    from benchmarks.server import bench_rollouts

    def carry_command(_, command, **__):
        carry(command)

    with mock.patch.object(bench_rollouts, "Process", carry_command), tempfile.TemporaryDirectory() as model:
        Path(model, "config.json").write_text('{"vocab_size": 1}')
        plan = bench_rollouts.PLANS["qwen3-4b"]
        asyncio.run(bench_rollouts.run_server("ours", "python -m megatron_rollout.serve", Path(model), plan, 1.0))


def unasked(args):
    """Return the fields that differ from the benchmark's without the script's asking. This changes the process."""
    if args.debug_train_only:
        return None
    asked = MEMORY | {name for word in sys.argv for name in ASKS.get(word.partition("=")[0], "").split()}
    try:
        script = options_of_server(args)
    except ConfigError as error:
        return {"rejected": error.problems}
    with mock.patch.object(server_args, "model_problems", return_value=[]):  # The benchmark's one GPU may not suit it.
        benchmark = server_args.parse([*command_of(server_of_benchmark), "--model-path", script.model_path])
    if option_dropping_late_groups(args):  # Such a run gets no drafts by default.
        asked |= {"speculative_algorithm", "speculative_num_steps", *DRAFTS.split()}
    vars(benchmark).update({name: getattr(script, name) for name in PLACE})
    # Every model fits on this GPU. The tables of scripts say which fit on real ones.
    with on_hopper(4096 << 30):
        ours, theirs = (dataclasses.asdict(server_args.make_spec(one).engine) for one in (script, benchmark))
    return {name: (ours[name], theirs[name]) for name in ours.keys() - asked if ours[name] != theirs[name]}


def unasked_with(job, more):
    live = live_options(job)
    for flag in ("--rollout-kv-cache-gb", "--rollout-max-requests"):
        del live[live.index(flag) : live.index(flag) + 2]
    sys.argv = ["train.py", *options(job, *live, "--rollout-backend", "megatron", *more.split(), generates=True)]
    install(scripts.ADAPTER)
    return unasked(scripts.parse_args())


@pytest.fixture(scope="module", autouse=True)
def imported_once():
    for name in ("utils.arguments", "backends.megatron_utils.arguments", "backends.sglang_utils.sglang_engine"):
        framework_module(name)


@pytest.mark.parametrize("more", ["", "--colocate", "--offload-rollout --use-rollout-routing-replay"])
def test_what_a_framework_derives_does_not_change_the_engine(experts, more):
    assert scripts.alone(unasked_with, experts, more) == {}


@pytest.mark.only("slime")
def test_a_server_that_follows_the_derived_flag_is_noticed(experts, monkeypatch):
    """This also fails with an SGLang for which the framework derives nothing."""
    parse = server_args.parse

    def parse_and_follow(words):
        derived = {"--cuda-graph-backend-prefill", "--disable-piecewise-cuda-graph"} & {
            one.partition("=")[0] for one in words
        }
        return parse([*words, *["--disable-prefill-cuda-graph"] * bool(derived)])

    monkeypatch.setattr(server_args, "parse", parse_and_follow)
    assert scripts.alone(unasked_with, experts, "--colocate") == {"use_cuda_graphs_for_non_decode_steps": (False, True)}


@pytest.mark.only("slime")
@pytest.mark.timeout(1200)
def test_every_accepted_script_gets_the_benchmarks_engine(monkeypatch):
    monkeypatch.setattr(scripts, "estimate_memory", unasked)  # It gets the options of each accepted script.
    monkeypatch.setattr(scripts, "exact_problems", lambda _: [])
    monkeypatch.setattr(scripts, "most_cells", lambda _: 1)
    checkout = Path(framework_module("utils").__path__[0]).parents[1]
    found = {one.script: one.memory for one in scripts.examples(checkout) if one.memory is not None}
    assert (
        f"Of the {len(found)} that start rollout servers"
        in (ROOT / f"docs/reference/scripts_{FRAMEWORK}.md").read_text()
    )
    assert {script: fields for script, fields in found.items() if fields} == {}
