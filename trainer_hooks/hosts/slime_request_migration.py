"""Migrate running requests to a rollout server that joins in the middle of a rollout. This runs in the rollout manager.

With slime's default concurrency, all requests of a rollout are sent at once. Those of a dead server restart on the
survivors, and the router has none left for the replacement. So the replacement's share of the requests is aborted, and
slime continues each from its partial response, as in a partial rollout. That costs one prefill per request.
"""

from __future__ import annotations

import functools
import logging
import random
import time
import uuid
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

import httpx

from megatron_rollout.patches import patch
from trainer_hooks.hosts.auth import token_of

logger = logging.getLogger(__name__)

#: Seconds for one HTTP call, and for the router to list a server that has registered.
_REQUEST_S = 5.0
_POLL_S = 0.05
#: The sampling parameters that mean the same when a part of the response becomes prompt. Stop strings, penalties and
#: seeds do not.
_CONTINUABLE = (
    "temperature", "top_p", "top_k", "max_new_tokens", "stop_token_ids", "ignore_eos", "skip_special_tokens",
    "no_stop_trim", "spaces_between_special_tokens", "custom_params",
)  # fmt: skip


@dataclass(eq=False)
class _Request:
    """One call to `/generate`. `migrating` is set before it is aborted."""

    rid: str = field(default_factory=lambda: uuid.uuid4().hex)
    migrating: bool = False


class RequestMigration:
    """Tracks the requests of slime's own `generate` function. Those that other code sends are never migrated."""

    def __init__(self, args: Any) -> None:
        self._args = args
        self._running: set[_Request] = set()

    def install(self) -> None:
        """Patch slime, before it loads the rollout functions that import `generate`."""
        from slime.rollout import sglang_rollout

        current: ContextVar[_Request | None] = ContextVar("request", default=None)

        async def post_with_id(url: str, payload: dict[str, Any], *more: Any, **named: Any) -> Any:
            if (request := current.get()) is None:
                return await post(url, payload, *more, **named)
            self._running.add(request)
            try:
                return await post(url, payload | {"rid": request.rid}, *more, **named)
            finally:
                self._running.discard(request)

        @functools.wraps(sglang_rollout.generate)
        async def generate_across_servers(args: Any, sample: Any, sampling_params: dict[str, Any]) -> Any:
            if not _continuable(sample, sampling_params):
                return await generate(args, sample, sampling_params)
            state, given = sglang_rollout.GenerateState(args), dict(sampling_params)
            text, length, migrated = sample.response, sample.response_length, False
            while True:  # Each repetition takes another replacement, and the restart budgets bound those.
                token = current.set(request := _Request())
                try:
                    sample = await generate(args, sample, dict(given) if migrated else sampling_params)
                finally:
                    current.reset(token)
                if state.aborted or not (request.migrating and sample.status == sample.Status.ABORTED):
                    break
                migrated = True
            if migrated:  # The parts were decoded separately, which breaks a character that spans two of them.
                sample.response = text + state.tokenizer.decode(
                    sample.tokens[len(sample.tokens) - sample.response_length + length :],
                    skip_special_tokens=given.get("skip_special_tokens", True),
                    clean_up_tokenization_spaces=False,
                )
            return sample

        post = patch(sglang_rollout, "post", post_with_id, reason="A request needs an ID to be aborted on its own.")
        generate = patch(
            sglang_rollout,
            "generate",
            generate_across_servers,
            params=("args", "sample", "sampling_params"),
            reason="A request that was aborted for migration continues from its partial response.",
        )

    def rebalance(self, url: str) -> None:
        """Abort an equal share of the running requests, so that the router can give them to the new server at `url`."""
        if not self._running or not (others := self._other_servers(url)):
            return
        running = list(self._running)
        chosen = random.Random().sample(running, len(running) // (len(others) + 1))
        for request in chosen:
            request.migrating = True
        logger.info("Migrating %d of %d running requests for the server at %s", len(chosen), len(running), url)
        with ThreadPoolExecutor(32) as pool:  # Only the router knows where a request runs. Servers ignore unknown IDs.
            list(pool.map(functools.partial(self._abort, chosen), others))

    def _other_servers(self, url: str) -> list[str]:
        """Wait until the router lists `url`, and return its other servers. Return [] if it does not in time."""
        router = f"http://{self._args.sglang_router_ip}:{self._args.sglang_router_port}"
        deadline = time.monotonic() + _REQUEST_S
        try:
            with httpx.Client(base_url=router, timeout=_REQUEST_S, trust_env=False) as client:
                while time.monotonic() < deadline:
                    workers = client.get("/workers").raise_for_status().json()["workers"]
                    if url in (urls := [worker["url"] for worker in workers if worker["is_healthy"]]):
                        return [other for other in urls if other != url]
                    time.sleep(_POLL_S)
        except httpx.HTTPError as error:
            logger.warning("No requests are migrated, because the router at %s does not answer: %s", router, error)
        return []

    def _abort(self, requests: Sequence[_Request], url: str) -> None:
        headers = {"Authorization": f"Bearer {token}"} if (token := token_of(self._args)) else {}
        try:
            with httpx.Client(base_url=url, headers=headers, timeout=_REQUEST_S, trust_env=False) as client:
                for request in filter(self._running.__contains__, requests):
                    client.post("/abort_request", json={"rid": request.rid}).raise_for_status()
        except httpx.HTTPError as error:
            logger.warning("Could not migrate requests from the server at %s: %s", url, error)


def _continuable(sample: Any, sampling_params: Mapping[str, Any]) -> bool:
    """Return whether a response in two parts has the same distribution and text as one in a single part."""
    others = [value for name, value in sampling_params.items() if name not in _CONTINUABLE and value not in (None, [])]
    has_media = any(value is not None for value in (sample.multimodal_inputs or {}).values())
    return bool(sampling_params.get("no_stop_trim")) and not others and not has_media
