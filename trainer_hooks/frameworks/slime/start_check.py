"""Verify in the driver, before the first rollout, that slime has started our servers and our trainer cells.

A patch can apply and still miss, for example if a fork builds its actors from another name. So this check uses none of the
classes that we substitute. It asks the framework's router for its workers, and those for their backend.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import time
from argparse import Namespace
from collections.abc import Iterable, Iterator
from typing import Any

import httpx

from megatron_rollout.config.flags import ConfigError
from megatron_rollout.distributed.ports import base_url
from megatron_rollout.runtime.ray_utils import ray
from trainer_hooks.frameworks.releases.installed import Installed
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.targets import Feature, Target
from trainer_hooks.frameworks.security.auth import token_of
from trainer_hooks.frameworks.slime.framework_classes import replace_everywhere

logger = logging.getLogger(__name__)

_REQUEST_S = 5.0
#: Seconds for the routers to list a server that answers. A router adds its workers in the background.
_LISTED_S = 30.0


class StartCheck:
    """The check of one launch. `features` are those that it verifies, among `Feature.ROLLOUTS` and `Feature.CELLS`."""

    def __init__(self, installed: Installed, args: Namespace, features: Iterable[Feature]) -> None:
        self._installed = installed
        self._args = args
        self._features = set(features)
        self._timeout_s = args.cell_start_timeout
        self._has_run = False

    def install(self, target: Target) -> None:
        """Run the check after `target`, the function that completes the start."""
        original = target.get()

        def checked(*given: object, **named: object) -> Any:
            result = original(*given, **named)
            self._verify([*given, *named.values()], result)
            return result

        replace_everywhere(target.owner, target.name, functools.wraps(original)(checked))

    def warn_if_skipped(self) -> None:
        """Warn at the script's end if it has never called that function."""
        if not self._has_run and Feature.ROLLOUTS in self._features:
            _warn_unverified("the script does not start its run through the framework's ray.placement_group")

    def _verify(self, arguments: list[object], result: object) -> None:
        if self._has_run:
            return
        self._has_run = True
        # `create_training_models` returns the actor's train group, and the critic's.
        group = type(result[0]) if isinstance(result, tuple) else None
        if Feature.CELLS in self._features and group and not group.__module__.startswith("trainer_hooks."):
            raise self._error(Feature.CELLS, f"its own {group.__name__} instead of trainer cells")
        if Feature.ROLLOUTS in self._features:
            for router in self._routers(arguments):
                self._verify_servers(router)

    def _routers(self, arguments: list[object]) -> list[str]:
        """Return the URL of each model's router. Without a rollout manager, the driver's options have the first one."""
        managers = [
            value for value in arguments if isinstance(value, ray.actor.ActorHandle) and hasattr(value, "generate")
        ]
        if managers:
            addresses = ray.get(managers[0].__ray_call__.remote(_router_addresses), timeout=self._timeout_s)
        else:
            addresses = [(view(self._args).sglang_router_ip, view(self._args).sglang_router_port)]
        if not (urls := [base_url(host.strip("[]"), port) for host, port in addresses if host and port]):
            _warn_unverified("the address of the framework's router is unknown")
        return urls

    def _verify_servers(self, router: str) -> None:
        """Raise ConfigError if the router's workers answer, and none is ours. A user's router may have further workers."""
        deadline = time.monotonic() + _LISTED_S
        foreign = None
        with httpx.Client(timeout=_REQUEST_S, trust_env=False) as client:
            while foreign is None and time.monotonic() < deadline:
                for url, is_ours in self._ask_workers(client, router, deadline):
                    if is_ours:
                        return
                    foreign = url
                time.sleep(0.25)
        if foreign is not None:
            raise self._error(Feature.ROLLOUTS, f"SGLang or another engine at {foreign} instead of a Megatron server")
        _warn_unverified(f"no worker of the router at {router} has answered the driver within {_LISTED_S:g} s")

    def _ask_workers(self, client: httpx.Client, router: str, deadline: float) -> Iterator[tuple[str, bool]]:
        """Yield the URL of each worker that answers, and whether it is a Megatron server."""
        token = token_of(self._args) or view(self._args).sglang_api_key
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        for url in _workers(client, router):
            if time.monotonic() > deadline:
                return
            with contextlib.suppress(httpx.HTTPError, ValueError):  # It may have died since its start.
                reply = client.get(f"{url}/server_info", headers=headers)
                is_old_sglang = reply.status_code == httpx.codes.NOT_FOUND
                yield url, not is_old_sglang and reply.raise_for_status().json().get("backend") == "megatron"

    def _error(self, feature: Feature, started: str) -> ConfigError:
        missed = f"this {self._installed.version} has started {started}, because a patch of the plugin has missed it"
        return ConfigError([f"{feature} cannot run this: {missed}. {self._installed.alternatives(feature)}"])


def _router_addresses(manager: Any) -> list[tuple[str | None, int | None]]:
    """This runs in the rollout manager, which need not be our subclass."""
    models = getattr(manager, "servers", {}).values()
    return [(getattr(model, "router_ip", None), getattr(model, "router_port", None)) for model in models]


def _workers(client: httpx.Client, router: str) -> list[str]:
    """Return the URLs that a router lists, or none if it does not answer."""
    with contextlib.suppress(httpx.HTTPError, ValueError, KeyError):
        workers = client.get(f"{router}/workers").raise_for_status().json()["workers"]
        return [worker["url"].partition("@")[0] for worker in workers]  # With attention DP, it lists URL@RANK.
    return []


def _warn_unverified(cause: str) -> None:
    logger.warning(
        'The driver could not verify that the rollout servers are Megatron servers, because %s. Theirs is the "backend": '
        '"megatron" in the reply to /server_info.',
        cause,
    )
