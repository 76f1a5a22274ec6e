"""Save a role's checkpoints after a rollout: those that the script asks for, and recovery checkpoints."""

from __future__ import annotations

from argparse import Namespace

from trainer_hooks.frameworks.checkpoints.role_saver import RoleSaver
from trainer_hooks.frameworks.checkpoints.role_trainer import RoleTrainer
from trainer_hooks.frameworks.checkpoints.save_schedule import is_recovery_due, script_saves_after
from trainer_hooks.frameworks.driver.memory_tuning import MemoryTuning
from trainer_hooks.frameworks.driver.run import Run
from trainer_hooks.frameworks.driver.step_advice import measure_gpus
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.stop.deadline import deadline

#: The work for which a stop waits from the beginning of a rollout's training until all roles can save that rollout.
ROLLOUT = "training of this rollout"


class ScheduledSaves:
    """The base of the driver's class for one role's trainer."""

    args: Namespace
    role: str
    run: Run
    saver: RoleSaver
    next_rollout: int
    saver_class = RoleSaver

    def _create_saver(self, group: RoleTrainer) -> None:
        self.saver = self.saver_class(self.args, group, pruner=self.run.pruner, timer=self.run.save_timer)
        self.run.savers.append(self.saver)
        self.run.roles[self.role] = group

    def _start_at(self, loaded_start: int) -> bool:
        """Continue the run after the checkpoint that the cells have loaded. Return whether all roles have started."""
        options = view(self.args)
        self.next_rollout = loaded_start if options.start_rollout_id is None else options.start_rollout_id
        if self.role == "actor" and options.save_hf:
            if options.num_rollout <= self.next_rollout:  # The script trains nothing, and so would export nothing.
                deadline.require("export")
                self.saver.export(self.next_rollout - 1)
            elif self.run.history.interrupted_save == self.next_rollout - 1:
                deadline.require("export")
                self.saver.repair_export(self.next_rollout - 1)
        if is_last := self.role == "critic" or not options.use_critic:  # The last role decides where to start.
            self.run.roll_back(self.next_rollout)
            self.run.request_gpus(self.args)
            if tuning := MemoryTuning.current:
                ranks = measure_gpus(self.run.roles["actor"]) if tuning.flags else ()
                tuning.begin(self.run.log, options.num_rollout - self.next_rollout, ranks)
        return is_last

    def save_model(self, rollout_id: int, force_sync: bool = False) -> list[object]:
        return self._save(rollout_id, force_sync, for_recovery=False)

    def _save(self, rollout_id: int, force_sync: bool, *, for_recovery: bool, keep: bool = False) -> list[object]:
        saving = self.run.saving(self.args, self.role, rollout_id, for_recovery=for_recovery)
        with self.run.trainers, saving as restarts, self.run.timed("save"):
            return self.saver.save(rollout_id, force_sync or restarts, for_recovery=for_recovery, keep=keep)

    def _finalize_save(self, rollout_id: int) -> None:
        if self.saver.finalize():  # A critic has already passed its turn to save this rollout.
            rollout = rollout_id + (self.role == "actor" and bool(view(self.args).use_critic))
            self.run.makes_up_after[rollout] = self.run.makes_up_after.get(rollout) or self.saver.has_lost_script_save

    def save_for_recovery(self, rollout_id: int) -> None:
        """Save a recovery checkpoint after a rollout, if one is due and the training script does not save this rollout."""
        makes_up = rollout_id in self.run.makes_up_after
        is_timely = self.run.save_timer.is_due(rollout_id) and Settings(self.args).measures_recovery_interval
        is_wanted = makes_up or is_timely or deadline.needs_save or is_recovery_due(self.args, rollout_id)
        is_wanted |= self.run.retunes_after(self.args, rollout_id)
        is_due = is_wanted and not script_saves_after(self.args, rollout_id)
        if is_due and self.run.allows_recovery_save(self.args, rollout_id):
            force_sync = makes_up or rollout_id + 1 == view(self.args).num_rollout
            self._save(rollout_id, force_sync, for_recovery=True, keep=self.run.makes_up_after.get(rollout_id, False))
            if self.saver.latest != rollout_id and not self.saver.is_writing:
                self.run.skip_recovery_save(rollout_id)
