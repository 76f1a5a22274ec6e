"""Check a server's other outputs: prompt logprobs, top logprobs, top-k and top-p masks (nuclei), and routed experts."""

from __future__ import annotations

import base64
import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from megatron_rollout.model.architecture import Architecture
from trainer_hooks.doctor import draws
from trainer_hooks.doctor.server import Response

#: A nucleus and the top logprobs come from the same logits, so they differ only by the rounding of float32.
_NUCLEUS_TOLERANCE = 1e-2
#: Rounding flips the close choices of a router. Another token's experts would have far fewer in common.
_LEAST_COMMON_EXPERTS = 0.7


def prompt_tables_agree(meta: Mapping[str, Any]) -> bool:
    """Return whether a reply's three lists of prompt logprobs are consistent.

    They are the logprobs of the prompt's tokens, those of the same tokens requested by id, and the top two logprobs.
    """
    names = "input_token_logprobs", "input_token_ids_logprobs", "input_top_logprobs"
    for entry, chosen, (first, second) in zip(*(meta[name][1:] for name in names), strict=True):
        if chosen != [entry] or first[0] < second[0]:
            return False
        if entry[0] > second[0] and entry != first:  # Only one token is likelier than the second.
            return False
    return True


def logprobs_among_tops(response: Response) -> list[float]:
    """Return each sampled token's logprob as listed in its top logprobs.

    A position is left out if its list is unsorted or lacks the token.
    """
    listed = []
    for token, top in zip(response.ids, response.tops, strict=True):
        logprobs = [entry[0] for entry in top]
        if logprobs == sorted(logprobs, reverse=True):
            listed += [entry[0] for entry in top if entry[1] == token][:1]
    return listed


def wrong_nuclei(response: Response, settings: Mapping[str, float]) -> list[bool]:
    """Return for each token whether the reported sampling mask, or its logprobs, contradict the top logprobs."""
    ids, allowed = draws.nuclei(response, settings)
    reported = response.meta["output_token_sampling_mask"], response.meta["output_token_sampling_logprobs"]
    wrong = []
    for row, right, tokens, logprobs in zip(ids.tolist(), allowed.log_softmax(-1).tolist(), *reported, strict=True):
        expected = {token: logprob for token, logprob in zip(row, right, strict=True) if logprob > -math.inf}
        if sorted(tokens) != sorted(expected):
            wrong.append(True)
            continue
        errors = (abs(expected[token] - logprob) for token, logprob in zip(tokens, logprobs, strict=True))
        wrong.append(not all(error <= _NUCLEUS_TOLERANCE for error in errors))
    return wrong


def judge_experts(
    decoded: Sequence[Response], prefilled: Sequence[Response], architecture: Architecture
) -> tuple[bool, str]:
    """Check that the routed experts from decoding and from a prefill of the same tokens are well formed and mostly equal.

    Returns whether the check passed, and a text with the figures or the problem.
    """
    experts = architecture.experts
    assert experts is not None
    records = []
    for responses in decoded, prefilled:
        data = b"".join(base64.b64decode(response.meta.get("routed_experts", "")) for response in responses)
        shape = (
            sum(len(response.prompt) + len(response.ids) - 1 for response in responses),
            architecture.num_layers,
            experts.top_k,
        )
        if len(data) != 4 * math.prod(shape):
            return False, f"the routed experts have {len(data)} bytes, but should be int32 of the shape {shape}"
        record = np.sort(np.frombuffer(data, np.int32).reshape(shape)[:, sorted(experts.layers)])
        if record.min() < 0 or record.max() >= experts.num_experts or not np.diff(record).all():
            return False, f"a token does not have {experts.top_k} different experts of the {experts.num_experts}"
        records.append(record)
    common = float((records[0][..., None] == records[1][..., None, :]).any(-1).mean())
    text = f"decoding and a prefill have {common:.1%} of their experts in common (at least {_LEAST_COMMON_EXPERTS:.0%})"
    return common >= _LEAST_COMMON_EXPERTS, text
