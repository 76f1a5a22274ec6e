"""A subclass of slime's `SGLangEngine` that starts a Megatron rollout server."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterable
from typing import Any

import ray
from ray.actor import ActorHandle
from slime.backends.sglang_utils import sglang_engine as upstream

from trainer_hooks.frameworks.security.admin_token import send_admin_token
from trainer_hooks.frameworks.servers.command import check_backend
from trainer_hooks.frameworks.slime.servers.process import Server, ServerActor, start_server, use_our_server


class SlimeServerActor(ServerActor, upstream.SGLangEngine):
    """slime's engine actor, which starts a Megatron server instead of SGLang."""

    def init(self, *given: object, **named: object) -> Any:
        use_our_server(self.args, self._start)
        send_admin_token(self)
        return super().init(*given, **named)

    def _start(self, options: upstream.ServerArgs) -> Server:
        # slime asks for nuclei in each request, but the router drops that field.
        flags = ["--enable-return-top-p-token-ids"] if self.args.rollout_top_p not in (None, 1.0) else []
        flags += ["--enable-score-centering"] if self.args.use_score_centering else []
        return start_server(self.args, options, flags)


def check_engines(engines: Iterable[ActorHandle | None], args: Namespace) -> None:
    """Raise RuntimeError if slime started an engine that is not a Megatron server."""
    for url in ray.get([engine.get_url.remote() for engine in engines if engine is not None]):
        check_backend(url, args=args)
