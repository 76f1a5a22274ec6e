"""Test how the options of Miles v0.1.1 and later become a server's. Each case patches Miles in a process of its own."""

from __future__ import annotations

import pickle
import shlex
import sys
from argparse import Namespace
from collections import defaultdict
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pydantic
import pytest
from framework_modules import framework_module
from scripts import alone

from megatron_rollout.serve import args as serve_args
from tests.chaos.testbed.job import options
from tests.chaos.testbed.train_host import live_options
from trainer_hooks.frameworks.adapter import installed_adapter
from trainer_hooks.frameworks.launcher.launch import install

pytestmark = pytest.mark.only("miles-v0.2.1")


@pytest.fixture(scope="module", autouse=True)
def imported_once() -> None:
    for name in ("utils.arguments", "backends.megatron_utils.arguments", "ray.placement_group"):
        framework_module(name)


def parsed(job: Path, more: str) -> Any:
    given = ["--rollout-backend", "megatron", "--num-gpus-per-node", "4", *more.split()]
    sys.argv = ["train.py", *options(job, *live_options(job), *given, generates=True)]
    install(installed_adapter("miles"))
    return framework_module("utils.arguments").parse_args()


def understood(spec: Any) -> Namespace:
    """Return the parsed options of a server that is started from `spec`."""
    addresses = defaultdict(lambda: SimpleNamespace(host="127.0.0.1", port=9))
    words = shlex.split(spec.launch_command(SimpleNamespace(self_addrs=addresses, worker_in_cell_index=0, gpu_ids=[0])))
    return serve_args.parse(words[words.index("megatron_rollout.serve") + 1 :])


def started(job: Path, more: str) -> dict[str, Any]:
    """Return the options of the last server, and Miles' own."""
    args = parsed(job, more)
    *_, last = map(understood, framework_module("ray.specs.inference").specs_inference_engine(args))
    return vars(last) | {
        "seeds": args.sglang_enable_deterministic_inference,
        "settings": serve_args.make_settings(last),
    }


def refusal(start: Any, *arguments: Any) -> str:
    try:
        start(*arguments)
    except ValueError as error:
        return str(error)
    return ""


@pytest.mark.parametrize(
    ("more", "expected"),
    [
        ("", dict(port=9, gated_launch_port=9, tp_size=1, max_running_requests=16, seeds=False)),
        ("--colocate --sglang-mem-fraction-static 0.5", dict(enable_memory_saver=True, mem_fraction_static=0.5)),
        ("--rollout-num-gpus-per-engine 2 --sglang-dp-size 2 --sglang-enable-dp-attention", dict(tp_size=2)),
        ("--rollout-num-gpus-per-engine 2 --num-gpus-per-node 1", dict(tp_size=2, nnodes=2)),
        ("--use-rollout-routing-replay", dict(enable_return_routed_experts=True)),
        ("--sglang-enable-deterministic-inference", dict(deterministic=True, seeds=True)),
        ("--deterministic --sglang-context-length 64", dict(deterministic=True, seeds=True, context_length=64)),
        ("--lora-rank 4 --target-modules all-linear --megatron-to-hf-mode bridge", {}),
    ],
)
def test_the_server_accepts_the_command_line_from_miles(experts: Path, more: str, expected: dict[str, Any]) -> None:
    found = alone(started, experts, more)
    assert {name: found[name] for name in expected} == expected


def test_a_server_gets_the_chat_template_of_sessions(dense: Path) -> None:
    assert "<|im_start|>" in alone(started, dense, "--use-session-server --tito-model qwen3")["settings"].chat_template


def test_unsupported_server_options_are_rejected_in_one_error(dense: Path, tmp_path: Path) -> None:
    (config := tmp_path / "config.yaml").write_text("""
        sglang:
          - {name: actor, server_groups: [{worker_type: prefill, num_gpus: 1}]}
          - name: judge
            server_groups: [{worker_type: regular, num_gpus: 1, overrides: {quantization: fp8, dp_size: 2, pp_size: 2}}]
    """)
    more = f"--sglang-config {config} --sglang-pp-size 2 --true-on-policy-mode --recompute-logprobs-via-prefill"
    said = alone(refusal, parsed, dense, f"{more} --worker-comm-backend rpc")
    for part in (
        "actor: worker_type prefill",
        "judge: quantization",
        "judge: dp_size 2",
        "judge: pp_size",
        "--recompute-logprobs-via-prefill",
        "--sglang-pp-size",
        "--worker-comm-backend rpc",
        "lets Miles set --sglang-enable-prefill-only",
    ):
        assert part in said


# -- a stand-in for what 0.2.0 does otherwise, around the parser of this environment -------------------------------------


class EngineSpec(pydantic.BaseModel, frozen=True, extra="forbid"):
    line: str

    @classmethod
    def create(cls, config: Any) -> list[Any]:
        return [cls(line=f"python -u -m sglang.launch_server --model-path {config.hf_checkpoint} {config.sglang}")]

    def launch_command(self, ctx: Any) -> str:
        return self.line


class ControllerSpec(pydantic.BaseModel, frozen=True, extra="forbid"):
    worker_class: str = ""

    @classmethod
    def create(cls, config: Any) -> Any:
        return cls()


class Config(pydantic.BaseModel, frozen=True):
    hf_checkpoint: str
    sglang: str


def typed(job: Path, more: str, sglang: str = "--no-enable-decoder-swa-bounded-replay") -> tuple[Namespace, str]:
    """Return the server's parsed options and the controller class. `sglang` holds the flags that Miles adds."""
    arguments, inference = framework_module("utils.arguments"), framework_module("ray.specs.inference")
    sys.argv = ["train.py", *options(job)]
    flat = arguments.parse_args
    owned = set(vars(flat()))

    def parse_args(add_custom_arguments: Any = None) -> Config:
        args = flat(add_custom_arguments)
        assert set(vars(args)) <= owned, set(vars(args)) - owned
        return Config(hf_checkpoint=args.hf_checkpoint, sglang=sglang)

    arguments.parse_args, arguments.AllConfig = parse_args, Config
    inference.InferenceEngineSpec, inference.InferenceControllerSpec = EngineSpec, ControllerSpec
    config = parsed(job, more)
    assert isinstance(config, Config)
    (spec,) = pickle.loads(pickle.dumps(EngineSpec.create(config)))
    controller = framework_module("utils.function_registry").load_function(ControllerSpec.create(config).worker_class)
    return understood(spec), controller.__name__


def test_our_options_survive_a_typed_configuration(dense: Path) -> None:
    server, controller = alone(typed, dense, "--rollout-prefix-cache")
    assert server.rollout_prefix_cache and controller == "CheckingController"
    for more in ("--num-trainer-cells 2", "--use-fault-tolerance", "--sglang-quantization fp8"):
        assert f"cannot run this: {more.split()[0]}: " in alone(refusal, typed, dense, more)
    assert "Miles starts its engines with --unheard-of: " in alone(refusal, typed, dense, "", "--unheard-of 1")
