"""The scheduling rule of `--max-rollouts-ahead K`, which all trainers share. It uses token counts, and never time.

Policy p is the weights after p trained rollouts. Under it, rollouts p to p + K are open. Rollout p runs to its end and is
trained, and each sample of a later rollout gets a quota of tokens. With a filter, all open groups are candidates for rollout
p, and those that it does not use are carried into the next. See docs/reference/rollouts_ahead.md.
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

from trainer_hooks.migrations.open_samples import migrate_open_rollouts
from trainer_hooks.samples.sample_digest import changed_options, sample_digest

logger = logging.getLogger(__name__)

#: The token quota and the number of groups to draw are estimated from this many recently trained rollouts.
_RECENT = 4
#: With a dynamic sampling filter, this fraction of K further batches is kept open. With more, the groups that have
#: passed the filter would get too stale.
_OPEN_SHARE = 0.75


class Response(Protocol):
    """The fields of a sample that `OpenRollouts` reads."""

    index: int
    tokens: list[int]
    response_length: int


class OpenRollouts[S: Response]:
    """The open rollouts: those whose prompts have been drawn from the dataset, but which have not been trained yet.

    The rollout that is trained next is called due. `vars()` of this object is all the state that a checkpoint needs.
    """

    def __init__(self, args: Namespace, groups_per_draw: int, *, prompts: Iterable[Any] | None = None) -> None:
        """Start with no open rollout.

        `prompts` are the dataset's records. They are hashed, so that a resume can detect changed data.
        """
        self.digest = sample_digest(args, prompts)
        self.ahead: int = args.max_rollouts_ahead
        self.limit: int = args.rollout_max_response_len
        self.sizes = [args.n_samples_per_prompt, args.rollout_batch_size, groups_per_draw]
        #: The prompt groups of each open rollout, beginning with the one that is due.
        self.groups: list[list[list[S]]] = []
        #: The response length of each open sample after each step since it opened, by its index as a string.
        self.history: dict[str, list[int]] = {}
        #: The longest response of each recent step (`longest`) and of each recently closed group (`closed`). A group
        #: that the filter has dropped has None.
        self.longest: list[int] = []
        self.closed: list[int | None] = []
        self._open_before = 0

    def changes(self, saved: Mapping[str, Any]) -> list[str]:
        """Return the changed flags that prevent this run from continuing the open samples of a saved run.

        `saved` is `vars()` of that run's `OpenRollouts`.
        """
        fits = 0 < saved["ahead"] <= self.ahead or saved["ahead"] == self.ahead
        return changed_options(saved["digest"], self.digest) + ([] if fits else ["--max-rollouts-ahead"])

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore the state from saved `vars()`. If that is empty or was made with other options, no rollout is open."""
        saved = migrate_open_rollouts(saved)
        if saved and (flags := self.changes(saved)):
            logger.warning("The open samples are drawn again, because of changes to %s.", ", ".join(flags))
            saved = {}
        self.history = saved.get("history", {})
        for name in ("groups", "longest", "closed"):
            setattr(self, name, saved.get(name, []))

    def begin(self, policy: int, num_rollout: int, draw: Callable[[int], list[list[S]]]) -> None:
        """Draw the prompts of rollout `policy`, which is trained next, and of the `--max-rollouts-ahead` rollouts after it.

        Rollouts that are already open are skipped. `draw(rollout_id)` returns a rollout's prompt groups.
        """
        self._open_before = len(self.groups)
        for rollout_id in range(policy + len(self.groups), min(policy + self.ahead + 1, num_rollout)):
            self.groups.append(draw(rollout_id))

    def age(self, group: list[S]) -> int:
        """Return the number of weight updates since a prompt group was drawn."""
        return len(self.history.get(str(group[0].index), ()))

    def groups_to_draw(self, passed: int, unfinished: int) -> int:
        """Return how many more prompt groups to draw when a dynamic sampling filter drops some of them.

        The goal is enough groups for one batch and most of K further batches, at the filter's recent pass rate.
        `passed` groups have already passed the filter, and `unfinished` ones are still generating.
        """
        _, size, per_draw = self.sizes
        passing_rate = (len(self.closed) - self.closed.count(None) + 1) / (len(self.closed) + per_draw / size)
        missing = math.ceil((size * (1 + self.ahead * _OPEN_SHARE) - passed) / passing_rate) - unfinished
        return min(missing, (self.ahead + 1) * per_draw)

    @property
    def quota(self) -> int:
        return math.ceil(max(self.longest, default=self.limit) / (self.ahead + 1))

    def length_after_turn(self, sample: S) -> int:
        """Return the response length that a sample of a later rollout may reach in this step.

        That is its current length plus the tokens allowed per step (`quota`), up to the maximum response length.
        """
        return min(self.limit, sample.response_length + self.quota)

    def end(
        self, policy: int, abandoned: Collection[int] = (), *, carried: list[list[S]] | None = None
    ) -> tuple[dict[str, Any], dict[str, float]]:
        """Close the rollout that is about to be trained, and return its event log record and its staleness metrics.

        With a dynamic sampling filter, `abandoned` has the indices of the dropped samples, and `carried` has the unused
        groups that move to the next rollout.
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
        closed = [
            None if group[0].index in abandoned else max(member.response_length for member in group) for group in due
        ]
        self.closed = [*self.closed, *closed][-2 * _RECENT * self.sizes[1] :]
        trained = []
        tokens_by_age: Counter[int] = Counter()
        for sample in chain(*due):
            steps = self.history.pop(str(sample.index))
            if sample.index not in abandoned:
                grown = enumerate(pairwise([0, *steps]), policy + 1 - len(steps))
                new_tokens = {at: new - old for at, (old, new) in grown if new > old}
                trained.append([sample.index, min(new_tokens, default=policy), max(new_tokens, default=policy)])
                tokens_by_age.update({policy - at: count for at, count in new_tokens.items()})
        mean_age = sum(age * count for age, count in tokens_by_age.items()) / max(1, tokens_by_age.total())
        metrics = {"rollout/staleness_mean": mean_age, "rollout/staleness_max": max(tokens_by_age, default=0)}
        return record | {"trained": trained}, metrics

    def warn_if_cache_is_full(self, policy: int, cache_tokens: int) -> None:
        """Warn if the next rollout to train exceeds the servers' KV caches by itself, so running ahead may gain nothing.

        It is checked in every tenth step. `cache_tokens` is the caches' total capacity, or 0 if that is unknown.
        """
        tokens = sum(len(sample.tokens) for sample in chain(*self.groups[0]))
        if 0 < cache_tokens < tokens and policy % 10 == 0:
            remedy = "--max-rollouts-ahead may gain nothing; compare with 0, or give the servers more memory"
            logger.warning("A rollout has %d tokens, but the KV caches hold %d, so %s.", tokens, cache_tokens, remedy)

    def warn_if_dropping_is_faster(self, policy: int) -> None:
        """Warn if plain over-sampling, which drops the slowest groups, would need fewer decode steps than running ahead.

        It is checked in every tenth step, by comparing the recent groups' lengths with the token quota of one step.
        """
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
