"""Test the placement of cells on nodes, using several raylets on this machine."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from address_nodes import get, refused
from dist_utils import wait_for
from hypothesis import given, settings
from hypothesis import strategies as st
from ray_nodes import add_node, ray_nodes

from megatron_rollout.config.rollout import LayoutConfig, RolloutConfig
from megatron_rollout.distributed.ports import HeldPort, base_url, bind_socket
from megatron_rollout.nemo_rl import MegatronGeneration
from megatron_rollout.nemo_rl.setup import frontend_ranks, reserve_http_server_addresses, verify_served_addresses
from megatron_rollout.runtime.placement import Cells, Cluster, give_back, place_cells

pytestmark = pytest.mark.timeout(400)
sizes = st.integers(1, 4)
TP4 = LayoutConfig(tensor_model_parallel_size=4)


# -- rank numbering -------------------------------------------------------------------------------------------


@settings(deadline=None)
@given(tp=st.sampled_from([1, 2, 4]), pp=sizes, cells=sizes)
def test_leaders_are_numbered_as_megatron_core_does(tp: int, pp: int, cells: int) -> None:
    """Cells are the data-parallel replicas of one world; the first rank of each serves HTTP."""
    from megatron.core.parallel_state import RankGenerator

    layout = LayoutConfig(tensor_model_parallel_size=tp, pipeline_model_parallel_size=pp)
    leaders = frontend_ranks(None, RolloutConfig(layout=layout, num_rollout_cells=cells))
    theirs = RankGenerator(tp=tp, ep=1, dp=cells, pp=pp, cp=1, order="tp-cp-ep-dp-pp").get_ranks("tp-pp")
    assert leaders == [cell[0] for cell in theirs] == list(range(0, tp * pp * cells // pp, tp))


def test_a_cell_larger_than_a_node_is_split_between_tp_groups() -> None:
    assert Cells(1, 16, 4).pieces(8) == [8, 8]
    assert Cells(1, 12, 3).pieces(8) == [6, 6]
    assert Cells(1, 16, 16).pieces(8) == [8, 8], "not even one fits"


# -- Ray ------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def nodes() -> Iterator[Any]:
    """Start two nodes with six simulated GPUs each."""
    with ray_nodes([{"num_cpus": 6, "num_gpus": 6}, {"num_cpus": 6, "num_gpus": 6}]) as cluster:
        yield cluster


def node_of(place: Any) -> str:
    from ray.util import placement_group_table

    nodes = placement_group_table(place.placement_group)["bundles_to_node_id"]
    return str(nodes[place.placement_group_bundle_index])


def free(kind: str, amount: float) -> None:
    """Wait until Ray has `amount` of a resource free again."""
    import ray

    wait_for(lambda: ray.available_resources().get(kind, 0) == amount)


@pytest.mark.e2e
def test_every_cell_of_a_run_is_on_one_node(nodes: Any) -> None:
    """Rollout cells must leave room for whole trainer cells, whichever role is requested first."""
    places = place_cells({"rollout": Cells(4, 1), "actor": Cells(2, 4, 4)}, gpus=1)
    cells = places["actor"] + places["rollout"]
    try:
        assert [len(cell) for cell in cells] == [4, 4, 1, 1, 1, 1]
        assert all(len({node_of(place) for place in cell}) == 1 for cell in cells)
        assert node_of(cells[0][0]) != node_of(cells[1][0])
    finally:
        give_back(cell[0].placement_group for cell in cells)


@pytest.mark.e2e
def test_a_placement_timeout_lists_free_resources_and_reserves_nothing(
    nodes: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    import ray

    wait = ray.wait

    def patient(references: Any, *, num_returns: int, timeout: float) -> Any:
        """Wait first for the two placement groups that fit, even on a busy machine."""
        wait(references, num_returns=2, timeout=120)
        return wait(references, num_returns=num_returns, timeout=timeout)

    monkeypatch.setattr(ray, "wait", patient)
    free("GPU", 12)
    with pytest.raises(TimeoutError) as error:
        place_cells({"actor": Cells(3, 4, 4)}, gpus=1, timeout_s=0.5)
    text = str(error.value)
    assert "1 of 3 groups of ranks found no node with enough room within 0.5 s: they need 1 x 4 CPU and 4 GPU" in text
    assert text.count("has 2 of 6 CPU and 2 of 6 GPU") == 2
    free("GPU", 12)


@pytest.mark.e2e
def test_actors_run_in_their_bundles_and_bundles_are_released(nodes: Any) -> None:
    import ray

    cluster = Cluster([4, 4], use_gpus=False)
    with pytest.raises(ValueError, match="2 servers of 2 ranks need 4 bundles, the cluster has 8"):
        cluster.place(Cells(2, 2))
    MegatronGeneration.init_cluster_placement_groups(cluster, RolloutConfig(layout=TP4, num_rollout_cells=2))
    cells = cluster.place(Cells(2, 4))
    assert cells == cluster.place(Cells(2, 4)), "again: those that are there"

    @ray.remote(num_cpus=1)
    def where() -> str:
        return ray.get_runtime_context().get_node_id()

    places = [cells[0][3], cells[1][0]]
    found = ray.get([where.options(scheduling_strategy=place).remote() for place in places], timeout=120)
    assert found == [node_of(place) for place in places]
    cluster.shutdown()
    cluster.shutdown()
    free("CPU", 12)


# -- reserved addresses (see test_addresses.py) ------------------------------------------------------------------


@pytest.fixture
def made(nodes: Any) -> Iterator[list[Cluster]]:
    clusters: list[Cluster] = []
    yield clusters
    for cluster in clusters:
        cluster.shutdown()


def leader_class() -> Any:
    """Return a minimal leader actor that only handles its HTTP address."""
    import ray

    @ray.remote(num_cpus=1)
    class Leader:
        def serve(self, port: int, name: str, directory: str) -> str:
            import sys

            sys.path.insert(0, directory)
            from address_nodes import NamedServer

            self.server = NamedServer(bind_socket("127.0.0.1", port, reserved=True), name)
            host, port = self.server.socket.getsockname()[:2]
            return base_url(host, port, "/v1")

    return Leader


def port_of(url: str) -> int:
    return int(url.rsplit(":", 1)[1].split("/")[0])


def is_free(port: int) -> bool:
    try:
        HeldPort("127.0.0.1", port).close()
    except OSError:
        return False
    return True


@pytest.mark.e2e
def test_reservation_adoption_and_release_on_two_nodes(made: list[Cluster]) -> None:
    """Two runs share one machine, and the first uses a NeMo RL configuration."""
    import ray

    policy = {"megatron_cfg": {}, "generation": {"mcore_generation_config": {"expose_http_server": True}}}
    one, two = Cluster([1, 1], use_gpus=False), Cluster([1, 1], use_gpus=False)
    made += [one, two]
    urls, ports, holders = MegatronGeneration.reserve_http_server_addresses(one, policy)
    other, _, others = reserve_http_server_addresses(two, RolloutConfig(num_rollout_cells=2, expose_http=True))
    try:
        assert urls == [f"http://127.0.0.1:{port}/v1" for port in ports.values()]
        assert list(ports) == MegatronGeneration.frontend_ranks(one, policy) == [0, 1]
        assert len({*urls, *other}) == 4
        assert all(refused("127.0.0.1", port_of(url)) for url in urls + other)

        leaders = [leader_class().options(scheduling_strategy=cell[0]).remote() for cell in one.place(Cells(2, 1))]
        here = str(Path(__file__).parents[1] / "support")
        served = ray.get(
            [
                leader.serve.remote(port, f"cell-{i}", here)
                for i, (leader, port) in enumerate(zip(leaders, ports.values(), strict=True))
            ],
            timeout=120,
        )
        verify_served_addresses([*served, None], urls)
    finally:
        for holder in holders + others:
            ray.kill(holder)
    # After the holders exit, the leaders keep serving and the unstarted run's ports are free.
    assert [get(url) for url in urls] == ["cell-0", "cell-1"]
    for url in other:
        wait_for(lambda url=url: is_free(port_of(url)))


@pytest.mark.e2e
def test_more_ranks_than_bundles_are_rejected_before_reserving(made: list[Cluster]) -> None:
    cluster = Cluster([1], use_gpus=False)
    made.append(cluster)
    config = RolloutConfig(num_rollout_cells=2, expose_http=True)
    with pytest.raises(ValueError, match="2 servers of 1 ranks need 2 bundles, the cluster has 1"):
        reserve_http_server_addresses(cluster, config)


# -- node failures -----------------------------------------------------------------------------------------------


@pytest.mark.e2e
def test_a_cell_whose_node_is_lost_is_placed_on_another(nodes: Any) -> None:
    import ray

    doomed = add_node(nodes, num_cpus=8)
    places = place_cells({"actor": Cells(1, 8, 8)}, gpus=0)["actor"][0]
    lost = node_of(places[0])
    add_node(nodes, num_cpus=8)
    nodes.remove_node(doomed, allow_graceful=False)

    @ray.remote(num_cpus=1)
    def where() -> str:
        return ray.get_runtime_context().get_node_id()

    wait_for(lambda: node_of(places[7]) != lost)
    found = ray.get([where.options(scheduling_strategy=place).remote() for place in places[:2]], timeout=120)
    assert found[0] == found[1] != lost
    give_back([places[0].placement_group])
