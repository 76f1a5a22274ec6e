"""Importing this module imports what the rank of a rollout server needs. It is for the fork server in `forks.py`."""

from megatron_rollout import device

device.preload(
    "megatron_rollout.rank.worker",
    "megatron_rollout.rank.rollout_rank",
    "megatron_rollout.http.app",
    "megatron_rollout.serve.supervisor",
    "transformers.models.auto.tokenization_auto",
)
