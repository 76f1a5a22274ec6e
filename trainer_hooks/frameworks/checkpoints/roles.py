"""The options of each role, which can have its own --load and --save."""

from __future__ import annotations

import logging
from argparse import Namespace

from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.frameworks.seam.settings import roles as role_names
from trainer_hooks.runs.folders import completed, critic_directory, is_same_directory, tracked

logger = logging.getLogger(__name__)


def options_by_role(args: Namespace) -> dict[str, Namespace]:
    """Return a copy of the options for each role. A critic saves apart from the actor, and resumes from what it saved."""
    roles = _given_options(args)
    if "critic" in roles:
        actor, critic = roles["actor"], roles["critic"]
        if is_same_directory(actor.save, critic.save):
            critic.save = critic_directory(actor.save)
        if is_same_directory(actor.load, critic.load) or is_same_directory(actor.load, actor.save):
            critic.load = paired_checkpoints(actor, critic) or critic.load
        critic.load, _ = Settings(args).branch.get("critic", (critic.load, None))
    return roles


def _given_options(args: Namespace) -> dict[str, Namespace]:
    return {role: adapter().role_options(args, role) for role in role_names(args)}


def paired_checkpoints(actor: Namespace, critic: Namespace) -> str | None:
    """Return the directory of the critic that was trained with the checkpoint in the actor's --load, or None.

    A critic whose checkpoints are all later began with that checkpoint. So does one whose actor takes only its weights.
    """
    in_place, latest = is_same_directory(actor.load, actor.save), tracked(actor.load)
    if latest is None or (view(actor).finetune and not in_place):
        return None
    directory = critic.save if in_place else critic_directory(actor.load)
    is_paired = tracked(directory) is not None and any(rollout <= latest for rollout, _ in completed(directory))
    return directory if is_paired else None


def separate_critic(args: Namespace) -> None:
    """Make the framework give its critic the directories of `options_by_role`. Call this before a resume changes `args`."""
    if "critic" not in role_names(args):
        return
    given, critic = _given_options(args)["critic"], options_by_role(args)["critic"]
    for name in ("load", "save"):
        if (directory := getattr(critic, name)) != getattr(given, name):
            logger.warning("The critic's --%s is %s, so that each role keeps its own checkpoints.", name, directory)
    adapter().set_critic_directories(args, critic.load, critic.save)
