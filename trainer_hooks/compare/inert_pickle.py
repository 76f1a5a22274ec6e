"""Read the plain data of a file from `torch.save`, without running its code and in a fraction of its size in memory.

`torch.load(weights_only=True)` rejects the NumPy arrays and the user's own objects that most dumps hold, and takes
minutes and tens of gigabytes for a large rollout. Here nothing that the file names is ever imported or called.
"""

from __future__ import annotations

import io
import pickle
import re
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar

import numpy as np

#: Longer strings are cut. NumPy arrays, such as routed experts, are stored as strings too.
LONGEST_TEXT = 4096
_BUFFER = 1 << 17
#: A run of the opcodes BININT1, BININT2, BININT and BINFLOAT with their arguments.
_NUMBERS = re.compile(rb"(?:K.|M..|J....|G........)*+", re.DOTALL)
_SHORTEST_CHUNK = 64
#: A pickle appends this many items to a list at once.
_BATCH = 1000
_FIXED_SIZE = {
    pickle.BININT1: np.dtype([("opcode", "u1"), ("value", "u1")]),
    pickle.BINFLOAT: np.dtype([("opcode", "u1"), ("value", ">f8")]),
}


class Unread:
    """A placeholder for an object whose unpickling would run code. `origin` is the function or class that the file names."""

    origin = ""

    def __init__(self, *_: object, **__: object) -> None: ...

    def __call__(self, *_: object) -> Unread:
        return self

    def _discard(self, *_: object) -> None: ...

    __setitem__ = append = extend = add = _discard


def load(path: Path) -> Any:
    """Unpickle a `torch.save` file without running its code. All but containers, strings and numbers become `Unread`.

    In a long list of numbers, each run is one NumPy array, so use `np.hstack` on it.

    Raises:
        ValueError: The file is damaged, or `torch.save` did not write it.
    """
    try:
        with zipfile.ZipFile(path) as archive:
            (name,) = [name for name in archive.namelist() if name.endswith("/data.pkl")]
            with archive.open(name) as member:
                return _Unpickler(io.BufferedReader(member, _BUFFER)).load()  # type: ignore[arg-type]
    except OSError:
        raise
    except Exception as error:  # A damaged pickle can raise almost anything.
        raise ValueError(f"it is not a complete file from torch.save ({error!r:.100})") from error


def _with_following_numbers(load_one: Callable[[Any], None]) -> Callable[[_Unpickler], None]:
    def load_run(self: _Unpickler) -> None:
        load_one(self)
        self.load_numbers()

    return load_run


class _Unpickler(pickle._Unpickler):
    """A restricted unpickler. It extends the pure Python one, because only that one's opcodes can be replaced."""

    dispatch: ClassVar[dict[int, Callable[[Any], None]]] = dict(pickle._Unpickler.dispatch)
    stack: list[Any]
    pop_mark: Callable[[], list[Any]]

    def __init__(self, file: io.BufferedReader) -> None:
        super().__init__(file, encoding="utf-8")
        self._file = file

    def find_class(self, module: str, name: str) -> type:
        return type("Unread", (Unread,), {"origin": f"{module}.{name}"})

    def persistent_load(self, _: object) -> Unread:
        return Unread()

    def load_build(self) -> None:
        self.stack.pop()

    def load_frame(self) -> None:
        """Handle pickle's FRAME opcode by skipping the frame's size.

        Frames only help buffering, and the methods below read from the file directly.
        """
        self._file.read(8)

    def load_mark(self) -> None:
        """Handle the MARK opcode. A batch of list items of one size, such as a mask or logprobs, is read as one array."""
        ahead = self._file.peek()
        layout = _FIXED_SIZE.get(ahead[:1])
        if layout is not None:
            size = _BATCH * layout.itemsize
            if ahead[: size + 1 : layout.itemsize] == ahead[:1] * _BATCH + pickle.APPENDS:
                self.stack[-1].append(_compact(np.frombuffer(self._file.read(size + 1), layout, _BATCH)["value"]))
                return
        super().load_mark()  # type: ignore[misc]

    def load_numbers(self) -> None:
        """Unpickle the consecutive numbers that come next with the C unpickler, which is about 30 times as fast."""
        run = _NUMBERS.match(self._file.peek())
        if run and run.end():
            self.stack += pickle.loads(pickle.MARK + self._file.read(run.end()) + pickle.LIST + pickle.STOP)

    def load_appends(self) -> None:
        items = self.pop_mark()
        if len(items) >= _SHORTEST_CHUNK and set(map(type, items)) <= {int, float, bool}:
            items = [_compact(np.array(items))]
        self.stack[-1].extend(items)

    def load_binunicode(self) -> None:
        size = int.from_bytes(self._file.read(4), "little")
        self.stack.append(self._file.read(min(size, LONGEST_TEXT)).decode(errors="ignore"))
        for left in range(size - LONGEST_TEXT, 0, -_BUFFER):
            self._file.read(min(left, _BUFFER))

    dispatch[pickle.NEWOBJ[0]] = dispatch[pickle.REDUCE[0]]  # A nested class is an `Unread`, and not a class.
    dispatch[pickle.BUILD[0]] = load_build
    dispatch[pickle.MARK[0]] = load_mark
    dispatch[pickle.FRAME[0]] = load_frame
    dispatch[pickle.APPENDS[0]] = load_appends
    dispatch[pickle.BINUNICODE[0]] = load_binunicode
    for _code in pickle.BININT1 + pickle.BININT2 + pickle.BININT + pickle.BINFLOAT:
        dispatch[_code] = _with_following_numbers(dispatch[_code])


def _compact(numbers: np.ndarray) -> np.ndarray:
    if numbers.dtype.kind == "f":
        return numbers.astype(np.float32)
    if numbers.min() >= 0:
        return numbers.astype(np.min_scalar_type(numbers.max()))
    return numbers
