"""Resume a slime or Miles run on fewer GPUs than its options ask for, and grow it back later.

The frameworks reserve all GPUs before they start anything. A checkpoint does not depend on the number of cells or
engines, so a resumed run leaves some of them out. Once Ray has more GPUs, it restarts right after its next checkpoint.
"""

from __future__ import annotations

import logging
import math
import time
from argparse import Namespace
from dataclasses import dataclass
from fractions import Fraction

from megatron_rollout.config.flags import ConfigError
from megatron_rollout.runtime.placement import connected_ray
from megatron_rollout.runtime.ray_utils import ray
from trainer_hooks.frameworks.driver.growth import GpuRequest
from trainer_hooks.frameworks.restart.excluded_gpus import ExcludedGpus
from trainer_hooks.frameworks.restart.failed_nodes import free_gpus
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings, roles

logger = logging.getLogger(__name__)

_TOO_FEW = (
    "the run has excluded {} for a confirmed fault. It needs at least {} GPUs, and can use {} of the others. Add a node, "
    "or repair these GPUs and restart Ray on their node. The same command then resumes"
)


@dataclass(frozen=True)
class Size:
    """A run's number of trainer cells, its --rollout-num-gpus, and the GPUs that it reserves in total."""

    cells: int
    rollout_gpus: int
    gpus: int


def sizes(args: Namespace) -> list[Size]:
    """List the sizes at which the framework can start the run, from the full one down.

    A size is listed if it is faster than all smaller ones, given that training and generation take equally long at the
    full size.
    """
    all_cells = args.num_trainer_cells
    options = view(args)
    all_rollout = options.rollout_num_gpus or 0
    cell_gpus = options.actor_num_nodes * options.actor_num_gpus_per_node // all_cells
    has_engines = not (options.debug_train_only or options.rollout_external)
    # These options give each group of engines a fixed number of GPUs.
    fixed = any(options[name] for name in ("sglang_config", "prefill_num_servers", "eval_num_gpus"))
    engine_gpus = options.rollout_num_gpus_per_engine
    rollouts = range(all_rollout, 0, -engine_gpus) if has_engines and not fixed else [all_rollout]
    node_gpus = options.num_gpus_per_node or 8

    def generating(rollout: int) -> int:
        return rollout + (view(args).eval_num_gpus or 0) if has_engines else 0

    def size_of(cells: int, rollout: int) -> Size:
        sides = cells * cell_gpus, generating(rollout)
        return Size(cells, rollout, max(sides) if view(args).colocate else sum(sides))

    def can_start(size: Size) -> bool:
        # Colocated engines leave together with the cell whose GPUs they share.
        if view(args).colocate and size.gpus > size.cells * cell_gpus and all_rollout <= all_cells * cell_gpus:
            return False
        first = 0 if view(args).colocate else size.cells * cell_gpus
        return not has_engines or _have_own_addresses(first, size.gpus, node_gpus)

    def seconds(size: Size) -> Fraction:
        return Fraction(all_cells, size.cells) + Fraction(all_rollout, size.rollout_gpus or 1)

    full = size_of(all_cells, all_rollout)
    all_sizes = (size_of(cells, rollout) for cells in range(all_cells, 0, -1) for rollout in rollouts)
    smaller = [size for size in all_sizes if size.gpus < full.gpus and can_start(size)]
    worthwhile: list[Size] = []
    for size in sorted(smaller, key=lambda size: (size.gpus, seconds(size))):
        if all(seconds(size) < seconds(other) for other in worthwhile):
            worthwhile.append(size)
    return [full, *reversed(worthwhile)]


def _have_own_addresses(first: int, gpus: int, node_gpus: int) -> bool:
    """Return whether the framework gives each engine its own node's address, if the engines use GPUs `first` to `gpus`.

    The frameworks assume that the engines begin a node, and give all engines of a node the address of the first. They
    sort the nodes by address, so a node that the run fills only in part can be anywhere in their order.
    """
    fill_nodes = first % node_gpus == 0 and gpus % node_gpus == 0
    lie_on_the_last_node = gpus - first <= (gpus % node_gpus or node_gpus)
    return fill_nodes or lie_on_the_last_node


def fit_to_cluster(args: Namespace, excluded: ExcludedGpus) -> None:
    """Wait --restart-gpu-wait seconds for the run's GPUs, and then reduce `args` to those that are free and sound.

    If not even the smallest size fits within --cell-start-timeout, `args` stays unchanged and the framework waits.

    Raises:
        ConfigError: It would fit only with the `excluded` GPUs.
    """
    candidates = sizes(args)[: 1 if args.on_cell_failure == "wait" else None]
    if len(candidates) == 1 and not excluded:
        return
    with connected_ray():  # Only temporarily, because the script may call `ray.init` itself.
        size = _await_gpus(candidates, excluded, args.restart_gpu_wait, args.cell_start_timeout)
        # A larger run could not keep the GPUs of a node with a fault, so it needs all of its GPUs elsewhere.
        kept_gpus = 0 if excluded and size.gpus > excluded.room()[""] else size.gpus
    full = candidates[0]
    if size == full:
        return
    logger.warning(
        "The run resumes on %d of its %d GPUs, with %d of %d trainer cells and %d of %d rollout GPUs. It will grow at "
        "the first checkpoint after Ray has more GPUs.",
        size.gpus, full.gpus, size.cells, full.cells, size.rollout_gpus, full.rollout_gpus,
    )  # fmt: skip
    Settings(args).gpus_to_grow = candidates[candidates.index(size) - 1].gpus - kept_gpus
    for role in roles(args):
        per_node = getattr(args, f"{role}_num_gpus_per_node")
        gpus = getattr(args, f"{role}_num_nodes") * per_node // full.cells * size.cells
        per_node = math.gcd(gpus, per_node)
        setattr(args, f"{role}_num_nodes", gpus // per_node)
        setattr(args, f"{role}_num_gpus_per_node", per_node)
    args.world_size = view(args).world_size // full.cells * size.cells
    args.data_parallel_size = view(args).data_parallel_size // full.cells * size.cells
    args.num_trainer_cells = size.cells
    args.rollout_num_gpus = size.rollout_gpus


def _await_gpus(candidates: list[Size], excluded: ExcludedGpus, wait_s: float, timeout_s: float) -> Size:
    """Wait up to `wait_s` for the GPUs of the full size, and after that return the largest size that fits.

    If none fits within another `timeout_s`, return the full size.
    """
    full = candidates[0]
    began = time.monotonic()
    logger.warning("Waiting up to %g s (--restart-gpu-wait) for the run's %d GPUs.", wait_s, full.gpus)
    request = GpuRequest(full.gpus + excluded.node_gpus())
    has_warned = False
    try:
        while time.monotonic() - began < wait_s + timeout_s:
            time.sleep(1.0)
            # The cluster's total would include other jobs' GPUs, and those of a dead node that Ray has not noticed yet.
            free, room = sum(free_gpus().values()), max(excluded.room().values())
            if request.granted() or (excluded and room >= full.gpus):
                break
            if time.monotonic() - began < wait_s:
                continue
            for size in candidates:
                if size.gpus <= room:
                    return size
            if candidates[-1].gpus <= free:
                raise ConfigError([_TOO_FEW.format(excluded.describe(), candidates[-1].gpus, room)])
            if not has_warned:
                has_warned = True
                logger.warning(
                    "The framework cannot start the run on fewer than %d GPUs, and Ray has %d free. Waiting for a node.",
                    candidates[-1].gpus, free,
                )  # fmt: skip
        return full
    finally:
        ray.util.remove_placement_group(request.group)
