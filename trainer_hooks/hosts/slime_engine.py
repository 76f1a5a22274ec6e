"""A subclass of slime's `SGLangEngine` that starts a Megatron rollout server."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import ray
from slime.backends.sglang_utils import sglang_engine as upstream

from megatron_rollout.patches import patch
from trainer_hooks.hosts.server import Server, check_backend, server_command


class _Options(upstream.ServerArgs):
    """SGLang's server options without its post-processing, which needs a GPU."""

    def __post_init__(self) -> None: ...


class MegatronEngine(upstream.SGLangEngine):
    def init(self, *given: Any, **named: Any) -> Any:
        patch(upstream, "ServerArgs", _Options, reason="SGLang would adapt the options to its own kernels.")
        patch(upstream, "launch_server_process", self._start, reason="slime starts Megatron servers.")
        return super().init(*given, **named)

    def _start(self, options: Any) -> Server:
        defaults = _Options(model_path="")
        names = getattr(options, "__struct_fields__", None) or vars(options)  # SGLang 0.5.21 has no dataclass
        asked = {
            name: value
            for name in names
            if (value := getattr(options, name)) not in (None, False, [], getattr(defaults, name))
        }
        asked["host"] = str(options.host).strip("[]")
        server = Server(server_command(self.args), asked)
        if options.node_rank == 0:
            server.wait_until_healthy(f"http://{options.host}:{options.port}", options.api_key)
        return server

    def arm_fault(self, moment: str, how: str) -> None:
        """Arm an injected fault in the server."""
        self.process.arm_fault(moment, how)


def check_engines(engines: Iterable[Any]) -> None:
    """Raise RuntimeError if slime started an engine that is not a Megatron server."""
    for url in ray.get([engine.get_url.remote() for engine in engines if engine is not None]):
        check_backend(url)
