"""Read the records of prompt files: JSON Lines, JSON arrays, Parquet, CSV and TSV, each of which may be gzipped."""

import csv
import glob
import gzip
import json
import re
import zlib
from collections.abc import Iterable, Iterator
from copy import deepcopy
from io import BufferedReader, StringIO, TextIOWrapper
from itertools import islice
from pathlib import Path

from trainer_hooks.migrations.built_in import legacy_conversation
from trainer_hooks.trainer.prompt_values import Columns, respelled

_IN_FOLDER = re.compile(r"[^._].*\.(jsonl?|parquet|csv|tsv)(\.gz)?", re.IGNORECASE)
FOLDER_RULE = "a folder stands for its own .jsonl, .json, .parquet, .csv and .tsv files; a quoted glob reads any others"
_DELIMITERS = "\0,;\t|"  # No text contains the first, so the rows of a single column are read whole.


def split_slice(path: str | Path) -> tuple[str, slice]:
    """Split `FILE@[start:stop]` into the file and the slice of its records (all of them by default)."""
    match = re.fullmatch(r"(.*)@\[(-?\d*):(-?\d*)\]", str(path))
    name, *bounds = match.groups() if match else (str(path), "", "")
    return name, slice(*(int(bound) if bound else None for bound in bounds))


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
    name, read = split_slice(path)[0], set(files_of(path))
    skipped = [file for file in Path(name).glob("[!.]*") if name and str(file) not in read]
    return sorted(f"{file}/" if file.is_dir() else str(file) for file in skipped)


def read_records(path: str | Path, option: str, columns: Columns) -> list[tuple[str, str, dict[str, object]]]:
    """Return the file, the location (such as "--prompt-data FILE, line 3") and the values of each record in `path`.

    Raises OSError if a file cannot be read, and ValueError if it is damaged or ambiguous, or has an invalid record.
    """
    name, part = split_slice(path)
    files = files_of(path) or [name]
    # A single file takes the slice itself, and so need not parse the records before it.
    of_file, of_all = (part, slice(None)) if len(files) == 1 else (slice(None), part)
    records = ((file, *record) for file in files for record in _read(file, f"{option} {file}", columns, of_file))
    return [(file, where, columns.checked(record, where)) for file, where, record in _sliced(records, of_all)]


def _sliced[T](items: Iterable[T], part: slice) -> Iterable[T]:
    """Apply a slice lazily, so that items after its end are not read. A negative bound requires reading all items."""
    if min(part.start or 0, part.stop or 0) < 0:
        return list(items)[part]
    return islice(items, part.start, part.stop)


def _read(name: str, source: str, columns: Columns, part: slice) -> Iterator[tuple[str, object]]:
    try:
        with open(name, "rb") as raw:
            file = BufferedReader(gzip.GzipFile(fileobj=raw)) if raw.peek().startswith(b"\x1f\x8b") else raw
            read = _parquet_records if file.peek().startswith(b"PAR1") else _text_records
            yield from read(file, source, columns, part)  # type: ignore[arg-type]
    except UnicodeDecodeError as error:
        raise ValueError(
            f"{source}: not {error.encoding.upper()} text at {error.object[error.start :][:20]!r}; save it as UTF-8 "
            '("CSV UTF-8" in a spreadsheet). Workbooks, Arrow files and archives other than gzip cannot be read'
        ) from error
    except (gzip.BadGzipFile, EOFError, zlib.error) as error:
        raise ValueError(f"{source}: the gzip file is damaged or incomplete: {error}") from error
    except OSError as error:
        raise type(error)(f"{source}: {error.strerror or error}") from error
    except MemoryError as error:
        raise ValueError(f"{source}: out of memory; read fewer rows (FILE@[0:100]) or columns") from error


def _text_records(file: BufferedReader, source: str, columns: Columns, part: slice) -> Iterable[tuple[str, object]]:
    """Decode a file as UTF-8, unless it begins as UTF-16 or UTF-32 does, and parse it as a table or as JSON."""
    text = TextIOWrapper(file, encoding=json.detect_encoding(file.peek()[:4]), newline="")
    start = text.read(4096)
    text.seek(0)
    if re.search(r"(?i)\.(csv|tsv|tab|txt)(\.gz)?$", source) and not re.match(r'\s*(\{\s*["}]|\[\s*[{\]]|$)', start):
        return _sliced(_table_records(text.read(), source, columns), part)
    if re.match(r"\s*(\[|\{\s*[\r\n])", start):
        values = _json_values(text.read(), source)
        items = [item for value in values for item in (value if isinstance(value, list) else [value])]
        return [(f"{source}, item {number}", item) for number, item in enumerate(items, 1)][part]
    lines = ((f"{source}, line {number}", line) for number, line in enumerate(text, 1) if line.strip())
    return ((where, value) for where, line in _sliced(lines, part) for value in _json_values(line, where))


def _json_values(text: str, where: str) -> list[object]:
    """Parse consecutive JSON values. Files that were joined keep their byte order marks, and DOS appends a Ctrl-Z."""
    values, end = [], 0
    try:
        while start := re.compile(r"[^\s\ufeff\x1a]").search(text, end):
            value, end = json.JSONDecoder().raw_decode(text, start.start())
            values.append(deepcopy(value))  # Each sample copies its record, so fail now if that is impossible.
    except (ValueError, RecursionError) as error:
        hint = "" if re.match(r"\s*[{\[]", text) else f" in {text!r:.60}; a table's name must end in .csv or .tsv"
        raise ValueError(f"{where}: not valid JSON: {error}{hint}") from error
    return values


def _table_records(text: str, source: str, columns: Columns) -> Iterator[tuple[str, dict[str, object]]]:
    """Yield the rows of a CSV or TSV file. Cells stay text, so a label such as 007 is kept."""
    csv.field_size_limit(2**31 - 1)
    # If no line ends in a bare LF, the line breaks within the cells may have been converted with the others.
    newline = "" if re.search(r"(?<!\r)\n", text) and not columns.legacy else None
    lines = StringIO(text.removesuffix("\x1a"), newline=newline).readlines()
    start, delimiter, names = _header(lines, source, columns)
    for name in columns.to_read(dict.fromkeys(filter(None, names), "string")):
        if names.count(name) > 1:
            raise ValueError(f"{source}, line {start + 1}: two columns are called {name!r}; rename one")
    is_plain = delimiter == "\t" and _has_plain_quotes(lines[start:], source, legacy=columns.legacy)
    quoting = csv.QUOTE_NONE if is_plain else csv.QUOTE_MINIMAL
    is_padded = f"{delimiter} " in lines[start]
    rows = csv.reader(lines[start + 1 :], delimiter=delimiter, skipinitialspace=is_padded, quoting=quoting, strict=True)  # type: ignore[arg-type]
    where = f"{source}, line {start + 2}"
    try:
        for cells in rows:
            if "".join(cells[len(names) :]).strip():
                raise ValueError(f"{where}: more cells than the {len(names)} columns; quote values with {delimiter!r}")
            if "".join(cells).strip() and _names(cells, columns) != names:  # Joined files repeat their header.
                cells += [""] * (len(names) - len(cells))
                record: dict[str, object] = {name: cell for name, cell in zip(names, cells, strict=False) if name}
                if columns.legacy and (key := columns.required[0]) in record:
                    record[key] = legacy_conversation(str(record[key]))
                yield where, record
            where = f"{source}, line {start + 2 + rows.line_num}"
    except csv.Error as error:
        raise ValueError(f'{where}: a quoted value does not end with its cell; within it, write " as ""') from error


def _header(lines: list[str], source: str, columns: Columns) -> tuple[int, str, list[str]]:
    """Return the index, the delimiter and the names of the first line that names the required columns."""
    for index, line in enumerate(lines[:50]):
        for delimiter in _DELIMITERS:
            names = _names(next(csv.reader([line], delimiter=delimiter, skipinitialspace=True), []), columns)
            if columns.are_among(names):
                return index, delimiter, names
    raise ValueError(
        f"{source}: no header row names the columns {list(columns.required)} (--input-key, --label-key), separated by "
        f"commas, semicolons, tabs or |; the file begins with {''.join(lines[:3])!r:.200}"
    )


def _names(cells: list[str], columns: Columns) -> list[str]:
    names = [cell.strip().lstrip("\ufeff") for cell in cells]
    while names and not names[-1]:
        names.pop()
    return respelled(names, columns.required)


def _has_plain_quotes(lines: list[str], source: str, *, legacy: bool) -> bool:
    """Return whether the quotes of a TSV file are plain text, as many programs write them, and do not enclose values."""
    try:
        cells = [cell for row in csv.reader(lines, delimiter="\t", strict=True) for cell in row]
    except csv.Error:
        return True
    tabs = {line.count("\t") for line in lines if line.strip()}
    if legacy or '"' in lines[0] or 0 in tabs:
        return False
    if merged := [cell for cell in cells if "\t" in cell and (len(tabs) == 1 or "\n" in cell)]:
        raise ValueError(
            f'{source}: the " before {merged[0]!r:.60} begins either a value with tabs, or plain text that a later " '
            "would merge with the cells that follow; save the file as CSV or JSONL, or quote every cell and the header"
        )
    # A program that quotes would have quoted a cell with a quote inside.
    return len(tabs) == 1 and any(re.search(r'(^|\t) *[^\s"][^\t"]*"', line) for line in lines)


def _parquet_records(file: BufferedReader, source: str, columns: Columns, part: slice) -> Iterable[tuple[str, object]]:
    """Yield rows of JSON values, because samples are logged as JSON. Dates and decimals become strings."""
    import pyarrow.parquet

    try:
        table = pyarrow.parquet.ParquetFile(file, buffer_size=1 << 20, pre_buffer=False)
        names = columns.to_read({field.name: str(field.type) for field in table.schema_arrow})
        batches = table.iter_batches(128, columns=names, use_threads=False)
        rows = (row for batch in batches for row in batch.to_pylist(maps_as_pydicts="strict"))
        for number, row in islice(enumerate(rows, 1), *part.indices(table.metadata.num_rows)):
            yield f"{source}, row {number}", json.loads(json.dumps(row, default=str))
    except (pyarrow.ArrowInvalid, pyarrow.ArrowNotImplementedError, OSError, KeyError) as error:
        raise ValueError(f"{source}: not a readable Parquet file: {error}") from error
