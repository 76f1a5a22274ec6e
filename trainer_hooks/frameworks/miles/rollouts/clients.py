"""Adapt the workers that call the servers: they outlast a server's death, and they send --rollout-http-token."""

from __future__ import annotations

import os
import shlex
from argparse import Namespace
from typing import Any

import httpx
from miles.ray.specs.inference import InferenceControllerSpec, RouterSpec, SessionServerSpec
from miles.ray.specs.rollout import RolloutExecutorSpec
from pydantic import Field

from megatron_rollout.distributed.ports import TOKEN_VARIABLE
from megatron_rollout.patches import Original, wrapper_of
from trainer_hooks.frameworks.miles.specs import change_specs
from trainer_hooks.frameworks.miles.targets import MilesTargets
from trainer_hooks.frameworks.options.timeouts import extend_retries
from trainer_hooks.frameworks.security.auth import authorize_rollout_functions, token_of, with_token


class RetryingRouterSpec(RouterSpec):
    """Starts our version of Miles' router, or sglang-router with `retry_flags`."""

    retry_flags: list[str]

    def launch_command(self, ctx: object) -> str:
        command: str = super().launch_command(ctx)
        if " -m sglang_router.launch_router " in command:
            return f"{command} {shlex.join(self.retry_flags)}"
        return command.replace(" -m miles.router.router ", f" -m {__package__}.retrying_router ", 1)


class RetryingSessionsSpec(SessionServerSpec):
    def launch_command(self, ctx: object) -> str:
        command: str = super().launch_command(ctx)
        return command.replace(" -m miles.rollout.session.server ", f" -m {__package__}.retrying_sessions ", 1)


def retry_requests(args: Namespace) -> None:
    """Make Miles start routers and session servers that repeat what a dead server has lost. Call this in the driver."""
    extend_retries(args)
    flags = ["--retry-max-retries", str(args.router_retry_max_retries)]
    flags += ["--retry-max-backoff-ms", str(args.router_retry_max_backoff_ms)]
    change_specs(
        MilesTargets.create_routers,
        lambda specs: [RetryingRouterSpec(**dict(spec), retry_flags=flags) for spec in specs],
        "A router sends a dead server's requests to the others.",
    )
    change_specs(
        MilesTargets.create_sessions,
        lambda spec: RetryingSessionsSpec(**dict(spec)),
        "A server's death must not end an agent's episode.",
    )


class ControllerWithTokenSpec(InferenceControllerSpec):
    """Miles calls `ctor_kwargs` in the worker's own process. It would log a token in the worker's options or variables."""

    token: str = Field(repr=False)

    def ctor_kwargs(self, ctx: object) -> Any:
        @wrapper_of(httpx.AsyncClient, "post")
        async def register_with_token(original: Original, client: object, url: object, **options: Any) -> Any:
            """Give the router the token of each server that it gets."""
            is_registration = str(url).endswith("/workers")
            options = with_token(self.token, "POST", str(url), options) if is_registration else options
            return await original(client, url, **options)

        return super().ctor_kwargs(ctx)


class ExecutorWithTokenSpec(RolloutExecutorSpec):
    token: str = Field(repr=False)

    def ctor_kwargs(self, ctx: object) -> Any:
        os.environ[TOKEN_VARIABLE] = self.token  # The script's functions cannot find it in Miles' frozen options.
        authorize_rollout_functions(Namespace(rollout_http_token=self.token))
        return super().ctor_kwargs(ctx)


def send_token(args: Namespace) -> None:
    """Give --rollout-http-token to the callers that do not take it from a server's description. Call this in the driver."""
    if token := token_of(args):
        controller, executor = MilesTargets.create_inference_controller, MilesTargets.create_executor
        change_specs(controller, lambda spec: ControllerWithTokenSpec(**dict(spec), token=token), "Send the token.")
        change_specs(executor, lambda spec: ExecutorWithTokenSpec(**dict(spec), token=token), "Send the token.")
