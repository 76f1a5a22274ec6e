"""How a trainer cell's rank sends weights through Miles' weight updater."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from ray.actor import ActorHandle

from megatron_rollout.fault_injection import fault_point
from megatron_rollout.patches import patched
from trainer_hooks.frameworks.train_actor import FrameworkRank


class PushingRank(FrameworkRank):
    """A trainer rank that sends its weights to the engines through Miles' weight updater."""

    def wake_up(self, *arguments: object) -> None:
        """Also restore the weights. Miles does so only when it trains, but a heal needs them earlier."""
        slept = not self.offloading.awake
        super().wake_up(*arguments)
        if slept and self.role == "actor":  # An offload keeps a critic's weights.
            self._switch_model("actor")

    @contextmanager
    def pushing(self, version: int) -> Iterator[None]:
        """Wrap Miles' `update_weights`, which will send `version + 1`. Each bucket counts as progress."""
        updater = self.weight_updater
        updater.weight_version = version

        def send(*arguments: object, **options: object) -> object:
            self.moved()
            fault_point("refit")
            return original_send(*arguments, **options)

        def connect(engines: Sequence[ActorHandle], *arguments: object, **options: object) -> None:
            original_connect(engines, *arguments, **options)
            updater.rollout_engines = engines

        name = "_send_base_params" if self.args.colocate else "_update_weight_implementation"
        with (
            self.phase("refit"),
            patched(updater, name, send, reason="Report each weight bucket as progress.") as original_send,
            patched(
                updater,
                "connect_rollout_engines",
                connect,
                reason="A colocated updater does not pause or resume the engines that are on other GPUs.",
            ) as original_connect,
        ):
            yield

    def leave_engines(self) -> None:
        """Destroy the broadcast group. NCCL completes this only when the engines destroy theirs too."""
        group = self.weight_updater._model_update_groups
        self.weight_updater._model_update_groups = None
        if group is not None:
            torch.distributed.destroy_process_group(group)
