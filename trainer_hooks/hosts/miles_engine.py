"""Miles' specifications of its engines and of their controller, from 0.2.0 on. Its workers import this by its name."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from miles.ray.specs.inference import InferenceControllerSpec, InferenceEngineSpec

from trainer_hooks.hosts.miles_options import engine_command


class MegatronEngineSpec(InferenceEngineSpec):
    """server_command: what stands before SGLang's own words."""

    server_command: list[str]

    def launch_command(self, ctx: Any) -> str:
        return engine_command(super().launch_command, self.server_command, ctx)


def use_command(command: Sequence[str]) -> None:
    """In the driver: engines start by `command` from now on, and their controller looks whether they have."""
    engines, controller = InferenceEngineSpec.create, InferenceControllerSpec.create
    checking = {"worker_class": "trainer_hooks.hosts.miles_controller.CheckingController"}
    InferenceEngineSpec.create = staticmethod(
        lambda config: [MegatronEngineSpec(**dict(spec), server_command=list(command)) for spec in engines(config)]
    )
    InferenceControllerSpec.create = staticmethod(lambda config: controller(config).model_copy(update=checking))
