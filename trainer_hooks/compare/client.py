"""Replay episodes on a server or router with SGLang's /generate, as slime does: one request per turn, with logprobs.

Every server generates exactly the recorded number of tokens in each turn. Unless the sampling has `ignore_eos`, an answer
may end after k tokens. The server then continues the first k tokens of the recorded one, which is known to go on. That
costs a prefill of those k tokens.
"""

from __future__ import annotations

import asyncio
import contextlib
import resource
import time
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import aiohttp
import numpy as np
import orjson

from trainer_hooks.compare.episode import Episode, Turn

#: How many replies are read at once. The others wait in the kernel's buffers.
_READERS = 16
#: How many requests are being sent at once. Any number of them may wait for their replies.
_WRITERS = 256
_READ_BUFFER = 1 << 14
#: Seconds for which an idle connection is reused. SGLang closes it after 5.
_KEEPALIVE_S = 2.0
#: SGLang takes no prompt that reaches into the last tokens of its context, although a recorded answer may fill them.
CONTEXT_MARGIN = 7
#: A router with the policy `consistent_hashing` or `manual` sends requests with the same key to the same server.
_ROUTING_KEY = "X-SMG-Routing-Key"


class ServerError(RuntimeError):
    """A server has died, rejected a request or given an incomplete answer."""


class _BadRequest(ServerError):
    """A server has answered with status 400."""


@dataclass
class Replay:
    """The measurements of one replayed rollout. They are updated while it runs.

    Attributes:
        prompt_tokens, cached_tokens: Token counts by turn number. Only each turn's first request counts.
        continuations: The further requests for answers that ended before the recorded length.
        continuation_tokens: The tokens that those prefilled.
        answered: The first episodes, with the server's own answers and logprobs.
        has_drafts: Whether a reply has reported speculative decoding.
        is_over: If set, the episodes send no further requests.
    """

    seconds: float = 0.0
    tokens: int = 0
    finished: int = 0
    prompt_tokens: Counter[int] = field(default_factory=Counter)
    cached_tokens: Counter[int] = field(default_factory=Counter)
    continuations: int = 0
    continuation_tokens: int = 0
    answered: dict[int, Episode] = field(default_factory=dict)
    has_drafts: bool = False
    is_over: bool = False


class Client:
    """The connections to one server or router. Create it in an event loop, and use it with `async with`.

    Args:
        routed_experts: Whether to request each token's routed experts, as routing replay does.
        seeded: Whether each sample has a seed, as with deterministic inference.
    """

    def __init__(self, url: str, *, api_key: str = "", routed_experts: bool = False, seeded: bool = False) -> None:
        _allow_many_connections()
        self._url = url.rstrip("/")
        self._routed_experts = routed_experts
        self._seeded = seeded
        self._readers = asyncio.Semaphore(_READERS)
        self._writers = asyncio.Semaphore(_WRITERS)
        self._http = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, keepalive_timeout=_KEEPALIVE_S),
            headers={"Authorization": f"Bearer {api_key}"} if api_key else {},
            timeout=aiohttp.ClientTimeout(),  # The callers set their own timeouts.
            read_bufsize=_READ_BUFFER,
        )

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._http.close()

    async def call(self, route: str, body: Mapping[str, Any] | None = None, key: str = "") -> bytes:
        """Send `body` as JSON, or else a GET, and return the reply. Raises ServerError unless its status is 200."""
        try:
            async with await self._send(self._url + route, body, key) as response, self._readers:
                reply = await response.read()
        except (aiohttp.ClientError, OSError) as error:
            raise ServerError(f"the server does not answer {route} ({str(error) or type(error).__name__})") from error
        if response.status != 200:
            text = " ".join(reply.decode(errors="replace").split())
            kind = _BadRequest if response.status == 400 else ServerError
            raise kind(f"the server has answered {route} with HTTP {response.status}: {text[:300]}")
        return reply

    async def _send(self, url: str, body: Mapping[str, Any] | None, key: str) -> aiohttp.ClientResponse:
        """Return the response once its headers have arrived. The body's JSON exists only until it has been sent."""
        if body is None:
            return await self._http.get(url, allow_redirects=False)
        async with contextlib.AsyncExitStack() as turn:
            await turn.enter_async_context(self._writers)
            unsent = [orjson.dumps(body, option=orjson.OPT_SERIALIZE_NUMPY)]
            headers = {"Content-Type": "application/json", "Content-Length": str(len(unsent[0]))}
            if key:
                headers[_ROUTING_KEY] = key

            async def pieces() -> AsyncIterator[bytes]:
                yield unsent.pop()
                await turn.aclose()

            return await self._http.post(url, data=pieces(), headers=headers, allow_redirects=False)

    async def answers(self, route: str) -> bool:
        """Return whether a GET succeeds."""
        try:
            await self.call(route)
        except ServerError:
            return False
        return True

    async def generate(
        self, input_ids: np.ndarray, sampling: Mapping[str, Any], key: str = "", **fields: Any
    ) -> dict[str, Any]:
        """Send one request for logprobs, with the routing key `key`, and return its `meta_info`."""
        body = {"input_ids": input_ids, "sampling_params": sampling, "return_logprob": True, **fields}
        reply = await self.call("/generate", body, key)
        try:
            return dict(orjson.loads(reply)["meta_info"])
        except (ValueError, KeyError, TypeError) as error:
            raise ServerError(
                "the server's reply to /generate has no `meta_info`, so it is not SGLang's API"
            ) from error

    async def replay(
        self,
        episodes: Sequence[Episode],
        sampling: Mapping[str, Any],
        *,
        concurrency: int | None = None,
        keep: int = 0,
        into: Replay | None = None,
        surplus: Sequence[Episode] = (),
    ) -> Replay:
        """Send the requests of all episodes, at most `concurrency` episodes at once, and return the measurements.

        Args:
            keep: How many episodes to return with the server's answers.
            into: Receives the measurements, so that the caller can follow the progress.
            surplus: Further episodes, which queue behind the others and are not measured. When `episodes` have
                finished, the clock stops, and the requests in flight are awaited so that the servers are idle again.
        """
        replay, uncounted = into or Replay(), Replay()
        running = asyncio.Semaphore(concurrency or len(episodes) + len(surplus))

        async def play(number: int, episode: Episode, figures: Replay) -> None:
            params = {**sampling, "sampling_seed": number} if self._seeded else sampling
            async with running:
                answered = await self._play(episode, params, figures, with_logprobs=number < keep)
            figures.finished += 1
            if number < keep:
                figures.answered[number] = answered
            if figures is replay and replay.finished == len(episodes):
                replay.seconds = time.perf_counter() - began
                uncounted.is_over = True

        began = time.perf_counter()
        try:
            async with asyncio.TaskGroup() as tasks:
                for number, episode in enumerate([*episodes, *surplus]):
                    tasks.create_task(play(number, episode, replay if number < len(episodes) else uncounted))
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        return replay

    async def _play(
        self, episode: Episode, sampling: Mapping[str, Any], replay: Replay, with_logprobs: bool
    ) -> Episode:
        """Generate an episode's turns in order, and return a copy of the episode with the server's answers.

        Each recorded answer is overwritten, so that the next turn continues from the server's own tokens.
        """
        logprobs = np.full(len(episode.tokens), np.nan, np.float32) if with_logprobs else None
        replayed = replace(episode, tokens=episode.tokens.copy(), logprobs=logprobs)
        key = uuid.uuid4().hex
        for number, (first, end) in enumerate(episode.turns):
            start = first
            while start < end and not replay.is_over:
                try:
                    meta = await self._answer(replayed, Turn(start, end), sampling, key)
                except _BadRequest:
                    if len(replayed.tokens) - start >= CONTEXT_MARGIN:
                        raise
                    return replayed  # The context has no room for a further request, which would add only a few tokens.
                generated, cached = len(meta["output_token_logprobs"]), meta.get("cached_tokens") or 0
                replay.tokens += generated
                replay.has_drafts |= bool(meta.get("spec_verify_ct"))
                if start == first:
                    replay.prompt_tokens[number] += start
                    replay.cached_tokens[number] += cached
                else:
                    replay.continuations += 1
                    replay.continuation_tokens += start - cached
                start += generated
        return replayed

    async def _answer(self, episode: Episode, turn: Turn, sampling: Mapping[str, Any], key: str) -> dict[str, Any]:
        """Request the tokens of one turn, and return the reply's `meta_info`.

        The answer is written into `episode` only if it has the turn's full length.
        """
        start, end = turn
        fields = {"return_routed_experts": True} if self._routed_experts else {}
        meta = await self.generate(episode.tokens[:start], {**sampling, "max_new_tokens": end - start}, key, **fields)
        entries = meta.get("output_token_logprobs") or ()
        reason = meta.get("finish_reason")
        if not 0 < len(entries) <= end - start or (isinstance(reason, dict) and reason.get("type") == "abort"):
            raise ServerError(
                f"the server has returned {len(entries)} of {end - start} tokens, with the finish reason {reason}"
            )
        if self._routed_experts and not meta.get("routed_experts"):
            raise ServerError("the reply has no routed experts; start the server with --enable-return-routed-experts")
        if len(entries) == end - start:
            episode.tokens[start:end] = [entry[1] for entry in entries]
            if episode.logprobs is not None:
                episode.logprobs[start:end] = [entry[0] for entry in entries]
                if np.isnan(episode.logprobs[start:end]).any():  # The scoring would skip these tokens.
                    raise ServerError("the server has generated tokens whose logprobs are not numbers")
        return meta


def _allow_many_connections() -> None:
    """Raise the limit on open files, which is often 1,024, to its maximum. The servers that we start inherit it."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
