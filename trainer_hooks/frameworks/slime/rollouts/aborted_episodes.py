"""Make slime's fully asynchronous rollouts generate an episode with segments again if a weight update has aborted it.

slime looks for the status `ABORTED` only in plain samples, so it would train on the segments that the abort has cut off.
"""

from __future__ import annotations

import copy
from argparse import Namespace
from typing import Any

from megatron_rollout.patches import Original
from trainer_hooks.frameworks.seam.protocols import flattened
from trainer_hooks.frameworks.slime.framework_classes import prepare_actor
from trainer_hooks.frameworks.slime.targets import SlimeTargets


def retry_in_manager(args: Namespace) -> None:
    """Make the rollout manager call `retry_aborted_episodes`. Call this in the driver."""
    prepare_actor(SlimeTargets.manager, retry_aborted_episodes)


def retry_aborted_episodes() -> None:
    """Patch slime in this process, so that such an episode's group returns to the data buffer as it came from there."""

    @SlimeTargets.generate_async_group.wrapper()
    async def prompts_if_aborted(original: Original, args: Namespace, group: list[Any], **options: object) -> Any:
        """Generate a group again if an abort has cut off one of its segments."""
        prompts = copy.deepcopy(group)
        episodes = await original(args, group, **options)
        samples: list[Any] = list(flattened(episodes))
        # A generator marks an episode that has failed for good as removed, and a retry would fail again.
        is_cut_off = any(sample.status == sample.Status.ABORTED and not sample.remove_sample for sample in samples)
        if not (is_cut_off and any(isinstance(episode, list) for episode in episodes)):
            return episodes
        for prompt in prompts:  # slime cannot take segments back, so the group's finished episodes start again too.
            if prompt.status == prompt.Status.PENDING:
                prompt.status = prompt.Status.ABORTED
        return prompts
