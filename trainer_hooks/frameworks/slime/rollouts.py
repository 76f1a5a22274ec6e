"""Make slime start Megatron servers. This serves all its versions, and imports slime only inside its actors."""

from __future__ import annotations

import sys
from argparse import Namespace

from megatron_rollout.patches import patch
from trainer_hooks.frameworks.admin_token import with_admin_token
from trainer_hooks.frameworks.auth import authorize_rollout_functions
from trainer_hooks.frameworks.servers.router import extend_retries
from trainer_hooks.frameworks.servers.router_fields import check_router
from trainer_hooks.frameworks.slime.request_migration import retry_streams


def adapt_options(args: Namespace) -> None:
    """Set the SGLang options that slime's trainer and rollout functions read themselves."""
    args.sglang_ep_size = 1  # Otherwise a colocated trainer sends each rank only its EP shard of the experts.
    extend_retries(args)
    if args.deterministic:  # This makes slime send a seed with each request.
        args.sglang_enable_deterministic_inference = True


def with_megatron_servers(owner: type) -> type:
    """Derive a class from the actor that starts slime's servers, so that it starts Megatron servers and verifies them."""

    class WithMegatronServers(owner):
        def __init__(self, *given: object, **named: object) -> None:
            from trainer_hooks.frameworks.slime.server import SlimeServerActor, check_engines

            engine_class = with_admin_token(SlimeServerActor)
            for name, module in list(sys.modules.items()):  # Which modules import the class depends on the commit.
                if name.startswith("slime.") and hasattr(module, "SGLangEngine"):
                    patch(module, "SGLangEngine", engine_class, reason="slime starts Megatron servers.")
            super().__init__(*given, **named)
            args = getattr(self, "args", None)
            authorize_rollout_functions(args)
            check_engines([engine for model in self.servers.values() for engine in model.engines], args)
            retry_streams()
            if args is not None and self.servers:
                check_router(args, next(iter(self.servers.values())))

    return with_admin_token(WithMegatronServers)
