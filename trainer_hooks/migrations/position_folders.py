"""Give Miles v0.2.1 the dataset position and the open samples that were saved with Miles v0.1.0.

That release saved one file for each position. Its successor reads one folder, which is put together in a temporary
directory for each load. The stored run is therefore only read.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

FLAT_POSITIONS = "rollout/global_dataset_state_dict_*.pt"
#: The name of the open samples in the folder of a data source.
OPEN_SAMPLES = "open_samples.pickle"


def flat_position(directory: str, rollout: int | None) -> Path:
    """Return the file that holds a dataset position without a folder of its own."""
    return Path(directory, FLAT_POSITIONS.replace("*", str(rollout)))


def copy_into_folder(directory: str, rollout: int, position: Path) -> None:
    """Copy what the data source has saved in `directory`, so that its position becomes the file `position`."""
    flat = flat_position(directory, rollout)
    copies = {flat: position, flat.with_name(f"open_samples_{rollout}.pickle"): position.with_name(OPEN_SAMPLES)}
    position.parent.mkdir(exist_ok=True)
    for stored, copy in copies.items():
        if stored.exists():
            shutil.copyfile(stored, copy)


def migrate_sample(sample: Any) -> Any:
    """Return an unpickled sample with the present fields. Miles can convert the former ones only from a dictionary."""
    fields = dict(vars(sample))
    if "lineage" in fields:
        return sample
    fields.pop("adapter", None)
    nested = {name: vars(fields[name]) for name in ("spec_info", "prefix_cache_info")}
    return sample.from_dict(fields | nested)
