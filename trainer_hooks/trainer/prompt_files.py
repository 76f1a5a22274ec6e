"""Read prompt files: JSON Lines, JSON arrays and Parquet, which are detected from the content, and CSV and TSV."""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Iterator, Sequence
from copy import deepcopy
from io import BufferedReader
from pathlib import Path
from typing import Any

from trainer_hooks.trainer.prompt_tables import SUFFIXES, read_table

_SLICE = re.compile(r"(?P<path>.*)@\[(?P<start>-?\d*):(?P<stop>-?\d*)\]")
_JSON = re.compile(rb'\s*(\{\s*["}]|\[\s*[{\]])')
#: The first bytes of .xlsx and .ods files, and of .xls files.
_WORKBOOKS = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")


def split_slice(path: str | Path) -> tuple[str, slice]:
    """Split `FILE@[start:stop]` into the file and the slice of its records (all of them by default)."""
    match = _SLICE.fullmatch(str(path))
    if match is None:
        return str(path), slice(None)
    bounds = (int(text) if text else None for text in (match["start"], match["stop"]))
    return match["path"], slice(*bounds)


def read_records(path: str | Path, option: str, keys: Sequence[str] = ()) -> list[tuple[str, dict[str, Any]]]:
    """Return each record of a file with its location for error messages, such as "--prompt-data FILE, line 3".

    `keys` are the columns that a CSV or TSV file must fill, the prompt's first.

    Raises:
        OSError: The file cannot be read.
        ValueError: The file is damaged, or a record is not an object.
    """
    path, part = split_slice(path)
    try:
        with open(path, "rb") as file:
            records = list(_read(file, f"{option} {path}", keys, may_be_table=path.lower().endswith(SUFFIXES)))
    except OSError as error:
        raise type(error)(f"{option} {path}: {error.strerror}") from error
    for where, record in records:
        if not isinstance(record, dict):
            raise ValueError(f"{where}: a JSON object is needed, got {type(record).__name__}")
    return records[part]


def _read(file: BufferedReader, source: str, keys: Sequence[str], *, may_be_table: bool) -> Iterator[tuple[str, Any]]:
    if file.peek().startswith(codecs.BOM_UTF8):
        file.read(len(codecs.BOM_UTF8))
    if file.peek().startswith(b"PAR1"):
        for number, row in enumerate(_parquet_rows(file, source), 1):
            yield f"{source}, row {number}", row
    elif file.peek().startswith(_WORKBOOKS):
        raise ValueError(f'{source}: a workbook or an archive cannot be read; save the sheet as "CSV UTF-8"')
    elif may_be_table and not _JSON.match(file.peek()):
        yield from read_table(file.read(), source, keys)
    elif file.peek().lstrip().startswith(b"["):
        for number, item in enumerate(_decode(file.read(), source), 1):
            yield f"{source}, item {number}", item
    else:
        for number, line in enumerate(file, 1):
            if line.strip():
                where = f"{source}, line {number}"
                yield where, _decode(line, where)


def _parquet_rows(file: BufferedReader, source: str) -> Iterator[dict[str, Any]]:
    """Yield rows of JSON values, because samples are logged as JSON. Dates and decimals become strings."""
    import pyarrow
    import pyarrow.parquet

    try:
        for batch in pyarrow.parquet.ParquetFile(file).iter_batches(use_threads=False):
            yield from json.loads(json.dumps(batch.to_pylist(maps_as_pydicts="strict"), default=str))
    except (pyarrow.ArrowException, OSError, KeyError) as error:
        raise ValueError(f"{source}: not a readable Parquet file: {error}") from error


def _decode(data: bytes, where: str) -> Any:
    try:
        return deepcopy(json.loads(data.decode("utf-8")))  # Each sample copies it, so fail now if that is impossible.
    except UnicodeDecodeError as error:
        raise ValueError(f"{where}: not UTF-8 text: {error.reason} at byte {error.start}") from error
    except json.JSONDecodeError as error:
        hint = "; the name of a CSV or TSV file must end in .csv or .tsv" if error.pos == 0 else ""
        raise ValueError(f"{where}: not valid JSON: {error}{hint}") from error
    except RecursionError as error:
        raise ValueError(f"{where}: nested too deeply") from error
