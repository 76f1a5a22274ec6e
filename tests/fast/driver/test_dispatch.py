"""The dispatcher, with real threads and fake cells in place of Ray actors."""

from __future__ import annotations

import gc
import threading
import time
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from dist_utils import wait_for
from fake_cells import FakeCell, answer

from megatron_rollout.driver.dispatch import Dispatcher, NoCells, Router, StaticRouter
from megatron_rollout.types import GenerationOutput, GenerationRequest, SamplingParams, TokenDelta

WAIT_S = 120.0


def requests(count: int) -> list[GenerationRequest]:
    return [GenerationRequest(f"r{i}", (1, 2), SamplingParams(max_new_tokens=4)) for i in range(count)]


def ask(dispatcher: Dispatcher, requests: list[GenerationRequest], tell: Callable[[GenerationOutput], Any]) -> None:
    for output in dispatcher.submit(requests):
        output.add_done_callback(lambda done: tell(done.result()))


class Outcome:
    def __init__(self, expected: int) -> None:
        self.outputs: list[GenerationOutput] = []
        self._expected = expected
        self._complete = threading.Event()
        self._lock = threading.Lock()

    def __call__(self, output: GenerationOutput) -> None:
        with self._lock:
            self.outputs.append(output)
            if len(self.outputs) >= self._expected:
                self._complete.set()

    def wait(self) -> list[GenerationOutput]:
        assert self._complete.wait(WAIT_S), f"{len(self.outputs)} of {self._expected} answers within {WAIT_S} s"
        return self.outputs


Start = Callable[..., Dispatcher]


@pytest.fixture
def start() -> Iterator[Start]:
    started: list[Dispatcher] = []

    def make(cells: list[FakeCell], router: Any = None, **options: Any) -> Dispatcher:
        chosen = router or Router([c.index for c in cells], max_in_flight=2)
        dispatcher = Dispatcher(cells, chosen, **options)
        started.append(dispatcher)
        return dispatcher

    yield make
    for dispatcher in started:
        for cell in list(dispatcher.cells.values()):  # The dispatcher's threads remove each cell that dies.
            cell.dead.set()  # type: ignore[attr-defined]
        dispatcher.close()


def test_requests_are_spread_over_all_four_cells(start: Start) -> None:
    cells = [FakeCell(i, 0.002) for i in range(4)]
    outcome = Outcome(40)
    ask(start(cells), requests(40), outcome)
    outputs = outcome.wait()
    assert sorted(o.request_id for o in outputs) == sorted(r.request_id for r in requests(40))
    assert all(cell.got for cell in cells)
    assert {o.cell for o in outputs} == {0, 1, 2, 3}


def test_one_slow_cell_does_not_hold_up_the_batch(start: Start) -> None:
    """The batch waits for the slow cell, which would get a quarter of a static split."""
    count = 40

    def of_the_slow_one(router: Any) -> int:
        cells = [FakeCell(0, 0.05), *(FakeCell(i, 0.002) for i in (1, 2, 3))]
        outcome = Outcome(count)
        ask(start(cells, router), requests(count), outcome)
        outcome.wait()
        return len(cells[0].got)

    assert of_the_slow_one(StaticRouter(range(4))) == count / 4
    assert of_the_slow_one(None) < count / 8


def test_requests_on_a_dying_cell_are_run_again_once(start: Start) -> None:
    cells = [FakeCell(0, 0.01), FakeCell(1, None)]
    outcome, down = Outcome(10), []
    dispatcher = start(cells, on_cell_down=lambda index, cause: down.append((index, cause)))
    ask(dispatcher, requests(10), outcome)
    lost = list(cells[1].got)
    assert lost
    cells[1].dead.set()
    outputs = outcome.wait()
    assert len({o.request_id for o in outputs}) == len(outputs) == 10
    assert all(cells[0].got.count(r) == 1 for r in lost)
    assert [index for index, _ in down] == [1] and "killed by the test" in down[0][1]
    assert dispatcher.router.up == {0}


def test_when_no_cell_is_left_everything_fails_with_the_first_cause(start: Start) -> None:
    cells = [FakeCell(0), FakeCell(1)]
    for cell in cells:
        cell.failure = f"ValueError: broken weights on {cell.index}"
    outcome = Outcome(6)
    dispatcher = start(cells)
    ask(dispatcher, requests(6), outcome)
    outputs = outcome.wait()
    assert {o.finish_reason for o in outputs} == {"error"}
    assert all("broken weights" in (o.error or "") for o in outputs)
    with pytest.raises(NoCells, match="broken weights"):
        ask(dispatcher, requests(1), outcome)


def test_late_answers_of_a_cell_that_was_declared_dead_are_ignored(start: Start) -> None:
    cells = [FakeCell(0, None), FakeCell(1, None)]
    outcome = Outcome(4)
    dispatcher = start(cells)
    ask(dispatcher, requests(4), outcome)
    dispatcher.cell_down(1, "declared dead, though it lives")
    assert cells[1].got
    for request in requests(4):  # The stale results arrive before the valid ones.
        cells[1]._done.put(answer(request))
    wait_for(cells[1]._done.empty)
    time.sleep(0.1)
    by_id = {request.request_id: request for request in requests(4)}
    for place in range(4):
        wait_for(lambda place=place: len(cells[0].got) > place)
        cells[0]._done.put(answer(by_id[cells[0].got[place]]))
    outputs = outcome.wait()
    assert len(outputs) == 4
    assert all(o.cell == 0 for o in outputs)


def test_a_cell_gets_requests_only_once_it_is_up_again(start: Start) -> None:
    cells = [FakeCell(0, 0.02), FakeCell(1)]
    dispatcher = start(cells)
    dispatcher.cell_down(1, "its refit failed")
    first = Outcome(4)
    ask(dispatcher, requests(4), first)
    first.wait()
    assert cells[1].got == []
    dispatcher.attach(cells[1])
    dispatcher.cell_up(1)
    second = Outcome(4)
    ask(dispatcher, requests(4), second)
    second.wait()
    assert cells[1].got


def test_static_share_is_reassigned_when_its_cell_is_given_up(start: Start) -> None:
    cells, outcome = [FakeCell(0, 0.01), FakeCell(1, None)], Outcome(6)
    ask(start(cells, StaticRouter([0, 1])), requests(6), outcome)
    cells[1].death = RuntimeError("what nobody thought of")
    cells[1].dead.set()
    assert {o.request_id for o in outcome.wait()} == {f"r{i}" for i in range(6)}
    assert cells[0].got == ["r0", "r2", "r4", "r1", "r3", "r5"], "after its own share, and whole"


def test_aborted_request_ids_can_be_reused(start: Start) -> None:
    """A run that rolls back to a checkpoint generates the same samples again."""
    cells = [FakeCell(0), FakeCell(1)]
    dispatcher = start(cells, StaticRouter([0, 1]), may_recover=lambda: True)
    for cell in cells:
        dispatcher.cell_down(cell.index, "everybody is down")
    first, second = Outcome(4), Outcome(4)
    ask(dispatcher, requests(4), first)
    dispatcher.abort_all()
    assert {o.finish_reason for o in first.wait()} == {"abort"}
    ask(dispatcher, requests(4), second)
    for cell in cells:
        dispatcher.cell_up(cell.index)
    assert {o.finish_reason for o in second.wait()} == {"stop"}


def test_failure_callbacks_run_outside_the_lock(start: Start) -> None:
    cells = [FakeCell(0, None)]
    free: list[bool] = []

    def told(output: GenerationOutput) -> None:
        other = threading.Thread(target=dispatcher.abort_all, daemon=True)
        other.start()
        other.join(WAIT_S)
        free.append(not other.is_alive())

    dispatcher = start(cells)
    ask(dispatcher, requests(1), told)
    cells[0].dead.set()
    wait_for(lambda: free == [True])


def test_raising_callback_does_not_affect_other_requests(start: Start) -> None:
    dispatcher, outcome = start([FakeCell(0, 0.01)]), Outcome(3)

    def broken(_: GenerationOutput) -> None:
        raise RuntimeError("its event loop is closed")

    first, *others = requests(4)
    ask(dispatcher, [first], broken)
    ask(dispatcher, others, outcome)
    assert len(outcome.wait()) == 3


def test_aborting_queued_requests_resolves_them_immediately(start: Start) -> None:
    cells = [FakeCell(0, None)]
    outcome = Outcome(2)
    dispatcher = start(cells, Router([0], max_in_flight=1))
    ask(dispatcher, requests(3), outcome)
    dispatcher.abort(["r1", "r2"])
    assert {(o.request_id, o.finish_reason) for o in outcome.wait()} == {("r1", "abort"), ("r2", "abort")}


@pytest.mark.parametrize("router", [Router, StaticRouter])
@pytest.mark.parametrize("keep_partial", [True, False])
def test_keep_partial_resumes_from_received_tokens(
    router: type[Router] | type[StaticRouter], keep_partial: bool
) -> None:
    class Streaming(FakeCell):
        """A fake cell that streams two tokens and then stalls."""

        taken = handed_over = False

        def submit(self, requests: list[GenerationRequest], *, stream: bool = False) -> None:
            self.requests = requests
            for request in requests if stream else ():
                self._done.put(TokenDelta(request.request_id, (5,), (-0.5,), weight_versions=((0, 3),)))
                self._done.put(TokenDelta(request.request_id, (6,), (-0.25,), weight_versions=((0, 3), (1, 4))))
            self._done.put(TokenDelta("nobody", (6,), (-0.25,)))

        def collect(self, max_wait_s: float, timeout_s: float) -> list[Any]:
            self.taken = self.handed_over  # The dispatcher polls again only after handling the results.
            items = super().collect(max_wait_s, timeout_s)
            self.handed_over = self.handed_over or any(item.request_id == "nobody" for item in items)
            return items

    first, second = Streaming(0), Streaming(1)
    dispatcher = Dispatcher([first, second], router([0, 1]), keep_partial=keep_partial)
    kept = keep_partial and router is Router
    try:
        outputs: list[GenerationOutput] = []
        ask(dispatcher, requests(1), outputs.append)
        dying, other = (first, second) if hasattr(first, "requests") else (second, first)
        wait_for(lambda: dying.taken)
        dying.dead.set()
        wait_for(lambda: hasattr(other, "requests"))
        (again,) = other.requests
        found = (again.output_ids, again.logprobs, again.weight_versions)
        assert found == (((5, 6), (-0.5, -0.25), ((0, 3), (1, 4))) if kept else ((), (), ()))
        dispatcher.fail_all("the end")
        assert (outputs[0].finish_reason, outputs[0].output_ids) == ("error", found[0])
    finally:
        dispatcher.close()


def test_replacement_reuses_the_http_port(monkeypatch: pytest.MonkeyPatch) -> None:
    """test_generation_start.py covers the real binding of the port."""
    from megatron_rollout import generation
    from megatron_rollout.config.engine import EngineConfig
    from megatron_rollout.config.rollout import RolloutConfig

    served: list[tuple[Any, int]] = []

    class ServingCell(FakeCell):
        def __init__(self, index: int, actors: Any, **_: Any) -> None:
            super().__init__(index)
            self.leader = SimpleNamespace(
                serve_http=SimpleNamespace(
                    remote=lambda settings, port: served.append(port) or f"http://127.0.0.1:{port}"
                ),
            )

        def start(self, *_: Any, **__: Any) -> None: ...

        def kill(self, *_: Any) -> None: ...

    monkeypatch.setattr(generation, "RolloutCell", ServingCell)
    monkeypatch.setattr(generation, "get", lambda references, timeout_s: references)
    config = RolloutConfig(engine=EngineConfig.for_device("cpu"), num_rollout_cells=2, expose_http=True)
    made = generation.Generation(config, lambda index: [None], hf_checkpoint="none", ports={0: 7000, 1: 7001})
    urls = ["http://127.0.0.1:7000/v1", "http://127.0.0.1:7001/v1"]
    assert made.dp_openai_server_base_urls == urls
    made.cells[1].dead.set()  # type: ignore[attr-defined]
    wait_for(lambda: made.dp_openai_server_base_urls == urls[:1])
    made.replace(1, [None])
    assert made.dp_openai_server_base_urls == urls[:1], "not before its refit"
    made.refitted(made.cells[1], 1)
    assert made.dp_openai_server_base_urls == urls
    assert served == [7000, 7001, 7001]
    made.shutdown()


def test_garbage_collection_shuts_down_the_cells(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its collector threads must not keep it alive."""
    from megatron_rollout import generation
    from megatron_rollout.config.engine import EngineConfig
    from megatron_rollout.config.rollout import RolloutConfig

    killed: list[int] = []

    class OwnedCell(FakeCell):
        def __init__(self, index: int, actors: Any) -> None:
            super().__init__(index)

        def start(self, *_: Any, **__: Any) -> None: ...

        def kill(self, *_: Any) -> None:
            killed.append(self.index)
            self.dead.set()

    monkeypatch.setattr(generation, "RolloutCell", OwnedCell)
    monkeypatch.setattr(generation, "get", lambda references, timeout_s: [None])
    config = RolloutConfig(engine=EngineConfig.for_device("cpu"), num_rollout_cells=2)
    made = generation.Generation(config, lambda index: [None], hf_checkpoint="none")
    assert [output.output_ids for output in made.run(requests(2))] == [(7,), (7,)]
    del made
    gc.collect()
    assert killed == [0, 1]


def test_a_reused_id_gets_another_seed_and_a_rerun_gets_the_same(start: Start) -> None:
    runs = []
    for _ in range(2):
        cell, sent = FakeCell(0), []
        cell.submit = lambda batch, stream, submit=cell.submit, sent=sent: (sent.extend(batch), submit(batch))
        dispatcher = start([cell])
        for _ in range(4):
            dispatcher.submit([GenerationRequest("task-7", (1, 2))])[0].result(WAIT_S)
        runs.append([request.sampling.seed for request in sent])
    assert runs[0] == runs[1] and len(set(runs[0])) == 4
