"""From a dump alone, `compare` gives SGLang and its router the settings that they have in the real run."""

import argparse
import dataclasses
import sys

import scripts
import torch
from framework_modules import framework_module

from tests.chaos.testbed.job import options
from tests.chaos.testbed.no_gpu import FRAMEWORK
from tests.chaos.testbed.train_host import live_options
from trainer_hooks.compare import cli
from trainer_hooks.compare.planning import comparison_of
from trainer_hooks.frameworks.launcher.launch import install
from trainer_hooks.frameworks.seam.settings import load_function

SCRIPT = """--rollout-backend sglang --colocate --actor-num-nodes 4 --actor-num-gpus-per-node 8 --rollout-num-gpus 32
    --rollout-num-gpus-per-engine 4 --sglang-mem-fraction-static 0.7
    --sglang-max-total-tokens 64k --router-cache-threshold 0.6 --rollout-temperature 0.8 --rollout-batch-size 4
    --over-sampling-batch-size 8 --sglang-server-concurrency 64 --num-gpus-per-node 8
    --tensor-model-parallel-size 2 --pipeline-model-parallel-size 2"""
ROUTING = {
    "slime": "--router-policy manual --sglang-enable-dp-attention --sglang-dp-size 2",
    "miles": "--sglang-router-policy manual --sglang-attn-dp-size 2",
}
#: What only training needs, or says where a server is. The last is for DeepSeek-V4.1, which our engine does not serve.
SERVER_OWN = """random_seed host port nccl_port dist_init_addr base_gpu_id enable_memory_saver
    enable_draft_weights_cpu_backup gated_launch_port device enable_decoder_swa_bounded_replay"""
ROUTER_OWN = """host port prometheus_host prometheus_port worker_urls log_level request_timeout_secs
    disable_circuit_breaker disable_health_check"""


def parsed(job, more):
    sys.argv = ["train.py", *options(job, *live_options(job), *SCRIPT.split(), *more.split(), generates=True)]
    install(scripts.ADAPTER)
    try:
        return framework_module("utils.arguments").parse_args()
    except SystemExit as end:  # The pool would wait for a process that exits.
        raise ValueError(f"the parser has exited with {end}") from None


def record(job, directory, more):
    """Parse the options of a recording, and call the log function as the rollout manager does after a dump."""
    args = parsed(job, f"{more} --debug-rollout-only --dump-details {directory}")
    (directory / "rollout_data").mkdir()
    samples = [dict(group_index=group, tokens=[3, 4, 5 + group], response_length=1) for group in range(4)]
    torch.save({"samples": samples}, directory / "rollout_data/0.pt")
    hook = args.custom_rollout_log_function_path
    if FRAMEWORK == "miles":
        args = framework_module("utils.args.custom_view").compute_custom_function_config(args, hook)
    return load_function(hook)(0, args, [], None, 12.5)


def differences(job, more, server_words, router_words):
    """Return the fields in which these command lines differ from what the framework makes of the script."""
    from sglang.srt.server_args import ServerArgs
    from sglang_router.launch_router import RouterArgs, parse_router_args

    args = parsed(job, more)
    engine = framework_module("backends.sglang_utils.sglang_engine")
    place = dict(dist_init_addr="127.0.0.1:1", nccl_port=2, host="127.0.0.1", port=3, base_gpu_id=0)
    if FRAMEWORK == "miles":
        place |= dict(node_rank=0, reachable_host="127.0.0.1", tp_size=4, pp_size=1, gated_launch_port=4, random_seed=1)
        unset = "disaggregation_bootstrap_port engine_info_bootstrap_port sglang_overrides num_gpus_per_engine"
        theirs = engine._compute_server_args(args, **place, **dict.fromkeys(unset.split()))
        routing = argparse.Namespace(**{f"router_{name}": value for name, value in args.router_args.items()})
    else:
        theirs, routing = engine._compute_server_args(args, 0, **place)[0], args
    ServerArgs.add_cli_args(parser := argparse.ArgumentParser())
    ours = vars(parser.parse_args(server_words))
    for short, long in (("tp", "tensor"), ("pp", "pipeline"), ("dp", "data"), ("ep", "expert")):
        ours.setdefault(f"{short}_size", ours.get(f"{long}_parallel_size"))
    names = (theirs.keys() & ours.keys()) - set(SERVER_OWN.split())
    assert len(names) > 200
    found = {name: (ours[name], theirs[name]) for name in names if ours[name] != theirs[name]}
    theirs = dataclasses.asdict(RouterArgs.from_cli_args(routing, use_router_prefix=True))
    theirs["policy"] = vars(args).get("sglang_router_policy") or theirs["policy"]
    ours = dataclasses.asdict(parse_router_args(router_words))
    names = theirs.keys() - set(ROUTER_OWN.split())
    return found | {f"router {name}": (ours[name], theirs[name]) for name in names if ours[name] != theirs[name]}


def test_a_recording_has_the_settings_of_the_real_run(experts, tmp_path):
    for name in ("utils.arguments", "backends.megatron_utils.arguments", "backends.sglang_utils.sglang_engine"):
        framework_module(name)  # The forked processes share the import.
    more = ROUTING[FRAMEWORK]
    assert scripts.alone(record, experts, tmp_path, more) is False
    comparison = comparison_of(*cli._parse([str(tmp_path), "--report", f"{tmp_path}/report.json"]), 8)
    sglang, settings = comparison.engines[0], comparison.settings
    assert (comparison.whole, sglang.servers, sglang.concurrency) == (1, 2, 128)
    assert comparison.recording.time.whole_s == 12.5
    assert (settings.sampling["temperature"], settings.over_sampling.at_once, settings.not_followed) == (0.8, 2, [])
    router = sglang.router_command(["http://127.0.0.1:3"], 4, 5)
    router = router[router.index("sglang_router.launch_router") + 1 :]
    assert "manual" in router
    assert scripts.alone(differences, experts, more, list(sglang.flags), router) == {}
