"""Request routing across rollout cells: unique assignment, prompt affinity, load balance and the static router."""

from __future__ import annotations

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from megatron_rollout.driver import routers
from megatron_rollout.driver.dispatch import Router, StaticRouter
from megatron_rollout.types import GenerationRequest, SamplingParams


def request(name: str, *, prompt: int = 4, new: int = 16, group: str | None = None) -> GenerationRequest:
    return GenerationRequest(name, tuple(range(prompt)), SamplingParams(max_new_tokens=new), group=group)


def ids(taken: list[tuple[int, GenerationRequest]]) -> list[tuple[str, int]]:
    return [(request.request_id, cell) for cell, request in taken]


def test_the_least_loaded_cell_takes_the_next_request() -> None:
    router = Router([0, 1, 2])
    router.submit(request("big", new=100), request("a", new=10), request("b", new=20), request("c", new=5))
    assert [cell for cell, _ in router.take()] == [0, 1, 2, 1]
    assert router.tokens == {0: 104, 1: 14 + 9, 2: 24}


def test_samples_of_one_prompt_share_a_cell_while_the_imbalance_stays_below_the_bound() -> None:
    router = Router([0, 1], max_imbalance_tokens=60)
    router.submit(*[request(f"g{i}", group="g") for i in range(6)])  # Each costs 20 tokens.
    # Before the fifth request, cell 0 leads by 80 tokens, which exceeds the limit of 60.
    assert [cell for cell, _ in router.take()] == [0, 0, 0, 0, 1, 1]


def test_affinity_ends_when_the_cell_goes_down() -> None:
    router = Router([0, 1])
    router.submit(request("a", group="g"))
    assert router.take()[0][0] == 0
    router.cell_down(0)
    router.submit(request("b", group="g"))
    assert ids(router.take()) == [("a", 1), ("b", 1)]


def test_affinity_table_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routers, "_REMEMBERED_GROUPS", 2)
    router = Router([0, 1])
    for name in "abcd":
        router.submit(request(name, group=name))
    router.take()
    assert len(router._groups) == 2


def test_in_flight_requests_are_reassigned_once_and_with_priority() -> None:
    router = Router([0, 1])
    router.submit(request("a"), request("b"), request("c"))
    assert ids(router.take()) == [("a", 0), ("b", 1), ("c", 0)]
    router.submit(request("new"))
    assert router.in_flight(0) == ["a", "c"] and router.cell_down(0) == {}
    assert ids(router.take()) == [("a", 1), ("c", 1), ("new", 1)]
    assert router.take() == []
    assert not router.complete("a", 0), "the dead cell's late answer must be ignored"
    assert router.complete("a", 1)
    assert not router.complete("a", 1), "the same answer twice must be ignored"
    assert router.complete("b", 1), "cell 1's own request is untouched"


def test_without_a_cell_requests_wait_for_one() -> None:
    router = Router([0])
    router.cell_down(0)
    router.submit(request("a"))
    assert router.take() == [] and router.cell_of("a") is None
    router.cell_up(0)
    assert ids(router.take()) == [("a", 0)]


def test_request_fails_after_repeated_cell_deaths() -> None:
    router = Router([0, 1], max_deaths=2)
    router.submit(request("poison"))
    assert ids(router.take()) == [("poison", 0)]
    assert router.cell_down(0) == {}
    assert ids(router.take()) == [("poison", 1)]
    lost = router.cell_down(1)
    assert list(lost) == ["poison"] and "'poison'" in lost["poison"] and "0, 1" in lost["poison"]
    router.cell_up(1)
    assert router.take() == []
    router.submit(request("poison"))  # The id can be reused.


def test_max_in_flight_gives_a_slow_cell_less_work() -> None:
    router = Router([0, 1], max_in_flight=2)
    router.submit(*[request(str(i)) for i in range(7)])
    flying = ids(router.take())
    assert flying == [("0", 0), ("1", 1), ("2", 0), ("3", 1)]
    for name, cell in flying:
        if cell == 1:
            assert router.complete(name, cell)
    assert ids(router.take()) == [("4", 1), ("5", 1)], "the cell that is done takes the next ones"
    router.cell_down(0)
    assert router.take() == [], "cell 1 is full"
    router.cell_up(0)
    assert ids(router.take()) == [("0", 0), ("2", 0)]


def test_requests_can_be_withdrawn() -> None:
    router = Router([0])
    router.submit(request("a"))
    router.take()
    router.submit(request("b"), request("c"))
    assert router.cell_of("a") == 0
    router.withdraw("a", "b", "never")
    assert router.tokens == {0: 0} and router.cell_of("a") is None
    assert ids(router.take()) == [("c", 0)]


def test_duplicate_request_id_is_rejected() -> None:
    router = Router([0, 2])
    router.submit(request("a"))
    with pytest.raises(ValueError, match="'a'"):
        router.submit(request("b"), request("a"))
    assert ids(router.take()) == [("a", 0)], "a refused call queues nothing"


class RouterMachine(RuleBasedStateMachine):
    """Checks random histories against a model of the open requests and their cells."""

    @initialize(cells=st.integers(1, 4), imbalance=st.sampled_from([0, 50, 10_000]), limit=st.sampled_from([None, 2]))
    def start(self, cells: int, imbalance: int, limit: int | None) -> None:
        self.router = Router(range(cells), max_imbalance_tokens=imbalance, max_in_flight=limit, max_deaths=3)
        self.cells = cells
        self.open: dict[str, int] = {}  # The cost of each open request.
        self.flying: dict[str, int] = {}
        self.old: list[tuple[str, int]] = []
        self.count = 0

    @rule(tokens=st.lists(st.integers(0, 200), min_size=1, max_size=4), group=st.sampled_from([None, "x", "y"]))
    def submit(self, tokens: list[int], group: str | None) -> None:
        for new in tokens:
            self.count += 1
            one = request(str(self.count), new=new, group=group)
            self.router.submit(one)
            self.open[one.request_id] = one.cost

    @rule()
    def take(self) -> None:
        for cell, one in self.router.take():
            name = one.request_id
            assert name in self.open and name not in self.flying
            assert cell in self.router.up
            self.flying[name] = cell

    @rule(data=st.data())
    @precondition(lambda self: self.flying)
    def complete(self, data: st.DataObject) -> None:
        name = data.draw(st.sampled_from(sorted(self.flying)))
        cell = self.flying.pop(name)
        assert self.router.complete(name, cell)
        del self.open[name]
        self.old.append((name, cell))

    @rule(data=st.data())
    @precondition(lambda self: self.old)
    def complete_late(self, data: st.DataObject) -> None:
        name, cell = data.draw(st.sampled_from(self.old))
        if self.flying.get(name) != cell:
            assert not self.router.complete(name, cell)

    @rule(data=st.data())
    def down(self, data: st.DataObject) -> None:
        cell = data.draw(st.integers(0, self.cells - 1))
        gone = {name for name, on in self.flying.items() if on == cell}
        assert set(self.router.in_flight(cell)) == gone
        lost = self.router.cell_down(cell)
        assert lost.keys() <= gone
        for name in gone:
            self.old.append((name, self.flying.pop(name)))
        for name in lost:
            del self.open[name]

    @rule(data=st.data())
    def up(self, data: st.DataObject) -> None:
        self.router.cell_up(data.draw(st.integers(0, self.cells - 1)))

    @invariant()
    def every_request_is_in_exactly_one_place(self) -> None:
        held = [one.request_id for one in self.router._queued]
        assert sorted(held) == sorted(self.open.keys() - self.flying.keys())
        for cell in range(self.cells):
            mine = {name for name, on in self.flying.items() if on == cell}
            assert set(self.router.in_flight(cell)) == mine
            assert self.router.tokens[cell] == sum(self.open[name] for name in mine)

    def teardown(self) -> None:
        if not hasattr(self, "router"):
            return
        while self.open:  # Once all cells are up, every open request must run.
            for cell in range(self.cells):
                self.router.cell_up(cell)
            self.take()
            assert self.flying
            for name, cell in self.flying.items():
                assert self.router.complete(name, cell)
                del self.open[name]
            self.flying = {}


TestRouterMachine = RouterMachine.TestCase
TestRouterMachine.settings = settings(max_examples=60, stateful_step_count=40, deadline=None)


def by_cell(taken: list[tuple[int, GenerationRequest]]) -> dict[int, list[str]]:
    out: dict[int, list[str]] = {}
    for cell, one in taken:
        out.setdefault(cell, []).append(one.request_id)
    return out


def test_static_assignment_is_by_index_over_configured_cells() -> None:
    router = StaticRouter([0, 1, 2])
    router.cell_down(1)
    router.submit(*[request(str(i)) for i in range(7)])
    assert by_cell(router.take()) == {0: ["0", "3", "6"], 2: ["2", "5"]}, "a dead cell's share waits for that cell"
    router.cell_up(1)
    assert by_cell(router.take()) == {1: ["1", "4"]}


def test_a_dead_cells_share_is_rerun_as_the_same_batch() -> None:
    router = StaticRouter([0, 1])
    router.submit(*[request(str(i)) for i in range(6)])
    router.take()
    assert router.complete("1", 1)
    assert sorted(router.in_flight(1)) == ["3", "5"]
    router.cell_down(1)
    assert router.take() == []
    assert not router.complete("3", 1), "the dead cell's late answer must be ignored"
    router.cell_up(1)
    assert by_cell(router.take()) == {1: ["1", "3", "5"]}
    taken = {name: router.complete(name, 1) for name in ("1", "3", "5")}
    assert taken == {"1": False, "3": True, "5": True}, "the second answer for a finished sample is ignored"
    assert not router.complete("3", 1)


def test_share_of_a_given_up_cell_runs_separately_on_the_next_cell() -> None:
    router = StaticRouter([0, 1])
    router.submit(*[request(str(i)) for i in range(4)])
    router.take()
    router.give_up(1)
    assert router.take() == [], "cell 0 must finish its own share first"
    assert router.complete("0", 0) and router.complete("2", 0)
    assert by_cell(router.take()) == {0: ["1", "3"]}
    router.submit(request("x"), request("y"))
    assert router.take() == [], "one share at a time"
    with pytest.raises(RuntimeError, match=r"none of the servers \[0, 1\] will restart"):
        router.give_up(0)


def test_static_withdraw_keeps_the_batch_composition() -> None:
    router = StaticRouter([0])
    router.submit(request("a"), request("b"))
    router.take()
    router.cell_down(0)
    router.withdraw("a")
    router.cell_up(0)
    assert by_cell(router.take()) == {0: ["a", "b"]}
    assert router.cell_of("b") == 0
    router.withdraw("b")
    assert not router.complete("a", 0)
    router.submit(request("a"), request("b"))
    assert by_cell(router.take()) == {0: ["a", "b"]}, "nothing is left of them"
