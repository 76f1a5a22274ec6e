"""Runs that recover by a restart: beside a broken GPU, and before the first checkpoint."""

import contextlib
import json
import re
import time

import httpx
import pytest
import ray
import torch
from broken_gpu import BUSY, ECC, PORT, RunOnBrokenGpus, break_node
from experiment import SYNTHETIC, Experiment
from framework_runs import LIMIT_S, forks
from killed_runs import KilledRun

from megatron_rollout.runtime.placement import start_ray
from tests.chaos.testbed.job import make_job
from tests.chaos.testbed.no_gpu import IS_MILES
from tests.chaos.testbed.nodes import local_nodes
from tests.chaos.testbed.ray_node import add_node
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events
from trainer_hooks.frameworks.restart import failed_nodes

pytestmark = pytest.mark.timeout(LIMIT_S)


@pytest.fixture
def nodes(monkeypatch):
    for name, value in forks().variables.items():
        monkeypatch.setenv(name, value)
    with local_nodes(gpus=1) as nodes:
        yield nodes


@contextlib.contextmanager
def run_until_its_second_rollout(tmp_path, nodes, *options):
    run = RunOnBrokenGpus(make_job(tmp_path / "job", rollouts=1), tmp_path, nodes, *options)
    try:
        run.until(lambda: len(run.events("accepted")) == 2)
        yield run
    finally:
        run.driver.kill()
    assert audit(read_events(run.output / "events.jsonl")).problems == []


def test_a_colocated_run_resumes_on_a_spare_after_its_gpu_has_broken(tmp_path, nodes):
    with run_until_its_second_rollout(tmp_path, nodes, "--save-interval", "1") as run:
        spare = run.add_spare()
        run.break_node(nodes.cluster.head_node, ECC)
        assert run.finish() == {spare.node_id}
    assert [event["checkpoint"] for event in run.events("restored")] == ["iter_0000000"]


@pytest.mark.slow
@pytest.mark.only("miles")
def test_a_run_leaves_the_node_on_which_one_of_miles_cells_keeps_failing_once_it_has_a_spare(tmp_path, nodes):
    """The cell is healed, and fails in each step."""
    script = f"""{SYNTHETIC} --debug-train-only --num-rollout 6 --global-batch-size 16 --use-dynamic-batch-size
        --max-tokens-per-gpu 256 --mini-ft-controller-poll-interval 1 --mini-ft-controller-resume-delay 1
        --actor-num-nodes 2 --custom-megatron-before-train-step-hook-path broken_gpu.fail_on_a_broken_node"""
    environment = nodes.environment | {"TESTBED_BFLOAT16": "1"}
    run = Experiment(make_job(tmp_path / "job", rollouts=6), tmp_path / "experiment", environment, script)
    second = nodes.add()
    (tmp_path / "broken").mkdir()
    with (
        run.launched("--use-fault-tolerance --ft-components train --max-cell-restarts 1"),
        run.held_in(4) as wait_for_spare,
    ):
        with run.held_in(3) as wait_for_death:
            with run.held_in(2) as wait_for_heal:
                run.until(lambda: run.events("committed"))
                break_node(tmp_path / "broken", second, ECC)
                wait_for_heal()
                run.until(lambda: run.events("cell_restarted"))
                time.sleep(7)  # Miles' controller looks for new cells every five seconds.
            wait_for_death()
            run.until(lambda: len(run.events("cell_dead")) == 2)
        wait_for_spare()
        assert not run.events("launch_ended"), "without a spare, the other cell goes on"
        spare = nodes.add()
    assert [(event["outcome"], event["saved"]) for event in run.events("launch_ended")] == [("restarting", 4)]
    began = run.events("run_started")[-1].seq
    places = {node for event in run.events("place") if event.seq > began for node, _ in event["places"]}
    assert places == {nodes.cluster.head_node.node_id, spare.node_id}
    assert "The run avoids the nodes" in run.log.read_text()
    run.check_nothing_is_lost(5)


def actors_on(nodes, node):
    """Return the classes of the live actors on a node."""
    start_ray(address=nodes.cluster.address)
    try:
        actors = [actor for actor in ray._private.state.actors().values() if actor["State"] == "ALIVE"]
        return {actor["ActorClassName"] for actor in actors if actor["Address"]["NodeID"] == node.node_id}
    finally:
        ray.shutdown()


@pytest.mark.slow
@pytest.mark.only("miles")
def test_our_cells_in_miles_go_on_without_a_node_and_take_a_new_one(tmp_path, nodes):
    script = f"{SYNTHETIC} --debug-train-only --num-rollout 4 --actor-num-nodes 2"
    run = Experiment(make_job(tmp_path / "job", rollouts=4), tmp_path / "experiment", nodes.environment, script)
    second = nodes.add()

    def states():
        url = json.loads((run.run / "control.json").read_text())["url"]
        return {cell["state"] for cell in httpx.get(f"{url}/status", timeout=60, trust_env=False).json()["trainer"]}

    with run.launched("--num-trainer-cells 2 --control-port 0 --no-warm-spares"), run.held_in(3) as wait_for_last:
        with run.held_in(1) as wait:
            wait()
            assert actors_on(nodes, second) == {"CellActor"}, "the run would lose any other with this node"
            nodes.kill(second)
        wait_for_last()
        nodes.add()
        run.until(lambda: "empty" in states())
    assert {event["rollout_id"]: len(event["cells"]) for event in run.events("attempt")} == {0: 2, 1: 1, 2: 1, 3: 2}
    assert not run.events("launch_ended")
    run.check_nothing_is_lost(3)


@pytest.mark.slow
def test_a_requeued_run_outlives_a_failed_start_of_its_server(tmp_path, nodes):
    with run_until_its_second_rollout(tmp_path, nodes, "--save-interval", "1") as run:
        run.requeue_onto_a_busy_port()
        run.finish()
    restart = r"The run failed: it did not come up .* Resuming from the checkpoint of rollout 0 \(restart 1 of 6\)"
    assert re.search(restart, run.log.read_text()) and PORT in run.log.read_text()
    restored = run.events("restored")
    loads = (1, 2) if IS_MILES else (1,)  # Miles' trainer loads while the server starts, so also in the failed launch.
    assert [event["checkpoint"] for event in restored] in [["iter_0000000"] * count for count in loads]
    assert [rollout for event in restored for rollout in event["lost_rollouts"]] == [1]
    assert len(run.events("run_started")) == 3 and run.events("committed")[-1]["rollout_id"] == 2


@pytest.mark.slow
def test_a_run_without_a_checkpoint_starts_over_although_its_first_spare_is_broken_too(tmp_path, nodes):
    with run_until_its_second_rollout(tmp_path, nodes, "--save-interval", "20") as run:
        broken_spare = run.add_spare()
        for node in (nodes.cluster.head_node, broken_spare):
            run.break_node(node, BUSY)
        run.until(lambda: "The run avoids the nodes" in run.log.read_text())
        spare = run.add_spare()
        assert run.finish() == {spare.node_id}
    if IS_MILES:  # The driver knows the server's GPUs already in its start.
        failed = [event["places"] for event in run.events("place") if event["outcome"] == "failed"]
        assert failed == [[[broken_spare.node_id, 0]]]
    else:
        assert [event["nodes"] for event in run.events("nodes_suspected")] == [[broken_spare.node_id]]
    assert len(run.events("accepted", "events.jsonl.1")) == 2 and len(run.events("accepted")) == 3
    assert "Starting over from the initial weights (restart 2 of 6)" in run.log.read_text()


@pytest.mark.slow
@pytest.mark.only("slime")
def test_a_ppo_run_starts_over_if_only_one_role_has_saved(tmp_path, nodes):
    """The critic saves first for recovery, and the actor first for the script. --load names the actor's --save."""
    job, roles = make_job(tmp_path / "job", rollouts=2), ("actor", "critic")

    def ppo(name, *options):
        in_place = ["--load", str(tmp_path / name / "actor"), "--ref-load", str(job / "iter_0000000")]
        return KilledRun(job, tmp_path / name, nodes.environment, roles, "--num-rollout", "2", *in_place, *options)

    calm = ppo("calm", "--save-interval", "2")
    calm.start()
    calm.finish()

    critic_first = ppo("critic-first", "--save-interval", "2", "--recovery-save-interval", "1")
    critic_first.start("--enable-fault-injection", "--inject-fault", "before_vote:SIGKILL:trainer:0@0")
    critic_first.finish()
    assert "Starting over from the initial weights (restart 1 of 20)" in critic_first.log.read_text()

    actor_first = ppo("actor-first", "--save-interval", "1")
    (obstacle := actor_first.directory / "critic/iter_0000000").parent.mkdir()
    obstacle.touch()
    actor_first.start()
    assert actor_first.driver.wait(LIMIT_S) == 1
    obstacle.unlink()
    actor_first.start()
    actor_first.finish()

    for run, saver in ((critic_first, "critic"), (actor_first, "actor")):
        _, restarted = run.events("run_started")
        saves = [event for event in run.events("checkpoint") if event.seq < restarted.seq]
        assert {role for event in saves for role in event["steps"]} == {saver}
        assert audit(read_events(run.directory / "events.jsonl")).problems == []
        for role in roles:
            expected, weights = (one.tensors(role, 1) for one in (calm, run))
            assert expected and all(torch.equal(expected[name], weights[name]) for name in expected)


def test_ray_places_the_group_beside_a_failed_node_only_if_it_fits_there(nodes, monkeypatch):
    monkeypatch.setattr(failed_nodes, "_PLACEMENT_S", 3.0)
    failed = nodes.cluster.head_node.node_id
    spare = add_node(nodes.cluster, "127.0.0.1", temp_dir=nodes._directory, num_cpus=1, num_gpus=1).node_id

    def place(*cpus):
        bundles = [{"GPU": 1, "CPU": count} for count in cpus]
        group = failed_nodes.place_beside([failed], len(bundles), lambda: ray.util.placement_group(bundles, "PACK"))
        assert group.wait(60)
        chosen = set(ray.util.placement_group_table(group)["bundles_to_node_id"].values())
        ray.util.remove_placement_group(group)
        return chosen

    start_ray(address=nodes.cluster.address)
    try:
        assert [place(1) for _ in range(3)] == [{spare}] * 3
        assert place(2) == {failed}, "the spare has too few CPUs"
        assert place(1, 1) == {failed, spare}
    finally:
        ray.shutdown()
