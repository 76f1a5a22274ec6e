"""The rule of `--max-rollouts-ahead K`, which all trainers share. It depends on token counts, and never on time.

Policy p is the weights after p trained rollouts. Under it, rollouts p to p + K are open. Rollout p runs to its end and is
trained, and each sample of a later rollout gets a quota of tokens. See docs/rollouts_ahead.md.
"""

from __future__ import annotations

import logging
import math
from argparse import Namespace
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import chain, pairwise, zip_longest
from typing import Any, Protocol

from trainer_hooks.compat.open_samples import migrate_open_rollouts
from trainer_hooks.sample_digest import changed_options, sample_digest

logger = logging.getLogger(__name__)

#: The quota follows the longest response of so many trained rollouts.
_RECENT = 4


class Response(Protocol):
    """The part of a sample that the rule reads."""

    index: int
    tokens: list[int]
    response_length: int


class OpenRollouts[S: Response]:
    """The rollouts that have been drawn and not trained. Its `vars` are all the state that a checkpoint needs."""

    def __init__(self, args: Namespace, groups_per_draw: int, *, prompts: Iterable[Any] | None = None) -> None:
        """`prompts` are the records of the dataset, for the digest."""
        self.digest = sample_digest(args, prompts)
        self.ahead: int = args.max_rollouts_ahead
        self.limit: int = args.rollout_max_response_len
        self.sizes = [args.n_samples_per_prompt, args.rollout_batch_size, groups_per_draw]
        #: The prompt groups of each open rollout, beginning with the one that is due.
        self.groups: list[list[list[S]]] = []
        #: For each open rollout, the response lengths of its samples after each step since it opened.
        self.lengths: list[list[list[int]]] = []
        #: The longest response of each recently trained rollout.
        self.longest: list[int] = []

    def changes(self, saved: Mapping[str, Any]) -> list[str]:
        """Return the flags that keep this run from continuing the samples of a run with the `vars` in `saved`."""
        fits = 0 < saved["ahead"] <= self.ahead or saved["ahead"] == self.ahead
        return changed_options(saved["digest"], self.digest) + ([] if fits else ["--max-rollouts-ahead"])

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Continue from saved `vars`. If they are empty or were made with other options, leave no rollout open."""
        saved = migrate_open_rollouts(saved)
        if saved and (flags := self.changes(saved)):
            logger.warning("The open samples are drawn again, because of changes to %s.", ", ".join(flags))
            saved = {}
        for name in ("groups", "lengths", "longest"):
            setattr(self, name, saved.get(name, []))

    def begin(self, policy: int, num_rollout: int, draw: Callable[[int], list[list[S]]]) -> None:
        """Open the rollouts that may start under `policy`. `draw(rollout_id)` returns the groups of one."""
        for rollout_id in range(policy + len(self.groups), min(policy + self.ahead + 1, num_rollout)):
            self.groups.append(draw(rollout_id))
            self.lengths.append([])

    def length_after_turn(self, sample: S) -> int:
        """Return the length up to which a sample of a later rollout may grow in this step."""
        quota = math.ceil(max(self.longest, default=self.limit) / (self.ahead + 1))
        return min(self.limit, sample.response_length + quota)

    def end(self, policy: int, abandoned: Collection[int] = ()) -> tuple[dict[str, Any], dict[str, float]]:
        """Close the due rollout, and return its record for the log and its metrics. A filter dropped `abandoned`."""
        opened = []
        for rollout_id, (groups, lengths) in enumerate(zip(self.groups, self.lengths, strict=True), policy):
            if not lengths:
                opened.append([rollout_id, [sample.index for sample in chain(*groups)]])
            lengths.append([sample.response_length for sample in chain(*groups)])
        history = self.lengths.pop(0)
        opened_at = policy + 1 - len(history)
        trained = []
        tokens_by_age: Counter[int] = Counter()
        for sample, steps in zip(chain(*self.groups.pop(0)), zip_longest(*history, fillvalue=0), strict=True):
            if sample.index not in abandoned:
                made = {at: new - old for at, (old, new) in enumerate(pairwise([0, *steps]), opened_at) if new > old}
                trained.append([sample.index, min(made, default=policy), max(made, default=policy)])
                tokens_by_age.update({policy - at: count for at, count in made.items()})
        self.longest = [*self.longest, max(1, *history[-1])][-_RECENT:]
        mean_age = sum(age * count for age, count in tokens_by_age.items()) / max(1, tokens_by_age.total())
        record = dict(limit=self.ahead, opened=opened, trained=trained, abandoned=sorted(abandoned))
        return record, {"rollout/staleness_mean": mean_age, "rollout/staleness_max": max(tokens_by_age, default=0)}

    def warn_if_cache_is_full(self, policy: int, cache_tokens: int) -> None:
        """Warn in every tenth step if the due rollout alone exceeds the servers' KV caches. 0 means an unknown size."""
        tokens = sum(len(sample.tokens) for sample in chain(*self.groups[0]))
        if 0 < cache_tokens < tokens and policy % 10 == 0:
            remedy = "--max-rollouts-ahead gains little or nothing; set it to 0, or give the servers more memory"
            logger.warning("A rollout has %d tokens, but the KV caches hold %d, so %s.", tokens, cache_tokens, remedy)
