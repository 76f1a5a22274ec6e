"""`/partial_responses`: the tokens of the running requests, which a client can keep in case the server dies.

Unlike streaming, this needs no work in each engine step, and one call covers all requests.
"""

from __future__ import annotations

from typing import Annotated, Any

from pydantic import Field, NonNegativeInt
from starlette.requests import Request
from starlette.responses import Response

from megatron_rollout.http.calls import Frontend
from megatron_rollout.http.encoding import Base64, joined, packed
from megatron_rollout.http.logprobs import lazy_top_k_fields, lazy_top_p_fields
from megatron_rollout.http.protocol import RequestModel
from megatron_rollout.types import TokenDelta


class PartialResponsesRequest(RequestModel):
    """The body of `/partial_responses`.

    `known` maps a request id to its `arrival` number from an earlier reply and the number of tokens that the client
    has.
    """

    known: dict[str, Annotated[list[NonNegativeInt], Field(min_length=2, max_length=2)]] = Field(default_factory=dict)


async def partial_responses(frontend: Frontend, request: Request) -> Response:
    """Handle `/partial_responses`: return the tokens that each unfinished request has generated so far.

    Tokens that the client lists in `known` are skipped if the request's `arrival` number still matches.
    """
    body = await frontend.body(request, PartialResponsesRequest)
    partials = await frontend.control("partial_responses", timeout_s=frontend.ping_timeout_s, known=body.known)
    entries = {delta.request_id: _entry(frontend, arrival, start, delta) for arrival, start, delta in partials}
    return await frontend.reply(entries)


def _entry(frontend: Frontend, arrival: int, start: int, delta: TokenDelta) -> dict[str, Any]:
    entry: dict[str, Any] = {
        "arrival": arrival,
        "start": start,
        "output_ids": Base64(packed("i", delta.output_ids)),
        # As in `/generate`, the logprobs of a request that returns its nuclei are renormalized over them.
        "logprobs": Base64(packed("d", delta.nucleus_logprobs or delta.logprobs)),
        "weight_version": frontend.client.versions.label(
            delta.weight_versions[-1][1] if delta.weight_versions else None
        ),
    }
    if tops := delta.packed_top_logprobs:
        entry |= lazy_top_k_fields(tops, len(tops[0]) // 8)
    if delta.nucleus_distributions:
        entry["top_p_log_probs"] = Base64(joined(delta.nucleus_distributions))
    return entry | lazy_top_p_fields(list(delta.nucleus)) if delta.nucleus else entry
