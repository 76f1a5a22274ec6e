"""Run a function as a Ray task on a given node, for example to inspect or kill processes there."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from megatron_rollout.runtime.ray_utils import ray

if TYPE_CHECKING:
    from ray import ObjectRef


def run_on_node[T](node: str, function: Callable[[T], object], argument: T) -> ObjectRef:
    """Start `function(argument)` as a task on a Ray node. The task needs no free CPU, and fails if the node is lost."""
    strategy = ray.util.scheduling_strategies.NodeAffinitySchedulingStrategy(node, soft=False)
    return ray.remote(num_cpus=0, max_retries=0, scheduling_strategy=strategy)(function).remote(argument)
