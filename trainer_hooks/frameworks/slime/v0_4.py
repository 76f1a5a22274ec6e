"""What the launcher does differently for slime 0.4.0. This was written from its source, and has never run on it.

A detached actor, `ServingCluster`, owns the servers, the routers and the GPUs, and outlives the driver. Trainer cells
for this version are in `v0_4_cells.py`.
"""

from __future__ import annotations

import logging
from argparse import Namespace
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from trainer_hooks.frameworks.auth import token_of
from trainer_hooks.frameworks.launcher.launch import Framework, derive_actor
from trainer_hooks.frameworks.releases.needs import Layout
from trainer_hooks.frameworks.servers.manager import WatchingManager, with_mixin
from trainer_hooks.frameworks.settings import option
from trainer_hooks.frameworks.slime.request_migration import retry_streams
from trainer_hooks.frameworks.slime.rollouts import adapt_options, with_megatron_servers

logger = logging.getLogger(__name__)


def adapt(tested: Framework) -> Framework:
    """Return the `Framework` for slime 0.4.0, given the one for the tested version."""
    return replace(
        tested,
        use_servers=_use_servers,
        problems=lambda args: tested.problems(args) + _problems(args),
        read=_read,
        cells="trainer_hooks.frameworks.slime.v0_4_cells",
        keeps_gpus=lambda: True,
        layout=lambda: Layout.SLIME_0_4,
    )


def _read(parse: Callable[[], Any]) -> tuple[Namespace, object]:
    """Call slime's `parse_args`, and return (the options, its whole result), which may also name a checkpoint to restore."""
    parsed = parse()
    args = parsed[0] if isinstance(parsed, tuple) else parsed
    # This version has dropped two options that our shared code reads. It always saves the dataset position.
    args.rollout_global_dataset = True
    args.keep_old_actor = bool(option(args, "keep_old_actor"))
    return args, parsed


def _use_servers(args: Namespace) -> None:
    adapt_options(args)
    _warn_about_prefix_cache(args)
    if args.rollout_external:
        derive_actor("slime.ray.rollout", "RolloutManager", with_megatron_servers)
    else:
        watch_servers()
        derive_actor("slime.ray.rollout", "RolloutManager", _with_stream_retries)
        derive_actor("slime.ray.serving", "ServingCluster", with_megatron_servers)


def _warn_about_prefix_cache(args: Namespace) -> None:
    """Warn if slime would keep SGLang's prefix cache across weight updates, and our servers would not."""
    interval = option(args, "flush_cache_interval")
    if interval not in (None, 1) and not args.rollout_prefix_cache_versions and not args.rollout_external:
        logger.warning(
            "--flush-cache-interval %d: Megatron servers still drop their prefix cache at every weight update. To keep "
            "it through N updates, add --rollout-prefix-cache-versions N.",
            interval,
        )


def _with_stream_retries(manager: type) -> type:
    """Derive a rollout manager class that retries broken streams. It runs the rollout functions but starts no servers."""

    class RetriesStreams(manager):
        def __init__(self, *given: object, **named: object) -> None:
            retry_streams()
            super().__init__(*given, **named)

    return RetriesStreams


def watch_servers() -> None:
    """Make slime's `ServingCluster` remove dead or unresponsive servers from the router."""
    derive_actor("slime.ray.serving", "ServingCluster", with_cluster_watch)


def with_cluster_watch(cluster: type) -> type:
    """Derive a class from `ServingCluster` that finds dead servers within seconds. slime checks every ten minutes."""
    return with_mixin(_WatchingCluster, cluster)


class _WatchingCluster(WatchingManager):
    def _get_updatable_server(self) -> object:
        return self._updatable_server()  # type: ignore[attr-defined]

    def recover_updatable_engines(self) -> object:
        self._service.check()  # A server may have died since the last round.
        return super().recover_updatable_engines()  # type: ignore[misc]


def _problems(args: Namespace) -> list[str]:
    if token_of(args) and not args.rollout_external:
        return ["--rollout-http-token: slime 0.4.0 would abort requests without it; leave it out"]
    return []
