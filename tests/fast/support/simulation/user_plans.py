"""Schedules with users' times: steps and rollouts of up to 90 minutes, preemptions, and faults that nobody repairs."""

import math
import random
from dataclasses import replace

from simulation.cluster import CUTS
from simulation.plan import BROKEN_GPU, DEFAULT_TIMEOUTS, OF_ONE_NODE, Fault, Plan

MINUTE = 60.0
HOUR = 3600.0
#: A run is watched for its start, one hour and this many rollouts without a fault.
ROLLOUTS = 8
#: The faults of a node that are never repaired, and their weights.
_UNREPAIRED = dict.fromkeys((*OF_ONE_NODE, *CUTS, *BROKEN_GPU, "occupied"), 1)
_UNREPAIRED |= dict(steps_crash_late=4, server_node_cut=3, node_partitioned=3)
#: The faults that all nodes share for a while, and their longest durations.
OUTAGES = dict(fabric_stalls=2 * HOUR, fabric_fails=2 * HOUR, storage_down=HOUR, storage_hangs=3.5 * HOUR)
#: The fraction of the schedules with one cell, which is all that most scripts allow.
_ONE_CELL = 0.35
#: The fractions of the schedules with a fault in an operator's start, and in which all cells die in a storage outage.
_BAD_START = 0.2
_DEATH_IN_OUTAGE = 0.06
#: The fraction of the schedules with a fault that is easily taken for broken hardware or a wrong command.
_OTHER_CAUSE = 0.3
#: With these, a silent cell is found after the default 60 s.
_HEARTBEATS = dict(heartbeat_interval=30.0, heartbeat_misses=2)


def user_plan(*faults, hours, cells, step_s, generate_s, start_s, size=1, servers=0, spares=0, steps=1, **more):
    """Return a plan in which each cell has `size` GPUs, by default those of one node.

    `more` has other fields of `Plan`, and options.
    """
    fields = {name: more.pop(name) for name in Plan.__dataclass_fields__ if name in more}
    colocate = more.get("colocate", False)
    options = dict(async_save=False, save_interval=1, max_cell_restarts=5, on_cell_failure="continue")
    options |= dict(deterministic=False, colocate=colocate, offload_train=colocate, offload_rollout=colocate)
    return Plan(
        cells=cells,
        dp=1,
        cell_size=size,
        servers=servers,
        spare_nodes=spares,
        rollouts=1,
        steps=steps,
        samples_per_step=4 * cells,
        start_s=start_s,
        step_s=step_s,
        generate_s=generate_s,
        options=options | DEFAULT_TIMEOUTS | _HEARTBEATS | more,
        faults=faults,
        watched_s=hours * HOUR,
        replaces_gpus=False,
        skips_polls=True,
        jitter=0.0,  # Two releases would otherwise differ by chance.
        **dict(servers_copy=True, save_s=MINUTE, gpus_per_node=size) | fields,
    )


def _log_uniform(rng, low, high):
    return math.exp(rng.uniform(math.log(low), math.log(high)))


def _one_cell(rng):
    """Return the layout of a stock script: one cell on up to four nodes, mostly colocated, which saves rarely."""
    nodes, node_gpus = rng.choice((1, 1, 2, 4)), rng.choice((1, 1, 2))
    colocate = rng.random() < 0.7
    layout = dict(cells=1, size=nodes * node_gpus, gpus_per_node=node_gpus, servers=1 if colocate else node_gpus)
    layout |= dict(colocate=True, overlaps=False) if colocate else dict(colocate=False)
    return layout | dict(save_interval=rng.choice((1, 2, 5, 20)))


def draw_user_plan(seed):
    """Return a seed's layout, times and one or two kinds of trouble, each of which begins in the first three rollouts.

    Some seeds also have a fault in an operator's start, lose all cells in a storage outage at any rollout, or have one of
    `OTHER_CAUSES`.
    """
    rng = random.Random(f"user {seed}")
    (cells,) = rng.choices((2, 3, 4, 8, 16), (50, 22, 22, 5, 1))
    (size,) = rng.choices((1, 2, 4), (82, 15, 3 if cells <= 4 else 0))
    colocate = rng.random() < 0.25
    layout = dict(
        cells=cells,
        size=size,
        servers=rng.choice((0, 2, 2)) if colocate else rng.choice((0, 0, 1, 2, 2)) * size,
        spares=rng.choice((0, 1, 2, 2, 4)),
        steps=rng.choice((1, 1, 1, 2, 4)),
        colocate=colocate,
        overlaps=not colocate and rng.random() < 0.3,
    )
    if not colocate:
        rng.random()  # Tests name seeds, whose schedules would change without this draw.
    layout |= dict(
        servers_copy=rng.random() < 0.7,
        async_save=rng.random() < 0.3,
        save_interval=rng.choice((1, 2, 5, 10)),
        on_cell_failure=rng.choice(("continue", "continue", "wait")),
        deterministic=rng.random() < 0.2,
    )
    variation = random.Random(f"variation 13 {seed}")  # It is separate, so that it leaves the other plans as they are.
    layout["proves_gpu_faults"] = variation.random() < 0.5
    if variation.random() < _ONE_CELL:
        cells = 1
        layout |= _one_cell(variation)
    times = dict(
        step_s=_log_uniform(rng, 5.0, 90 * MINUTE),
        generate_s=_log_uniform(rng, 30.0, 90 * MINUTE),
        start_s=_log_uniform(rng, MINUTE, 20 * MINUTE),
        heal_s=_log_uniform(rng, 5.0, 5 * MINUTE),
        update_s=_log_uniform(rng, 5.0, 5 * MINUTE),
        save_s=_log_uniform(rng, 10.0, 5 * MINUTE),
    )
    train_s = layout["steps"] * times["step_s"]
    period_s = times["generate_s"] + train_s + times["update_s"] + times["save_s"] / layout["save_interval"]
    watched_s = times["start_s"] + HOUR + ROLLOUTS * period_s
    faults = []
    for trouble in rng.choices(list(_TROUBLES), list(_TROUBLES.values()), k=rng.choice((1, 1, 2))):
        phase, phase_s = rng.choice((("generate", times["generate_s"]), ("train", train_s), ("train", train_s)))
        occurrence = rng.randrange(3)
        first_s = rng.uniform(0, phase_s)
        for kind, delay_s, duration_s, target in trouble(rng, cells, layout["servers"], watched_s):
            faults.append(Fault(kind, phase, occurrence, first_s + delay_s, duration_s, target))
    later = random.Random(f"launches {seed}")
    if later.random() < _BAD_START:
        faults += _bad_start(later, times)
    if later.random() < _DEATH_IN_OUTAGE:
        faults += _death_in_outage(later, cells, train_s, watched_s)
    other = random.Random(f"causes {seed}")
    if other.random() < _OTHER_CAUSE:
        faults += other.choices(list(OTHER_CAUSES), list(OTHER_CAUSES.values()))[0](other, cells, times)
    return user_plan(*faults, hours=watched_s / HOUR, **layout, **times)


def _bad_start(rng, times):
    """A port is in use or a GPU is broken, in the first launch or after a scheduler has requeued the job."""
    is_requeued = rng.random() < 0.6
    requeue = Fault(
        "driver_killed", "generate", rng.randrange(1, ROLLOUTS), rng.uniform(0, times["generate_s"]), 0.0, 0.0
    )
    if rng.random() < 0.5:
        fault = Fault(
            "ecc_abort", "start", int(is_requeued), rng.uniform(0, times["start_s"] / 2), math.inf, rng.random()
        )
    elif is_requeued:
        fault = replace(requeue, kind="port_in_use")
    else:
        fault = Fault("port_in_use", "launch", 0, 0.0, 0.0, 0.0)
    return [fault, requeue] if is_requeued else [fault]


def _death_in_outage(rng, cells, train_s, watched_s):
    """No process can read the model for a while, and all cells crash."""
    duration_s = _log_uniform(rng, 2 * MINUTE, min(OUTAGES["storage_down"], watched_s / 2))
    outage = Fault("outage", "train", rng.randrange(ROLLOUTS), rng.uniform(0, train_s), duration_s, 0.0)
    return [outage, *(replace(outage, kind="kill", target=(index + 0.5) / cells) for index in range(cells))]


def _in_a_generation(kind, rng, times, duration_s=0.0):
    return Fault(kind, "generate", rng.randrange(ROLLOUTS), rng.uniform(0, times["generate_s"]), duration_s, 0.0)


def _nan_reward(rng, cells, times):
    """A judge fails once, or a reward function is broken from some rollout on."""
    return [_in_a_generation("nan_reward", rng, times, math.inf if rng.random() < 0.15 else 0.0)]


def _damaged_checkpoint(rng, cells, times):
    return [_in_a_generation("checkpoint_damaged", rng, times)]


def _early_preemptions(rng, cells, times):
    """All trainer nodes are preempted in each of the first two launches, before the first step."""
    moments = rng.choice(
        ((("start", 0), ("start", 1)), (("start", 0), ("generate", 0)), (("generate", 0), ("generate", 1)))
    )
    back_s = _log_uniform(rng, 2 * MINUTE, 10 * MINUTE)
    return [
        Fault("node_lost", phase, occurrence, times[f"{phase}_s"] / 2, back_s, (index + 0.5) / cells)
        for phase, occurrence in moments
        for index in range(cells)
    ]


def _hanging_start(rng, cells, times):
    """The first server never listens, in the first launch or after a scheduler has requeued the job."""
    if rng.random() < 0.5:
        return [Fault("first_server_hangs", "launch", 0, 0.0, 0.0, 0.0)]
    hang = _in_a_generation("first_server_hangs", rng, times)
    return [hang, replace(hang, kind="driver_killed")]


def _lost_lock(rng, cells, times):
    """The event log's storage is away for minutes, and two rollouts later a scheduler requeues the job."""
    outage = _in_a_generation("lock_lost", rng, times, _log_uniform(rng, 2 * MINUTE, 10 * MINUTE))
    later = dict(occurrence=outage.occurrence + 2, delay_s=outage.delay_s + outage.duration_s)
    return [outage, replace(outage, kind="driver_killed", **later)]


OTHER_CAUSES = {_nan_reward: 3, _damaged_checkpoint: 1, _early_preemptions: 3, _hanging_start: 2, _lost_lock: 2}


# Each kind of trouble yields (kind of fault, delay, duration, target).


def _nodes(cells, servers):
    trainers = [("node_lost", (index + 0.5) / cells) for index in range(cells)]
    return trainers + [("server_node_lost", (number + 0.5) / servers) for number in range(servers)]


def _wave(rng, cells, servers, watched_s):
    """Nodes are drained or preempted one after another, and each is replaced after a while."""
    nodes = _nodes(cells, servers)
    if len(nodes) > 2 and rng.random() < 0.7:  # Otherwise most small runs would lose all their cells.
        del nodes[rng.randrange(cells)]
    gap_s = _log_uniform(rng, MINUTE, 20 * MINUTE)
    back_s = _log_uniform(rng, 2 * MINUTE, 30 * MINUTE)
    for turn, (kind, target) in enumerate(rng.sample(nodes, rng.randint(min(2, len(nodes)), len(nodes)))):
        yield kind, turn * gap_s, back_s, target


def _spot(rng, cells, servers, watched_s):
    """Nodes are preempted at random times throughout the run."""
    for _ in range(rng.randint(2, 12)):
        kind, target = rng.choice(_nodes(cells, servers))
        yield kind, rng.uniform(0, watched_s), _log_uniform(rng, 2 * MINUTE, 30 * MINUTE), target


def _unrepaired(rng, cells, servers, watched_s):
    kinds = {kind: weight for kind, weight in _UNREPAIRED.items() if servers or "server" not in kind}
    if cells == 1:  # It has no links and no heals, so a broken GPU is its commonest fault.
        kinds["cuda_error"] = 10
    (kind,) = rng.choices(list(kinds), list(kinds.values()))
    yield kind, 0.0, math.inf, rng.random()


def _following(rng, cells, servers, watched_s):
    """One cell crashes or hangs again and again, on any GPUs."""
    kind = rng.choice(("kill", "kill", "hang"))
    target = rng.random()
    for _ in range(rng.randint(2, 12)):
        yield kind, rng.uniform(0, watched_s / 3), 0.0, target


def _outage(rng, cells, servers, watched_s):
    kind = rng.choice(list(OUTAGES))
    yield kind, 0.0, _log_uniform(rng, 5 * MINUTE, min(OUTAGES[kind], watched_s / 2)), rng.random()


_TROUBLES = {_wave: 4, _spot: 2, _unrepaired: 8, _following: 1, _outage: 2}
