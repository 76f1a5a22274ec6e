"""A subclass of slime's `SGLangEngine` that starts a Megatron rollout server."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterable
from typing import Any

import ray
from ray.actor import ActorHandle
from slime.backends.sglang_utils import sglang_engine as upstream

from megatron_rollout.patches import patch, require
from trainer_hooks.frameworks.auth import authorize_engine_actor
from trainer_hooks.frameworks.servers.process import Server, ServerActor, check_backend, start_server

require(
    upstream.SGLangEngine,
    "_get_current_node_ip_and_free_port",
    params=("start_port", "consecutive"),
    reason="Engines claim their ports, so that no other job on the node chooses them.",
)


class _SlimeServerArgs(upstream.ServerArgs):
    """SGLang's server options without its post-processing, which needs a GPU."""

    def __post_init__(self) -> None: ...


class SlimeServerActor(ServerActor, upstream.SGLangEngine):
    """slime's engine actor, which starts a Megatron server instead of SGLang."""

    def init(self, *given: object, **named: object) -> Any:
        authorize_engine_actor(self.args)
        patch(upstream, "ServerArgs", _SlimeServerArgs, reason="SGLang would adapt the options to its own kernels.")
        patch(upstream, "launch_server_process", self._start, reason="slime starts Megatron servers.")
        return super().init(*given, **named)

    def _start(self, options: upstream.ServerArgs) -> Server:
        # slime asks for nuclei in each request, but the router drops that field.
        flags = ["--enable-return-top-p-token-ids"] * (getattr(self.args, "rollout_top_p", 1.0) != 1.0)
        flags += ["--enable-score-centering"] * bool(getattr(self.args, "use_score_centering", False))
        return start_server(self.args, options, flags)


def check_engines(engines: Iterable[ActorHandle | None], args: Namespace | None = None) -> None:
    """Raise RuntimeError if slime started an engine that is not a Megatron server."""
    for url in ray.get([engine.get_url.remote() for engine in engines if engine is not None]):
        check_backend(url, args=args)
