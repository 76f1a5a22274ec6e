"""The options with which a user selects what a run loads, and the choices that every refusal of a checkpoint offers.

A run is resumed by its first command, so these options usually describe its first start. The event log records them for
each launch, and an option is new until the run has a checkpoint from a launch that had it. A rollback therefore holds
through restarts before the next save, and does not repeat itself afterwards. The first launch's options are never new.
"""

from __future__ import annotations

import argparse
import logging
import os
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from trainer_hooks.frameworks.checkpoints.directories import finish_times, holds_checkpoints, is_same_directory, tracked
from trainer_hooks.frameworks.checkpoints.history import History
from trainer_hooks.frameworks.settings import Settings, option

logger = logging.getLogger(__name__)

#: The value of each option that was given, by role and by its name in `args`.
type LoadOptions = Mapping[str, Mapping[str, Any]]

_PARTS = ("no_load_optim", "no_load_rng")
_SWITCHES = ("finetune", *_PARTS)
_NUMBERS = ("ckpt_step", "start_rollout_id")
NAMES = ("load", *_NUMBERS, *_SWITCHES)


class Unfitting(ValueError):
    """A new load option cannot be applied to the run. The text begins with that option."""


def _flag(name: str) -> str:
    return "--" + name.replace("_", "-")


def given_load_options(argv: Sequence[str], args: argparse.Namespace) -> LoadOptions:
    """Read them from the command line. In `args`, the frameworks have rewritten them if --load has no checkpoint."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, argument_default=argparse.SUPPRESS)
    for name in ("load", "critic_load"):
        parser.add_argument(_flag(name))
    for name in _NUMBERS:
        parser.add_argument(_flag(name), type=int)
    for name in _SWITCHES:
        parser.add_argument(_flag(name), action="store_true")
    common = vars(parser.parse_known_args(argv)[0])
    of_critic = {"load": common.pop("critic_load")} if "critic_load" in common else {}
    given = {"actor": common, "critic": common | of_critic}
    for role, overrides in _role_overrides(option(args, "megatron_config_path")).items():
        given[role] = given.get(role, {}) | {name: overrides[name] for name in NAMES if name in overrides}
    return {role: _normalized(own) for role, own in given.items()}


def _role_overrides(path: str | None) -> dict[str, dict[str, Any]]:
    """Return what slime's --megatron-config-path sets for each role."""
    if not path:
        return {}
    import yaml

    entries = (yaml.safe_load(Path(path).read_text()) or {}).get("megatron") or ()
    return {entry.get("role"): entry.get("overrides") or entry.get("args") or {} for entry in entries}


def _normalized(options: Mapping[str, Any]) -> dict[str, Any]:
    given = {name: value for name, value in options.items() if value is not None and value is not False}
    return given | ({"load": os.path.abspath(given["load"])} if "load" in given else {})


def wanted_rollout(
    args: argparse.Namespace, roles: Mapping[str, argparse.Namespace], history: History, points: Collection[int]
) -> int:
    """Return the rollout after which the run resumes, which is the last of `points` unless a new --ckpt-step names another.

    Raises:
        Unfitting: A new option selects something else than a checkpoint of this run.
    """
    latest = max(points)
    new = {role: _new_options(args, role, history, latest) for role in roles}
    steps = {own["ckpt_step"] for own in new.values() if "ckpt_step" in own}
    if len(steps) > 1:
        raise Unfitting(f"--ckpt-step {' and '.join(map(str, sorted(steps)))}: all roles must resume from one rollout")
    rollout = steps.pop() if steps else latest
    saved = {role: history.checkpoints(role, roles) for role in roles}
    own_places = {place for role, own in roles.items() for place in (option(own, "save"), *saved[role].values())}
    for role, own in roles.items():
        _check_start(new[role], rollout)
        load = _given(args, role).get("load")
        if load and not any(is_same_directory(load, place) for place in own_places):
            home = saved[role].get(rollout) or history.last_directory(role, own)
            _check_other_directory(new[role], load, own, history, rollout, home)
    if rollout not in points:
        listed = ", ".join(["..."] * (len(points) > 10) + [str(point) for point in sorted(points)[-10:]])
        raise Unfitting(f"--ckpt-step {rollout}: the run's complete checkpoints are those of the rollouts {listed}")
    if rollout < latest:
        logger.warning(
            "--ckpt-step %d rolls the run back from rollout %d. It will overwrite its later checkpoints.",
            rollout,
            latest,
        )
    for text in dict.fromkeys(_outgrown(args, role, history, rollout, new[role], own_places) for role in roles):
        if text:
            logger.warning(text)
    for name in sorted({name for role in roles for name in left_out(args, role, history, rollout)}):
        logger.warning("%s applies to the checkpoint of rollout %d.", _flag(name), rollout)
    return rollout


def left_out(args: argparse.Namespace, role: str, history: History, rollout: int) -> set[str]:
    """Return the --no-load-* options that apply to a role's checkpoint of `rollout`."""
    if option(args, "lora_rank"):  # An adapter's state is loaded whole.
        return set()
    applying = _new_options(args, role, history, rollout) if rollout in history.accepted else _given(args, role)
    return applying.keys() & set(_PARTS)


def _given(args: argparse.Namespace, role: str) -> Mapping[str, Any]:
    given: Mapping[str, Any] = (Settings(args).load_options or {}).get(role, {})
    return given


def _new_options(args: argparse.Namespace, role: str, history: History, latest: int) -> dict[str, Any]:
    earlier = history.load_options_behind(role, latest)
    if earlier is None:
        return {}
    first = history.load_options_behind(role, -1) or {}  # A scheduler may requeue the first command at any time.
    return {name: x for name, x in _given(args, role).items() if x not in (earlier.get(name), first.get(name))}


def _check_start(new: Mapping[str, Any], rollout: int) -> None:
    """Raise Unfitting if a role's `new` options begin another run."""
    if "finetune" in new:
        raise Unfitting("--finetune, which is new and begins another run; leave it out to resume this one")
    if (start := new.get("start_rollout_id", rollout + 1)) != rollout + 1:
        raise Unfitting(f"--start-rollout-id {start}, which is new; leave it out to resume after rollout {rollout}")


def _check_other_directory(
    new: Mapping[str, Any], load: str, role: argparse.Namespace, history: History, rollout: int, home: str | None
) -> None:
    """Raise Unfitting if a role's `new` options select a checkpoint in `load`, while its own are in `home`."""
    if tracked(load) is None or history.started_from(role):  # What the run began with may have been moved there.
        return
    if "load" in new and not history.saves_in_place(role, load):
        raise Unfitting(f"--load {load}, which is new and has another run's checkpoint; pass the earlier one to resume")
    if "ckpt_step" in new and rollout in finish_times(load):
        raise Unfitting(
            f"--ckpt-step {rollout}, which is new and names another run's checkpoint or a discarded one in --load "
            f"{load}; to roll back this run, pass --load {home}"
        )


def _outgrown(
    args: argparse.Namespace,
    role: str,
    history: History,
    rollout: int,
    new: Mapping[str, Any],
    own_places: Collection[str | None],
) -> str:
    """Name the options that a role was given and does not apply, or return "". The run saves in `own_places`."""
    given = _given(args, role)
    if rollout not in history.accepted:  # The run is where it began.
        return ""
    applied = (new.keys() - set(_PARTS)) | left_out(args, role, history, rollout) | {"load"}
    flags = [_flag(name) + f" {value}" * (name in _NUMBERS) for name, value in given.items() if name not in applied]
    is_own = any(is_same_directory(new.get("load"), place) for place in own_places)
    if "load" in new and tracked(new["load"]) is None and not is_own:
        flags.append(f"--load {new['load']}")
    if not flags:
        return ""
    if option(args, "lora_rank") and given.keys() & set(_PARTS):
        reason = "it loads its adapter's checkpoint whole"
    elif history.load_options_behind(role, rollout) is None:
        reason = "an earlier release has saved its checkpoint, and has not logged its own options"
    else:
        reason = "it has trained and saved since the start that they describe"
    return (
        f"The run resumes without {', '.join(flags)}, because {reason}. {choices(history.directory_to_continue(args))}"
    )


def choices(directory: str | None) -> str:
    """Return the end of a refusal. Neither choice writes to `directory`, which is named only if it has checkpoints."""
    load = directory if holds_checkpoints(directory) else "DIRECTORY"
    return (
        f"To continue from a checkpoint, pass --load {load} with a new --output-dir and a new --save, "
        "and --ckpt-step N unless it is the latest. To start over, pass a new --output-dir and a new --save, and --load "
        "the initial model."
    )
