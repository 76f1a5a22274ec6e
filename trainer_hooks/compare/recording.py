"""Read the samples that slime, Miles or the built-in trainer has saved."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Hashable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from trainer_hooks.compare import inert_pickle
from trainer_hooks.compare.dumps import RunSettings
from trainer_hooks.compare.episode import Episode, Group, Turn
from trainer_hooks.compare.recorded_time import RecordedTime, Traces

#: How many samples keep their logprobs, and how many tokens of one response are compared with its text.
SCORED_SAMPLES = 16
_EXCERPT_TOKENS = 200

type Sample = dict[str, Any]


@dataclass
class Recording:
    """The samples of one rollout dump, with what the dump says about the run.

    Attributes:
        excerpt: The first tokens of a response, and the start of its text.
        has_nuclei: Whether the run asked for each token's nucleus, over which the logprobs are then normalized.
        cached_tokens, prompt_tokens: The sums over the run's requests, or 0 if they were not recorded.
        time: None if it was not recorded.
        is_from_miles: Whether the samples have the field by which Miles routes them, from v0.1.0 on.
    """

    groups: list[Group] = field(default_factory=list)
    excerpt: tuple[list[int], str] = field(default_factory=lambda: ([], ""))
    has_nuclei: bool = False
    cached_tokens: int = 0
    prompt_tokens: int = 0
    time: RecordedTime | None = None
    is_from_miles: bool = False

    @property
    def episodes(self) -> list[Episode]:
        return [episode for group in self.groups for episode in group]


def read_recording(
    path: Path, *, trusted: bool = False, checkpoint: str | None = None, settings: RunSettings | None = None
) -> Recording:
    """Read a file of --save-debug-rollout-data, or one of the built-in trainer's `spill/` or `samples/`.

    Args:
        trusted: Whether loading may run code from the file.
        checkpoint: Its tokenizer encodes the samples that are stored only as text.
        settings: What the launcher has saved in the file.

    Raises:
        ValueError: The file cannot be replayed. The message names it.
    """
    try:
        samples = _lines(path, checkpoint) if path.suffix == ".jsonl" else _dumped(path, trusted)
        return _recording(samples, settings)
    except OSError as error:
        raise ValueError(f"{path}: {error.strerror or error}; give a file of --save-debug-rollout-data") from error
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from error


def _dumped(path: Path, trusted: bool) -> list[Sample]:
    if path.stat().st_size == 0:
        return []
    if trusted:
        import torch

        try:
            dump = torch.load(path, map_location="cpu", weights_only=False)
        except Exception as error:
            raise ValueError(f"torch.load has failed ({error!r:.200})") from error
    else:
        dump = inert_pickle.load(path)
    samples = dump.get("samples") if isinstance(dump, dict) else None
    if not isinstance(samples, list) or not all(isinstance(sample, dict) for sample in samples):
        raise ValueError("it has no list of `samples`; give a file of --save-debug-rollout-data")
    return samples


def _lines(path: Path, checkpoint: str | None) -> list[Sample]:
    with open(path) as file:
        lines = [json.loads(line) for line in file if line.strip()]
    samples = [line for line in lines if isinstance(line, dict) and "response" in line]  # A spill has a header.
    if all("tokens" in sample for sample in samples):
        return samples
    if checkpoint is None:
        raise ValueError("its samples are text; give --hf-checkpoint, whose tokenizer encodes them")
    return list(_tokenized(samples, checkpoint))


def _tokenized(samples: list[Sample], checkpoint: str) -> Iterator[Sample]:
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(checkpoint, trust_remote_code=True)
    for sample in samples:
        prompt = tokenizer.encode(str(sample.get("prompt", "")), add_special_tokens=False)
        response = tokenizer.encode(str(sample["response"]), add_special_tokens=False)
        if len(response) + 1 == sample.get("length") and tokenizer.eos_token_id is not None:
            response.append(tokenizer.eos_token_id)
        yield {"tokens": prompt + response, "response_length": len(response)}


def _recording(samples: list[Sample], settings: RunSettings | None) -> Recording:
    """Convert a dump's `samples` to a `Recording`. The list is emptied on the way, so that memory never holds both."""
    recording, traces = Recording(), Traces()
    groups: dict[Hashable, list[Episode]] = defaultdict(list)
    count = len(samples)
    stride = max(1, -(-count // SCORED_SAMPLES))
    samples.reverse()
    for number in range(count):
        sample = samples.pop()
        try:
            episode = _episode(sample, with_logprobs=number % stride == 0)
            if episode is None:
                continue
            _note_details(recording, sample, episode)
            traces.add(sample, len(episode.turns))
        except (TypeError, ValueError, OverflowError) as error:
            raise ValueError(f"sample {number}: {error}") from error
        group = sample.get("group_index")
        if not isinstance(group, int):
            group = episode.tokens[: episode.turns[0].start].tobytes()
        groups[group].append(episode)
    if not groups:
        problem = f"none of its {count} samples has generated tokens" if count else "it has no samples"
        raise ValueError(f"{problem}; record a rollout with --save-debug-rollout-data")
    recording.groups = list(groups.values())
    recording.time = traces.time(settings)
    return recording


def _episode(sample: Sample, with_logprobs: bool) -> Episode | None:
    """Convert a sample to an episode, or return None if it has no response. Each run of ones in the loss mask is a turn."""
    for name in ("multimodal_inputs", "multimodal_train_inputs"):
        media = sample.get(name)
        if any(map(_is_filled, media.values() if isinstance(media, dict) else [media])):
            raise ValueError("it has images or other media, but only text can be replayed; record prompts without them")
    tokens = _numbers(sample, "tokens", np.int32)
    length = int(sample.get("response_length") or 0)
    if length == 0:
        return None
    if not 0 < length < len(tokens) or tokens.min() < 0:
        raise ValueError(f"its {len(tokens)} `tokens` are not the ids of a prompt and of {length} response tokens")
    generated = np.ones(length, np.bool_)
    if sample.get("loss_mask") is not None:
        generated = _numbers(sample, "loss_mask", np.bool_)
    if len(generated) != length:
        raise ValueError(f"its `loss_mask` has {len(generated)} entries for {length} response tokens")
    if not generated.any():  # It was generated, and masked afterwards. Its logprobs may be placeholders.
        generated[:] = True
        with_logprobs = False
    prompt = len(tokens) - length
    edges = prompt + np.flatnonzero(np.diff(generated, prepend=False, append=False))
    turns = [Turn(start, end) for start, end in edges.reshape(-1, 2).tolist()]
    logprobs = None
    if with_logprobs and len(recorded := _numbers(sample, "rollout_log_probs", np.float32)) == length:
        logprobs = np.full(len(tokens), np.nan, np.float32)
        logprobs[prompt:][generated] = recorded[generated]
    return Episode(tokens, turns, logprobs)


def _is_filled(value: object) -> bool:
    return value is not None and not (isinstance(value, list | tuple) and not value)


def _numbers(sample: Sample, name: str, dtype: type) -> np.ndarray:
    value = sample.get(name)
    if not _is_filled(value):
        return np.zeros(0, dtype)
    if not isinstance(value, list | tuple):
        value = [value]
    for part in value:
        if isinstance(part, inert_pickle.Unread):
            raise ValueError(
                f"reading its `{name}` would run {part.origin}; if you trust the file, give --trust-dump to allow that"
            )
    return np.hstack(value).astype(dtype)


def _note_details(recording: Recording, sample: Sample, episode: Episode) -> None:
    recording.has_nuclei |= sample.get("rollout_top_p_token_ids") is not None
    recording.is_from_miles |= "routing_key" in sample
    if isinstance(cache := sample.get("prefix_cache_info"), dict):
        recording.cached_tokens += cache.get("cached_tokens") or 0
        recording.prompt_tokens += cache.get("total_prompt_tokens") or 0
    length = int(sample["response_length"])
    if isinstance(text := sample.get("response"), str) and len(recording.excerpt[0]) < min(length, _EXCERPT_TOKENS):
        recording.excerpt = episode.tokens[-length:][:_EXCERPT_TOKENS].tolist(), text[: inert_pickle.LONGEST_TEXT]
