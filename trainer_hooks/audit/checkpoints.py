"""Audit rules that a run of slime or Miles resumes only from its own checkpoints, or from the one that it started from."""

from __future__ import annotations

from collections import Counter

from trainer_hooks.audit.rules import Problems, Rules
from trainer_hooks.events.log import Event


class CheckpointRules(Rules):
    """Checks that every loaded checkpoint belongs to this run, and that no other run has overwritten a saved one.

    The data must be the checkpoint's too, unless the user has meant to change it. A checkpoint's identity names the driver
    that wrote it. None stands for an identity that could not be read.
    """

    def __init__(self, counts: Counter[str]) -> None:
        super().__init__(counts)
        #: The identity of the current driver. It is "" for releases up to 24cfd57.
        self._driver = ""
        #: The identity of the driver that trained each rollout, without the rollouts that a restore has rolled back.
        self._trained_by: dict[int, str] = {}
        #: The rollout and the identity of the checkpoint that each role began with.
        self._origins: dict[str, tuple[int | None, str | None]] = {}

    def on_run_started(self, event: Event) -> None:
        self._driver = ""

    def on_accepted(self, event: Event) -> None:
        self._trained_by[event["rollout_id"]] = self._driver

    def on_restored(self, event: Event) -> None:
        for rollout in event["lost_rollouts"]:
            self._trained_by.pop(rollout, None)

    def on_data_changed(self, event: Event) -> Problems:
        if not event["intended"]:
            yield f"prompts may be repeated or skipped, because the data has changed: {', '.join(event['changes'])}"

    def on_checkpoint(self, event: Event) -> Problems:
        if event.get("identity") not in (None, self._driver):
            yield f"{event['checkpoint']} was overwritten by another run while it was saved"

    def on_loaded(self, event: Event) -> Problems:
        self._driver = event["saves_as"]
        role, rollout, identity = event["role"], event["rollout_id"], event["identity"]
        if not self._trained_by:
            self._origins[role] = rollout, identity
            return
        if identity is None or identity == self._trained_by.get(rollout):
            return
        if role in self._origins:
            is_foreign = self._origins[role] not in ((rollout, identity), (rollout, None))
        else:  # An earlier release has begun the run.
            is_foreign = rollout in self._trained_by
        if is_foreign:
            yield f"the {role} has loaded a checkpoint of rollout {rollout} that another run has written"
