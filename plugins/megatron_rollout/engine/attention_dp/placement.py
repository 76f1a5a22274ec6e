"""Chooses the attention DP group of each request. Every rank runs this on the same calls, and gets the same answers."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass, field

#: To reuse a cached prefix, a group may have this many more requests than the emptiest group, plus this fraction of that
#: group's requests.
_SLACK_REQUESTS, _SLACK_SHARE = 16, 0.25


@dataclass
class _Group:
    """A group's unfinished requests, the tokens that they may reach, and the prompts that it has probably cached.

    Attributes:
        prompts: The number of full blocks by the hash of those blocks, least recently used first.
    """

    requests: int = 0
    tokens: int = 0
    prompts: OrderedDict[int, int] = field(default_factory=OrderedDict)


class Placement:
    """Routes requests to attention DP groups, preferring a group that has probably cached their prefix.

    A request goes to the group that served the longest earlier prompt with which it begins, or else to the emptiest
    group.

    Only the full blocks of a whole prompt count, so a common system prompt does not draw all requests to one group.

    Args:
        max_requests, blocks: What each group holds at once.
        affinity: Whether prefixes are cached.

    Attributes:
        placed: The group and the token budget of each unfinished request.
    """

    def __init__(self, groups: int, *, max_requests: int, blocks: int, block_size: int, affinity: bool) -> None:
        self._groups = [_Group() for _ in range(groups)]
        self._max_requests = max_requests
        self._blocks = blocks
        self._block_size = block_size
        self._affinity = affinity
        self.placed: dict[str, tuple[int, int]] = {}

    def place(self, request_id: str, prompt: Sequence[int], tokens: int) -> int:
        """Choose, record and return the attention DP group of a new request that may grow to `tokens` tokens."""
        hashes = self._hashes(prompt) if self._affinity else []
        candidates = [number for number, group in enumerate(self._groups) if self._has_room(group, tokens)]
        candidates = candidates or list(range(len(self._groups)))
        candidates += [number for number, group in enumerate(self._groups) if self._continues(group, hashes)]
        fewest = min(self._groups[number].requests for number in candidates)
        most = fewest * (1 + _SLACK_SHARE) + _SLACK_REQUESTS

        def preference(number: int) -> tuple[int, int, int]:
            group = self._groups[number]
            known = group.prompts.keys() & hashes if group.requests < most else ()
            return -max((group.prompts[key] for key in known), default=0), group.requests, group.tokens

        chosen = min(candidates, key=preference)
        self.assign(request_id, chosen, tokens)
        group = self._groups[chosen]
        if hashes:
            group.prompts[hashes[-1]] = len(hashes)
            group.prompts.move_to_end(hashes[-1])
            if len(group.prompts) > self._blocks:  # The cache cannot hold more prompts than it has blocks.
                group.prompts.popitem(last=False)
        return chosen

    def assign(self, request_id: str, number: int, tokens: int) -> None:
        """Record that group `number` has a new request."""
        self._groups[number].requests += 1
        self._groups[number].tokens += tokens
        self.placed[request_id] = number, tokens

    def remove(self, request_id: str) -> None:
        """Forget a request that has ended."""
        number, tokens = self.placed.pop(request_id)
        self._groups[number].requests -= 1
        self._groups[number].tokens -= tokens

    def _has_room(self, group: _Group, tokens: int) -> bool:
        """Return whether a request of up to `tokens` tokens could start at once in `group`, and never be preempted."""
        return group.requests < self._max_requests and group.tokens + tokens <= self._blocks * self._block_size

    def _continues(self, group: _Group, hashes: list[int]) -> bool:
        """Return whether a prompt continues a conversation of which `group` has served at least two turns.

        Such a turn goes first in that group's queue, so the group is a candidate even without room.
        """
        return len(group.prompts.keys() & hashes[:-1]) > 1

    def _hashes(self, prompt: Sequence[int]) -> list[int]:
        """Hash each prefix of full blocks. Python's hash of integers is the same in all processes."""
        hashes = [0]
        for end in range(self._block_size, len(prompt) + 1, self._block_size):
            hashes.append(hash((hashes[-1], *prompt[end - self._block_size : end])))
        return hashes[1:]
