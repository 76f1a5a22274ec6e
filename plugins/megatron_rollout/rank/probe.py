"""Decides whether the prompt or the server is at fault when a sample's logits are not finite.

The failed sample is held back while the engine runs a few fixed *probe* prompts. If one of them works, only that sample
fails. Otherwise the engine fails, so that clients move all its samples to another server. Every attention DP group is
probed, since each has its own copy of most weights. Clients' prompts never count as evidence, so no request can kill a
healthy engine.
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
    """The engine produces NaN or infinite logits even for the fixed probe prompts, so it cannot generate at all."""


def reports_non_finite_logits(cause: str) -> bool:
    """Return whether an engine's failure message, `cause`, comes from a `NonFiniteLogits` error."""
    return f"{NonFiniteLogits.__name__}: " in cause


def fixed_prompts(vocab_size: int, max_request_tokens: int) -> list[GenerationRequest]:
    """Return the fixed probe requests that test whether an engine can still produce finite logits.

    They share no token, so that one bad embedding cannot fail them all. They also avoid both ends of the vocabulary, where
    special and untrained tokens are.
    """
    width = max(1, vocab_size // (_PROMPTS + 2))
    length = max(1, min(_TOKENS, max_request_tokens - _SAMPLING.max_new_tokens))
    rng = random.Random(0)
    bands = [range(number * width, (number + 1) * width) for number in range(1, _PROMPTS + 1)]
    return [GenerationRequest("probe", tuple(rng.choices(band, k=length)), _SAMPLING) for band in bands]


class Probe:
    """Holds back samples with non-finite logits until probe prompts show whether the engine is healthy.

    It runs on the leader, and sees every output of the engine.

    Args:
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
        """Process one output of the engine, and return the outputs that may now be delivered to their callers.

        Raises:
            NonFiniteLogits: All fixed prompts have failed in one group.
        """
        if output.request_id.startswith(self._prefix):
            return self._end_probe(output) if output.request_id in self._running else []
        if not _is_not_finite(output):
            return [output]
        self._held.append(output)
        if not self._in_doubt:
            self._running.clear()
            self._in_doubt = set(range(self._groups))
            self._try([(group, prompt) for group in range(self._groups) for prompt in self._prompts])
        return []

    def _try(self, prompts: Probes) -> None:
        probes = [
            (group, replace(prompt, request_id=f"{self._prefix}{next(self._numbers)}")) for group, prompt in prompts
        ]
        self._running |= {request.request_id: (group, request) for group, request in probes}
        self._submit(probes)

    def _end_probe(self, output: GenerationOutput) -> list[GenerationOutput]:
        group, request = self._running.pop(output.request_id)
        if _is_not_finite(output):
            if group in self._in_doubt and all(group != probed_group for probed_group, _ in self._running.values()):
                raise NonFiniteLogits(f"the engine cannot generate, since even fixed prompts fail: {output.error}")
        elif output.error and request.sampling.prompt_logprobs:  # Scoring the prompt ran out of memory.
            self._try([(group, replace(request, sampling=replace(request.sampling, prompt_logprobs=False)))])
        else:
            self._in_doubt.discard(group)
        return [] if self._in_doubt else self.release(None)

    def release(self, request_ids: Collection[str] | None) -> list[GenerationOutput]:
        """Release the held-back samples with these ids, or all for None, without waiting for the probes' result."""
        released = [output for output in self._held if request_ids is None or output.request_id in request_ids]
        self._held = [
            output for output in self._held if request_ids is not None and output.request_id not in request_ids
        ]
        return released

    def forget(self) -> list[GenerationOutput]:
        """Abandon the running probes, because a command may change the weights. Return the samples that were held back."""
        self._running.clear()
        self._in_doubt.clear()
        return self.release(None)


def _is_not_finite(output: GenerationOutput) -> bool:
    return output.error is not None and output.error.startswith("the logits of weight version")
