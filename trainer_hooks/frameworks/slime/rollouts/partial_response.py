"""A client's copy of the unfinished responses on one Megatron server, kept up to date through `/partial_responses`."""

from __future__ import annotations

from array import array
from base64 import b64decode, b64encode
from collections.abc import Mapping
from typing import Any

#: The optional fields in base64 whose parts only need to be joined.
_ARRAYS = ("top_p_token_ids", "top_p_log_probs", "output_topk_token_ids", "output_topk_log_probs")


class PartialResponse:
    """The tokens that one request had generated at the last poll.

    `arrival` distinguishes the request from a retry with the same ID.
    """

    def __init__(self, arrival: int) -> None:
        self.arrival = arrival
        self.tokens = array("i")
        self._logprobs = array("d")
        self._arrays: dict[str, bytearray] = {}
        self._top_k = 0
        self._nucleus_offsets = array("i", [0])
        self._version = ""

    def extend(self, entry: Mapping[str, Any]) -> None:
        """Append the tokens of an entry of `/partial_responses`."""
        self.tokens.frombytes(b64decode(entry["output_ids"]))
        self._logprobs.frombytes(b64decode(entry["logprobs"]))
        self._version = entry["weight_version"]
        for name in entry.keys() & _ARRAYS:
            self._arrays.setdefault(name, bytearray()).extend(b64decode(entry[name]))
        if "output_topk_shape" in entry:
            _, self._top_k = entry["output_topk_shape"]
        if "top_p_token_offsets" in entry:
            offsets = array("i", b64decode(entry["top_p_token_offsets"]))
            end = self._nucleus_offsets[-1]
            self._nucleus_offsets.extend(end + offset for offset in offsets[1:])

    def as_aborted(self) -> dict[str, Any]:
        """Return the reply of `/generate` to a request that was aborted after these tokens, without text or experts."""
        meta: dict[str, Any] = {
            "finish_reason": {"type": "abort", "message": "the server died"},
            "completion_tokens": len(self.tokens),
            "weight_version": self._version,
            "output_token_logprobs": [
                [logprob, token, None] for logprob, token in zip(self._logprobs, self.tokens, strict=True)
            ],
        }
        meta |= {name: b64encode(values).decode() for name, values in self._arrays.items()}
        if self._top_k:
            meta["output_topk_shape"] = [len(self.tokens), self._top_k]
        if "top_p_token_ids" in meta:
            meta["top_p_token_offsets"] = b64encode(self._nucleus_offsets).decode()
        return {"text": "", "meta_info": meta}


def known(responses: Mapping[str, PartialResponse]) -> dict[str, tuple[int, int]]:
    """Return the `known` field for the next poll, which tells the server how many tokens of each request the client has."""
    return {rid: (response.arrival, len(response.tokens)) for rid, response in responses.items()}


def updated(responses: Mapping[str, PartialResponse], reply: Mapping[str, Any]) -> dict[str, PartialResponse]:
    """Apply the reply to a poll that was sent with `known(responses)`, and return the responses that are still running."""
    running = {}
    for rid, entry in reply.items():
        running[rid] = responses[rid] if entry["start"] else PartialResponse(entry["arrival"])
        running[rid].extend(entry)
    return running
