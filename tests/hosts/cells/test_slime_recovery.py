"""slime's own train actor in the situations of a real cluster: adopted engines, dead engines and early heals."""

from types import SimpleNamespace

import pytest
from cells import cells_of, whole_batch
from fake_engines import BroadcastingActor, ManagerWithoutSpares, RecordingEngine
from worlds import distance

from trainer_hooks.cells.supervision.health import DeathCause, DeathKind

pytestmark = pytest.mark.only("slime")


def train(group, rollout):
    group.async_train(rollout, [SimpleNamespace(inner=whole_batch(group, rollout))])


def colocated(job, output, engines, actor=BroadcastingActor, **layout):
    manager = ManagerWithoutSpares([(engine, 1, gpu) for gpu, engine in enumerate(engines)])
    return cells_of(job, output, "--colocate", manager=manager, actor=actor, **layout)


@pytest.fixture
def engines(tmp_path):
    return [RecordingEngine(tmp_path / f"engine{number}") for number in range(2)]


def test_engines_of_a_cell_that_dies_in_an_update_are_resumed(dense, tmp_path, engines):
    with colocated(dense, tmp_path, engines) as (group,):
        group.cells.cells[1].actors[0].arm_fault.remote("refit", "SIGKILL").result()
        group.update_weights()
    assert "update_weights_from_distributed" in engines[1].calls()
    assert [engine.calls()[-1] for engine in engines] == ["continue_generation"] * 2


def test_adopted_engines_reconnect_for_every_update(dense, tmp_path, engines):
    with colocated(dense, tmp_path, engines) as (group,):
        group.update_weights()
        group.cells.suspend(1)
        for rollout in range(2):
            train(group, rollout)
            engines[1].path.unlink()
            group.update_weights()
    assert [call for call in engines[1].calls() if call != "get_url"] == [
        "pause_generation",
        "flush_cache",
        "init_weights_update_group",
        "update_weights_from_distributed",
        "destroy_weights_update_group",
        "continue_generation",
    ]


def test_a_cell_of_two_ranks_survives_an_engine_that_dies_in_an_update(dense, tmp_path, engines):
    engines[1].dies_in = "update_weights_from_tensor"
    with colocated(dense, tmp_path, engines, cells=1, size=2) as (group,):
        group.update_weights()
        train(group, 0)
        group.update_weights()
        assert [cell.incarnation for cell in group.cells.live] == [1]
    assert engines[0].calls()[-2:] == ["update_weights_from_tensor", "continue_generation"]
    assert engines[0].calls().count("continue_generation") == 2, "an incomplete update must not be served"


@pytest.mark.parametrize(("cells", "size"), [(2, 1), (1, 2)])
def test_the_run_continues_without_an_engine_that_rejects_every_update(dense, tmp_path, engines, cells, size):
    engines[1].rejects = ("update_weights_from_tensor", "update_weights_from_distributed")
    with colocated(dense, tmp_path, engines, cells=cells, size=size) as (group,):
        group.update_weights()
        assert [cell.incarnation for cell in group.cells.live] == [1] * cells
    assert engines[0].calls()[-2:] == ["update_weights_from_tensor", "continue_generation"]
    assert "continue_generation" not in engines[1].calls()


def test_adopted_int4_engines_repack_their_weights(dense, tmp_path, engines):
    class Quantizing(BroadcastingActor):
        def update_weights(self):
            self.weight_updater.quantization_config = {"quant_method": "compressed-tensors"}
            return super().update_weights()

    with colocated(dense, tmp_path, engines, Quantizing) as (group,):
        group.cells.suspend(1)
        group.update_weights()
    assert [engine.calls().count("post_process_weights") for engine in engines] == [2, 2]


def test_a_replacement_does_not_start_while_the_other_role_trains_on_its_gpus(dense, tmp_path):
    with cells_of(dense, tmp_path, "--advantage-estimator", "ppo") as (actor, critic):
        batch, first = [SimpleNamespace(inner=whole_batch(actor, 0))], actor.groups[1]
        actor.cells.mark_dead(actor.cells.cells[1], DeathCause(DeathKind.EXIT))
        actor.cells.launch_due()
        values = critic.async_train(0, batch)
        assert actor.groups[1] is first
        actor.async_train(0, batch, external_data=values)
        assert [cell.incarnation for cell in actor.cells.live] == [1, 2]


def test_a_heal_before_the_first_step_transfers_the_policy_and_not_the_reference(dense, reference, tmp_path):
    def weights_after_a_rollout(heal):
        options = ("--use-kl-loss", "--kl-loss-coef", "0.5", "--ref-load", str(reference))
        with cells_of(dense, tmp_path / str(heal), *options, rollouts=1) as (group,):
            if heal:
                group.cells.mark_dead(group.cells.cells[1], DeathCause(DeathKind.EXIT))
                group.cells.gather(wait=True)
            train(group, 0)
            return group.call_all("weights")

    assert list(map(distance, weights_after_a_rollout(False), weights_after_a_rollout(True))) == [0, 0]
