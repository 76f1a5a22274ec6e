"""The rule of `--max-rollouts-ahead K`, which all trainers share. It depends on token counts, and never on time.

Policy p is the weights after p trained rollouts. Under it, rollouts p to p + K are open. Rollout p runs to its end and is
trained, and each sample of a later rollout gets a quota of tokens. With a filter, all open groups are candidates for rollout
p, and those that it does not use are carried into the next. See docs/rollouts_ahead.md.
"""

from __future__ import annotations

import logging
import math
from argparse import Namespace
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import chain, pairwise
from statistics import fmean
from typing import Any, Protocol

from megatron_rollout.compat._adapters import old_members
from trainer_hooks.compat.open_samples import migrate_open_rollouts
from trainer_hooks.sample_digest import changed_options, sample_digest

logger = logging.getLogger(__name__)

#: The quota and the draws follow so many trained rollouts.
_RECENT = 4
#: A filter keeps this share of K further batches open. With more, groups that have passed would get too old.
_OPEN_SHARE = 0.75


class Response(Protocol):
    """The part of a sample that the rule reads."""

    index: int
    tokens: list[int]
    response_length: int


@old_members("open_rollouts:OpenRollouts", "lengths")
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
        #: The response length of each open sample after each step since it opened, by its index as a string.
        self.history: dict[str, list[int]] = {}
        #: The longest response in each recent step, and in each recently closed group. That of a dropped group is None.
        self.longest: list[int] = []
        self.closed: list[int | None] = []
        self._open_before = 0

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
        self.history = saved.get("history", {})
        for name in ("groups", "longest", "closed"):
            setattr(self, name, saved.get(name, []))

    def begin(self, policy: int, num_rollout: int, draw: Callable[[int], list[list[S]]]) -> None:
        """Open the rollouts that may start under `policy`. `draw(rollout_id)` returns the groups of one."""
        self._open_before = len(self.groups)
        for rollout_id in range(policy + len(self.groups), min(policy + self.ahead + 1, num_rollout)):
            self.groups.append(draw(rollout_id))

    def age(self, group: list[S]) -> int:
        """Return the number of weight updates since a group opened."""
        return len(self.history.get(str(group[0].index), ()))

    def groups_to_draw(self, passed: int, unfinished: int) -> int:
        """Return how many groups a filter lacks for a batch and most of K more, at the recent rate of passing."""
        _, size, per_draw = self.sizes
        passing_rate = (len(self.closed) - self.closed.count(None) + 1) / (len(self.closed) + per_draw / size)
        missing = math.ceil((size * (1 + self.ahead * _OPEN_SHARE) - passed) / passing_rate) - unfinished
        return min(missing, (self.ahead + 1) * per_draw)

    @property
    def quota(self) -> int:
        return math.ceil(max(self.longest, default=self.limit) / (self.ahead + 1))

    def length_after_turn(self, sample: S) -> int:
        """Return the length up to which a sample of a later rollout may grow in this step."""
        return min(self.limit, sample.response_length + self.quota)

    def end(
        self, policy: int, abandoned: Collection[int] = (), *, carried: list[list[S]] | None = None
    ) -> tuple[dict[str, Any], dict[str, float]]:
        """Close the due rollout, and return its record for the log and its metrics.

        A filter has dropped the samples `abandoned`, and leaves the groups `carried` to the next rollout.
        """
        opened = [[rollout_id, _indices(groups)] for rollout_id, groups in enumerate(self.groups, policy)]
        record = dict(limit=self.ahead, opened=opened[self._open_before :], abandoned=sorted(abandoned))
        for sample in chain(*chain(*self.groups)):
            self.history.setdefault(str(sample.index), []).append(sample.response_length)
        due = self.groups.pop(0)
        self.longest = [*self.longest, max(1, *(sample.response_length for sample in chain(*due)))][-_RECENT:]
        if carried is not None:
            self.groups = [carried]
            record |= {"carried": _indices(carried), "group_size": self.sizes[0]}
            staying = set(_indices(carried))
            due = [group for group in due if group[0].index not in staying]
        closed = [None if group[0].index in abandoned else max(one.response_length for one in group) for group in due]
        self.closed = [*self.closed, *closed][-2 * _RECENT * self.sizes[1] :]
        trained = []
        tokens_by_age: Counter[int] = Counter()
        for sample in chain(*due):
            steps = self.history.pop(str(sample.index))
            if sample.index not in abandoned:
                grown = enumerate(pairwise([0, *steps]), policy + 1 - len(steps))
                made = {at: new - old for at, (old, new) in grown if new > old}
                trained.append([sample.index, min(made, default=policy), max(made, default=policy)])
                tokens_by_age.update({policy - at: count for at, count in made.items()})
        mean_age = sum(age * count for age, count in tokens_by_age.items()) / max(1, tokens_by_age.total())
        metrics = {"rollout/staleness_mean": mean_age, "rollout/staleness_max": max(tokens_by_age, default=0)}
        return record | {"trained": trained}, metrics

    def warn_if_cache_is_full(self, policy: int, cache_tokens: int) -> None:
        """Warn in every tenth step if the due rollout alone exceeds the servers' KV caches. 0 means an unknown size."""
        tokens = sum(len(sample.tokens) for sample in chain(*self.groups[0]))
        if 0 < cache_tokens < tokens and policy % 10 == 0:
            remedy = "--max-rollouts-ahead may gain nothing; compare with 0, or give the servers more memory"
            logger.warning("A rollout has %d tokens, but the KV caches hold %d, so %s.", tokens, cache_tokens, remedy)

    def warn_if_dropping_is_faster(self, policy: int) -> None:
        """Warn in every tenth step if the framework's draws would have filled their batches within one quota."""
        if policy % 10 != 5:
            return
        _, size, per_draw = self.sizes
        draws = max(1, len(self.closed) // per_draw)
        steps = []
        for draw in range(draws):
            passed = sorted(length for length in self.closed[draw::draws][:per_draw] if length is not None)
            steps.append(passed[size - 1] if len(passed) >= size else max(self.longest))
        if fmean(steps) < self.quota:
            cause = "dropping the slowest groups of --over-sampling-batch-size takes fewer decode steps"
            remedy = "raise it, or set it to 0 if you accept training on shorter responses than the policy's"
            logger.warning("--max-rollouts-ahead gains little or nothing, because %s; %s.", cause, remedy)


def _indices(groups: Iterable[Iterable[Response]]) -> list[int]:
    return [sample.index for sample in chain(*groups)]
