"""`MegatronGeneration` with engines that start at the first refit, or release their memory during training."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
from generation_support import WAIT_S, actor, batch, config, local_ray, model_with_tokenizer, response

from megatron_rollout.config.rollout import LayoutConfig, rollout_spec
from megatron_rollout.driver.cell import RolloutCell
from megatron_rollout.driver.dispatch import Router
from megatron_rollout.generation import CellState, IllegalState, State
from megatron_rollout.nemo_rl import MegatronGeneration
from megatron_rollout.runtime.placement import Cluster
from megatron_rollout.runtime.ray_utils import get

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return model_with_tokenizer(tmp_path_factory.mktemp("generation") / "tiny")


@pytest.fixture(scope="module")
def ray_here() -> Iterator[None]:
    with local_ray(num_cpus=2):
        yield


def test_engines_and_servers_start_at_the_first_refit(checkpoint: Path, ray_here: None) -> None:
    """The cell runs in a placement group, at an address that was reserved before any process started."""
    import ray

    wanted = config(rollout_num_gpus=1)
    cluster = Cluster([1], use_gpus=False)
    try:
        urls, ports, holders = MegatronGeneration.reserve_http_server_addresses(cluster, wanted)
        made = MegatronGeneration(
            wanted,
            cluster=cluster,
            hf_checkpoint=str(checkpoint),
            skip_weight_load=True,
            reserved_http_server_ports=ports,
        )
        assert made.states == {0: CellState(State.CREATED, None, "without weights")}
        assert made.dp_openai_server_base_urls == []
        with pytest.raises(httpx.ConnectError):
            httpx.get(urls[0], trust_env=False)
        with pytest.raises(IllegalState, match="CREATED .without weights.: prepare_for_generation is not allowed"):
            made.prepare_for_generation()
        with pytest.raises(IllegalState, match="generate is not allowed"):
            made.generate(batch([[1]]))
        made.call_all("randomize_weights", cells=[0], version=4)
        made.refitted(made.cells[0], 4)
        made.verify_served_addresses(made.dp_openai_server_base_urls, urls)
        ray.kill(holders[0])
        assert made.states == {0: CellState(State.AWAKE, 4)}
        assert httpx.get(urls[0].replace("/v1", "/health"), trust_env=False).json()["weight_version"] == 4
        assert made.generate(batch([[1, 2]]))["weight_versions"] == [[(0, 4)]]
        assert isinstance(made.dispatcher.router, Router)
        made.shutdown()
    finally:
        cluster.shutdown()


def test_colocated_cells_sleep_while_training_has_the_memory(checkpoint: Path, ray_here: None) -> None:
    """Generation runs in the trainer's processes, with a separate rollout model."""
    wanted = config(colocate=True, train_layout=LayoutConfig(tensor_model_parallel_size=2))
    cell = RolloutCell(0, actor(0))
    try:
        cell.start(rollout_spec(wanted, str(checkpoint)), timeout_s=WAIT_S)
        made = MegatronGeneration(wanted, policy=lambda _: cell.actors, hf_checkpoint=str(checkpoint))
        assert made.blocks_training() and not made.wake_carries_weight_updates(), "a refit has to bring them"

        def refit(version: int) -> None:
            made.prepare_for_generation(["weights"])
            cell.call("randomize_weights", deadline_s=WAIT_S, version=version, seed=version)
            made.refitted(made.cells[0], version)
            made.prepare_for_generation()

        refit(1)
        first = made.generate(batch([[1, 2, 3]]))
        assert made.finish_generation(release_gpu=False) and made.states == {0: CellState(State.AWAKE, 1)}
        for _ in range(2):
            made.finish_generation()
        with pytest.raises(IllegalState, match="ASLEEP: generate is not allowed"):
            made.generate(batch([[1]]))
        made.prepare_for_generation()
        again = made.generate({**batch([[1, 2, 3]]), "seeds": first["seeds"]})
        assert response(again, 0) == response(first, 0) and again["weight_versions"] == [[(0, 1)]]
        made.finish_generation()
        refit(2)
        second = made.generate({**batch([[1, 2, 3]]), "seeds": first["seeds"]})
        assert second["weight_versions"] == [[(0, 2)]] and made.states == {0: CellState(State.AWAKE, 2)}
        assert response(second, 0) != response(first, 0)
        assert made.shutdown()
        assert get([cell.leader.is_alive.remote()], WAIT_S) == [True], "the processes are not ours to end"
    finally:
        cell.kill()
