"""Test how the options of Miles v0.2.1 become a server's. Each case patches Miles in a process of its own."""

from __future__ import annotations

import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from framework_modules import framework_module
from script_servers import command_of, start_first_worker
from scripts import alone

from megatron_rollout.serve import args as serve_args
from tests.chaos.testbed.job import options
from tests.chaos.testbed.train_host import live_options
from trainer_hooks.frameworks.launcher.launch import install
from trainer_hooks.frameworks.seam.adapter import installed_adapter

pytestmark = pytest.mark.only("miles")


@pytest.fixture(scope="module", autouse=True)
def imported_once() -> None:
    for name in ("utils.arguments", "backends.megatron_utils.arguments", "ray.placement_group"):
        framework_module(name)


def parsed(job: Path, more: str) -> Any:
    given = ["--rollout-backend", "megatron", "--num-gpus-per-node", "4", *more.split()]
    sys.argv = ["train.py", *options(job, *live_options(job), *given, generates=True)]
    install(installed_adapter("miles"))
    try:
        return framework_module("utils.arguments").parse_args()
    except SystemExit as end:  # The pool would wait forever for a process that exits.
        raise ValueError(f"the parser has exited with {end}") from None


def started(job: Path, more: str) -> dict[str, Any]:
    """Return the options of the first server, and Miles' own."""
    config = parsed(job, more)
    flags = serve_args.parse(command_of(lambda: start_first_worker(config)))
    seeds = config.sglang.common_value("enable_deterministic_inference")
    return vars(flags) | {"seeds": seeds, "settings": serve_args.make_settings(flags)}


def refusal(start: Any, *arguments: Any) -> str:
    try:
        start(*arguments)
    except ValueError as error:
        return str(error)
    return ""


@pytest.mark.parametrize(
    ("more", "expected"),
    [
        ("", dict(port=1, gated_launch_port=5, tp_size=1, max_running_requests=16, seeds=False)),
        ("--colocate --sglang-mem-fraction-static 0.5", dict(enable_memory_saver=True, mem_fraction_static=0.5)),
        ("--rollout-num-gpus-per-engine 2 --sglang-attn-dp-size 2", dict(tp_size=2)),
        ("--rollout-num-gpus-per-engine 2 --num-gpus-per-node 1", dict(tp_size=2, nnodes=2)),
        ("--use-rollout-routing-replay", dict(enable_return_routed_experts=True)),
        ("--sglang-enable-deterministic-inference", dict(deterministic=True, seeds=True)),
        ("--deterministic --sglang-context-length 64", dict(deterministic=True, seeds=True, context_length=64)),
        ("--lora-rank 4 --target-modules o_proj", {}),
    ],
)
def test_the_server_accepts_the_command_line_from_miles(experts: Path, more: str, expected: dict[str, Any]) -> None:
    found = alone(started, experts, more)
    assert {name: found[name] for name in expected} == expected


def test_a_server_gets_the_chat_template_of_sessions(dense: Path) -> None:
    assert "<|im_start|>" in alone(started, dense, "--use-session-server --tito-model qwen3")["settings"].chat_template


def router_command(job: Path, more: str) -> str:
    specs = framework_module("ray.specs.entrypoint").compute_specs(parsed(job, more))
    spec = next(spec for spec in specs if spec.name == "inference-router-0")
    addresses = dict.fromkeys(("primary", "prometheus"), SimpleNamespace(host="127.0.0.1", port=1))
    return str(spec.launch_command(SimpleNamespace(args=spec.args, self_addrs=addresses)))


def test_sglang_router_retries_for_longer_and_miles_router_gets_no_token(dense: Path) -> None:
    assert alone(router_command, dense, "").endswith("--retry-max-retries 12 --retry-max-backoff-ms 1000")
    assert "would lend it" in alone(refusal, parsed, dense, "--use-miles-router --rollout-http-token auto")


def test_unsupported_server_options_are_rejected_in_one_error(dense: Path, tmp_path: Path) -> None:
    (config := tmp_path / "config.yaml").write_text("""
        sglang:
          - {name: actor, server_groups: [{worker_type: prefill, num_gpus: 1}]}
          - name: judge
            server_groups: [{worker_type: regular, num_gpus: 1, overrides: {quantization: fp8, dp_size: 2}}]
    """)
    more = f"--sglang-config {config}"
    said = alone(refusal, parsed, dense, f"{more} --worker-comm-backend rpc")
    for part in (
        "actor: worker_type prefill",
        "judge: quantization",
        "judge: dp_size 2",
        "--worker-comm-backend rpc",
    ):
        assert part in said
