"""slime's data source beneath `KeepsOpenSamples`, which saves the open groups in a file of its own.

slime would save its buffer with the dataset position, so that a resume would get those groups twice. In a fully
asynchronous rollout, it would also wait for all running requests, and cells save the position after every rollout.
"""

from __future__ import annotations

import copy
from argparse import Namespace
from typing import Any

from megatron_rollout.patches import Original, patched
from trainer_hooks.frameworks.seam.protocols import flattened
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.frameworks.slime.targets import SlimeTargets


def without_open_groups(source: type) -> type:
    """Derive a class from a data source that saves only its position. One not derived from slime's stays as it is."""
    is_slimes = issubclass(source, SlimeTargets.source_state.owner)
    return type(source.__name__, (_PositionOnly, source), {}) if is_slimes else source


class _PositionOnly:
    #: Attributes of `KeepsOpenSamples`.
    track: Any
    release: Any
    #: Attributes of slime's data source.
    state_dict: Any
    _restored_consumers: dict[str, Any]

    def __init__(self, args: Namespace) -> None:
        super().__init__(args)  # type: ignore[call-arg]
        self._tracks_drawn_groups = Settings(args).tracks_drawn_groups
        if not self._tracks_drawn_groups:
            return

        @SlimeTargets.discard_group.wrapper()
        def discard_and_release(original: Original, group: list[Any], *more: object, **named: object) -> object:
            """Keep a resume from generating a group again that the dynamic sampling filter has dropped."""
            self.release(flattened(group))
            return original(group, *more, **named)

    def save(self, rollout_id: int) -> None:
        position = copy.copy(self)  # The rollout's thread goes on using the real buffer.
        if hasattr(self, "buffer"):
            vars(position).update(buffer=[])
        if self._tracks_drawn_groups:  # Otherwise only slime knows the groups that its worker has finished.
            vars(position).update(consumers={}, _restored_consumers={})
        with patched(self, "state_dict", position.state_dict, reason="The open groups have their own file."):
            super().save(rollout_id)  # type: ignore[misc]

    def load(self, rollout_id: int | None = None) -> object:
        """Track the finished groups in a position that slime alone has saved, which its worker takes without a draw."""
        loaded = super().load(rollout_id)  # type: ignore[misc]
        if self._tracks_drawn_groups:
            self.track(group for _, group in self._restored_consumers.get("fully_async", {}).get("ready", ()))
        return loaded
