"""Make slime start Megatron servers, whichever of its actors owns them.

Without trainer cells, that is `ServingCluster`, a detached actor that also has the routers and the GPUs.
"""

from __future__ import annotations

import logging
from argparse import Namespace

from trainer_hooks.frameworks.launcher.framework_classes import derive_actor
from trainer_hooks.frameworks.servers.manager import WatchingManager, with_mixin
from trainer_hooks.frameworks.slime_0_4.request_migration import retry_streams
from trainer_hooks.frameworks.slime_0_4.rollouts import adapt_options, with_megatron_servers
from trainer_hooks.frameworks.slime_0_4.targets import ServingTargets

logger = logging.getLogger(__name__)


def use_servers(args: Namespace) -> None:
    """Call this in the driver."""
    adapt_options(args)
    _warn_about_prefix_cache(args)
    if args.rollout_external or args.num_trainer_cells is not None:
        derive_actor(ServingTargets.manager, with_megatron_servers)
    else:
        derive_actor(ServingTargets.manager, _with_stream_retries)
        derive_actor(ServingTargets.serving_cluster, lambda base: with_megatron_servers(with_cluster_watch(base)))


def _warn_about_prefix_cache(args: Namespace) -> None:
    """Warn if slime would keep SGLang's prefix cache across weight updates, and our servers would not."""
    interval = args.flush_cache_interval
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


def with_cluster_watch(cluster: type) -> type:
    """Derive a class from `ServingCluster` that finds dead servers within seconds. slime checks every ten minutes."""
    return with_mixin(_WatchingCluster, cluster)


class _WatchingCluster(WatchingManager):
    def _get_updatable_server(self) -> object:
        return self._updatable_server()  # type: ignore[attr-defined]

    def recover_updatable_engines(self) -> object:
        self._service.check()  # A server may have died since the last round.
        return super().recover_updatable_engines()  # type: ignore[misc]
