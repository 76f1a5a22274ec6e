"""Keep finished rollouts on disk until a checkpoint covers them, so that a restore does not generate them again."""

from __future__ import annotations

import argparse
import json
import logging
import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from megatron_rollout.runtime.directories import write_atomically
from trainer_hooks.events.formats import SPILL_FORMAT, UnsupportedFormat, check_format
from trainer_hooks.failures import optional_file
from trainer_hooks.samples.sample_digest import changed_options
from trainer_hooks.trainer.data import Sample

logger = logging.getLogger(__name__)

#: A rollout is reused only if these options are unchanged. The checkpoint verifies the prompts by content, not by path.
_OPTIONS = ("rollout_batch_size", "n_samples_per_prompt", "rollout_seed", "rm_type", "custom_rm_path", "reward_key")


class Spill:
    """A directory with one JSON Lines file per rollout: a header, then one line per sample."""

    def __init__(self, directory: Path, args: argparse.Namespace, *, digest: Mapping[str, str] | None = None) -> None:
        self.directory = directory
        self._digest = digest or {}
        self._options = {name: getattr(args, name) for name in _OPTIONS}
        self._ahead = getattr(args, "max_rollouts_ahead", 0)

    def write(self, rollout_id: int, samples: Sequence[Sample], open_after: str = "") -> None:
        """Store a rollout durably. Nothing is stored if a sample holds objects that JSON cannot represent."""
        try:
            body = "\n".join(json.dumps(sample.to_dict()) for sample in samples)
        except (TypeError, ValueError):
            return
        header = {"format": SPILL_FORMAT, "crc32": zlib.crc32((body + open_after).encode()), **self._options}
        header["digest"] = self._digest
        header |= {"ahead": self._ahead, "open": open_after} if self._ahead else {}
        with optional_file(self.directory):  # A missing rollout is generated again.
            self.directory.mkdir(parents=True, exist_ok=True)
            write_atomically(self._path(rollout_id), f"{json.dumps(header)}\n{body}")

    def read(self, rollout_id: int) -> list[Sample] | None:
        """Return the samples of a rollout, or None if it is missing, damaged or was generated with other options.

        Raises:
            UnsupportedFormat: A newer release wrote the file.
        """
        path = self._path(rollout_id)
        if not path.exists():
            return None
        first, _, body = path.read_bytes().partition(b"\n")
        try:
            header = dict(json.loads(first))
            check_format(header.get("format", 1), SPILL_FORMAT, path)
            ran_further_ahead = header.get("ahead", 0) > self._ahead
            if ran_further_ahead or any(header[key] != value for key, value in self._options.items()):
                return None
            if changed_options(header.get("digest", {}), self._digest):
                return None
            samples = [Sample.from_dict(json.loads(line)) for line in body.splitlines()]
            if "format" in header and header["crc32"] != zlib.crc32(body + header.get("open", "").encode()):
                raise ValueError("its checksum does not match")
            if "format" not in header and len(samples) != header["rollout_batch_size"] * header["n_samples_per_prompt"]:
                raise ValueError("samples are missing")
        except UnsupportedFormat:
            raise
        except (KeyError, TypeError, ValueError) as error:
            logger.warning("%s is damaged (%s); rollout %d will be generated again", path, error, rollout_id)
            return None
        return samples

    def open_after(self, rollout_id: int) -> str:
        """Return the open rollouts (see `OpenRollouts`) that were stored with a rollout, as JSON text, or "" if none were.

        Call this only after `read` has returned that rollout's samples.
        """
        with open(self._path(rollout_id), "rb") as file:
            return str(json.loads(file.readline()).get("open", ""))

    def check_formats(self) -> None:
        """Raise `UnsupportedFormat` if a newer release wrote any of the files."""
        for path in self.directory.glob("rollout-*.jsonl"):
            header = {}
            with open(path, "rb") as file, suppress(TypeError, ValueError):  # `read` reports damage.
                header = dict(json.loads(file.readline()))
            check_format(header.get("format", 1), SPILL_FORMAT, path)

    def forget_through(self, rollout_id: float, first: int = 0) -> None:
        """Delete the rollouts from `first` up to and including `rollout_id`."""
        for path in self.directory.glob("rollout-*"):
            if first <= int(path.stem.split("-")[1]) <= rollout_id:
                path.unlink(missing_ok=True)

    def _path(self, rollout_id: int) -> Path:
        return self.directory / f"rollout-{rollout_id:07d}.jsonl"
