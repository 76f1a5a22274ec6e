"""Check a server against the recording: do its weights give the recorded logprobs, and its tokenizer the recorded text?"""

from __future__ import annotations

import difflib
import re
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from trainer_hooks.compare.client import CONTEXT_MARGIN, Client, ServerError
from trainer_hooks.compare.episode import Episode

#: The positions that one request scores. SGLang holds their logits at once, outside its memory fraction.
_WINDOW = 1024
#: Prompt logprobs have no temperature, so it is applied here, from this many likeliest tokens at fewer positions.
_LIKELIEST = 64
_WINDOW_WITH_LIKELIEST = 256
#: Texts that are less alike than this come from different tokenizers. Shorter ones are not compared.
_LEAST_SIMILARITY = 0.5
_SHORTEST_TEXT = 16


async def logprob_difference(client: Client, episodes: Sequence[Episode], sampling: Mapping[str, Any]) -> float | None:
    """Return the mean absolute difference between the episodes' logprobs and the server's, or None if they have none.

    One window of each episode is scored. The windows move from the start of the first episode to the end of the last, so
    that long contexts count too. The longest episode may fill the context, so its last tokens are left out.
    """
    known = [(episode.tokens, episode.logprobs) for episode in episodes if episode.logprobs is not None]
    temperature = sampling["temperature"] or 1.0  # Greedy requests report the plain distribution.
    top_p = sampling["top_p"] if "custom_params" in sampling else 1.0
    is_plain = temperature == 1 and top_p == 1
    window = _WINDOW if is_plain else _WINDOW_WITH_LIKELIEST
    longest_prompt = max((len(episode.tokens) for episode in episodes), default=0) - CONTEXT_MARGIN
    differences: list[float] = []
    for number, (tokens, logprobs) in enumerate(known):
        positions = np.flatnonzero(np.isfinite(logprobs[: max(0, longest_prompt)]))
        if len(positions) == 0:
            continue
        start = int(positions[max(0, len(positions) - window) * number // max(1, len(known) - 1)])
        end = min(start + window, int(positions[-1]) + 1)
        fields = {} if is_plain else {"top_logprobs_num": min(_LIKELIEST, int(tokens.max()) + 1)}
        meta = await _score(client, tokens[:end], start, **fields)
        for position in positions[(start <= positions) & (positions < end)]:
            logprob = meta["input_token_logprobs"][position - end][0]
            if not is_plain:
                likeliest = np.array([entry[0] for entry in meta["input_top_logprobs"][position - end]], np.float64)
                logprob = as_sampled(logprob, likeliest, temperature, top_p)
            differences.append(abs(logprob - float(logprobs[position])))
    return float(np.mean(differences)) if differences else None


def as_sampled(logprob: float, likeliest: np.ndarray, temperature: float, top_p: float) -> float:
    """Convert a logprob at temperature 1 to the one at `temperature`, normalized over the nucleus of `top_p`.

    `likeliest` has the top logprobs at temperature 1, in descending order. Each other token is assumed to be a tenth as
    likely as the last of them.
    """
    likeliest = likeliest[np.isfinite(likeliest)]
    weights = np.exp((likeliest - likeliest[0]) / temperature)
    typical = likeliest[-1] - np.log(10)
    others = max(0.0, 1 - np.exp(likeliest).sum()) / np.exp(typical)
    total = weights.sum() + others * np.exp((typical - likeliest[0]) / temperature)
    sums = weights.cumsum()
    enough = sums[sums >= top_p * total]
    nucleus = enough[0] if len(enough) else top_p * total
    return float((logprob - likeliest[0]) / temperature - np.log(nucleus))


async def has_another_tokenizer(client: Client, tokens: Sequence[int], text: str) -> bool:
    """Return whether the server reads `tokens` as something else than the start of `text`."""
    if len(tokens) < 2:
        return False
    meta = await _score(client, np.array(tokens, np.int32), 1, return_text_in_logprobs=True)
    read = "".join(entry[2] or "" for entry in meta["input_token_logprobs"] if len(entry) > 2)
    # A token that is decoded alone may lose its space, or be a part of a character.
    ours, theirs = (re.sub(r"[\s\ufffd]", "", decoded) for decoded in (read, text))
    length = min(len(ours), len(theirs))
    if length < _SHORTEST_TEXT:
        return False
    return difflib.SequenceMatcher(None, ours[:length], theirs[:length], autojunk=False).ratio() < _LEAST_SIMILARITY


async def _score(client: Client, tokens: np.ndarray, start: int, **fields: Any) -> dict[str, Any]:
    """Ask for the logprobs of the tokens from `start` on."""
    meta = await client.generate(tokens, {"max_new_tokens": 0}, logprob_start_len=start - 1, **fields)
    names = ["input_token_logprobs", *(["input_top_logprobs"] if "top_logprobs_num" in fields else [])]
    for name in names:
        if len(meta.get(name) or ()) < len(tokens) - start:
            raise ServerError(
                f"the server's reply lacks `{name}` for some of the {len(tokens) - start} tokens to be scored"
            )
    if any(entry[0] is None for entry in meta["input_token_logprobs"][start - len(tokens) :]):
        raise ServerError("the server's logprobs are not numbers, so its weights are broken")
    return meta
