"""How long a run may go without a commit, and when it may use the last resort, which is a restart."""

import math
from dataclasses import dataclass

from simulation import kernel
from simulation.plan import LASTING
from trainer_hooks.cells.supervision.health import first_line

#: How long each driver may go without a commit, beyond the duration of the schedule's passing faults.
STALL_S = 3600.0
#: The documented timeout of a driver's first save, for which no duration has been measured yet.
FIRST_SAVE_S = 3600.0
#: The documented wait for the storage, once a save has stalled on two cells in turn.
STORAGE_OUTAGE_S = 4 * 3600.0
#: The last resort allows three attempts after the first failure, and acts when the next one has failed too.
ATTEMPTS = 5
LAST_RESORTS = "last resorts"


def is_last_resort(error):
    """Return whether a recovery has used up its time or attempts. An emergency weight update reports that as text."""
    return "RecoveryTimeout" in first_line(error)


@dataclass
class _Stall:
    """The restarts and hangs since the last training step that the cells have committed."""

    began: float
    #: The drivers that have run, without those that have repeated a placement although the run had a better one.
    drivers: int
    #: The longest attempt at a step that has hung.
    hung_attempt_s: float = 0.0
    #: The documented timeouts beyond `STALL_S` of the saves that have hung.
    hung_saves_s: float = 0.0
    #: Whether a save of the current driver has hung.
    has_hung_save: bool = False
    has_failed_start: bool = False
    hung_starts: int = 0
    #: The drivers that have waited for a server to come back until they restarted the run.
    waits_for_a_server: int = 0
    #: How much longer than usual the last attempt takes, because fewer cells share its samples.
    fewer_cells_s: float = 0.0


class StallRules:
    """A stall is the time between two commits, without the generation that the schedule plans and its calm hours.

    Attributes:
        longest_s: The longest stall so far.
    """

    def __init__(self, world):
        self._world = world
        self.longest_s = 0.0
        self._stall = _Stall(began=0.0, drivers=0)
        self._driver_has_saved = False
        self._attempt_began = 0.0
        self._is_cell_out_of_restarts = False
        self._restarts_after_waits = 0
        #: The GPUs of each launch since the last commit or fault.
        self._placements = set()

    @property
    def _plan(self):
        return self._world.plan

    def note_driver(self):
        self._stall.drivers += 1
        self._driver_has_saved = self._is_cell_out_of_restarts = self._stall.has_hung_save = False

    def note_fault(self):
        self._placements.clear()

    def note_placement(self, gpus):
        """A launch gets no time of its own on GPUs that have just failed, if sound nodes could carry the run."""
        self._stall.drivers -= gpus in self._placements and self._world.has_enough_sound_nodes()
        self._placements.add(gpus)

    def note_restart(self):
        self._restarts_after_waits += self._is_cell_out_of_restarts

    def repeated_waits_s(self):
        """Return the time that is added to the schedule's deadline with --on-cell-failure wait.

        If a trainer cell is out of restarts, each driver waits --cell-start-timeout for a replacement before it restarts
        the run.
        """
        if self._plan.options["on_cell_failure"] != "wait":
            return 0.0
        args = self._plan.args(self._world.storage)
        return min(self._restarts_after_waits, args.max_run_restarts) * args.cell_start_timeout

    def note_failed_start(self):
        """A replacement cell or server has not come up."""
        self._stall.has_failed_start = True

    def note_hung_start(self):
        """The start of a launch has logged nothing for a little longer than --cell-start-timeout."""
        self._stall.hung_starts += 1

    def note_wait_for_a_server(self):
        """Servers that keep moving get twice --cell-start-timeout, before the run restarts."""
        self._stall.waits_for_a_server += 1

    def excuse(self, seconds):
        """Leave out time that the schedule itself spends."""
        self._stall.began += seconds

    def check_event(self, event):
        stall = self._stall
        if event.kind == "committed":
            self.end_stall()
        elif event.kind == "attempt":
            self._attempt_began = kernel.now()
            if self._plan.options["deterministic"]:  # No replacement then joins an attempt that has begun.
                stall.fewer_cells_s = self._plan.step_s * (self._plan.cells / len(event["cells"]) - 1)
        elif event.kind == "checkpoint":
            self._driver_has_saved = True
        elif event.kind == "cell_given_up" and event["side"] == "trainer":
            self._is_cell_out_of_restarts = True
        elif event.kind != "cell_dead":
            return
        elif "no progress in phase 'train'" in event.get("detail", ""):
            stall.hung_attempt_s = max(stall.hung_attempt_s, kernel.now() - self._attempt_began)
        elif event.fields["cause"] == "never_started":
            self.note_failed_start()
        elif event.fields["cause"] == "stalled_save":
            stall.hung_saves_s += (
                STORAGE_OUTAGE_S if stall.has_hung_save else FIRST_SAVE_S * (not self._driver_has_saved)
            )
            stall.has_hung_save = True

    def _documented_waits_s(self):
        """Return the parts of the time that the current stall may take."""
        stall, plan = self._stall, self._plan
        # A colocated run also waits for a replacement that is starting, because that holds GPU memory.
        awaits_start = plan.options["on_cell_failure"] == "wait" or (
            plan.options["colocate"] and stall.has_failed_start
        )
        start_s = plan.args(self._world.storage).cell_start_timeout
        return {
            "recovery": stall.drivers * max(STALL_S, ATTEMPTS * stall.hung_attempt_s),
            "starts of replacements": (stall.drivers * awaits_start + stall.waits_for_a_server) * start_s,
            "hung starts": stall.hung_starts * 1.1 * start_s,
            "a step on fewer cells": stall.fewer_cells_s,
            "hung saves": stall.hung_saves_s,
            "passing faults": sum(fault.duration_s for fault in plan.faults if fault.duration_s < math.inf),
        }

    def end_stall(self):
        stall_s = kernel.now() - self._stall.began
        self.longest_s = max(self.longest_s, stall_s)
        waits_s = self._documented_waits_s()
        has_faults = bool(self._plan.faults)  # The worlds of `timed` have steps of any length.
        is_too_long = has_faults and stall_s > sum(waits_s.values())
        self._world.violate_if(is_too_long, f"the run commits no step for {stall_s:.0f} s, and may wait {waits_s}")
        self._stall = _Stall(began=kernel.now(), drivers=1)
        self._placements.clear()

    def check_last_resort(self, error):
        """The last resort needs a lasting fault, and must not lose a trained rollout that the cells could have saved."""
        world = self._world
        world.counts[LAST_RESORTS] += 1
        has_lasting_fault = self._plan.cause or any(fault.kind in LASTING for fault in self._plan.faults)
        world.violate_if(not has_lasting_fault, f"a needless restart, since no fault lasts: {error}")
        group = world.group
        is_lost = group.trained is not None and world.storage.newest != group.trained
        world.counts["last resorts that lose a rollout"] += is_lost
        could_save = group.cells.live and not group.is_within_rollout and not any(world.storage.until.values())
        world.violate_if(is_lost and could_save, f"the last resort loses rollout {group.trained}")
