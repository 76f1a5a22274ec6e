"""Encode long JSON replies in small pieces, with pauses in which the step loop gets the GIL.

A response of 32k tokens with routed experts is 66 MB of JSON. Handlers therefore put `Rows` and `Base64` into their
replies in place of lists and strings. These objects are formatted only while the reply is sent, and only once.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from array import array
from collections.abc import AsyncGenerator, Buffer, Callable, Iterable, Iterator
from itertools import batched, islice
from typing import Any, Self

import orjson
import pybase64
from starlette.requests import ClientDisconnect
from starlette.responses import Response, StreamingResponse
from starlette.types import Message, Receive, Scope, Send

logger = logging.getLogger(__name__)

#: The time slice: all replies together are encoded for this long, and then pause for as long. The step loop needs the
#: GIL again after each call into torch, and without the pauses it would wait 5 ms each time.
_SLICE_S = 1e-3
#: Encoding a piece of these sizes takes a fraction of a time slice.
_ROWS_BYTES, _BINARY_BYTES = 8 << 10, 192 << 10
#: Smaller pieces are sent together.
_CHUNK_BYTES = 64 << 10
#: A reply up to this size is sent whole, with a Content-Length.
_WHOLE_BYTES = 1 << 20
#: Marks where a `Rows` or `Base64` is inserted later. Valid JSON never contains this byte.
_GAP = b"\0"


class Rows:
    """A JSON array whose items are generated only while the reply is sent. They may contain `Rows` and `Base64`."""

    def __init__(self, rows: Iterable[Any]) -> None:
        self._rows = iter(rows)

    def pieces(self) -> Iterator[bytes]:
        yield b"["
        yield from self._items()
        yield b"]"

    def _items(self, separator: bytes = b"") -> Iterator[bytes]:
        count = 1
        while batch := list(islice(self._rows, count)):
            text, postponed = _with_gaps(batch)
            yield from _filled(separator + text[1:-1], postponed)
            count = max(1, min(16 * count, count * _ROWS_BYTES // len(text)))
            separator = b","


class GrowingRows(Rows):
    """A JSON array that each event of a stream repeats. It keeps its text, so that each item is encoded once."""

    def __init__(self) -> None:
        super().__init__(())
        self._length = 0
        self._text = bytearray()

    def grow(self, length: int, rows_from: Callable[[int], Iterable[Any]]) -> Self:
        """Extend the array to `length` items for the next event. `rows_from(start)` returns those from `start` on."""
        self._rows, self._length = iter(rows_from(self._length)), length
        return self

    def _items(self, separator: bytes = b"") -> Iterator[bytes]:
        yield from sliced(bytes(self._text))
        for piece in super()._items(b"," if self._text else b""):
            self._text += piece
            yield piece


class Base64:
    """A JSON string with the base64 of the concatenated `parts`, which is encoded only while the reply is sent.

    Each part is encoded in a separate step, so combine small parts with `joined` first.
    """

    def __init__(self, parts: Iterable[Buffer]) -> None:
        self._parts = parts

    def pieces(self) -> Iterator[bytes]:
        yield b'"'
        carried = b""
        for part in self._parts:
            for piece in sliced(memoryview(part).cast("B")):
                data = memoryview(carried + piece) if carried else piece
                whole = len(data) - len(data) % 3  # Only the last piece may end in padding.
                carried = bytes(data[whole:])
                yield pybase64.b64encode(data[:whole])
        yield pybase64.b64encode(carried) + b'"'


def sliced[B: (bytes, memoryview)](data: B, start: int = 0) -> Iterator[B]:
    """Yield `data[start:]` in slices that are small enough for `Base64` to encode one at a time."""
    return (data[at : at + _BINARY_BYTES] for at in range(start, len(data), _BINARY_BYTES))


def joined(rows: Iterable[bytes]) -> Iterator[bytes]:
    """Concatenate per-token byte strings in batches, which `Base64` encodes one at a time."""
    return map(b"".join, batched(rows, 256))


def packed(typecode: str, values: Iterable[float]) -> Iterator[bytes]:
    """Convert numbers to binary with an `array` type code, in batches that `Base64` encodes one at a time."""
    return (array(typecode, batch).tobytes() for batch in batched(values, 2048))


def json_pieces(content: Any) -> Iterator[bytes]:
    yield from _filled(*_with_gaps(content))


def _with_gaps(content: Any) -> tuple[bytes, list[Rows | Base64]]:
    postponed: list[Rows | Base64] = []

    def postpone(value: Any) -> orjson.Fragment:
        if not isinstance(value, Rows | Base64):
            raise TypeError
        postponed.append(value)
        return orjson.Fragment(_GAP)

    return orjson.dumps(content, default=postpone), postponed


def _filled(text: bytes, postponed: list[Rows | Base64]) -> Iterator[bytes]:
    first, *rest = text.split(_GAP)
    yield first
    for value, after in zip(postponed, rest, strict=True):
        yield from value.pieces()
        yield after


class Pacer:
    """Throttles the encoding of one event loop's replies, so that it starves neither the step loop nor other calls.

    After each time slice, encoding yields to the event loop. It also sleeps if `is_stepping()` says the engine is busy.
    """

    def __init__(self, is_stepping: Callable[[], bool] = lambda: False) -> None:
        self._is_stepping = is_stepping
        self._spent_s = 0.0
        self._turn = asyncio.Lock()

    async def paced[T](self, items: Iterable[T]) -> AsyncGenerator[T]:
        """Yield the items, pausing after each time slice. Both producing and consuming an item count toward the slice."""
        remaining = iter(items)
        while True:
            if self._spent_s >= _SLICE_S:
                async with self._turn:
                    if self._spent_s >= _SLICE_S:  # The call before this one may have left some of its slice.
                        await asyncio.sleep(_SLICE_S if self._is_stepping() else 0)
                        self._spent_s = 0.0
            started = time.perf_counter()
            try:
                item = next(remaining)
            except StopIteration:
                return
            yield item
            self._spent_s += time.perf_counter() - started

    async def chunks(self, pieces: Iterable[bytes]) -> AsyncGenerator[bytes]:
        """Join small pieces into chunks that are large enough to be worth a system call."""
        pending: list[bytes] = []
        size = 0
        async for piece in self.paced(pieces):
            pending.append(piece)
            size += len(piece)
            if size >= _CHUNK_BYTES:
                yield b"".join(pending)
                pending.clear()
                size = 0
        if pending:
            yield b"".join(pending)

    async def reply(self, content: Any, send_timeout_s: float) -> Response:
        """Return `content` as a JSON response. A long one is encoded as fast as its client reads it."""
        chunks = self.chunks(json_pieces(content))
        head = bytearray()

        async def head_and_rest() -> AsyncGenerator[bytes]:
            yield bytes(head)
            head.clear()
            async for chunk in chunks:
                yield chunk

        async for chunk in chunks:
            head += chunk
            if len(head) > _WHOLE_BYTES:
                return TimedStream(head_and_rest(), chunks, send_timeout_s, media_type="application/json")
        return Response(bytes(head), media_type="application/json")


class TimedStream(StreamingResponse):
    """A streaming response that stops when the client disconnects or has not read for `timeout_s`.

    `source` is the generator from which `chunks` are made. It is always closed at the end.
    """

    def __init__(
        self, chunks: AsyncGenerator[bytes], source: AsyncGenerator[Any], timeout_s: float, **options: Any
    ) -> None:
        super().__init__(chunks, **options)
        self._source = source
        self._timeout_s = timeout_s

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def wait_for_disconnect() -> None:
            while (await receive())["type"] != "http.disconnect":
                pass

        async def send_in_time(message: Message) -> None:
            if disconnect.done():  # uvicorn would silently drop the rest, which can take minutes to encode.
                raise ClientDisconnect
            async with asyncio.timeout(self._timeout_s):
                await send(message)

        disconnect = asyncio.create_task(wait_for_disconnect())
        async with contextlib.aclosing(self._source):
            try:
                await self.stream_response(send_in_time)
            except ClientDisconnect:
                pass
            except TimeoutError:  # uvicorn closes the connection of an incomplete response.
                logger.warning("closed a stream whose client had not read for %g s", self._timeout_s)
            finally:
                disconnect.cancel()
