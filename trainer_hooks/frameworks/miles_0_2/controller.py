"""The inference controller for Miles v0.2.1, whose worker manager imports it by name."""

from __future__ import annotations

import asyncio
from typing import Any

from miles.ray.rollout.inference_controller import InferenceController

from trainer_hooks.frameworks.servers.process import check_backend


class CheckingController(InferenceController):
    """Verifies that the engines are Megatron servers."""

    _backend_checked = False

    async def start_update_weights(self, *given: Any, **named: Any) -> Any:
        """Start a weight update. Raise RuntimeError if the engines are not Megatron rollout servers."""
        engines = await super().start_update_weights(*given, **named)
        try:
            for client in () if self._backend_checked else engines.rollout_engines:
                await asyncio.to_thread(check_backend, client.server_url, client.api_key, self.args)
        except Exception:  # Miles needs the update lock to shut down.
            await self.abort_update_weights()
            raise
        self._backend_checked = True
        return engines
