"""Refits in the built-in trainer's cells, over every transport and with ranks killed or stopped in each phase.

    pytest -m slow tests/fast/refit/test_refit_cells.py

Set REFIT_KILL_SEED to choose other cells and ranks.
"""

from __future__ import annotations

import os
import random
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import ray

DEADLINE_S = 30.0
RECOVERY_S = 400.0

# Each entry is (side, injection point, fault), in refit order. A stopped process closes no connection, so only the
# timeout detects it.
PHASES = [
    ("trainer", "refit", "SIGKILL"),  # This fires before the transfer is planned.
    ("rollout", "refit_planned", "SIGKILL"),
    ("trainer", "refit_first_window", "SIGKILL"),
    ("rollout", "refit_first_window", "SIGKILL"),
    ("trainer", "refit_middle", "SIGKILL"),
    ("rollout", "refit_middle", "SIGKILL"),
    ("trainer", "refit_sent", "SIGKILL"),
    ("rollout", "refit_stamp", "SIGKILL"),
    ("rollout", "refit_resume", "SIGKILL"),
    ("trainer", "refit_middle", "SIGSTOP"),
    ("rollout", "refit_middle", "SIGSTOP"),
]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(RECOVERY_S + 200)]


@pytest.fixture(scope="module")
def runtime(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """Start two one-rank trainer cells and two TP 2 rollout cells, with several windows per refit."""
    from megatron_rollout.nemo_rl import MegatronGeneration
    from trainer_hooks.trainer.options import parse_args
    from trainer_hooks.trainer.runtime import Runtime
    from trainer_hooks.trainer.setup import prepare
    from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint

    directory = tmp_path_factory.mktemp("refits")
    characters = "".join(map(chr, range(0x100, 0x180)))  # Match the vocabulary size of the training tests' batches.
    model = make_checkpoint(directory / "model", characters=characters, max_positions=200)
    (directory / "prompts.jsonl").write_text('{"input": "x", "label": "y"}\n')
    options = (
        f"--rollout-backend megatron --hf-checkpoint {model} --prompt-data {directory}/prompts.jsonl --label-key label"
    )
    options += f" --rm-type exact_match --output-dir {directory}/run --lr 1e-3 --rollout-max-response-len 100"
    options += " --num-trainer-cells 2 --num-rollout-cells 2 --rollout-tensor-model-parallel-size 2"
    options += f" --use-fault-tolerance --max-cell-restarts 99 --heartbeat-misses 20 --refit-timeout {DEADLINE_S}"
    args = parse_args(options.split())

    def generation(config: Any, make_actors: Any, **options: Any) -> MegatronGeneration:
        """Create the same cells behind the NeMo RL interface."""
        return MegatronGeneration(config, cluster=make_actors, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("trainer_hooks.trainer.runtime.Generation", generation)
        with prepare(args).open as started:
            started.callback(ray.shutdown)
            run = Runtime(args, started)
            run.sync.options = {"window_bytes": 50_000}
            assert all(result.ok for result in run.refit())
            yield run


def _train(run: Any, step: int) -> None:
    """Train one step to change the weights."""
    from training_support import _batch

    from trainer_hooks.cells.quorum import Step

    run.begin(step)
    run.group.train_step(Step("actor", step, 0), _batch(8, per_token=False))


def _assert_one_version(run: Any, cells: list[int]) -> None:
    """Assert that the cells serve the run's version, with the trainer cells' weights."""
    from megatron_rollout.refit.checksums import combined
    from megatron_rollout.runtime.ray_utils import get

    trained = set(run.group.weight_checksums().values())
    held = run.generation.call_all("checksum", cells=cells)
    assert {combined(found) for found in held.values()} == trained and len(trained) == 1
    leaders = [run.generation.cells[cell].leader for cell in cells]

    def state(worker: Any) -> tuple[bool, int]:  # This is nested because an actor cannot import the test module.
        rank = worker.loop.rank
        return worker.loop.error is None and rank.has_weights, rank.engine.version

    states = get([leader.__ray_call__.remote(state) for leader in leaders], 60)
    assert states == [(True, run.group.version)] * len(cells)


@pytest.mark.parametrize("phase", PHASES, ids=lambda phase: "-".join(phase))
def test_after_a_failed_refit_the_other_cells_serve_and_the_next_refit_works(
    runtime: Any, phase: tuple[str, str, str]
) -> None:
    """Requests in flight must also finish, on any cell."""
    from megatron_rollout.runtime.ray_utils import get
    from megatron_rollout.types import GenerationRequest, SamplingParams

    run, (side, moment, how) = runtime, phase
    number = PHASES.index(phase)
    rng = random.Random(f"{os.environ.get('REFIT_KILL_SEED', '1')}-{number}")
    _train(run, number)
    victim = rng.randrange(2)
    actors = (run.group.cells if side == "trainer" else run.generation.cells)[victim].actors
    chosen = rng.choice(actors)
    (_, pid), _ = get([chosen.identity.remote(), chosen.arm_fault.remote(moment, how)], 60)
    params = SamplingParams(max_new_tokens=100, seed=3, ignore_eos=True)
    requests = [GenerationRequest(f"{number}-{i}", (1, 2, 3 + i), params) for i in range(8)]
    outputs = run.generation.dispatcher.submit(requests)

    took: list[float] = []
    sync = run.sync.sync

    def timed(*arguments: Any) -> Any:
        began = time.monotonic()
        try:
            return sync(*arguments)
        finally:
            took.append(time.monotonic() - began)

    run.sync.sync = timed
    try:
        results = {result.rollout_cell: result for result in run.refit()}
    finally:
        run.sync.sync = sync
    assert max(took) < 2 * DEADLINE_S, "all phases of a refit must share one deadline"
    assert results[1 - victim].ok
    served = [cell for cell, result in results.items() if result.ok]
    _assert_one_version(run, served)
    missed = set(results) - set(served)
    assert not missed & set(run.generation.live_cells), "a cell that missed the refit takes no request"

    until = time.monotonic() + RECOVERY_S
    while len(run.group.live) < 2 or run.generation.live_cells != [0, 1] or not all(o.done() for o in outputs):
        assert time.monotonic() < until, (run.group.live, run.generation.live_cells, outputs)
        run.maintain()
        time.sleep(0.2)
    _assert_one_version(run, [0, 1])
    assert not Path(f"/proc/{pid}").exists(), "the fault did not happen"
    assert {output.result().finish_reason for output in outputs} == {"length"}
    for output in outputs:
        versions = [version for _, version in output.result().weight_versions]
        assert versions == sorted(versions) and set(versions) <= {run.group.version - 1, run.group.version}
    assert all(result.ok for result in run.refit())
    _assert_one_version(run, [0, 1])


def test_a_trainer_that_drives_both_sides(runtime: Any) -> None:
    """Like NeMo RL, the test hosts the store, joins the trainer ranks and waits for both sides."""
    from megatron_rollout.nemo_rl import refit_group
    from megatron_rollout.runtime.ray_utils import get
    from trainer_hooks.cells.ranks.collectives import StoreServer

    run, generation = runtime, runtime.generation
    _train(run, 100)
    run.group.version += 1
    trainer = run.group.live[0]
    sizes = dict(world_size=5, train_world_size=1)
    with closing(StoreServer()) as store:
        ip, port = store.address.rsplit(":", 1)
        with pytest.raises(ValueError, match="world_size is 6, but 1 trainer ranks and 4 rollout ranks are 5"):
            generation.init_collective(ip, int(port), 6, train_world_size=1)
        group = refit_group(ip, int(port), **sizes)
        joined = [a.join_refit_group.remote(rank=i, timeout_s=60, **group) for i, a in enumerate(trainer.actors)]
        get([*joined, *generation.init_collective(ip, int(port), **sizes)], 90)
        generation.prepare_refit_info(None)
        generation.suspend_for_refit()
        received = generation.update_weights_from_collective(60, version=run.group.version)
        get([*received, *(a.send_weights.remote(run.group.version, 60) for a in trainer.actors)], 90)
        generation.resume_after_refit()
    _assert_one_version(run, [0, 1])
    assert generation.live_cells == [0, 1]


@pytest.mark.parametrize(
    "options",
    [
        "--refit-transport broadcast",
        "--refit-transport disk",
        "--colocate --num-trainer-cells 1 --context-parallel-size 2 --rollout-tensor-model-parallel-size 2",
    ],
    ids=["broadcast", "disk", "colocated with another layout"],
)
def test_the_main_job_with_every_transport(tmp_path: Path, options: str) -> None:
    """Two rollouts; the audit compares the checksums of all cells at every version."""
    from job_support import run

    from trainer_hooks.audit import audit
    from trainer_hooks.events.log import read_events

    run(tmp_path, *options.split(), "--num-rollout", "2", "--warmup-steps", "5", "--check-weights")
    events = read_events(tmp_path / "events.jsonl")
    report = audit(events)
    assert report.problems == []
    versions = {event["version"] for event in events if event.kind == "weights" and event["side"] == "rollout"}
    assert len(versions) == 3
