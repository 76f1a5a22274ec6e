"""Decides whether the prompt or the server is at fault when a sample's logits are not finite.

The failed sample is held back while the engine tries a few fixed prompts. If one of them works, the sample fails alone.
Otherwise the engine fails, so that clients take all its samples to another server. Every attention DP group is tried,
since each has its own copy of most weights. What the clients send is never evidence, so no call can end a healthy engine.
"""

from __future__ import annotations

import itertools
import random
import secrets
from collections.abc import Callable, Collection
from dataclasses import replace

from megatron_rollout.types import GenerationOutput, GenerationRequest, SamplingParams

#: Prompts of this length reach nearly every expert, and the kernels of a prefill.
_PROMPTS, _TOKENS = 3, 384
#: Without prompt logprobs, a fault in the last layer would show only if it hit the last token. The second sampled token
#: comes from a decode step, which has its own kernels and graphs.
_SAMPLING = SamplingParams(temperature=0.0, max_new_tokens=2, ignore_eos=True, seed=0, prompt_logprobs=True)

#: Requests, each with the attention DP group that must run it.
Probes = list[tuple[int, GenerationRequest]]


class NonFiniteLogits(RuntimeError):
    """The engine cannot generate, whatever the prompt."""


def reports_non_finite_logits(cause: str) -> bool:
    """Return whether the description of an engine's failure is that of a `NonFiniteLogits`."""
    return f"{NonFiniteLogits.__name__}: " in cause


def fixed_prompts(vocab_size: int, max_request_tokens: int) -> list[GenerationRequest]:
    """Return the requests to try.

    They share no token, so that one bad embedding cannot fail them all. They also avoid both ends of the vocabulary, where
    special and untrained tokens are.
    """
    width = max(1, vocab_size // (_PROMPTS + 2))
    length = max(1, min(_TOKENS, max_request_tokens - _SAMPLING.max_new_tokens))
    rng = random.Random(0)
    bands = [range(number * width, (number + 1) * width) for number in range(1, _PROMPTS + 1)]
    return [GenerationRequest("probe", tuple(rng.choices(band, k=length)), _SAMPLING) for band in bands]


class Probe:
    """The leader's view of the outputs of one engine.

    Args:
        prompts: The `fixed_prompts`.
        groups: The number of attention DP groups.
        submit: Queues requests on all ranks.
    """

    def __init__(self, prompts: list[GenerationRequest], groups: int, submit: Callable[[Probes], None]) -> None:
        self._prompts = prompts
        self._groups = groups
        self._submit = submit
        self._prefix = f"probe-{secrets.token_hex(8)}-"
        self._numbers = itertools.count()
        self._held: list[GenerationOutput] = []
        #: The fixed prompts in the engine with their groups, by request id, and the groups in which none has worked yet.
        self._running: dict[str, tuple[int, GenerationRequest]] = {}
        self._in_doubt: set[int] = set()

    def sift(self, output: GenerationOutput) -> list[GenerationOutput]:
        """Take an output of the engine, and return those that may go to their callers now.

        Raises:
            NonFiniteLogits: All fixed prompts have failed in one group.
        """
        if output.request_id.startswith(self._prefix):
            return self._judge(output) if output.request_id in self._running else []
        if not _is_not_finite(output):
            return [output]
        self._held.append(output)
        if not self._in_doubt:
            self._running.clear()
            self._in_doubt = set(range(self._groups))
            self._try([(group, prompt) for group in range(self._groups) for prompt in self._prompts])
        return []

    def _try(self, prompts: Probes) -> None:
        probes = [(group, replace(one, request_id=f"{self._prefix}{next(self._numbers)}")) for group, one in prompts]
        self._running |= {request.request_id: (group, request) for group, request in probes}
        self._submit(probes)

    def _judge(self, output: GenerationOutput) -> list[GenerationOutput]:
        group, request = self._running.pop(output.request_id)
        if _is_not_finite(output):
            if group in self._in_doubt and all(group != other for other, _ in self._running.values()):
                raise NonFiniteLogits(f"even fixed prompts fail: {output.error}")
        elif output.error and request.sampling.prompt_logprobs:  # There was no memory for the scores.
            self._try([(group, replace(request, sampling=replace(request.sampling, prompt_logprobs=False)))])
        else:
            self._in_doubt.discard(group)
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
        return self.release(None)


def _is_not_finite(output: GenerationOutput) -> bool:
    return output.error is not None and output.error.startswith("the logits of weight version")
