"""b584427's state machine for one trainer cell. It performs no I/O, and `Fleet` no longer uses it."""

from __future__ import annotations

from dataclasses import dataclass, replace

from megatron_rollout.compat.frozen.restarts import IllegalTransition, RestartLedger, RestartPolicy
from trainer_hooks.cells.supervision.health import DeathCause


@dataclass(frozen=True)
class Pending:
    """The cell has no processes, and may be launched from the time `not_before` on."""

    not_before: float = 0.0


@dataclass(frozen=True)
class Starting:
    """The processes are starting."""


@dataclass(frozen=True)
class Healing:
    """The cell waits for the training state."""


@dataclass(frozen=True)
class Alive:
    """The cell has the training state and joins the next quorum."""


@dataclass(frozen=True)
class Suspect:
    """The cell is alive, but has missed consecutive heartbeats."""

    misses: int = 1


@dataclass(frozen=True)
class Dead:
    """The cell was killed, and its exit is not confirmed yet."""

    cause: DeathCause | None
    suspended: bool = False


@dataclass(frozen=True)
class Stopped:
    """An operator has suspended the cell."""


@dataclass(frozen=True)
class GivenUp:
    """The cell has used up its restarts."""

    cause: DeathCause | None


CellState = Pending | Starting | Healing | Alive | Suspect | Dead | Stopped | GivenUp


@dataclass(frozen=True)
class TrainerCell:
    """A cell's state, incarnation and restarts."""

    index: int
    state: CellState = Pending()
    incarnation: int = 0
    ledger: RestartLedger = RestartLedger()

    @property
    def trains(self) -> bool:
        return isinstance(self.state, Alive | Suspect)

    @property
    def has_process(self) -> bool:
        return isinstance(self.state, Starting | Healing | Alive | Suspect | Dead)


@dataclass(frozen=True)
class Launch:
    """A new incarnation is started."""


@dataclass(frozen=True)
class Started:
    incarnation: int


@dataclass(frozen=True)
class Healed:
    incarnation: int


@dataclass(frozen=True)
class BeatMissed:
    incarnation: int


@dataclass(frozen=True)
class BeatOk:
    incarnation: int


@dataclass(frozen=True)
class Stepped:
    """The cell has completed an optimizer step."""

    incarnation: int


@dataclass(frozen=True)
class Died:
    incarnation: int
    cause: DeathCause


@dataclass(frozen=True)
class Suspend:
    """An operator suspends the cell, which does not count as a failure."""


@dataclass(frozen=True)
class Reaped:
    """The processes have exited, at rollout `step` and time `now`."""

    incarnation: int
    step: int
    now: float


@dataclass(frozen=True)
class Resume:
    """An operator resumes the cell with a new restart budget."""

    now: float


CellEvent = Launch | Started | Healed | BeatMissed | BeatOk | Stepped | Died | Suspend | Reaped | Resume


def transition(cell: TrainerCell, event: CellEvent, policy: RestartPolicy) -> TrainerCell:
    """Return the cell after `event`, ignoring events of other incarnations. Raises IllegalTransition."""
    if getattr(event, "incarnation", cell.incarnation) != cell.incarnation:
        return cell
    match cell.state, event:
        case Pending(), Launch():
            return replace(cell, state=Starting(), incarnation=cell.incarnation + 1)
        case Starting(), Started():
            return replace(cell, state=Healing())
        case Healing(), Healed():
            return replace(cell, state=Alive())
        case Alive(), BeatMissed():
            return replace(cell, state=Suspect(1))
        case Suspect(misses), BeatMissed():
            return replace(cell, state=Suspect(misses + 1))
        case Suspect(), BeatOk():
            return replace(cell, state=Alive())
        case ((Alive() | Suspect()), Stepped()):
            return replace(cell, ledger=cell.ledger.succeeded())
        case ((Starting() | Healing() | Alive() | Suspect()), Died(cause=cause)):
            return replace(cell, state=Dead(cause))
        case ((Starting() | Healing() | Alive() | Suspect()), Suspend()):
            return replace(cell, state=Dead(None, suspended=True))
        case Dead(cause, suspended=False), Suspend():
            return replace(cell, state=Dead(cause, suspended=True))
        case Pending(), Suspend():
            return replace(cell, state=Stopped())
        case Dead(suspended=True), Reaped():
            return replace(cell, state=Stopped())
        case Dead(cause), Reaped(step=step, now=now):
            if not cell.ledger.allows(policy, step):
                return replace(cell, state=GivenUp(cause))
            state = Pending(not_before=now + cell.ledger.delay_s(policy))
            return replace(cell, state=state, ledger=cell.ledger.restarted(policy, step))
        case ((Stopped() | GivenUp()), Resume(now=now)):
            return replace(cell, state=Pending(not_before=now), ledger=RestartLedger())
        case _, BeatMissed() | BeatOk() | Stepped() | Died() | Reaped():
            return cell
    name = type(cell.state).__name__
    raise IllegalTransition(f"trainer cell {cell.index} is {name}: {event} is not possible")
