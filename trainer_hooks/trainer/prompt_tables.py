"""Read CSV and TSV files as spreadsheets and data frames save them. Cells stay text, so a label such as 007 is kept.

The delimiter may be a comma, semicolon, tab or `|`, and the encoding UTF-8, UTF-16 or, with a warning, Windows-1252. A TSV
file whose quotes may merge rows is refused.
"""

from __future__ import annotations

import csv
import io
import logging
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass

from trainer_hooks.migrations.built_in import legacy_conversation
from trainer_hooks.trainer.prompt_values import column_of

logger = logging.getLogger(__name__)

SUFFIXES = (".csv", ".tsv", ".tab", ".txt")
_DELIMITERS = ",;\t|"
#: Titles and notes may precede the header by this many lines.
_HEADER_LINES = 50
_RESAVE = 'save it as "CSV UTF-8"'

type _Row = tuple[int, list[str]]


@dataclass
class _Header:
    """A table's header line. `index` is its line number from 0, and `padded` says whether spaces follow the delimiters."""

    index: int
    delimiter: str
    names: list[str]
    padded: bool


def read_table(
    data: bytes, source: str, keys: Sequence[str], *, legacy: bool = False
) -> Iterator[tuple[str, dict[str, object]]]:
    """Yield each row's location and its cells by column.

    Args:
        keys: The columns that identify the header. The first holds the prompt.
        legacy: See `read_records`.

    Raises:
        ValueError: The table is damaged or ambiguous.
    """
    csv.field_size_limit(2**31 - 1)
    text = _decode(data, source)
    # If no line ends in a bare LF, the line breaks within the cells may have been converted with the others.
    lines = io.StringIO(text, newline=None if legacy or not re.search(r"(?<!\r)\n", text) else "").readlines()
    if not any(line.strip() for line in lines):
        return
    header, rows = _parse(lines, source, keys)
    if header.delimiter == "\t" and len(header.names) > 1 and not legacy and _is_unquoted(lines, header, rows, source):
        rows = _rows(lines, header, source, quoted=False)
    for name in {name for name in header.names if name and header.names.count(name) > 1}:
        if name in keys:
            raise ValueError(f"{source}, line {header.index + 1}: two columns are called {name!r}; rename one")
        logger.warning("%s has two columns called %r; only the last is read.", source, name)
    for number, cells in rows:
        where = f"{source}, line {number}"
        if not any(cell.strip() for cell in cells) or _names(cells, keys) == header.names:
            continue
        if _overflows(cells, header):
            raise ValueError(
                f"{where}: more cells than the {len(header.names)} columns of the header; "
                f"put a value that contains {header.delimiter!r} in double quotes"
            )
        cells += [""] * (len(header.names) - len(cells))
        record: dict[str, object] = {name: cell for name, cell in zip(header.names, cells, strict=False) if name}
        if legacy and keys and keys[0] in record:
            record[keys[0]] = legacy_conversation(str(record[keys[0]]))
        yield where, record


def _decode(data: bytes, source: str) -> str:
    try:
        return data.decode("utf-8-sig").removesuffix("\x1a")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        # Western text has few accented letters in a row. Other scripts, and damaged UTF-8, would be misread.
        if not re.search(rb"[\x80-\xff]{4}|[\xc2\xc3][\x80-\xbf]|\xe2\x80", data):
            with suppress(UnicodeDecodeError):
                text = data.decode("cp1252")
                shown = text[max(0, error.start - 20) : error.start + 20]
                logger.warning(
                    "%s is not UTF-8, and is read as Windows-1252. If %r looks wrong, %s.", source, shown, _RESAVE
                )
                return text
        raise ValueError(f"{source}, line {line}: not UTF-8 text; {_RESAVE}") from error


def _parse(lines: list[str], source: str, keys: Sequence[str]) -> tuple[_Header, list[_Row]]:
    """Return the header and the rows below it.

    If several delimiters fit the header, as with a single column, choose the one with the fewest overlong rows.
    """
    problem = None
    tables = []
    for header in _headers(lines, source, keys):
        try:
            tables.append((header, _rows(lines, header, source)))
        except ValueError as error:
            problem = problem or error
    if problem and not tables:
        raise problem
    return min(tables, key=lambda table: sum(_overflows(cells, table[0]) for _, cells in table[1]))


def _headers(lines: list[str], source: str, keys: Sequence[str]) -> list[_Header]:
    """Find the header line, and return one `_Header` for each delimiter that parses it best.

    The best parse names the most of `keys`. Ties go to the earlier line, and then to the parse with more columns.
    """
    candidates = []
    for index, line in enumerate(lines[:_HEADER_LINES]):
        for delimiter in _DELIMITERS:
            names = _names(next(csv.reader([line], delimiter=delimiter, skipinitialspace=True), []), keys)
            if names and not re.fullmatch(r'"?sep=.\W*', line):
                candidates.append(_Header(index, delimiter, names, padded=f"{delimiter} " in line))

    def merit(header: _Header) -> tuple[int, int, int]:
        return sum(key in header.names for key in keys), -header.index, len(header.names)

    best = max(candidates, key=merit, default=None)
    if best is None or (keys and not {keys[0], column_of(keys[0])} & set(best.names)):
        columns = ", ".join(best.names)[:200] if best else "none"
        raise ValueError(
            f"{source}: no column {''.join(keys[:1])!r} (--input-key); a header row must name the columns, "
            f"and this one has {columns}"
        )
    return [header for header in candidates if merit(header) == merit(best)]


def _names(cells: list[str], keys: Sequence[str]) -> list[str]:
    """Return the column names in a header's cells. A name that matches a key except for case is spelled as the key."""
    names = [cell.strip().lstrip("\ufeff") for cell in cells]
    while names and not names[-1]:
        names.pop()
    return respelled(names, keys)


def respelled(names: Sequence[str], keys: Sequence[str]) -> list[str]:
    """Return `names`, with each name that differs from a key only in case replaced by that key.

    A key that already occurs in `names` with its exact spelling replaces no other name.
    """
    spelling = {key.casefold(): key for key in keys if key not in names}
    return [name if name in keys else spelling.get(name.casefold(), name) for name in names]


def _rows(lines: list[str], header: _Header, source: str, *, quoted: bool = True) -> list[_Row]:
    first = header.index + 2
    reader = csv.reader(
        lines[header.index + 1 :],
        delimiter=header.delimiter,
        skipinitialspace=header.padded,
        quoting=csv.QUOTE_MINIMAL if quoted else csv.QUOTE_NONE,
        strict=True,
    )
    rows = []
    number = first
    try:
        for cells in reader:
            rows.append((number, cells))
            number = first + reader.line_num
    except csv.Error as error:
        if quoted and header.delimiter == "\t" and len(header.names) > 1:  # Many programs write TSV without quoting.
            return _rows(lines, header, source, quoted=False)
        raise ValueError(f'{source}, line {number}: {error}; within a quoted value, write " as ""') from error
    return rows


def _overflows(cells: list[str], header: _Header) -> bool:
    return any(cell.strip() for cell in cells[len(header.names) :])


def _is_unquoted(lines: list[str], header: _Header, rows: list[_Row], source: str) -> bool:
    """Return whether the quotes of a TSV file are literal text. `rows` were parsed as if quotes enclosed values.

    Raises:
        ValueError: The file is ambiguous: both interpretations give a complete table, with different rows.
    """
    table = [line for line in lines[header.index :] if line.strip()]
    if '"' in table[0] or not all("\t" in line for line in table):
        return False
    is_rectangular = len({line.count("\t") for line in table}) == 1
    for number, cells in rows:
        if any("\t" in cell and (is_rectangular or "\n" in cell) for cell in cells):
            problem = (
                f'{source}, line {number}: a " begins either a value with tabs, or plain text that a later " would '
                "merge with the cells that follow; save the file as CSV or JSONL, or quote every cell and the header"
            )
            if is_rectangular:
                raise ValueError(problem)
            logger.warning("%s. The quoted text is read as one value.", problem)
            return False
    # A program that quotes would have quoted a cell with a quote inside.
    return is_rectangular and any(
        '"' in cell and cell.lstrip()[0] != '"' for line in table for cell in line.split("\t")
    )
