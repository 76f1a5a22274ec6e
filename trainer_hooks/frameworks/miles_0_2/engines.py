"""Make Miles' worker manager start Megatron servers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from miles.ray.specs.inference import InferenceControllerSpec, InferenceEngineSpec

from megatron_rollout.patches import patch
from trainer_hooks.frameworks.miles_0_2.options import engine_command


class MegatronEngineSpec(InferenceEngineSpec):
    """Miles' engine specification, with `server_command` in place of the command line before SGLang's flags."""

    server_command: list[str]

    def launch_command(self, ctx: object) -> str:
        return engine_command(super().launch_command, self.server_command, ctx)


def use_command(command: Sequence[str]) -> None:
    """Make Miles start its engines with `command`, and verify that it did. Call this in the driver."""
    engines, controller = InferenceEngineSpec.create, InferenceControllerSpec.create
    checking = {"worker_class": "trainer_hooks.frameworks.miles_0_2.controller.CheckingController"}

    def create_engines(config: object) -> list[Any]:
        return [MegatronEngineSpec(**dict(spec), server_command=list(command)) for spec in engines(config)]

    def create_controller(config: object) -> Any:
        return controller(config).model_copy(update=checking)

    patch(
        InferenceEngineSpec, "create", staticmethod(create_engines), reason="Start Megatron servers instead of SGLang."
    )
    patch(InferenceControllerSpec, "create", staticmethod(create_controller), reason="Verify the engines' backend.")
