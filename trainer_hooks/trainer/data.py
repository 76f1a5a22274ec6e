"""Samples and the prompt data that they come from, iterated in epochs with a resumable position.

Each record of `--prompt-data` has the prompt under `--input-key`, the reference answer under `--label-key`, tool
schemas under `--tool-key`, and anything else that a reward needs under `--metadata-key` or in further columns.
"""

from __future__ import annotations

import hashlib
import json
import logging
import random
import re
import warnings
from collections import Counter
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import datetime
from enum import Enum
from functools import lru_cache
from pathlib import Path
from typing import Any

from trainer_hooks.runs.data_change import DataChange, data_identity
from trainer_hooks.trainer.prompt_files import files_of, read_records
from trainer_hooks.trainer.prompt_values import Columns, column_of, decoded, fields_of

logger = logging.getLogger(__name__)

# Matches calls of `strftime_now`, through which chat templates get the current date.
_TODAY = re.compile(r"""strftime_now\(\s*(?P<quote>["'])(?P<form>.*?)(?P=quote)\s*\)""")


@dataclass
class Sample:
    """A prompt and, once generated, its response. Users may add attributes; `to_dict` and `from_dict` keep them.

    Attributes:
        index: Unique within the run.
        group_index: Shared by the samples of one prompt.
        prompt: The text after the chat template.
        label: What the reward compares the response with.
        tokens: Prompt and response. The last `response_length` of them are the response.
        loss_mask, rollout_log_probs: [response_length].
        rollout_routed_experts: With routing replay, base64 of int32 [tokens - 1, layers, top_k]. Rewards do not see
            it.
        weight_versions: `[[start, version], ...]`: the weight version of the response tokens from each start on.
        reward: A number, or a mapping from which `--reward-key` selects one.
        metadata: The record's `--metadata-key` column, its further columns, and its tools under "tools".
        train_metadata: Passed to the loss, not to the reward.
        remove_sample: Whether to exclude the sample from the loss.
        cell: The rollout cell that generated it, or -1.
    """

    class Status(Enum):
        """The state of generation. A FAILED sample may still hold a valid partial response."""

        PENDING = "pending"
        COMPLETED = "completed"
        TRUNCATED = "truncated"
        ABORTED = "aborted"
        FAILED = "failed"

    group_index: int = 0
    index: int = 0
    prompt: str = ""
    tokens: list[int] = field(default_factory=list)
    response: str = ""
    response_length: int = 0
    label: Any = None
    reward: Any = None
    loss_mask: list[int] | None = None
    weight_versions: list[Any] = field(default_factory=list)
    rollout_log_probs: list[float] | None = None
    rollout_routed_experts: str | None = None
    remove_sample: bool = False
    cell: int = -1
    status: Status = Status.PENDING
    metadata: dict[str, Any] = field(default_factory=dict)
    train_metadata: dict[str, Any] | None = None

    def to_dict(self) -> dict[str, Any]:
        """Return all attributes, including those that a user added."""
        return {**self.__dict__, "status": self.status.value}

    @classmethod
    def from_dict(cls, data: Mapping[str, Any]) -> Sample:
        """Invert `to_dict`. Raises ValueError for an unknown status."""
        sample = cls()
        vars(sample).update(data)
        sample.status = cls.Status(sample.status)
        return sample


@dataclass(frozen=True)
class Prompt:
    """One record: the prompt text after any chat template, its label and its metadata."""

    prompt: str
    label: Any
    metadata: dict[str, Any]

    def sample(self, index: int, group_index: int) -> Sample:
        """Create a sample with its own copy of the metadata."""
        metadata = deepcopy(self.metadata)
        return Sample(index=index, group_index=group_index, prompt=self.prompt, label=self.label, metadata=metadata)


class PromptData:
    """An endless source of prompt batches, each prompt as a group of `n_samples_per_prompt` samples.

    Args:
        path: A file, folder or glob that `prompt_files.py` reads. `FILE@[0:100]` selects a slice.
        option: The flag that error messages name.
        tokenizer: Its chat template renders the prompts, with `template_kwargs`. None uses them as they are.
        shuffle: Whether to shuffle each epoch. The order depends only on `seed` and the epoch.
        day: The date that chat templates see, which is the run's start (see `on_day`). It is saved with the position.
        metadata_columns: The further columns that are added to the metadata, by default all. A resume may change them.
        legacy_reading: Whether to read the file as release 31bfec3 did. It is saved with the position.
        on_change: The value of `--on-data-change`.

    Raises:
        OSError: The file cannot be read.
        ValueError: A record is invalid. The message gives its line, row or item number.
    """

    def __init__(
        self,
        path: str | Path,
        *,
        input_key: str,
        label_key: str | None = None,
        metadata_key: str = "metadata",
        option: str = "--prompt-data",
        tokenizer: Any = None,
        template_kwargs: Mapping[str, Any] | None = None,
        n_samples_per_prompt: int = 1,
        shuffle: bool = False,
        seed: int = 0,
        day: datetime | None = None,
        tool_key: str = "tools",
        metadata_columns: Sequence[str] | None = None,
        legacy_reading: bool = False,
        on_change: str | None = None,
    ) -> None:
        if tokenizer is not None and not getattr(tokenizer, "chat_template", None):
            raise ValueError("--apply-chat-template: the tokenizer of --hf-checkpoint has no chat template")
        self.option = option
        self.path = str(path)
        self.n_samples_per_prompt = n_samples_per_prompt
        self.shuffle = shuffle
        self.seed = seed
        self.day = day or datetime.now()
        self.legacy_reading = legacy_reading
        self._on_change = on_change
        self.prompts: list[Prompt] = []
        content, answered = hashlib.sha256(), 0
        keys = [input_key, label_key] if label_key else [input_key]
        optional = [metadata_key, tool_key, *(metadata_columns or ())]
        takes_all = metadata_columns is None and not legacy_reading
        records = read_records(path, option, Columns(keys, optional, further=takes_all, legacy=legacy_reading))
        #: The number of prompts from each file, in their order.
        self.counts = Counter(dict.fromkeys(files_of(path), 0))
        self.counts.update(file for file, _, _ in records)
        for name in metadata_columns or ():
            if records and not any(name in record for _, _, record in records):
                raise ValueError(f"{option} {path}: no record has the column {name!r} (--metadata-columns)")
        if len(records) == 1:
            _reject_whole_table(*records[0][1:], input_key)
        for _, where, record in records:
            value = _value(record, input_key, "--input-key", where)
            label = _value(record, label_key, "--label-key", where) if label_key else None
            metadata = decoded(record.get(metadata_key))
            metadata = {} if metadata is None else metadata
            if not isinstance(metadata, dict):
                got = f"{metadata!r:.80}"
                raise ValueError(f"{where}: {metadata_key!r} (--metadata-key) must be an object or its JSON, got {got}")
            used = {"prompt": value, "label": label, "metadata": metadata}
            text, tools = value, decoded(record.get(tool_key))
            if tokenizer is not None:
                options = dict(template_kwargs or {})
                if tools:
                    options["tools"] = used["tools"] = _checked_tools(tools, tool_key, tokenizer, where)
                text = _templated(value, input_key, tokenizer, options, where)
                answered += isinstance(value, list) and value[-1]["role"] == "assistant"
            if isinstance(tools, list) or (tools and not legacy_reading):
                metadata = {"tools": tools} | metadata
            further = [name for name in record if name not in (*keys, *optional)] if takes_all else metadata_columns
            metadata = {name: record.get(name) for name in further or ()} | metadata
            self.prompts.append(Prompt(_checked(text, input_key, where), label, metadata))
            content.update(json.dumps(used, sort_keys=True).encode())
        self.identity = data_identity(len(self.prompts), content.hexdigest(), shuffle=shuffle, seed=seed)
        if not self.prompts:
            raise ValueError(f"{option} {path}: the file has no prompts")
        if answered:
            logger.warning(
                "%s: %d prompts end with the assistant's message, which gives the answer away.", option, answered
            )
        self._samples = 0
        self._groups = 0  # Prompts handed out so far, over all epochs.

    def next_batch(self, prompts: int) -> list[Sample]:
        """Return the samples of the next `prompts` groups. A batch may span two epochs."""
        samples: list[Sample] = []
        for _ in range(prompts):
            epoch, position = divmod(self._groups, len(self.prompts))
            if self.shuffle:
                position = _shuffled(len(self.prompts), f"{self.seed}/{epoch}")[position]
            prompt = self.prompts[position]
            for _ in range(self.n_samples_per_prompt):
                samples.append(prompt.sample(self._samples, self._groups))
                self._samples += 1
            self._groups += 1
        return samples

    def all(self) -> list[Sample]:
        """Return one new sample per prompt, in file order, for evaluation."""
        return [prompt.sample(i, i) for i, prompt in enumerate(self.prompts)]

    def state_dict(self) -> dict[str, Any]:
        """Return the position and a fingerprint of the data, as JSON values."""
        position = {"samples": self._samples, "groups": self._groups}
        return {**position, "day": self.day.isoformat(), "legacy_reading": self.legacy_reading, **self.identity}

    def load_state_dict(self, state: Mapping[str, Any]) -> DataChange:
        """Resume at a saved position, and return how the data has changed. `n_samples_per_prompt` may have changed too."""
        change = DataChange.between(state, self.identity, self._on_change)
        epoch, position = (0, 0) if change.starts_anew else divmod(state["groups"], state["prompts"])
        self._samples, self._groups = state["samples"], epoch * len(self.prompts) + min(position, len(self.prompts))
        return change


@lru_cache(maxsize=2)  # Rollouts that run ahead may be in the next epoch.
def _shuffled(size: int, seed: str) -> list[int]:
    order = list(range(size))
    random.Random(seed).shuffle(order)
    return order


def prompt_ids(tokenizer: Any, prompt: str) -> list[int]:
    """Tokenize a prompt without adding special tokens, which the chat template has written."""
    return list(tokenizer(prompt, add_special_tokens=False)["input_ids"])


def response_text(tokenizer: Any, ids: Sequence[int]) -> str:
    """Decode a response for the reward, without special tokens or the space clean-up that Llama 3 configures."""
    return str(tokenizer.decode(list(ids), skip_special_tokens=True, clean_up_tokenization_spaces=False))


def on_day(chat_template: str, day: datetime) -> str:
    """Replace today's date in a chat template by `day`, so that a resumed run gets the same prompts."""
    return _TODAY.sub(lambda call: json.dumps(day.strftime(call["form"])), chat_template)


def _value(record: Mapping[str, Any], key: str, option: str, where: str) -> Any:
    if key not in record:
        column = column_of(key)
        known = [f"{column}.{name}" for name in fields_of(record.get(column))] or list(record)
        raise ValueError(f"{where}: no key {key!r} ({option}); it has {', '.join(sorted(known)) or 'none'}")
    return record[key]


def _reject_whole_table(where: str, record: Mapping[str, Any], key: str) -> None:
    """Raise ValueError if a file's only record is really a whole table, as a wrapped list of rows or as columns."""
    prompt = record.get(key)
    is_prompt = isinstance(prompt, str) or (
        isinstance(prompt, list) and all(isinstance(message, dict) for message in prompt)
    )
    if not is_prompt and any(isinstance(value, dict | list) for value in record.values()):
        raise ValueError(
            f"{where}: no prompt under {key!r} (--input-key) in the file's only object, which has "
            f"{', '.join(record):.200}; if it holds the whole table, save one object per row (orient='records' in pandas)"
        )


def _checked_tools(tools: Any, key: str, tokenizer: Any, where: str) -> list[dict[str, Any]]:
    if not isinstance(tools, list) or not all(isinstance(tool, dict) for tool in tools):
        raise ValueError(f"{where}: {key!r} (--tool-key) must be a list of objects or its JSON, got {tools!r:.80}")
    if "tools" not in str(tokenizer.chat_template):
        warnings.warn(f"the chat template does not show the column {key!r} (--tool-key) to the model", stacklevel=1)
    return tools


def _checked(text: Any, key: str, where: str) -> str:
    """Return `text` if it can be tokenized, and raise ValueError otherwise."""
    if not isinstance(text, str):
        hint = "; a conversation needs --apply-chat-template" if isinstance(text, list) else ""
        raise ValueError(f"{where}: {key!r} must be a string, got {type(text).__name__}{hint}")
    if not text:
        raise ValueError(f"{where}: {key!r} is empty; a prompt needs at least one token")
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise ValueError(
            f"{where}: {key!r} has invalid Unicode (a lone surrogate) at position {error.start}"
        ) from error
    return text


def _templated(value: Any, key: str, tokenizer: Any, options: Mapping[str, Any], where: str) -> str:
    # Imported late, so that reward processes start without them.
    from jinja2 import TemplateError

    from megatron_rollout.http.openai import plain_message

    messages = value if isinstance(value, list) else [{"role": "user", "content": _checked(value, key, where)}]
    if not messages or not all(isinstance(message, dict) and "role" in message for message in messages):
        raise ValueError(f"{where}: {key!r} must be a string or a list of messages with a 'role'")
    for i, message in enumerate(messages):
        if message.get("content") is None and not message.get("tool_calls"):
            raise ValueError(f"{where}: {key}.{i} needs a 'content' that is not null; it has {', '.join(message)}")
    try:
        messages = [plain_message(message, f"{key}.{i}") for i, message in enumerate(messages)]
        return str(tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True, **options))
    except (TemplateError, TypeError) as error:
        raise ValueError(f"{where}: --apply-chat-template: {error}") from error
    except ValueError as error:
        raise ValueError(f"{where}: {error}") from error
