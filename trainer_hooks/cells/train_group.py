"""The driver of all trainer cells of one role: it splits batches and commits optimizer steps.

One attempt of `TrainGroup.train` works as follows:
    1. The live cells form a quorum, the batch is split among them, and every rank starts on its shard.
    2. After the cross-cell all-reduce of a step's gradient, each rank votes and waits (`CellRank.commit`).
       The first rank of each cell collects its cell's votes for the driver.
    3. If no rank objects or dies, the driver commits the step. It logs the decision before sending it.
    4. The next vote reports what each rank has applied. A cell that missed a committed step is killed and healed.
    5. After a discarded step, a new attempt starts from that step. `retries.py` decides whether the shares
       rotate, a cell is replaced, or the run restarts or ends.

If a replacement comes up early in the first step, the driver may discard that step to share it among more cells.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any

from megatron_rollout.runtime.ray_utils import ray
from trainer_hooks.cells.member_calls import last_result
from trainer_hooks.cells.membership import Membership
from trainer_hooks.cells.quorum import Attempt, NoLiveCells, Step, Vote
from trainer_hooks.cells.quorum import NoCellCanGoOn as NoCellCanGoOn
from trainer_hooks.cells.quorum import StepFailed as StepFailed
from trainer_hooks.cells.rejoin import Rejoin
from trainer_hooks.cells.retries import Retries
from trainer_hooks.cells.stragglers import Stragglers
from trainer_hooks.cells.supervision.calls import Requests, blame, collect
from trainer_hooks.cells.supervision.fleet import Cell
from trainer_hooks.cells.supervision.health import DeathCause, DeathKind
from trainer_hooks.cells.votes import (
    Discard,
    cells_not_finite,
    diverged,
    first_diagnosis,
    first_to_fail,
    is_own_failure,
    outcomes_of,
)

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Share:
    """One cell's shard of a batch.

    Attributes:
        data: What the cell's ranks receive.
        samples: The IDs of the samples that it trains, one list per step.
        tokens: The total number of tokens, for straggler detection. 0 if unknown.
        stop_points: How many times the cell can abandon its shard while training on it (see `early_stop`). 0 if
            unknown.
        skipped: The IDs of samples that belong to each step, but that no cell trains because they have no gradient.
            Only one shard lists them.
    """

    data: Any
    samples: Sequence[Sequence[Any]]
    tokens: int = 0
    stop_points: int = 0
    skipped: Sequence[Sequence[Any]] = ()


#: Starts the training call, given (actor, reference to the cell's data, attempt number).
Work = Callable[[Any, Any, int], Any]


class TrainGroup(Membership):
    """Trains one model in several cells, any of which may fail.

    Args:
        split: `split(data, cells)` returns one `Share` per cell.
        rebalance: Let measured speeds change the shards. Stragglers get smaller ones, whose relative sizes `split` gets
            as a third argument. A batch also waits for a replacement, or starts over with one, if it then ends sooner.
        **fleet: See `Membership`, which also describes the other arguments, and `Fleet`.

    Attributes:
        results: `Vote.result` of the last attempt's first votes, by cell and rank.
        on_split: Called before each attempt.
    """

    def __init__(
        self,
        role: str,
        make_actors: Callable[[int], Sequence[Any]],
        *,
        split: Callable[..., Sequence[Share]],
        rebalance: bool = False,
        **fleet: Any,
    ) -> None:
        self.results: dict[int, list[Any]] = {}
        self.on_split: Callable[[], None] = lambda: None
        self._split = split
        self._rebalance = rebalance
        self._stragglers: Stragglers[Cell] = Stragglers()
        self._rejoin = Rejoin()
        #: The start time and the shares of an attempt that may still start over with more cells.
        self._may_start_over: tuple[float, list[Share]] | None = None
        self._started_over = False
        #: Since when a batch has been waiting for, or training without, a replacement that is still starting.
        self._missed_since: float | None = None
        self._retries = Retries()
        #: The cells to replace after this batch. A replacement is a new `Cell` object, and so is not in this set.
        self._unreliable: set[Cell] = set()
        self._attempts = 0
        self._turn = 0  # How many times the driver has requested votes in this attempt.
        self._link_failures = 0
        super().__init__(role, make_actors, **fleet)

    def split(self, data: Any) -> dict[int, tuple[Share, Any]]:
        """Split `data` among the quorum, and return {cell: (its shard, [Ray reference to the shard's data])}.

        The list keeps Ray from resolving the reference, so that a rank can report a failed fetch in its vote.
        """
        count = len(self.members)
        weights = self._stragglers.weights(self.members) if self._rebalance else None
        shares = self._split(data, count) if weights is None else self._split(data, count, weights)
        self._retries.begin(self.quorum_id, [cell.index for cell in self.members])
        by_cell = {cell.index: shares[self._retries.share_of(cell.index)] for cell in self.members}
        return {index: (share, [ray.put(share.data)]) for index, share in by_cell.items()}

    def on_shares(self, data: Any, call: Callable[[Any, Any], Any]) -> list[tuple[Share, list[Any]]]:
        """Split `data` among the quorum, and run `call(actor, shard)` on each rank.

        Return (shard, results by rank) per cell.

        If a cell dies, the data is split again among the survivors. Raises NoLiveCells.
        """
        self.form_quorum()
        shares = self.split(data)
        results = self.work(
            self.members, lambda cell, actor: call(actor, shares[cell.index][1]), self.timeouts.outage_s
        )
        if len(results) < len(shares):
            return self.on_shares(data, call)
        return [(share, results[cell]) for cell, (share, _) in shares.items()]

    def train(self, steps: Sequence[Step], data: Any, work: Work) -> dict[int, list[Any]]:
        """Take the optimizer steps `steps` on `data`, and return the results of `work` by cell and rank.

        `work` runs inside `CellRank.attempt` and calls `CellRank.commit` once per step. After a discarded step, the
        batch is split again and the ranks skip the steps that they have applied.

        Raises:
            StepFailed: An error has followed the same samples to a second cell.
            NoLiveCells: No cell holds the run's state, or the step keeps failing (`NoCellCanGoOn`, `RecoveryTimeout`).
        """
        try:
            answers = self._train(steps, data, work)
            self._replace_unreliable()
            return answers
        finally:
            self._retries = Retries()
            self._unreliable = set()

    def _train(self, steps: Sequence[Step], data: Any, work: Work) -> dict[int, list[Any]]:
        left = list(steps)
        self._started_over = False
        waited = False
        self.recovery.reset()
        while True:
            self._form_quorum()
            shares = self.split(data)
            if len(left) == len(steps) and not waited and self._await_replacements(shares):
                waited = True
                self._form_quorum()
                shares = self.split(data)
            self.on_split()
            had_started_over = self._started_over
            self.recovery.begin_attempt()
            with self._waiting_for(self.members):
                taken, answers, discard = self._attempt(left, shares, work, first=steps[0].step_index)
            if discard is None:
                return answers
            del left[:taken]
            self.disconnect()
            self._kill_cells_at_fault(left[0], discard)
            if self._started_over == had_started_over:  # Starting over with a replacement is no failure.
                self._note_failure(f"{left[0]} was discarded: {discard.cause}")

    def _kill_cells_at_fault(self, step: Step, discard: Discard) -> None:
        """After a discarded attempt, kill the cells that caused it. Raises StepFailed if no retry can succeed."""
        for cell, cell_votes in discard.votes.items():
            if any(vote.diagnosis.needs_new_process for vote in cell_votes):  # It would fail every attempt.
                self.mark_dead(cell, discard.death_of(cell))
        if self._link_failures:
            self._link_failures = self._isolate(self._link_failures, discard.cause)
        elif all(cell.alive for cell in self.members):  # Otherwise a death explains the errors.
            self._follow_retries(step, discard)
        for cell in self.members:
            if cell.cause is not None and cell.cause.kind in (DeathKind.EXCEPTION, DeathKind.NON_FINITE):
                self._retries.note_replacement(cell.index)

    def _follow_retries(self, step: Step, discard: Discard) -> None:
        decision = self._retries.decide(outcomes_of(step, discard.votes))
        failure = f"{step} fails whenever it is tried: {discard.cause}"
        if samples := [sample for index in decision.bad_shares for sample in discard.samples[index]]:
            failure += f" (the error follows the samples {', '.join(map(str, samples))})"
        diagnosis = first_diagnosis(discard.votes, discard.causes)
        if decision.needs_restart:
            for cell in self.members:
                self.suspect(cell, *first_to_fail(discard.votes[cell]), diagnosis=diagnosis)
            raise NoCellCanGoOn(failure, diagnosis)
        if decision.bad_shares:
            raise StepFailed(failure, diagnosis)
        for cell in self.members:
            if cell.index in decision.proved:
                cell.faulty_ranks = [rank for rank, vote in enumerate(discard.votes[cell]) if vote.nonfinite]
                detail = "its gradients were NaN or infinite, but another cell's were finite on the same samples"
                self.mark_dead(cell, DeathCause(DeathKind.NON_FINITE, detail))
            elif cell.index in decision.replace:
                self.mark_dead(cell, discard.death_of(cell))

    def _replace_unreliable(self) -> None:
        """Replace the cells whose gradients were non-finite once but finite in the retry.

        This counts as an ordinary failure in the ledger, and not as a confirmed GPU fault.
        """
        if not self.replaces:
            return
        for cell in self.members:
            if cell in self._unreliable and not self.needed_for(cell.index):
                detail = (
                    "its gradients were NaN or infinite, but finite when the step was retried; a GPU may be unreliable"
                )
                self.mark_dead(cell, DeathCause(DeathKind.NON_FINITE, detail))

    def stays_out(self, index: int) -> bool:
        return index in self._retries.left_out

    def _attempt(
        self, steps: Sequence[Step], shares: Mapping[int, tuple[Share, Any]], work: Work, *, first: int
    ) -> tuple[int, dict[int, list[Any]], Discard | None]:
        """Run one attempt. Return (committed steps, results, None), or (committed steps, {}, the discard) if one fails."""
        self._attempts += 1
        self._turn = 0
        members = self.members
        quorum = self.quorum_id, [cell.index for cell in members]
        running = {a: work(a, shares[cell.index][1], self._attempts) for cell in members for a in cell.actors}
        attempt = self.arbiter.begin(steps[0], *quorum)
        whole_batch = steps[0].step_index == first
        with self._open_to_replacements([share for share, _ in shares.values()]) if whole_batch else nullcontext():
            votes, causes = self._ask(members, None, steps[0])
        self.results = {cell.index: [vote.result for vote in cell_votes] for cell, cell_votes in votes.items()}
        finished = members
        seconds = dict.fromkeys(members, 0.0)
        for taken, step in enumerate(steps):
            samples = {c.index: list(shares[c.index][0].samples[step.step_index - first]) for c in members}
            causes = self._check_integrity(step, votes, causes)
            # The higher times include waiting for a peer that itself waited for other cells.
            for member, member_votes in votes.items():
                seconds[member] += min((vote.compute_s for vote in member_votes), default=0.0)
            for cell, trained in samples.items():
                if not causes[cell]:
                    self.log.append("trained", **attempt.to_dict(), cell=cell, samples=trained)
            # After any other failure, the driver aborts the links itself.
            only_links = {vote.link_failed for cell_votes in votes.values() for vote in cell_votes if vote.cause} == {
                True
            }
            if only_links and len(members) > 1 and all(cell.alive for cell in members):
                self._link_failures += 1
            else:
                self._link_failures = 0
            if cause := self.arbiter.decide(attempt, causes):
                self._ask(members, False, None)
                self._blame(
                    cell for cell, cell_votes in votes.items() if not cell.alive or any(map(is_own_failure, cell_votes))
                )
                return taken, {}, Discard(cause, votes, causes, samples)
            self.recovery.note_success()
            unreliable = self._retries.note_commit(cells_not_finite(votes))
            self._unreliable.update(cell for cell in members if cell.index in unreliable)
            gradient = next((vote.gradient for vote in votes[members[0]] if vote.gradient is not None), None)
            following = steps[taken + 1] if taken + 1 < len(steps) else None
            done = attempt
            if following is not None:
                attempt = self.arbiter.begin(following, *quorum)
            votes, causes = self._ask(members, True, following)
            finished = self._applied(done, votes, causes, last=following is None)
            extra: dict[str, Any] = {} if gradient is None else {"gradient": list(gradient)}
            if self.wait and self._retries.rotation % len(members):
                extra["inexact"] = True
            for share, _ in shares.values():
                if share.skipped and (skipped := share.skipped[step.step_index - first]):
                    extra["skipped"] = list(skipped)
            everything = [sample for trained in samples.values() for sample in trained]
            self.log.append("committed", **done.to_dict(), samples=everything, **extra)
        answers = self.work(finished, lambda _, actor: running[actor], self.timeouts.progress_s, again=last_result)
        if not answers:
            raise NoLiveCells(f"{attempt} was committed, and then every cell died")
        if whole_batch:  # Otherwise the times cover only part of each shard.
            tokens = {cell: shares[cell.index][0].tokens for cell in members}
            self._rejoin.observe(sum(tokens.values()), sum(seconds.values()))
            self._report_stragglers(tokens, seconds)
        return len(steps), answers, None

    def _await_replacements(self, shares: Mapping[int, tuple[Share, Any]]) -> bool:
        """Wait briefly for starting replacements, if the batch would then end sooner.

        Return whether waiting was worthwhile.
        """
        with self.changed:
            if not self._rebalance or self._missed_since is not None:  # An earlier attempt has waited in vain.
                return False
            if coming := self.coming(soon=True):
                self._missed_since = time.monotonic()
            patience_s = self._rejoin.patience_s(
                tokens=sum(share.tokens for share, _ in shares.values()),
                cells=len(shares),
                joining=len(coming) + len(self._empty()),
            )
            if patience_s:
                self.changed.wait_for(lambda: not self.coming(soon=True) or self.is_stopping(), patience_s)
            return bool(patience_s)

    @contextmanager
    def _open_to_replacements(self, shares: list[Share]) -> Iterator[None]:
        """Within the block, allow the step's attempt to be restarted with more cells when a replacement cell has started.

        This is allowed once per batch, which bounds the cost of a replacement that keeps dying.
        """
        if self._rebalance and not self._started_over:
            self._may_start_over = time.monotonic(), shares
        try:
            self._start_over_if_faster()  # One may have come up since the quorum was formed.
            yield
        finally:
            with self.changed:
                self._may_start_over = None

    def up(self, cell: Cell) -> None:
        with self.changed:
            if self._missed_since is not None:
                self._rejoin.observe_arrival(time.monotonic() - self._missed_since)
                self._missed_since = None
        self._start_over_if_faster()

    def _start_over_if_faster(self) -> None:
        with self.changed:
            # A cell that has run out of restarts before will probably fail again.
            joining = [cell for cell in self._empty() if not self.restarts[cell.index].retries]
            if self._may_start_over is None or not self._linked or not joining:
                return
            began, shares = self._may_start_over
            gain_s = self._rejoin.gain_s(
                tokens=sum(share.tokens for share in shares),
                cells=len(shares),
                joining=len(joining),
                elapsed_s=time.monotonic() - began,
                stop_points=min(share.stop_points for share in shares),
            )
            if gain_s:
                self._may_start_over = None
                self._started_over = True
                reason = f"starting over with cell {joining[0].index}, which has come up, saves about {gain_s:.0f} s"
                logger.warning("%s: %s", self.role, reason)
                self._abort(reason)

    def _check_integrity(self, step: Step, votes: Mapping[Cell, list[Vote]], causes: dict[int, str]) -> dict[int, str]:
        """Check a step's votes for diverged weights and non-finite gradients, and return `causes` plus those objections.

        Cells with diverged weights are killed.
        """
        if any(
            [vote.position for vote in cell_votes] != [step.position] * len(cell.actors)
            for cell, cell_votes in votes.items()
        ):
            return causes  # The step is discarded anyway.
        not_finite = cells_not_finite(votes)
        by_trust = sorted(votes, key=lambda cell: (cell.index in not_finite, cell.ready_at))
        objections = {index: causes[index] or "a gradient is not finite" for index in self._retries.doubts(not_finite)}
        for cell in diverged({cell: tuple(vote.fingerprint for vote in votes[cell]) for cell in by_trust}):
            death = DeathCause(DeathKind.DIVERGED, f"its weights differ from the other cells' at {step}")
            self.mark_dead(cell, death)
            objections[cell.index] = str(death)
        return causes | objections

    def _report_stragglers(self, tokens: Mapping[Cell, int], seconds: Mapping[Cell, float]) -> None:
        for cell in self._stragglers.observe(tokens, seconds):
            speed, gpus = self._stragglers.speeds[cell], self.describe(cell)
            action = "It gets a smaller share of each batch" if self._rebalance else "The other cells wait for it"
            logger.warning(
                "%s cell %d (%s) is a straggler at %.0f %% of the median throughput. %s.",
                self._name, cell.index, gpus, 100 * speed, action,
            )  # fmt: skip
            self._note("straggler", cell, gpus=gpus, speed=speed)

    def _ask(
        self, members: Sequence[Cell], commit: bool | None, step: Step | None
    ) -> tuple[dict[Cell, list[Vote]], dict[int, str]]:
        """Send the previous decision and collect the votes on `step`, or the closing votes if it is None.

        Return the votes of the live ranks by cell, and each cell's objection or "", earliest objection first.
        """
        position = None if step is None else step.position
        causes: dict[int, str] = {}

        def request(cell: Cell) -> Requests:
            leader = cell.actors[0]
            if len(cell.actors) == 1:
                return {0: leader.next_vote.remote(self._attempts, commit, self._turn)}
            ranks = None if cell in self._relaying else cell.actors
            return {None: leader.cell_votes.remote(self._attempts, commit, position, ranks, self._turn)}

        def failed(cell: Cell, cause: str) -> None:
            causes[cell.index] = cause
            self._abort(f"cell {cell.index}: {cause}")

        answers = collect(
            members,
            request,
            self.timeouts.outage_s,
            failed=failed,
            died=self.mark_dead,
            objection=lambda vote: vote.objection(position),
            request_rest=lambda cell: {None: cell.actors[0].remaining_votes.remote(position)},
            repeat=True,
        )
        self._turn += 1
        votes = {cell: [vote for vote in replies if isinstance(vote, Vote)] for cell, replies in answers.items()}
        self._relaying.update(cell for cell, cell_votes in votes.items() if len(cell_votes) > 1)
        return votes, causes | {cell.index: "" for cell in members if cell.index not in causes}

    def _applied(
        self, attempt: Attempt, votes: Mapping[Cell, list[Vote]], causes: Mapping[int, str], *, last: bool
    ) -> list[Cell]:
        """Return the cells that applied a committed step, and kill the others. Raises NoLiveCells.

        After the `last` step, a cell whose work ended with an error is killed as well.
        """
        finished = []
        for cell, cell_votes in votes.items():
            everywhere = len(cell_votes) == len(cell.actors) and all(
                vote.applied is not None and vote.applied >= attempt.step.position for vote in cell_votes
            )
            if everywhere and not (last and causes[cell.index]):
                self.was_useful(cell)
                finished.append(cell)
            else:
                why = causes[cell.index] or f"it has not applied the committed {attempt.step}"
                self.mark_dead(cell, blame(DeathKind.FAILED_COMMIT, why, dict(enumerate(cell_votes))))
        if not finished:
            failure = f"{attempt} was committed, but no cell could apply it: {next(iter(causes.values()))}"
            raise NoLiveCells(failure, first_diagnosis(votes, causes))
        return finished
