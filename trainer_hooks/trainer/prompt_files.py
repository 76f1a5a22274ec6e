"""Read prompt files: JSON Lines, JSON arrays and Parquet, which are detected from the content, and CSV and TSV.

Any of them may be compressed with gzip. The records of every format go through the same checks.
"""

from __future__ import annotations

import codecs
import glob
import gzip
import json
import re
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from copy import deepcopy
from dataclasses import dataclass
from io import BufferedReader, BytesIO
from itertools import islice
from pathlib import Path
from typing import Any

from trainer_hooks.trainer.prompt_tables import SUFFIXES, read_table, respelled
from trainer_hooks.trainer.prompt_values import column_of, conversation, is_empty, nested_values

_SLICE = re.compile(r"(?P<path>.*)@\[(?P<start>-?\d*):(?P<stop>-?\d*)\]")
_IN_FOLDER = re.compile(r"[^._].*\.(jsonl?|parquet|csv|tsv)(\.gz)?", re.IGNORECASE)
FOLDER_RULE = "a folder stands for its own .jsonl, .json, .parquet, .csv and .tsv files; a quoted glob reads any others"
_JSON = re.compile(rb'\s*(\{\s*["}]|\[\s*[{\]])')
#: Files that were joined keep their byte order marks, and DOS ends a file with Ctrl-Z.
_VALUE_START = re.compile(r"[^\s\ufeff\x1a]")
_DECODER = json.JSONDecoder()
#: Files that cannot be read, by their first bytes.
_OTHER_FILES = {
    (b"PK\x03\x04", b"\xd0\xcf\x11\xe0"): 'a workbook or an archive cannot be read; save the sheet as "CSV UTF-8"',
    (b"\x28\xb5\x2f\xfd", b"BZh91AY", b"\xfd7zXZ"): "it is compressed with zstd, bzip2 or xz; unpack it, or use gzip",
    (b"ARROW1", b"\xff\xff\xff\xff"): "an Arrow file cannot be read; save the table as Parquet",
    (b"version https://git-lfs",): "this is a Git LFS pointer, and not the data; run `git lfs pull`",
}


@dataclass
class _Request:
    """The arguments of `read_records`. `source` names the option and the file."""

    source: str
    part: slice
    keys: Sequence[str]
    optional: Sequence[str]
    further: bool
    legacy: bool


def split_slice(path: str | Path) -> tuple[str, slice]:
    """Split `FILE@[start:stop]` into the file and the slice of its records (all of them by default)."""
    match = _SLICE.fullmatch(str(path))
    if match is None:
        return str(path), slice(None)
    bounds = (int(text) if text else None for text in (match["start"], match["stop"]))
    return match["path"], slice(*bounds)


def files_of(path: str | Path) -> list[str]:
    """List the files that a file name, a folder or a glob selects, sorted. A folder's subfolders are not searched."""
    name = split_slice(path)[0]
    if name and Path(name).is_dir():
        candidates = [str(file) for file in Path(name).iterdir() if _IN_FOLDER.fullmatch(file.name)]
    else:
        candidates = [name] if Path(name).exists() else glob.glob(name, recursive=True)
    return sorted(file for file in candidates if Path(file).is_file())


def skipped_in(path: str | Path) -> list[str]:
    """List the files and subfolders of a folder that `files_of` leaves out, except for hidden ones."""
    name = split_slice(path)[0]
    if not (name and Path(name).is_dir()):
        return []
    read = set(files_of(path))
    skipped = (file for file in Path(name).iterdir() if str(file) not in read and not file.name.startswith("."))
    return sorted(f"{file}/" if file.is_dir() else str(file) for file in skipped)


def read_records(
    path: str | Path,
    option: str,
    keys: Sequence[str] = (),
    *,
    optional: Sequence[str] = (),
    further: bool = True,
    legacy: bool = False,
    counts: Counter[str] | None = None,
) -> list[tuple[str, dict[str, Any]]]:
    """Return each record of `files_of(path)` with its location for errors, such as "--prompt-data FILE, line 3".

    Args:
        keys: The columns that must not be empty, the prompt's first. They match in any case, as do the `optional` ones.
            A key such as "a.b" is a column of that name, or else the field "b" of the column "a", and "a.0" is
            the first item of a list.
        further: Whether the other columns are needed too. If not, they may be missing from the records.
        legacy: Whether to skip the checks and corrections that release 31bfec3 lacked, so its runs keep their prompts.
        counts: Receives the number of records from each file, in their order.

    Raises:
        OSError: The file cannot be read.
        ValueError: The file is damaged or ambiguous, or a record is not an object or has an empty value.
    """
    name, part = split_slice(path)
    files = files_of(path) or [name]
    request = _Request(option, part if len(files) == 1 else slice(None), keys, optional, further, legacy)

    def joined() -> Iterator[tuple[str, str, object]]:
        for name in files:
            request.source = f"{option} {name}"
            may_be_table = name.lower().removesuffix(".gz").endswith(SUFFIXES)
            with open(name, "rb") as file:
                yield from ((name, where, record) for where, record in _read(file, request, may_be_table=may_be_table))

    counts = Counter() if counts is None else counts
    counts.update(dict.fromkeys(files, 0))
    records = []
    try:
        for name, where, record in joined() if len(files) == 1 else _sliced(joined(), part):
            records.append((where, _checked(record, where, request)))
            counts[name] += 1
        return records
    except (gzip.BadGzipFile, EOFError, zlib.error) as error:
        raise ValueError(f"{request.source}: the gzip file is damaged or incomplete: {error}") from error
    except OSError as error:
        raise type(error)(f"{request.source}: {error.strerror}") from error
    except MemoryError as error:
        raise ValueError(f"{request.source}: out of memory; read fewer rows (FILE@[0:100]) or columns") from error


def _checked(record: object, where: str, request: _Request) -> dict[str, Any]:
    if not isinstance(record, dict):
        raise ValueError(f"{where}: a JSON object is needed, got {type(record).__name__}")
    if request.legacy:
        return record
    wanted = [*request.keys, *request.optional]
    names = respelled(list(record), [*map(column_of, wanted), *wanted])
    if twice := [name for name in wanted if names.count(name) > 1]:
        raise ValueError(f"{where}: two columns are called {twice[0]!r}; rename one")
    named = dict(zip(names, record.values(), strict=True))
    named = nested_values(named, wanted) | named
    for key in filter(named.__contains__, request.keys):
        if is_empty(named[key]):
            raise ValueError(f"{where}: the column {key!r} is empty; fill it, or remove the row")
        if key == request.keys[0]:
            named[key] = conversation(named[key], where)
    return named


def _read(file: BufferedReader, request: _Request, *, may_be_table: bool) -> Iterable[tuple[str, object]]:
    source = request.source
    if file.peek().startswith(b"\x1f\x8b"):
        file = BufferedReader(gzip.GzipFile(fileobj=file))
    if file.peek().startswith(b"PAR1"):
        return _parquet_rows(file, request)
    for starts, problem in _OTHER_FILES.items():
        if file.peek().startswith(starts):
            raise ValueError(f"{source}: {problem}")
    file = _as_utf8(file, source)
    if may_be_table and not _JSON.match(file.peek()):
        return _sliced(read_table(file.read(), source, request.keys, legacy=request.legacy), request.part)
    if re.match(rb"\s*(\[|\{\s*\n)", file.peek()):
        items = enumerate(_decode(file.read(), source, flatten=True), 1)
        return _sliced(((f"{source}, item {number}", item) for number, item in items), request.part)
    lines = ((f"{source}, line {number}", line) for number, line in enumerate(file, 1) if line.strip())
    return ((where, record) for where, line in _sliced(lines, request.part) for record in _decode(line, where))


def _sliced[T](items: Iterable[T], part: slice) -> Iterable[T]:
    """Apply a slice lazily, so that items after its end are not read. A negative bound requires reading all items."""
    if min(part.start or 0, part.stop or 0) < 0:
        return list(items)[part]
    return islice(items, part.start, part.stop)


def _as_utf8(file: BufferedReader, source: str) -> BufferedReader:
    """Skip a byte order mark, and convert UTF-16 and UTF-32."""
    encoding = json.detect_encoding(file.peek()[:4])
    if encoding == "utf-8-sig":
        file.read(len(codecs.BOM_UTF8))
    if encoding.startswith("utf-8"):
        return file
    try:
        return BufferedReader(BytesIO(file.read().decode(encoding).encode()))
    except UnicodeDecodeError as error:
        raise ValueError(f"{source}: not {encoding.upper()} text: {error.reason} at byte {error.start}") from error


def _parquet_rows(file: BufferedReader, request: _Request) -> Iterator[tuple[str, object]]:
    """Yield rows of JSON values, because samples are logged as JSON. Dates and decimals become strings."""
    import pyarrow
    import pyarrow.parquet

    try:
        table = pyarrow.parquet.ParquetFile(file, buffer_size=1 << 20, pre_buffer=False)
        wanted = range(table.metadata.num_rows)[request.part]
        columns = _parquet_columns({field.name: str(field.type) for field in table.schema_arrow}, request)
        end = 0
        for group in range(table.num_row_groups):
            first = end
            end += table.metadata.row_group(group).num_rows
            if end <= wanted.start:
                continue
            for batch in table.iter_batches(128, [group], columns, use_threads=False):
                if first >= wanted.stop:
                    return
                start = max(first, wanted.start)
                rows = batch[start - first : wanted.stop - first].to_pylist(maps_as_pydicts="strict")
                for number, row in enumerate(json.loads(json.dumps(rows, default=str)), start + 1):
                    yield f"{request.source}, row {number}", row
                first += len(batch)
    except MemoryError:
        raise
    except (pyarrow.ArrowException, OSError, KeyError) as error:
        raise ValueError(f"{request.source}: not a readable Parquet file: {error}") from error


def _parquet_columns(types: dict[str, str], request: _Request) -> list[str] | None:
    """Return the Parquet columns to read, or None for all. Binary columns and pandas' index are read only if named."""
    named = {name.casefold() for key in (*request.keys, *request.optional) for name in (key, column_of(key))}
    present = set(map(str.casefold, types))
    if not request.keys or not all({key, column_of(key)} & present for key in map(str.casefold, request.keys)):
        return None  # The error will list the columns that there are.
    further = {name for name, kind in types.items() if "binary" not in kind and not name.startswith("__index_level_")}
    return [name for name in types if name.casefold() in named or (request.further and name in further)]


def _decode(data: bytes, where: str, *, flatten: bool = False) -> list[object]:
    """Return the JSON values that follow each other in `data`. With `flatten`, arrays are replaced by their items."""
    values: list[object] = []
    try:
        text = data.decode("utf-8")
        end = 0
        while start := _VALUE_START.search(text, end):
            value, end = _DECODER.raw_decode(text, start.start())
            values += value if flatten and isinstance(value, list) else [value]
        return deepcopy(values)  # Each sample copies its record, so fail now if that is impossible.
    except UnicodeDecodeError as error:
        raise ValueError(f"{where}: not UTF-8 text: {error.reason} at byte {error.start}") from error
    except ValueError as error:
        is_table = not flatten and not data.lstrip().startswith(b"{")
        hint = "; the name of a CSV or TSV file must end in .csv or .tsv" if is_table else ""
        raise ValueError(f"{where}: not valid JSON: {error}{hint}") from error
    except RecursionError as error:
        raise ValueError(f"{where}: nested too deeply") from error
