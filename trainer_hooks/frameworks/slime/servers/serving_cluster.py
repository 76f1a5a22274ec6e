"""Make slime start Megatron servers, whichever of its actors owns them.

Without trainer cells, that is `ServingCluster`, a detached actor that also has the routers and the GPUs.
"""

from __future__ import annotations

import logging
from argparse import Namespace
from typing import Any

import ray
from ray.actor import ActorHandle

from megatron_rollout.runtime.threads import wait_until
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.frameworks.security.admin_token import with_admin_token
from trainer_hooks.frameworks.security.auth import authorize_rollout_functions
from trainer_hooks.frameworks.slime.framework_classes import derive_actor
from trainer_hooks.frameworks.slime.rollouts.request_migration import retry_streams
from trainer_hooks.frameworks.slime.servers.manager import WatchingManager, with_mixin
from trainer_hooks.frameworks.slime.servers.start import adapt_options, with_megatron_servers
from trainer_hooks.frameworks.slime.servers.states import EXIT_S
from trainer_hooks.frameworks.slime.targets import SlimeTargets

logger = logging.getLogger(__name__)

_TOKEN = "rollout_http_token"


def use_servers(args: Namespace) -> None:
    """Call this in the driver."""
    adapt_options(args)
    _warn_about_prefix_cache(args)
    if args.rollout_external or args.num_trainer_cells is not None:
        derive_actor(SlimeTargets.manager, with_megatron_servers)
        return
    derive_actor(SlimeTargets.manager, lambda base: with_admin_token(with_mixin(_BorrowingManager, base)))
    derive_actor(SlimeTargets.serving_cluster, lambda base: with_megatron_servers(with_cluster_watch(base)))
    if Settings(args).has_drawn_token and not args.rollout_session_id:
        # slime may find the servers of a failed launch by a digest of all options.
        args.rollout_session_id = SlimeTargets.session_name.get()(Namespace(**vars(args) | {_TOKEN: None}))
    if args.use_fault_tolerance:
        from trainer_hooks.frameworks.slime.driver.update_retry import use_update_retries

        use_update_retries(args)


def _warn_about_prefix_cache(args: Namespace) -> None:
    """Warn if slime would keep SGLang's prefix cache across weight updates, and our servers would not."""
    interval = args.flush_cache_interval
    if interval not in (None, 1) and not args.rollout_prefix_cache_versions and not args.rollout_external:
        logger.warning(
            "--flush-cache-interval %d: Megatron servers still drop their prefix cache at every weight update. To keep "
            "it through N updates, add --rollout-prefix-cache-versions N.",
            interval,
        )


class _BorrowingManager:
    """A mixin for the rollout manager, which runs the rollout functions on the cluster's servers."""

    serving: ActorHandle

    def __init__(self, args: Namespace, *more: object, **named: object) -> None:
        authorize_rollout_functions(args)
        retry_streams()
        super().__init__(args, *more, **named)  # type: ignore[call-arg]

    def await_dead_engine(self) -> bool:
        return bool(ray.get(self.serving.await_dead_engine.remote()))


def with_cluster_watch(cluster: type) -> type:
    """Derive a class from `ServingCluster` that finds dead servers within seconds. slime checks every ten minutes."""
    return with_mixin(_WatchingCluster, cluster)


class _WatchingCluster(WatchingManager):
    """Takes dead servers out of service. slime restarts them at the next weight update."""

    def recover_updatable_engines(self) -> object:
        self._service.find_deaths()  # A server may have died since the last round.
        return super().recover_updatable_engines()  # type: ignore[misc]

    def await_dead_engine(self) -> bool:
        """After a failed weight update, wait briefly and return whether slime has a server to restart."""
        return wait_until(lambda: not all(server.handle for server in self._service.roster()), EXIT_S, 0.25)

    def _get_updatable_server(self) -> object:
        return self._updatable_server()  # type: ignore[attr-defined]

    def attach_training(self, args: Namespace, *more: object, **named: object) -> Any:
        """Make a launch that has drawn a token take that of the servers, which a failed launch may have left running."""
        if Settings(args).has_drawn_token:
            setattr(args, _TOKEN, getattr(self.args, _TOKEN))
        deployment = super().attach_training(args, *more, **named)  # type: ignore[misc]
        deployment.routers[_TOKEN] = getattr(args, _TOKEN)  # The driver copies these into its options.
        return deployment
