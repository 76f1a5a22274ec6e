"""Divide a training batch into steps, shards and micro-batches."""

from megatron_rollout.sharding.split import split_train_data_by_dp as split_train_data_by_dp
