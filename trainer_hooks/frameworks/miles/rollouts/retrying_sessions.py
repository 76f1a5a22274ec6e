"""Miles' session server, changed to repeat a turn that the servers have failed. Run it as Miles runs its own.

Miles swallows an agent's exception and trains on the earlier turns. To prevent that, a session with a turn that never
got its reply is reported as empty, which makes Miles abort the sample.
"""

from __future__ import annotations

import asyncio
import json
import time
from contextlib import ExitStack
from typing import Any

from miles.rollout.session import server
from miles.rollout.session.core import SessionCore
from miles.rollout.session.v2.core import SessionCoreV2
from miles.utils.http_utils import NO_RETRY_HEADER

from megatron_rollout.patches import Original, wrapper_of

#: Seconds for which a turn is repeated while no server is left (503), and after other errors of a router or a server.
_NO_SERVER_S, _ERROR_S = 3600.0, 60.0


def repeat_failed_turns(until: ExitStack | None = None) -> None:
    """Patch both versions of Miles' sessions in this process."""

    @wrapper_of(SessionCore, "_proxy_turn", until=until)
    async def repeat_turn(original: Original, core: object, session: Any, **request: object) -> Any:
        """Repeat a turn after an error of the router or of a server. Miles repeats it only if the router is unreachable."""
        result = await original(core, session, **request)
        if result["status_code"] < 500:
            return result
        unanswered = vars(session).setdefault("unanswered_turns", set())
        unanswered.add(turn := object())
        began = errors_began = time.monotonic()
        while (status := result["status_code"]) >= 500:
            now = time.monotonic()
            if status == 503:  # Waiting for a server does not use up the time for other errors.
                errors_began = now
            has_timed_out = now - began > _NO_SERVER_S or now - errors_began > _ERROR_S
            if session.closing or has_timed_out or result["headers"].get(NO_RETRY_HEADER) == "false":
                return result
            await asyncio.sleep(1.0)
            result = await original(core, session, **request)
        unanswered.remove(turn)
        return result

    async def collect_if_whole(original: Original, core: Any, session_id: str, **options: object) -> Any:
        """Return no sample for an episode that a failed turn has cut short."""
        if not vars(core.registry.get_session(session_id)).get("unanswered_turns"):
            return await original(core, session_id, **options)
        empty = json.loads((await core.create_session()).body)["session_id"]
        try:
            return await original(core, empty, **options)
        finally:
            await core.delete_session(empty)

    for core_class in (SessionCore, SessionCoreV2):
        wrapper_of(core_class, "collect_samples", until=until)(collect_if_whole)


if __name__ == "__main__":
    repeat_failed_turns()
    server.main()
