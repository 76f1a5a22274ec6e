"""The operations of the seam in Miles v0.2.1. This module imports nothing of Miles."""

from __future__ import annotations

import copy
import logging
import os
import shlex
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Mapping
from typing import Any

from megatron_rollout.patches import Original, patched
from trainer_hooks.frameworks.adapter import Adapter, NamedTensors
from trainer_hooks.frameworks.auth import token_of
from trainer_hooks.frameworks.miles_0_2.options import problems_with, read_with
from trainer_hooks.frameworks.miles_0_2.rules import RULES
from trainer_hooks.frameworks.option_view import view
from trainer_hooks.frameworks.options.args import add_launcher_arguments, raise_if, wants_megatron
from trainer_hooks.frameworks.options.rules import LOW_MEMORY
from trainer_hooks.frameworks.servers.process import server_command
from trainer_hooks.frameworks.targets import Feature, Target, Targets

logger = logging.getLogger(__name__)

_COMMANDS = "miles.utils.external_utils.command_utils"


class MilesAdapter(Adapter):
    """What Miles v0.2.1 shares with v0.1.0."""

    package = "miles"
    rules = RULES
    absent_options: Mapping[str, object] = dict.fromkeys(("update_weight_start_version", "update_weight_transport"))
    rollout_functions = (
        "miles.rollout.sglang_rollout.generate_rollout",
        "miles.rollout.inference_rollout.inference_rollout_common.InferenceRolloutFn",
    )
    data_sources = ("miles.rollout.data_source.",)
    tis_module = "miles.backends.training_utils.loss_hub.corrections"
    has_critic_options = True
    against_low_memory_default = f"in Miles, they have not run on a GPU and need {LOW_MEMORY}"

    def role_options(self, args: Namespace, role: str) -> Namespace:
        if role == "critic":
            return Namespace(**vars(args) | {"load": args.critic_load, "save": args.critic_save})
        return copy.copy(args)

    def set_critic_directories(self, args: Namespace, load: str | None, save: str | None) -> None:
        args.critic_load, args.critic_save = load, save

    def dump_omits_prefill_graphs(self, offloads: bool, is_colocated: bool) -> bool:
        return is_colocated

    def check_recording(self, args: Namespace, typed_options: Mapping[str, object]) -> None:
        is_colocated = view(args).colocate or "--colocate" in typed_options
        if is_colocated and view(args).debug_rollout_only and "--rollout-num-gpus" in typed_options:
            logger.warning(
                "With --debug-rollout-only, Miles obeys --rollout-num-gpus, which a colocated run ignores. To record "
                "the colocated run's load, leave out --rollout-num-gpus."
            )

    def evaluates_at_start(self, args: Namespace) -> bool:
        return os.path.basename(sys.argv[0]) == "train.py" and not args.skip_eval_before_train

    def has_own_router(self, args: Namespace) -> bool:
        router = view(args)["router"]  # v0.2.1 stores --use-miles-router as `--router miles`.
        return bool(view(args)["use_miles_router"]) or getattr(router, "value", router) == "miles"

    def router_port(self, options: Any) -> int:
        """Miles' own router gets all options of the run."""
        return int(options.sglang_router_port if hasattr(options, "sglang_router_port") else options.port)


class _WorkerTargets(Targets):
    parse_args = Target("miles.utils.arguments", "parse_args")
    validate_args = Target("miles.utils.arguments", "miles_validate_args")
    load_function = Target("miles.utils.function_registry", "load_function")
    execute_train = Target(f"{_COMMANDS}.base_backend", "BaseCommandBackend.execute_train")
    submit_job = Target(f"{_COMMANDS}.ray_backend.backend", "RayCommandBackend._execute_train_inner")
    model_options = Target(f"{_COMMANDS}.ray_backend.backend", "shell_safe_model_args")
    create_engines = Target("miles.ray.specs.inference", "InferenceEngineSpec.create", Feature.ROLLOUTS)
    create_controller = Target("miles.ray.specs.inference", "InferenceControllerSpec.create", Feature.ROLLOUTS)


class _WorkerAdapter(MilesAdapter):
    release = "Miles v0.2.1"
    tested_commits = ("cacb3cc0c2837ad42cfec4e327e8d39a51050b24",)
    targets = _WorkerTargets
    evaluates_last_rollout = True
    saved_mark = "backend_name"
    saved_base_option = "tokenizer_model"  # Miles sets it to --hf-checkpoint, which is no option of Megatron.
    refusals = {
        feature: "the adapter for Miles v0.2.1 does not have that, but the one for v0.1.0 does"
        for feature in Feature
        if feature is not Feature.ROLLOUTS
    }

    def read(self, parse: Callable[[], Any]) -> tuple[Namespace, object]:
        flat, parsed = read_with(parse, _refuse_fault_tolerance, _take_our_options)
        flat.sglang = parsed.sglang
        return flat, parsed

    def submit(self, options: str) -> None:
        @self.targets.execute_train.wrapper()
        def execute_train(
            original: Original, backend: object, train_args: str, *given: object, **named: object
        ) -> None:
            """Append the plugin's options."""
            original(backend, f"{train_args} {options}", *given, **named)

        @self.targets.submit_job.wrapper()
        def submit_launcher(original: Original, backend: object, *, request: Any, **named: object) -> None:
            """Make launch scripts submit the launcher."""
            target = self.targets.model_options
            model = target.get()
            script = f"trainer_hooks.miles {shlex.quote(request.train_script)}"
            reason = "Miles quotes the script as one word, so the launcher's name goes before the model options."
            with patched(target.owner, target.name, lambda kind: f"{script} {model(kind)}", reason=reason):
                original(backend, request=request.model_copy(update={"train_script": "-m"}), **named)

    def convert_to_hf(self, options: Namespace, parameters: NamedTensors) -> NamedTensors:
        from trainer_hooks.frameworks.miles_0_2.export import converted

        yield from converted(options, parameters)

    def starts_servers(self, args: Namespace) -> bool:
        return bool(args.starts_inference_engines)

    def rollout_problems(self, args: Namespace) -> list[str]:
        problems = problems_with(args, lambda args: args.sglang.models)
        if view(args).opd_topk_per_position and not self.has_own_router(args):  # Its router is not probed.
            logger.warning(
                "--opd-topk-per-position: sglang-router 0.3.2 drops its request field; add --use-miles-router"
            )
        if token_of(args):
            problems.append("--rollout-http-token: Miles v0.2.1 cannot send it; use Miles v0.1.0 or leave it out")
        return problems

    def use_servers(self, args: Namespace) -> None:
        from trainer_hooks.frameworks.miles_0_2.engines import use_command

        use_command(server_command(args))


def _take_our_options(args: Namespace, given: Namespace) -> Namespace:
    """Return a copy of all options, and remove ours from those that Miles freezes."""
    flat = copy.copy(args)
    for name in vars(add_launcher_arguments(ArgumentParser()).parse_args([])):
        delattr(args, name)
    return flat


def _refuse_fault_tolerance(args: Namespace) -> None:
    """Reject fault tolerance for our servers, before Miles' own checks recommend an unsupported weight transport."""
    components = set(args.ft_components or ["rollout"]) if args.use_fault_tolerance else set()
    if wants_megatron(args) and components - {"train"}:
        raise_if(
            [
                "--use-fault-tolerance: Miles v0.2.1 cannot replace our servers; leave it out, or give --ft-components train"
            ]
        )


ADAPTER = _WorkerAdapter()
