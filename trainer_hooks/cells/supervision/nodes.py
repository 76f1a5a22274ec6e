"""Run a function on one Ray node, beside the processes that it concerns."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from megatron_rollout.ray_utils import ray

if TYPE_CHECKING:
    from ray import ObjectRef


def run_on_node[T](node: str, function: Callable[[T], object], argument: T) -> ObjectRef:
    """Start a task that needs no free CPU, and that fails if the node is lost."""
    place = ray.util.scheduling_strategies.NodeAffinitySchedulingStrategy(node, soft=False)
    return ray.remote(num_cpus=0, max_retries=0, scheduling_strategy=place)(function).remote(argument)
