"""Know the rows of the framework's own data source by their digest, and notice when a resume gets other ones.

The rollout manager digests the rows while the framework reads them. It does so before the chat template, which may contain
today's date. It counts the prompts after the length filter, and keeps this identity in the `metadata` of each position.

The launcher refuses a change before it reserves a GPU. It parses the file only if its bytes or its options have changed.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
from argparse import Namespace
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch

from megatron_rollout.patches import Original, patched
from trainer_hooks.events.log import EventLog
from trainer_hooks.frameworks.checkpoints.directories import saved_position
from trainer_hooks.frameworks.checkpoints.restart_state import RestartState
from trainer_hooks.frameworks.checkpoints.resume import Start, reads_stock_position
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings, load_function
from trainer_hooks.runs.data_change import DataChange, data_identity
from trainer_hooks.runs.folders import is_same_directory
from trainer_hooks.runs.launch_record import record_data
from trainer_hooks.trainer.prompt_files import split_slice

#: The identity of the data, or {} for a custom source, and how it has changed.
type DataReport = tuple[dict[str, Any], DataChange]

#: The key of the identity in a position's `metadata`.
_IDENTITY = "megatron_rollout_data"
_COLUMNS = ("input_key", "label_key", "metadata_key", "tool_key")
#: The options that choose the prompts of a file and their order. The length filter needs the template and the tokenizer.
_SELECTING = (
    *(*_COLUMNS, "multimodal_keys", "rollout_shuffle", "rollout_seed"),
    *("rollout_max_prompt_len", "apply_chat_template", "apply_chat_template_kwargs", "hf_checkpoint"),
)


def check_prompt_data(args: Namespace, start: Start) -> DataChange | None:
    """In the launcher, compare the data with that of the position in `start`. Return None if it cannot be compared.

    Raises:
        ConfigError: The data has changed, the user resumes the run, and no option says how to go on.
    """
    options = view(args)
    if not (reads_stock_position(args) and options.prompt_data) or options.num_rollout == 0 or start.is_finished:
        return None
    directory = start.positions or options.load
    is_branch = not (any((start.sources or {}).values()) or is_same_directory(directory, options.save))
    position = os.path.abspath(saved_position(directory, start.first_rollout - 1)) if directory else ""
    stamp = _stamp(args)
    Settings(args).prompt_data = {"position": position, "stamp": stamp, "is_branch": is_branch}
    if not (stamp and (check := PromptCheck(args)).saved):
        return None
    if stamp != check.saved["stamp"]:
        source_class = load_function(Settings(args).given_data_source_path or options.data_source_path)
        with check.reading():
            source = source_class(Namespace(**vars(args) | {"dump_details": None}))
        check.compare(source)
    if not (is_branch or RestartState.current().is_restart):
        check.change.require_choice(options.prompt_data)
    return check.change


def _stamp(args: Namespace) -> str:
    """Return a digest of the file's bytes and of the options that select among them, or "" if this node lacks the file."""
    path, rows = split_slice(view(args).prompt_data)
    selection = [rows, *(view(args)[name] for name in _SELECTING)]
    with contextlib.suppress(OSError), open(path, "rb") as file:
        return hashlib.file_digest(file, lambda: hashlib.sha256(repr(selection).encode())).hexdigest()
    return ""


class PromptCheck:
    """Compares the data source that this process builds with the saved one. It leaves a custom source as it is.

    Attributes:
        saved, identity: The identity in the loaded position, and that of the source. Each is empty if it is unknown.
    """

    def __init__(self, args: Namespace) -> None:
        self._options = view(args)
        self._launch = Settings(args).prompt_data
        path = Path(self._launch.get("position", ""))
        self._position = torch.load(path, weights_only=False) if path.is_file() else {}
        self.saved: dict[str, Any] = self._position.get("metadata", {}).get(_IDENTITY, {})
        self.identity: dict[str, Any] = {}
        self.change = DataChange()
        self._content = hashlib.sha256()
        #: The frameworks skip a first row that follows a byte order mark. A run that has begun so must keep its order.
        self._reads_bom = self.saved.get("reads_bom", not self._position)

    @contextlib.contextmanager
    def reading(self) -> Iterator[None]:
        """Digest the rows of --prompt-data that the framework reads in this block."""

        def read_and_digest(original: Original, path: str) -> Iterator[dict[str, Any]]:
            """Digest the training data's rows without parsing them a second time."""
            return self._digested(original(path)) if path == self._options.prompt_data else original(path)

        target = adapter().targets.read_rows
        with contextlib.ExitStack() as patches:
            if self._launch:
                target.wrapper(patches)(read_and_digest)
            if self._launch and self._reads_bom:
                lenient = SimpleNamespace(
                    **vars(json) | {"loads": lambda text: json.loads(text.removeprefix("\ufeff"))}
                )
                patches.enter_context(
                    patched(target.owner, "json", lenient, reason="Read a row after a byte order mark.")
                )
            yield

    def _digested(self, rows: Iterator[dict[str, Any]]) -> Iterator[dict[str, Any]]:
        columns = [*(self._options[name] for name in _COLUMNS), *(self._options.multimodal_keys or {}).values()]
        self._content = hashlib.sha256()
        for row in rows:
            values = [row.get(column) for column in columns]
            self._content.update(json.dumps(values, sort_keys=True, default=_as_text).encode())
            yield row

    def compare(self, source: Any) -> None:
        """Set `identity` and `change`, given the source that was built while `reading`, and make it save the identity."""
        if self._launch:
            options = self._options
            order = {"shuffle": options.rollout_shuffle, "seed": options.rollout_seed}
            identity = data_identity(len(source.dataset), self._content.hexdigest(), **order)
            self.identity = {"path": options.prompt_data, **identity}
            self.change = DataChange.between(self.saved, identity, options.on_data_change)
            self._mark(source)

    def load(self, source: Any, load_position: Callable[[], object]) -> object:
        """Return `load_position()`. If the data starts anew, keep only the samples' IDs instead, and no open sample."""
        if self.change.starts_anew:
            return vars(source).update({name: self._position[name] for name in ("sample_index", "sample_group_index")})
        result = load_position()
        self._mark(source)  # The load has replaced the metadata.
        return result

    def _mark(self, source: Any) -> None:
        if self._launch:
            source.metadata[_IDENTITY] = self.identity | {"stamp": self._launch["stamp"], "reads_bom": self._reads_bom}


def _as_text(value: object) -> str:
    """Return a text for a Parquet file's value that JSON lacks, such as an image or a date."""
    return hashlib.sha256(value).hexdigest() if isinstance(value, bytes) else str(value)


def log_prompt_data(args: Namespace, log: EventLog, report: DataReport) -> None:
    """In the driver, record the result of the rollout manager's `PromptCheck`."""
    identity, change = report
    record_data(identity)
    if change:
        change.log(log, is_intended=bool(change.choice or Settings(args).prompt_data["is_branch"]))
