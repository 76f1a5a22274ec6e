"""Read the records in tests/hosts/records, which list the names that we use in each version of slime and Miles."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

RECORDS = Path(__file__).parents[1] / "records"
#: The key that a record uses instead of a file, for names that the framework may define in any file.
ANYWHERE = "*"

#: For each file, its names with their parameters, such as {"Class.method": "(first, second)", "--flag": ""}.
type Names = dict[str, dict[str, str]]


def read_record(version: str) -> dict[str, Any]:
    record: dict[str, Any] = json.loads((RECORDS / f"{version}.json").read_text())
    return record


def recorded_names(version: str) -> Names:
    """Return the framework's names that we use in `version`. A record lists them, or its differences from another record."""
    record = read_record(version)
    if "names" in record:
        return dict(record["names"])
    removed = record["removed"]
    names: Names = {}
    for file, entries in recorded_names(record["like"]).items():
        gone = {*removed["names"].get(file, ()), *removed["options"]}
        if file not in removed["files"]:
            names[file] = {name: "" for name in entries if name not in gone and name.partition(".")[0] not in gone}
    for file, added in record["added"]["names"].items():
        names[file] = names.get(file, {}) | dict.fromkeys(added, "")
    return names
