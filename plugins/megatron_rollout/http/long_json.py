"""Parse a long JSON text in pieces, because one call of the parser would hold the GIL for over a second.

The text is cut at commas and brackets outside of strings, so that each piece is a run of whole items of one array or
object. A piece is parsed with its container's brackets around it, and `_GAP` in place of the items in other pieces.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from typing import Any

import numpy as np
import orjson

#: Parsing this much takes a few milliseconds.
_WINDOW_BYTES = 128 << 10
#: This is also the limit of orjson.
_MAX_DEPTH = 1024
#: A string that no text contains.
_GAP = uuid.uuid4().hex
_GAP_TEXT = orjson.dumps(_GAP)
#: How each byte changes the depth of nesting.
_STEPS = bytes(1 if byte in b"[{" else 255 if byte in b"]}" else 0 for byte in range(256))


def parse_in_pieces(text: bytes | bytearray, values: list[Any]) -> Iterator[None]:
    """Append the value of `text` to the empty list `values`, and yield between pieces.

    Raises ValueError if the text is not valid JSON.
    """
    unfinished: list[Any] = [values]
    start = 0
    for cuts in _cuts(text):
        for end in cuts:
            container, mark = unfinished[-1], text[end : end + 1]
            child: Any = [] if mark == b"[" else {} if mark == b"{" else None
            _extend(container, text, start, end, child)
            start = end if mark == b"," else end + 1
            if child is not None:
                unfinished.append(child)
            elif mark == (b"" if container is values else b"]" if isinstance(container, list) else b"}"):
                unfinished.pop()
            elif mark != b"," or not container:
                raise ValueError(f"unexpected {'character' if mark else 'end of data'} at byte {end}")
            if len(unfinished) > _MAX_DEPTH + 1:
                raise ValueError(f"it is nested more than {_MAX_DEPTH} levels deep at byte {end}")
        yield
    if len(values) != 1:
        raise ValueError(f"it has {len(values)} values instead of one")


def _extend(container: Any, text: bytes | bytearray, start: int, end: int, child: Any) -> None:
    """Add the items in `text[start:end]` to a list or dict. If the last one's value begins at `end`, it is `child`."""
    is_list = isinstance(container, list)
    earlier = (_GAP_TEXT if is_list else _GAP_TEXT + b":null") if container else b""
    brackets = (b"[", b"]") if is_list else (b"{", b"}")
    later = b"" if child is None else _GAP_TEXT
    try:
        items = orjson.loads(b"".join([brackets[0], earlier, memoryview(text)[start:end], later, brackets[1]]))
    except orjson.JSONDecodeError as error:
        place = start + len(error.doc[: error.pos].encode(errors="replace")) - len(earlier) - 1
        raise ValueError(f"{error.msg} near byte {min(max(place, start), end)}") from None
    if earlier:
        del items[0 if is_list else _GAP]
    if child is not None:  # In a dict it need not be the last item, since a key may repeat.
        items[-1 if is_list else next(key for key, value in items.items() if value == _GAP)] = child
    (container.extend if is_list else container.update)(items)


def _cuts(text: bytes | bytearray) -> Iterator[list[int]]:
    """Yield the places at which to cut, a window of the text at a time, and finally the text's length.

    A window ends at its last comma, if it has one. The places are that comma and the brackets with no partner in the window.
    """
    start, in_string, is_escaped = 0, False, False
    while start < len(text):
        window = text[start : start + _WINDOW_BYTES]
        window = (b"_" + window[1:] if is_escaped else window).replace(b"\\\\", b"__").replace(b'\\"', b"__")
        data = np.frombuffer(window, np.uint8)
        is_outside = np.logical_xor.accumulate(data == ord('"')) == in_string
        is_comma = (data == ord(",")) & is_outside
        if is_comma.any():
            comma = len(data) - 1 - int(is_comma[::-1].argmax())
            size, last, in_string, is_escaped = comma + 1, [start + comma], False, False
        else:
            size, last, in_string, is_escaped = len(data), [], not is_outside[-1], window.endswith(b"\\")
        steps = np.frombuffer(window.translate(_STEPS), np.int8)[:size] * is_outside[:size]
        brackets = np.flatnonzero(steps)
        depths = np.append(0, steps[brackets].cumsum())
        closes_earlier = depths[1:] < np.minimum.accumulate(depths)[:-1]
        stays_open = depths[:-1] < np.minimum.accumulate(depths[::-1])[::-1][1:]
        yield (start + brackets[closes_earlier | stays_open]).tolist() + last
        start += size
    yield [len(text)]
