"""The options of each role, which can have its own --load and --save."""

from __future__ import annotations

import copy
from argparse import Namespace
from collections.abc import Mapping

from trainer_hooks.frameworks.checkpoints.directories import is_same_directory
from trainer_hooks.frameworks.settings import option
from trainer_hooks.frameworks.settings import roles as role_names

SHARED_SAVE = (
    "The critic overwrites the actor's checkpoints, because both save to the same directory. Give the critic its own "
    "`save` in --megatron-config-path, or --critic-save in Miles."
)


def miles_critic_options(args: Namespace) -> Namespace:
    """Return a copy of Miles' options in which --load and --save are the critic's."""
    return Namespace(**vars(args) | {"load": args.critic_load, "save": args.critic_save})


def options_by_role(args: Namespace) -> dict[str, Namespace]:
    """Return a copy of the options for each role."""
    names = role_names(args)
    if "critic" in names and hasattr(args, "critic_save"):
        return {"actor": copy.copy(args), "critic": miles_critic_options(args)}
    if not option(args, "megatron_config_path"):
        return {role: copy.copy(args) for role in names}
    from slime.utils.arguments import parse_megatron_role_args

    return {role: parse_megatron_role_args(args, args.megatron_config_path, role=role) for role in names}


def overwrite_each_other(roles: Mapping[str, Namespace]) -> bool:
    """Return whether the actor and the critic save to one directory."""
    return "critic" in roles and is_same_directory(roles["actor"].save, roles["critic"].save)
