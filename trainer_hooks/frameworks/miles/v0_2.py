"""What the launcher does differently for Miles 0.2.0. This was written from its source, and has never run on it.

This version freezes its options into a typed configuration without room for ours. They are therefore read before that
step, while they are still a flat namespace. It has neither trainer cells nor our replacement of dead servers.
"""

from __future__ import annotations

import copy
import logging
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from miles.ray.specs.inference import InferenceControllerSpec, InferenceEngineSpec

from megatron_rollout.patches import patch
from trainer_hooks.frameworks.auth import token_of, uses_miles_router
from trainer_hooks.frameworks.launcher.launch import Framework
from trainer_hooks.frameworks.miles.options import engine_command, problems_with, read_with
from trainer_hooks.frameworks.options.args import add_launcher_arguments, raise_if, wants_megatron
from trainer_hooks.frameworks.releases.needs import Layout
from trainer_hooks.frameworks.servers.process import server_command
from trainer_hooks.frameworks.settings import option

logger = logging.getLogger(__name__)


def adapt(tested: Framework) -> Framework:
    """Return the `Framework` for Miles 0.2.0, given the one for v0.1.0."""
    return replace(
        tested,
        use_servers=lambda args: use_command(server_command(args)),
        problems=_problems,
        read=_read,
        layout=lambda: Layout.MILES_0_2,
    )


def _read(parse: Callable[[], Any]) -> tuple[Namespace, object]:
    flat, parsed = read_with(parse, _refuse_fault_tolerance, _take_our_options)
    flat.sglang = parsed.sglang
    return flat, parsed


def _take_our_options(args: Namespace) -> Namespace:
    """Return a copy of all options, and remove ours from those that Miles freezes."""
    flat = copy.copy(args)
    for name in vars(add_launcher_arguments(ArgumentParser()).parse_args([])):
        delattr(args, name)
    return flat


def _refuse_fault_tolerance(args: Namespace) -> None:
    """Reject fault tolerance in Miles 0.2.0, before its own checks recommend an unsupported weight transport."""
    components = set(args.ft_components or ["rollout"]) if args.use_fault_tolerance else set()
    problems = []
    if args.num_trainer_cells is not None:
        problems.append("--num-trainer-cells: trainer cells do not support this version; see docs/compatibility.md")
    if wants_megatron(args) and components - {"train"}:
        problems.append(
            "--use-fault-tolerance: it replaces only engines that take weights by p2p, which rollout cells do not; "
            "leave it out, or give --ft-components train"
        )
    raise_if(problems, "Miles 0.2.0 or later")
    if "train" in components:
        logger.warning(
            "--ft-components train: from Miles 0.2.0 on, this selects Miles' own trainer cells, not the plugin's"
        )


def _problems(args: Namespace) -> list[str]:
    problems = problems_with(args, lambda args: args.sglang.models)
    if option(args, "opd_topk_per_position") and not uses_miles_router(args):  # Its router is not probed.
        logger.warning("--opd-topk-per-position: sglang-router 0.3.2 drops its request field; add --use-miles-router")
    if token_of(args):
        problems.append("--rollout-http-token: Miles 0.2.0 cannot send it; use Miles v0.1.0 or leave it out")
    return problems


class MegatronEngineSpec(InferenceEngineSpec):
    """Miles' engine specification, with `server_command` in place of the command line before SGLang's flags."""

    server_command: list[str]

    def launch_command(self, ctx: object) -> str:
        return engine_command(super().launch_command, self.server_command, ctx)


def use_command(command: Sequence[str]) -> None:
    """Make Miles start its engines with `command`, and verify that it did. Call this in the driver."""
    engines, controller = InferenceEngineSpec.create, InferenceControllerSpec.create
    checking = {"worker_class": "trainer_hooks.frameworks.miles.v0_2_controller.CheckingController"}

    def create_engines(config: object) -> list[Any]:
        return [MegatronEngineSpec(**dict(spec), server_command=list(command)) for spec in engines(config)]

    def create_controller(config: object) -> Any:
        return controller(config).model_copy(update=checking)

    patch(InferenceEngineSpec, "create", staticmethod(create_engines), reason="Start Megatron servers in Miles 0.2.0.")
    patch(InferenceControllerSpec, "create", staticmethod(create_controller), reason="Verify the engines' backend.")
