"""Make slime start Megatron servers, whichever of its actors owns them.

Without trainer cells, that is `ServingCluster`, a detached actor that also has the routers and the GPUs.
This module imports slime only when it is used.
"""

from __future__ import annotations

import logging
from argparse import Namespace
from typing import Any

import ray
from ray.actor import ActorHandle

from megatron_rollout.runtime.threads import wait_until
from trainer_hooks.frameworks.options.timeouts import extend_retries
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.frameworks.security.admin_token import with_admin_token
from trainer_hooks.frameworks.security.auth import authorize_rollout_functions
from trainer_hooks.frameworks.servers.drafts import log_acceptance
from trainer_hooks.frameworks.slime.framework_classes import derive_actor, replace_engine
from trainer_hooks.frameworks.slime.rollouts.request_migration import retry_streams
from trainer_hooks.frameworks.slime.servers.manager import WatchingManager, with_mixin
from trainer_hooks.frameworks.slime.servers.router_fields import check_router
from trainer_hooks.frameworks.slime.servers.states import EXIT_S
from trainer_hooks.frameworks.slime.targets import SlimeTargets

logger = logging.getLogger(__name__)

_TOKEN = "rollout_http_token"


def use_servers(args: Namespace) -> None:
    """Call this in the driver. It also sets the SGLang options that slime's trainer and rollout functions read."""
    args.sglang_ep_size = 1  # Otherwise a colocated trainer sends each rank only its EP shard of the experts.
    extend_retries(args)
    log_acceptance(args)
    if args.deterministic:  # This makes slime send a seed with each request.
        args.sglang_enable_deterministic_inference = True
    _warn_about_prefix_cache(args)
    if args.rollout_external or args.num_trainer_cells is not None:
        derive_actor(SlimeTargets.manager, with_megatron_servers)
        return
    derive_actor(SlimeTargets.manager, lambda base: with_admin_token(with_mixin(_BorrowingManager, base)))
    derive_actor(SlimeTargets.serving_cluster, lambda base: with_megatron_servers(with_mixin(WatchingCluster, base)))
    if Settings(args).has_drawn_token and not args.rollout_session_id:
        # slime may find the servers of a failed launch by a digest of all options.
        args.rollout_session_id = SlimeTargets.session_name.get()(Namespace(**vars(args) | {_TOKEN: None}))
    if args.use_fault_tolerance:
        from trainer_hooks.frameworks.slime.driver.update_retry import use_update_retries

        use_update_retries(args)


def with_megatron_servers(owner: type) -> type:
    """Derive a class from the actor that starts slime's servers, so that it starts Megatron servers and verifies them."""

    class WithMegatronServers(owner):
        def __init__(self, *given: object, **named: object) -> None:
            from trainer_hooks.frameworks.slime.servers.server import SlimeServerActor, check_engines

            replace_engine(with_admin_token(SlimeServerActor))
            super().__init__(*given, **named)
            args = self.args
            authorize_rollout_functions(args)
            check_engines([engine for model in self.servers.values() for engine in model.engines], args)
            retry_streams()
            if self.servers:
                check_router(args, next(iter(self.servers.values())))

    return with_admin_token(WithMegatronServers)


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


class WatchingCluster(WatchingManager):
    """A mixin for `ServingCluster` that takes dead servers out of service within seconds.

    slime checks every ten minutes, and restarts them at the next weight update.
    """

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
