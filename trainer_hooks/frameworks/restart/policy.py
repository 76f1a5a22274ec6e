"""Decide whether a failed run restarts, and after how long a pause. Nothing here reads or changes anything."""

from __future__ import annotations

from dataclasses import dataclass, replace

from trainer_hooks.cells.supervision.diagnosis import Cause
from trainer_hooks.frameworks.checkpoints.restart_state import RestartState

#: The pause after a failed start, by the number of restarts so far. Starts fail within minutes in an outage, so the
#: restarts would otherwise be used up before it ends.
_PAUSES_MINUTES = 0, 1, 2, 4, 8, 16
#: The description is cut, because the state must fit into an environment variable.
_REMINDER = "The first failure before the launcher's restarts was: {:.2000}.\n"


@dataclass(frozen=True)
class Failure:
    """A failed start, a loss of processes, or a batch that cannot be trained.

    Attributes:
        is_failed_recovery: Whether a start, a step or a weight update kept failing, as it does with a lasting fault.
        exception: The `Diagnosis.signature` of the exception behind it, or "" if it may recur and still pass.
    """

    description: str
    is_in_start: bool = False
    is_failed_recovery: bool = False
    exception: str = ""
    cause: Cause = Cause.UNKNOWN


@dataclass(frozen=True)
class Progress:
    """What the event log and the checkpoints show of a run that has failed.

    Attributes:
        checkpoint: The rollout after which it would resume, -1 if it may start over, or None if it can do neither.
        rollout: The last rollout that it has begun to train.
        has_trained: Whether a launch with the present options has ever committed a step.
        loss: Without a checkpoint, sentences on what is lost and which options prevent that.
    """

    checkpoint: int | None
    rollout: int = 0
    has_trained: bool = True
    loss: str = ""


@dataclass(frozen=True)
class Decision:
    """What to tell the user, and the state of the next launch. Without a state, the run ends."""

    message: str
    state: RestartState | None = None
    pause_minutes: int = 0


def decide(state: RestartState, failure: Failure, progress: Progress, max_restarts: int) -> Decision:
    """Decide what follows the failure of the launch that has `state`. It does not matter who began that launch."""
    failed = f"The run failed: {failure.description}."

    def end(reason: str) -> Decision:
        return Decision(f"{failed} {reason.rstrip()}\n{state.reminder}".rstrip())

    checkpoint = progress.checkpoint
    if checkpoint is None:
        return end(progress.loss)
    if checkpoint < 0:
        origin, plan, verb = "the initial weights", "Starting over", "start over"
    else:
        origin, plan, verb = f"the checkpoint of rollout {checkpoint}", "Resuming", "resume"
    remedy = f"To {verb}, run the same command with --output-dir {state.output_dir}."

    # One rollout between two failed recoveries is no progress, because a lasting fault may let each restart get that far.
    tolerated = int(failure.is_failed_recovery and state.was_failed_recovery)
    if checkpoint > state.checkpoint + tolerated:
        state = replace(state, restarts=0, checkpoint=checkpoint, reminder="")

    if failure.exception:
        exception = f"rollout {progress.rollout}: {failure.exception}"
        if exception == state.exception:
            return end(f"Rollout {progress.rollout} has raised the same exception again after a restart. {remedy}")
        state = replace(state, exception=exception)

    has_lost_node = state.has_lost_node or failure.cause is Cause.LOST_NODE
    if progress.has_trained or has_lost_node:
        how = "in a row, and has only reached" if checkpoint > state.checkpoint else "from"
        limit = max_restarts
        used_up = f"It was restarted {state.restarts} times {how} {origin}, the limit of --max-run-restarts."
        used_up += f" {remedy} {progress.loss}"
    else:  # The command itself may be wrong.
        limit = min(1, max_restarts)
        used_up = f"A command that has never trained with these options gets at most one restart. {remedy}"
    if state.restarts >= limit:
        return end(used_up)

    pause_minutes = 0
    if failure.is_in_start:
        pause_minutes = _PAUSES_MINUTES[min(state.restarts, len(_PAUSES_MINUTES) - 1)]
    following = replace(
        state,
        is_restart=True,
        restarts=state.restarts + 1,
        checkpoint=checkpoint,
        reminder=state.reminder or _REMINDER.format(failure.description),
        was_failed_recovery=failure.is_failed_recovery,
        has_lost_node=has_lost_node,
    )
    return Decision(
        f"{failed} {plan} from {origin} (restart {following.restarts} of {limit}).", following, pause_minutes
    )
