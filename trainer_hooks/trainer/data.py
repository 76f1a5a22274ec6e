"""Samples, and the prompts that they come from: slime's `--prompt-data`, in epochs, with an exact position.

A file is JSON Lines: one object a line, the prompt under `--input-key`, what the reward compares with under
`--label-key`, anything else a reward needs under `--metadata-key`. `FILE.jsonl@[0:100]` takes a slice of its prompts.
"""

from __future__ import annotations

import hashlib
import json
import random
import re
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import datetime
from enum import Enum
from functools import lru_cache
from pathlib import Path
from typing import Any

_SLICE = re.compile(r"(?P<path>.*)@\[(?P<start>-?\d*):(?P<stop>-?\d*)\]")
#: How chat templates ask for the date: a function that transformers gives them.
_TODAY = re.compile(r"""strftime_now\(\s*(?P<quote>["'])(?P<form>.*?)(?P=quote)\s*\)""")
#: What other files than JSON Lines begin with.
_OTHERS = {b"PAR1": "Parquet", b"[": "a JSON array"}


@dataclass
class Sample:
    """A prompt and, once generated, its response.

    index: unique in the run. group_index: shared by the samples of one prompt.
    prompt: text, after the chat template. label: what the reward compares the response with.
    tokens: prompt and response. response_length: how many of them, at the end, are the response.
    loss_mask, rollout_log_probs: [response_length].
    rollout_routed_experts: the experts that each token but the last went through, int32 [tokens - 1, layers, k] in base64
        as servers send them, with `--use-rollout-routing-replay`. Rewards do not see them.
    weight_versions: spans [[start, version], …] over the response: its tokens from `start` to the next span are by
        `version`.
    reward: a number, or a mapping of which `--reward-key` names the one that counts.
    metadata: what the line of the file held under `--metadata-key`. train_metadata: for the loss, not for the reward.
    remove_sample: keep it out of the loss. cell: which generated it; -1: none has.
    Fields of a user's own may be set as attributes; `to_dict` and `from_dict` carry them.
    """

    class Status(Enum):
        """How far a sample came. FAILED: an error that ended it (its response may hold something valid)."""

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
        """Every attribute, a user's own included; the status by its value."""
        return {**self.__dict__, "status": self.status.value}

    @classmethod
    def from_dict(cls, data: Mapping[str, Any]) -> Sample:
        """The inverse of `to_dict`; keys that are no fields become attributes. ValueError for an unknown status."""
        sample = cls()
        vars(sample).update(data)
        sample.status = cls.Status(sample.status)
        return sample


# -- prompts --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Prompt:
    """One line of the file: the prompt (text, after the chat template if asked for), its label and metadata."""

    prompt: str
    label: Any
    metadata: dict[str, Any]

    def sample(self, index: int, group_index: int) -> Sample:
        """A fresh one, which shares nothing with others."""
        metadata = deepcopy(self.metadata)
        return Sample(index=index, group_index=group_index, prompt=self.prompt, label=self.label, metadata=metadata)


class PromptData:
    """Batches of prompts, each as a group of `n_samples_per_prompt` samples; endless, epoch after epoch.

    tokenizer: whose chat template makes the prompts, with `template_kwargs`; None: they are there as text. shuffle: each
    epoch in an order of its own, from `seed` and the epoch's number only. option: what errors call the file. day: when the
    run began, kept with the position (see `on_day`).

    Raises OSError for a file that cannot be read and ValueError for a line that cannot be used; both name option and
    file, the latter also the line.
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
    ) -> None:
        if tokenizer is not None and not getattr(tokenizer, "chat_template", None):
            raise ValueError("--apply-chat-template: the tokenizer of --hf-checkpoint has no chat template")
        self.option = option
        self.n_samples_per_prompt = n_samples_per_prompt
        self.shuffle = shuffle
        self.seed = seed
        self.day = day or datetime.now()
        self.prompts: list[Prompt] = []
        content = hashlib.sha256()
        for where, record in read_records(path, option):
            value = _value(record, input_key, "--input-key", where)
            label = _value(record, label_key, "--label-key", where) if label_key else None
            metadata = {} if record.get(metadata_key) is None else record[metadata_key]
            if not isinstance(metadata, dict):
                got = type(metadata).__name__
                raise ValueError(f"{where}: {metadata_key!r} (--metadata-key) must be an object, got {got}")
            text = value
            if tokenizer is not None:
                if record.get("tools"):
                    raise ValueError(f"{where}: 'tools' for the chat template are not supported")
                text = _templated(value, input_key, tokenizer, template_kwargs or {}, where)
            self.prompts.append(Prompt(_checked(text, input_key, where), label, metadata))
            used = {"prompt": value, "label": label, "metadata": metadata}
            content.update(json.dumps(used, sort_keys=True).encode())
        self._content = content.hexdigest()[:16]
        if not self.prompts:
            raise ValueError(f"{option} {path}: there is no prompt in it")
        self._samples = 0
        self._groups = 0  # prompts that were handed out, in all epochs

    def next_batch(self, prompts: int) -> list[Sample]:
        """The next `prompts` groups, the samples of one prompt together. An epoch's end may fall inside a batch."""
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
        """One fresh sample of every prompt, in file order (evaluation)."""
        return [prompt.sample(i, i) for i, prompt in enumerate(self.prompts)]

    def state_dict(self) -> dict[str, Any]:
        """Where the next batch begins, and of what: JSON values only."""
        return {"samples": self._samples, "groups": self._groups, "day": self.day.isoformat(), **self._identity()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Go on exactly where `state` was taken; `n_samples_per_prompt` may have changed.

        Raises ValueError with every difference if the position belongs to other prompts or another order of them.
        """
        names = {"prompts": self.option, "shuffle": "--rollout-shuffle", "seed": "--rollout-seed"}
        names["content"] = f"the content of {self.option}"
        problems = [
            f"{names[key]} was {state.get(key)} in the checkpoint, now it is {value}"
            for key, value in self._identity().items()
            if state.get(key) != value
        ]
        if problems:
            raise ValueError("; ".join(problems))
        self._samples, self._groups = state["samples"], state["groups"]

    def _identity(self) -> dict[str, Any]:
        """All that the sequence of prompts depends on: the file's records, whatever a chat template makes of them, and the
        seed where it matters."""
        identity = {"prompts": f"{len(self.prompts)} prompts", "content": self._content, "shuffle": self.shuffle}
        return {**identity, "seed": self.seed} if self.shuffle else identity


@lru_cache(maxsize=1)  # the present epoch's
def _shuffled(size: int, seed: str) -> list[int]:
    order = list(range(size))
    random.Random(seed).shuffle(order)
    return order


def prompt_ids(tokenizer: Any, prompt: str) -> list[int]:
    """A prompt's tokens; a chat template has written the special ones."""
    return list(tokenizer(prompt, add_special_tokens=False)["input_ids"])


def response_text(tokenizer: Any, ids: Sequence[int]) -> str:
    """What a reward sees: without special tokens, and with every space, which Llama 3's tokenizers drop if allowed to."""
    return str(tokenizer.decode(list(ids), skip_special_tokens=True, clean_up_tokenization_spaces=False))


def on_day(chat_template: str, day: datetime) -> str:
    """`chat_template` with `day` wherever it writes today's date: a run that goes on tomorrow has the same prompts."""
    return _TODAY.sub(lambda call: json.dumps(day.strftime(call["form"])), chat_template)


def split_slice(path: str | Path) -> tuple[str, slice]:
    """`FILE@[start:stop]` as the file and the slice of its prompts (all of them without one)."""
    match = _SLICE.fullmatch(str(path))
    if match is None:
        return str(path), slice(None)
    bounds = (int(text) if text else None for text in (match["start"], match["stop"]))
    return match["path"], slice(*bounds)


def read_records(path: str | Path, option: str) -> list[tuple[str, dict[str, Any]]]:
    """("option file, line n", object) of every line that is not empty.

    Raises OSError for a file that cannot be read, ValueError for a line that is not one JSON object in UTF-8.
    """
    path, part = split_slice(path)
    records = []
    try:
        with open(path, "rb") as file:
            for number, line in enumerate(file, 1):
                if number == 1:
                    line = line.removeprefix(b"\xef\xbb\xbf")
                    for begins, kind in _OTHERS.items():
                        if line.startswith(begins):
                            raise ValueError(f"{option} {path} is {kind}: JSON Lines are needed, one object a line")
                if line.strip():
                    where = f"{option} {path}, line {number}"
                    records.append((where, _record(where, line)))
    except OSError as error:
        raise type(error)(f"{option} {path}: {error.strerror}") from error
    return records[part]


def _record(where: str, line: bytes) -> dict[str, Any]:
    try:
        record = deepcopy(json.loads(line.decode("utf-8")))  # as each sample will copy it
    except UnicodeDecodeError as error:
        raise ValueError(f"{where}: not UTF-8 text: {error.reason} at byte {error.start}") from error
    except json.JSONDecodeError as error:
        raise ValueError(f"{where}: not valid JSON: {error}") from error
    except RecursionError as error:
        raise ValueError(f"{where}: nested too deeply") from error
    if not isinstance(record, dict):
        raise ValueError(f"{where}: a JSON object is needed, got {type(record).__name__}")
    return record


def _value(record: Mapping[str, Any], key: str, option: str, where: str) -> Any:
    if key not in record:
        raise ValueError(f"{where}: no key {key!r} ({option}); it has {', '.join(sorted(record)) or 'none'}")
    return record[key]


def _checked(text: Any, key: str, where: str) -> str:
    """A prompt that can be tokenised."""
    if not isinstance(text, str):
        hint = "; a conversation needs --apply-chat-template" if isinstance(text, list) else ""
        raise ValueError(f"{where}: {key!r} must be a string, got {type(text).__name__}{hint}")
    if not text:
        raise ValueError(f"{where}: {key!r} is empty; a prompt needs at least one token")
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise ValueError(f"{where}: {key!r} has half a character at position {error.start}") from error
    return text


def _templated(value: Any, key: str, tokenizer: Any, options: Mapping[str, Any], where: str) -> str:
    # here: the process that only rewards samples starts without them
    from jinja2 import TemplateError

    from megatron_rollout.http.openai import plain_message

    messages = value if isinstance(value, list) else [{"role": "user", "content": value}]
    if not messages or not all(isinstance(message, dict) and "role" in message for message in messages):
        raise ValueError(f"{where}: {key!r} must be a string or a list of messages with a 'role'")
    try:
        messages = [plain_message(message, f"{key}.{i}") for i, message in enumerate(messages)]
        return str(tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True, **options))
    except (TemplateError, TypeError) as error:
        raise ValueError(f"{where}: --apply-chat-template: {error}") from error
    except ValueError as error:
        raise ValueError(f"{where}: {error}") from error
