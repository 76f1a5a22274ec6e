"""Move running requests between rollout servers without losing their tokens. This runs in slime's rollout manager.

With slime's default concurrency, all requests of a rollout are sent at once. When a server dies, its requests would
restart from their prompts, and the router would have none left for the replacement. So the manager polls every server
for its partial responses, and aborts a fraction of the requests when a replacement arrives. In both cases, slime
continues a request from its partial response, as in a partial rollout. That costs one prefill.
"""

from __future__ import annotations

import asyncio
import copy
import functools
import itertools
import logging
import random
import threading
import time
import uuid
from argparse import Namespace
from collections.abc import Awaitable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import httpx

from megatron_rollout.patches import Original
from trainer_hooks.frameworks.security.admin_token import admin_token
from trainer_hooks.frameworks.security.auth import token_of
from trainer_hooks.frameworks.slime.rollouts.partial_response import PartialResponse, known, updated
from trainer_hooks.frameworks.slime.targets import SlimeTargets

if TYPE_CHECKING:
    from slime.utils.types import Sample

logger = logging.getLogger(__name__)

#: Seconds for one HTTP call, and for the router to list a server that has registered.
_REQUEST_S = 5.0
_POLL_S = 0.05
#: Seconds between two polls of the partial responses: at least the first, and the second per running request.
_SAVE_S = 1.0
_SAVE_PER_REQUEST_S = 5e-4
#: As many attempts as slime's `post` makes, a second apart.
_ATTEMPTS = 60
_REPLAY = "use_rollout_routing_replay"
#: Marks a sample that ends with a saved response. It may be continued in a later rollout.
_LACKS_EXPERTS = "lacks_routed_experts"
#: The sampling parameters that mean the same when a part of the response becomes prompt. Stop strings and penalties
#: do not. A seed asks for samples that repeat, and a new prefill would round their logits differently.
_CONTINUABLE = (
    "temperature", "top_p", "top_k", "max_new_tokens", "stop_token_ids", "ignore_eos", "skip_special_tokens",
    "no_stop_trim", "spaces_between_special_tokens", "custom_params",
)  # fmt: skip


@dataclass(eq=False)
class _Request:
    """One call to `/generate`.

    `migrating` is set before the call is aborted for a migration. `saved` gets its partial response if its server dies.
    """

    rid: str = field(default_factory=lambda: uuid.uuid4().hex)
    migrating: bool = False
    #: Whether it asks for the routed experts of all tokens, and not only for those of the new ones.
    needs_all_experts: bool = False
    saved: asyncio.Future[PartialResponse] = field(default_factory=lambda: asyncio.get_running_loop().create_future())

    async def answer(self, call: Awaitable[Any]) -> object:
        """Return the reply to the HTTP `call` or, if its server dies first, the saved partial response as an aborted reply.

        In that case the call is cancelled, which also ends the router's retry.
        """
        task = asyncio.ensure_future(call)
        try:
            await asyncio.wait([task, self.saved], return_when=asyncio.FIRST_COMPLETED)
            if task.done():
                return task.result()
        finally:
            task.cancel()
        self.migrating = True
        return self.saved.result().as_aborted()

    def rescue(self, response: PartialResponse) -> None:
        """Hand this request the partial response that was saved from its dead server. Any thread may call this."""
        self.saved.get_loop().call_soon_threadsafe(
            lambda: None if self.saved.done() else self.saved.set_result(response)
        )


class RequestMigration:
    """Moves running requests to other servers, after a server's death and to load a replacement.

    It tracks only the requests of slime's own `generate` function. Those that other code sends are never migrated.
    """

    def __init__(self, args: Namespace) -> None:
        self._args = args
        self._running: dict[str, _Request] = {}
        #: The partial responses by server and request ID. Each server's are replaced as a whole under `_lock`.
        self._saved: dict[str, dict[str, PartialResponse]] = {}
        self._lock = threading.Lock()
        self._polling = threading.Lock()

    def install(self) -> None:
        """Patch slime, before it loads the rollout functions that import `generate`."""
        from slime.rollout import sglang_rollout

        current: ContextVar[_Request | None] = ContextVar("request", default=None)

        @SlimeTargets.post.wrapper()
        async def post_with_id(
            post: Original, url: str, payload: dict[str, object], *more: object, **named: object
        ) -> Any:
            """Give a request an ID, so that it can be aborted on its own."""
            if (request := current.get()) is None:
                return await post(url, payload, *more, **named)
            self._running[request.rid] = request
            try:
                added = {"rid": request.rid, **({"return_routed_experts": True} if request.needs_all_experts else {})}
                return await request.answer(post(url, payload | added, *more, **named))
            finally:
                del self._running[request.rid]

        @SlimeTargets.generate.wrapper()
        async def across_servers(
            generate: Original, args: Namespace, sample: Sample, sampling_params: dict[str, Any]
        ) -> Any:
            """Continue a request that was aborted for migration from its partial response."""
            if not _continuable(sample, sampling_params):
                return await generate(args, sample, sampling_params)
            state = sglang_rollout.GenerateState(args)
            params = dict(sampling_params)
            text = sample.response
            length = sample.response_length
            migrated = False
            while True:  # Each repetition takes another death or replacement, and the restart budgets bound those.
                token = current.set(request := _Request(needs_all_experts=vars(sample).pop(_LACKS_EXPERTS, False)))
                # slime refuses to continue a response without its experts, so this request asks for them itself.
                options = Namespace(**vars(args) | {_REPLAY: False}) if request.needs_all_experts else args
                try:
                    sample = await generate(options, sample, dict(params) if migrated else sampling_params)
                finally:
                    current.reset(token)
                if request.saved.done() and request.migrating and getattr(args, _REPLAY):
                    vars(sample)[_LACKS_EXPERTS] = True
                interrupted = request.migrating and sample.status == sample.Status.ABORTED
                migrated |= interrupted
                if state.aborted or not interrupted:
                    break
            if migrated:  # A saved response has no text, and a character may span two parts.
                sample.response = text + state.tokenizer.decode(
                    sample.tokens[len(sample.tokens) - sample.response_length + length :],
                    skip_special_tokens=params.get("skip_special_tokens", True),
                    clean_up_tokenization_spaces=False,
                )
            return sample

    def keep_saving(self, stopped: threading.Event) -> None:
        """Call `save` periodically in a background thread, until `stopped` is set."""

        def run() -> None:
            while not stopped.wait(max(_SAVE_S, _SAVE_PER_REQUEST_S * len(self._running))):
                try:
                    self.save(self._servers() if self._running else [])
                except Exception:  # The run does not depend on the copies.
                    logger.exception("Could not save the partial responses; this will be retried")

        threading.Thread(target=run, name="save-partial-responses", daemon=True).start()

    def save(self, urls: Sequence[str]) -> None:
        """Update the copies of the partial responses on these servers."""
        with self._polling, ThreadPoolExecutor(32) as pool:
            list(pool.map(self._poll, urls))
            if not self._running:
                with self._lock:
                    self._saved.clear()

    def _poll(self, url: str) -> None:
        with self._lock:
            before = self._saved.setdefault(url, {})
        headers = {"Authorization": f"Bearer {admin_token()}"} if admin_token() else {}
        try:
            answer = self._http.post(f"{url}/partial_responses", json={"known": known(before)}, headers=headers)
            reply = answer.raise_for_status().json()
        except httpx.HTTPError as error:
            logger.info("The partial responses of the server at %s were not updated: %r", url, error)
            return
        with self._lock:
            if self._saved.get(url) is before:  # Otherwise the server has died meanwhile.
                self._saved[url] = updated(before, reply)

    def rescue(self, url: str) -> None:
        """Continue the requests of the dead server at `url` from their saved responses."""
        with self._lock:
            saved = self._saved.pop(url, {})
        migrations = [
            (request, partial)
            for rid, partial in saved.items()
            if partial.tokens and (request := self._running.get(rid))
        ]
        for request, response in migrations:
            request.rescue(response)
        if migrations:
            tokens = sum(len(response.tokens) for _, response in migrations)
            logger.warning(
                "%d requests of the dead server at %s continue elsewhere from %d saved tokens",
                len(migrations),
                url,
                tokens,
            )

    def rebalance(self, url: str) -> None:
        """Abort enough running requests elsewhere for the router to give the new server at `url` an equal load."""
        if not self._running or not (peers := self._other_servers(url)):
            return
        if 4 * len(placed := self._placed(peers)) < 3 * len(self._running):
            self.save(peers)
            placed = self._placed(peers)
        chosen: dict[str, list[str]] = {peer: [] for peer in peers}
        for peer, rid in random.Random().sample(placed, count := len(placed) // (len(peers) + 1)):
            chosen[peer].append(rid)
        logger.info("Migrating %d of %d running requests for the server at %s", count, len(placed), url)
        with ThreadPoolExecutor(32) as pool:
            list(pool.map(self._abort, chosen, chosen.values()))

    def _placed(self, urls: Sequence[str]) -> list[tuple[str, str]]:
        """Return the server and the ID of each running request that the last polls of `urls` have seen."""
        return [(url, rid) for url in urls for rid in self._saved.get(url, ()) if rid in self._running]

    @functools.cached_property
    def _http(self) -> httpx.Client:
        headers = {"Authorization": f"Bearer {token}"} if (token := token_of(self._args)) else {}
        # httpx's work per request is quadratic in its idle connections, of which there would be one per server.
        limits = httpx.Limits(max_keepalive_connections=0)
        return httpx.Client(headers=headers, timeout=_REQUEST_S, trust_env=False, limits=limits)

    def _servers(self) -> list[str]:
        """Return the URLs of the router's healthy servers, or [] if it does not answer."""
        router = f"http://{self._args.sglang_router_ip}:{self._args.sglang_router_port}"
        try:
            workers = self._http.get(f"{router}/workers").raise_for_status().json()["workers"]
        except httpx.HTTPError as error:
            logger.warning(
                "No requests are saved or migrated while the router at %s does not answer: %s", router, error
            )
            return []
        return [worker["url"] for worker in workers if worker["is_healthy"]]

    def _other_servers(self, url: str) -> list[str]:
        """Wait until the router lists `url`, and return its other servers. Return [] if it does not in time."""
        deadline = time.monotonic() + _REQUEST_S
        while (urls := self._servers()) and time.monotonic() < deadline:
            if url in urls:
                return [peer for peer in urls if peer != url]
            time.sleep(_POLL_S)
        return []

    def _abort(self, url: str, rids: Sequence[str]) -> None:
        try:
            for request in filter(None, map(self._running.get, rids)):
                request.migrating = True
                self._http.post(f"{url}/abort_request", json={"rid": request.rid}).raise_for_status()
        except httpx.HTTPError as error:
            logger.warning("Could not migrate requests from the server at %s: %s", url, error)


def retry_streams() -> None:
    """Make slime's streaming rollout, which bypasses the retries of `post`, restart a response whose stream breaks off."""

    @SlimeTargets.generate_streaming.wrapper()
    async def whole(generate: Original, args: Namespace, sample: Sample, sampling_params: dict[str, Any]) -> Any:
        """Keep a dead server from failing the rollout."""
        sample.status = sample.Status.PENDING
        before = {name: copy.copy(value) for name, value in vars(sample).items()}
        for attempt in itertools.count(1):
            try:
                if (await generate(args, sample, dict(sampling_params))).status != sample.Status.PENDING:
                    return sample
                raise httpx.ReadError("the server's stream ended before the response was complete")
            except httpx.HTTPError as error:
                rejected = isinstance(error, httpx.HTTPStatusError) and error.response.is_client_error
                if rejected or attempt == _ATTEMPTS:
                    raise
            vars(sample).update({name: copy.copy(value) for name, value in before.items()})
            await asyncio.sleep(1.0)


def _continuable(sample: Sample, sampling_params: Mapping[str, object]) -> bool:
    """Return whether a request can be migrated: continuing it elsewhere must not change its distribution or its text."""
    unsupported = [
        value for name, value in sampling_params.items() if name not in _CONTINUABLE and value not in (None, [])
    ]
    has_media = any(value is not None for value in (sample.multimodal_inputs or {}).values())
    return bool(sampling_params.get("no_stop_trim")) and not unsupported and not has_media
