"""Make slime start Megatron servers. This imports slime only inside its actors."""

from __future__ import annotations

import importlib
from argparse import Namespace

from trainer_hooks.frameworks.options.timeouts import extend_retries
from trainer_hooks.frameworks.security.admin_token import with_admin_token
from trainer_hooks.frameworks.security.auth import authorize_rollout_functions
from trainer_hooks.frameworks.servers.drafts import log_acceptance
from trainer_hooks.frameworks.slime.framework_classes import replace_everywhere
from trainer_hooks.frameworks.slime.rollouts.request_migration import retry_streams
from trainer_hooks.frameworks.slime.servers.router_fields import check_router
from trainer_hooks.frameworks.slime.targets import SlimeTargets


def adapt_options(args: Namespace) -> None:
    """Set the SGLang options that slime's trainer and rollout functions read themselves."""
    args.sglang_ep_size = 1  # Otherwise a colocated trainer sends each rank only its EP shard of the experts.
    extend_retries(args)
    log_acceptance(args)
    if args.deterministic:  # This makes slime send a seed with each request.
        args.sglang_enable_deterministic_inference = True


def with_megatron_servers(owner: type) -> type:
    """Derive a class from the actor that starts slime's servers, so that it starts Megatron servers and verifies them."""

    class WithMegatronServers(owner):
        def __init__(self, *given: object, **named: object) -> None:
            from trainer_hooks.frameworks.slime.servers.server import SlimeServerActor, check_engines

            engine_class = with_admin_token(SlimeServerActor)
            replace_everywhere(importlib.import_module(SlimeTargets.init_engine.module), "SGLangEngine", engine_class)
            super().__init__(*given, **named)
            args = self.args
            authorize_rollout_functions(args)
            check_engines([engine for model in self.servers.values() for engine in model.engines], args)
            retry_streams()
            if self.servers:
                check_router(args, next(iter(self.servers.values())))

    return with_admin_token(WithMegatronServers)
