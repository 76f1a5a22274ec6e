"""Earlier methods of the sampler, such as those that implement megatron-core's `Sampling`. A request's id is its slot."""

from __future__ import annotations

from typing import Any

import torch


class _SamplerMembers:
    def sample_kernel(
        self: Any,
        logits: torch.Tensor,
        n: int,
        context: Any,
        *,
        gather_indices: torch.Tensor | None = None,
        token_to_request_index: torch.Tensor | None = None,
        output: torch.Tensor | None = None,
        **_: Any,
    ) -> torch.Tensor:
        """Implement `Sampling.sample_kernel`. Row i belongs to active request i of `context`."""
        if token_to_request_index is not None:
            raise NotImplementedError("megatron-core's speculative decoding needs several tokens per request")
        tokens, _draws = self.sample(
            logits[:n] if gather_indices is None else logits[gather_indices[:n]], _active(context)[:n]
        )
        return tokens if output is None else output.copy_(tokens)

    def log_probs_kernel(
        self: Any, logits: torch.Tensor, context: Any, *, token_to_request_index: torch.Tensor | None = None
    ) -> torch.Tensor:
        """Implement `Sampling.log_probs_kernel`: return logprobs [rows, vocabulary] at each request's temperature."""
        self._enter(_active(context))
        return self._log_softmax(logits, slice(None) if token_to_request_index is None else token_to_request_index)

    def commit(self: Any, tokens: torch.Tensor, chains: Any, counts: torch.Tensor) -> None:
        """Count as generated the first `counts[slot]` of each request's `tokens`, which `sample` has just returned."""
        self.advance(self._slots, counts[self._slots])
        self.penalize_kept(tokens, chains, counts)

    def take_logprobs(self: Any) -> torch.Tensor | None:
        """Return the logprobs [n] of the tokens that were drawn last, once."""
        logprobs = self.last_logprobs
        self.last_logprobs = None
        return logprobs

    def invariant_logprobs(self: Any, logits: torch.Tensor, tokens: torch.Tensor, context: Any) -> torch.Tensor:
        """Return the batch-invariant logprobs [n] of one token for each active request of `context`."""
        self._enter(_active(context))
        return self._invariant_logprobs(logits, tokens, self._slots)


def _active(context: Any) -> list[int]:
    return context.request_ids[context.paused_request_count : context.total_request_count].tolist()


class _PenaltiesMembers:
    def apply(self: Any, logits: torch.Tensor, drawn: torch.Tensor) -> torch.Tensor:
        """Return the penalized logits [n, vocabulary] in float32. `drawn` [n] is the length of each response."""
        logits = logits.float().clone()
        for row, slot in enumerate(self._slots):
            self.penalize(self.select([slot]), logits[row : row + 1], drawn[row : row + 1])
        return logits
