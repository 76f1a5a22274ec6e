"""Decides whether the prompt or the server is at fault when a sample's logits are not finite.

The failed sample is held back while the engine tries a few fixed prompts. If one of them works, the sample fails alone.
Otherwise the engine fails, so that clients take all its samples to another server. Every attention DP group is tried,
since each has its own copy of most weights.
"""

from __future__ import annotations

import itertools
import secrets
from collections.abc import Callable, Collection

from megatron_rollout.types import GenerationOutput, GenerationRequest, SamplingParams

#: The fixed prompts share no token, so that a single bad embedding cannot fail them all.
_PROMPTS = 3
#: The second token comes from a decode step, which has its own kernels and graphs.
_SAMPLING = SamplingParams(temperature=0.0, max_new_tokens=2, ignore_eos=True, seed=0)
#: Short prompts may miss a fault, such as one broken expert. So many different prompts in a row show it too.
MOST_IN_A_ROW = 16

#: Requests, each with the attention DP group that must run it.
Probes = list[tuple[int, GenerationRequest]]


class NonFiniteLogits(RuntimeError):
    """The engine cannot generate, whatever the prompt."""


def reports_non_finite_logits(cause: str) -> bool:
    """Return whether the description of an engine's failure is that of a `NonFiniteLogits`."""
    return f"{NonFiniteLogits.__name__}: " in cause


class Probe:
    """The leader's view of the outputs of one engine.

    Args:
        vocab_size: The model's.
        groups: The number of attention DP groups.
        submit: Queues requests on all ranks.
    """

    def __init__(self, vocab_size: int, groups: int, submit: Callable[[Probes], None]) -> None:
        self._tokens = [vocab_size * (i + 1) // (_PROMPTS + 2) for i in range(_PROMPTS)]
        self._groups = groups
        self._submit = submit
        self._prefix = f"probe-{secrets.token_hex(8)}-"
        self._numbers = itertools.count()
        self._held: list[GenerationOutput] = []
        #: The group of each fixed prompt in the engine, and the groups in which none has worked yet.
        self._running: dict[str, int] = {}
        self._in_doubt: set[int] = set()
        #: The hashes of the prompts that have failed since a sample last succeeded.
        self._failed_prompts: set[int] = set()

    def sift(self, output: GenerationOutput, outstanding: int) -> list[GenerationOutput]:
        """Take an output of the engine, and return those that may go to their callers now.

        Args:
            outstanding: How many requests are unanswered.

        Raises:
            NonFiniteLogits: The engine is at fault.
        """
        if output.request_id.startswith(self._prefix):
            return self._judge(output) if output.request_id in self._running else []
        if not _is_not_finite(output):
            has_computed = output.logprobs or output.prompt_version is not None
            if has_computed and output.finish_reason in ("stop", "length"):
                self._failed_prompts.clear()
            return [output]
        self._held.append(output)
        self._failed_prompts.add(hash(output.prompt_ids))
        failed = len(self._failed_prompts)
        still_running = outstanding - len(self._held)  # Long responses that are healthy take a while to succeed.
        if failed >= max(MOST_IN_A_ROW, still_running):
            raise NonFiniteLogits(f"{failed} different prompts in a row have failed: {output.error}")
        if not self._in_doubt:
            self._start()
        return []

    def _start(self) -> None:
        probes = [
            (group, GenerationRequest(f"{self._prefix}{next(self._numbers)}", (token,), _SAMPLING))
            for group in range(self._groups)
            for token in self._tokens
        ]
        self._running = {request.request_id: group for group, request in probes}
        self._in_doubt = set(range(self._groups))
        self._submit(probes)

    def _judge(self, output: GenerationOutput) -> list[GenerationOutput]:
        group = self._running.pop(output.request_id)
        if not _is_not_finite(output):
            self._in_doubt.discard(group)
        elif group in self._in_doubt and group not in self._running.values():
            raise NonFiniteLogits(f"even fixed prompts fail: {output.error}")
        return [] if self._in_doubt else self.release(None)

    def release(self, request_ids: Collection[str] | None) -> list[GenerationOutput]:
        """Return the held samples with these ids, or all for None, without waiting for the verdict."""
        released = [one for one in self._held if request_ids is None or one.request_id in request_ids]
        self._held = [one for one in self._held if request_ids is not None and one.request_id not in request_ids]
        return released

    def forget(self) -> list[GenerationOutput]:
        """Drop all evidence, because a command may change the weights. Return the held samples."""
        self._running.clear()
        self._in_doubt.clear()
        self._failed_prompts.clear()
        return self.release(None)


def _is_not_finite(output: GenerationOutput) -> bool:
    return output.error is not None and output.error.startswith("the logits of weight version")
