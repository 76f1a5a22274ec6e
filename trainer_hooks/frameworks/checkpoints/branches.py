"""Find the checkpoint that `RUN[:N]` names, for --from and for an export. This changes no file and needs no framework."""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.arguments import RunPoint
from trainer_hooks.frameworks.checkpoints.directories import finish_times, holds_checkpoints, path_of, tracked
from trainer_hooks.frameworks.checkpoints.history import History
from trainer_hooks.frameworks.checkpoints.log_replay import readable_events
from trainer_hooks.frameworks.checkpoints.roles import critic_directory


class Checkpoint(NamedTuple):
    """One role's checkpoint. `directory` is what Megatron takes as --load, and `path` is its folder `iter_N`."""

    directory: str
    rollout: int

    @property
    def path(self) -> Path:
        return path_of(self.directory, self.rollout)


def checkpoints_in(run_dir: str) -> str:
    """Return the actor's --save in a --run-dir. It is absolute, because Ray's actors may start elsewhere."""
    return os.path.abspath(f"{run_dir}/checkpoints")


def resolve(point: RunPoint) -> dict[str, Checkpoint]:
    """Return the checkpoint of "actor", and of "critic" if the run has one. Without N, it is the newest that both have.

    RUN is a run's directory, whose event log says which checkpoints are its own, or else a plain --save.

    Raises:
        ConfigError: RUN has no such checkpoint. The message lists those that it has.
    """
    history = History(readable_events([Path(point.directory, "events.jsonl")]))
    own = checkpoints_in(point.directory)
    saves = {"actor": [point.directory, own], "critic": [critic_directory(point.directory), critic_directory(own)]}
    found = {role: _by_rollout(history, [*history.save_directories[role], *paths]) for role, paths in saves.items()}
    roles = [role for role in found if role == "actor" or found[role]]
    rollouts = sorted(set.intersection(*(set(found[role]) for role in roles)))
    if not rollouts:
        raise ConfigError([_explain_none(point, history)])
    rollout = rollouts[-1] if point.rollout is None else point.rollout
    if rollout not in rollouts:
        listed = ", ".join(["..."] * (len(rollouts) > 10) + [str(number) for number in rollouts[-10:]])
        raise ConfigError([f"{point}: the run's complete checkpoints are those of the rollouts {listed}. Choose one."])
    return {role: Checkpoint(found[role][rollout], rollout) for role in roles}


def _by_rollout(history: History, saves: list[str]) -> dict[int, str]:
    """Return the directory of each complete checkpoint. A later one of `saves` takes precedence."""
    if history.first is not None:
        return {rollout: save for save in saves for rollout in history.saved(save)}
    # What lies beyond the tracker file may be of an abandoned history.
    latest = {save: rollout for save in saves if (rollout := tracked(save)) is not None}
    return {rollout: save for save in latest for rollout in finish_times(save) if rollout <= latest[save]}


def _explain_none(point: RunPoint, history: History) -> str:
    path, own = Path(point.directory), checkpoints_in(point.directory)
    if not path.is_dir():
        return f"{path}: no such directory. Name a run's --run-dir, or a --save, and :N for the rollout."
    if (number := path.name.removeprefix("iter_")).isdecimal():
        return f"{path} is the folder of one checkpoint. Name it as {path.parent}:{int(number)}."
    if history.first is not None and holds_checkpoints(own):
        return f"The checkpoints in {own} are not those of the event log beside them. To take them, name {own}."
    return f"{path} has no complete checkpoint of a run. Name a run's --run-dir, or a --save, and :N for the rollout."
