"""How long a run may go without a commit, and when it may use the last resort, which is a restart."""

import math

from simulation import kernel
from simulation.plan import LASTING

#: How long each driver may go without a commit, beyond the duration of the schedule's passing faults.
STALL_S = 3600.0
#: The documented timeout of a driver's first save, for which no duration has been measured yet.
FIRST_SAVE_S = 3600.0
#: The documented wait for the storage, once a save has stalled on two cells in turn.
STORAGE_OUTAGE_S = 4 * 3600.0
#: The last resort allows three attempts after the first failure, and acts when the next one has failed too.
ATTEMPTS = 5
LAST_RESORTS = "last resorts"


class StallRules:
    """A stall is the time between two commits, without the generation that the schedule plans and its calm hours.

    Attributes:
        longest_s: The longest stall so far.
    """

    def __init__(self, world):
        self._world = world
        self._plan = plan = world.plan
        self.longest_s = 0.0
        self._began = 0.0
        #: The drivers that have run since the last commit.
        self._drivers = 0
        self._has_saved = False
        self._has_stalled_save = False
        #: The documented timeouts beyond `STALL_S` of the saves that have hung since the last commit.
        self._hung_saves_s = 0.0
        self._has_failed_start = False
        self._attempt_began = 0.0
        #: The longest attempt at a step that has hung since the last commit.
        self._hung_attempt_s = 0.0
        self._faults_s = sum(fault.duration_s for fault in plan.faults if fault.duration_s < math.inf)

    def note_driver(self):
        self._drivers += 1
        self._has_saved = self._has_stalled_save = False

    def excuse(self, seconds):
        """Leave out time that the schedule itself spends."""
        self._began += seconds

    def check_event(self, event):
        if event.kind == "committed":
            self.end_stall()
        elif event.kind == "attempt":
            self._attempt_began = kernel.now()
        elif event.kind == "cell_dead" and "no progress in phase 'train'" in event.get("detail", ""):
            self._hung_attempt_s = max(self._hung_attempt_s, kernel.now() - self._attempt_began)
        elif event.kind == "cell_dead" and event.fields["cause"] == "never_started":
            self._has_failed_start = True
        elif event.kind == "checkpoint":
            self._has_saved = True
        elif event.kind == "cell_dead" and event.fields["cause"] == "stalled_save":
            self._hung_saves_s += STORAGE_OUTAGE_S if self._has_stalled_save else FIRST_SAVE_S * (not self._has_saved)
            self._has_stalled_save = True

    def end_stall(self):
        stall_s = kernel.now() - self._began
        self.longest_s = max(self.longest_s, stall_s)
        allowed_s = max(STALL_S, ATTEMPTS * self._hung_attempt_s)
        # A colocated run also waits for a replacement that is starting, because that holds GPU memory.
        if self._plan.options["on_cell_failure"] == "wait" or (
            self._plan.options["colocate"] and self._has_failed_start
        ):
            allowed_s += self._plan.args(self._world.storage).cell_start_timeout
        is_too_long = stall_s > self._drivers * allowed_s + self._faults_s + self._hung_saves_s
        has_faults = bool(self._plan.faults)  # The worlds of `timed` have steps of any length.
        self._world.violate_if(has_faults and is_too_long, f"the run commits no step for {stall_s:.0f} s")
        self._began = kernel.now()
        self._drivers = 1
        self._has_stalled_save = self._has_failed_start = False
        self._hung_saves_s = self._hung_attempt_s = 0.0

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
