"""The driver's lifecycle logic, tested with fake cells that record their commands."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from dist_utils import wait_for
from fake_cells import FakeCell

from megatron_rollout import generation
from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.config.rollout import LayoutConfig, RolloutConfig
from megatron_rollout.generation import CellState, IllegalState, State
from megatron_rollout.nemo_rl import MegatronGeneration


class Cell(FakeCell):
    """A fake cell that dies on the command `fails`."""

    def __init__(self, index: int, actors: Any) -> None:
        super().__init__(index)
        self.actors = actors
        self.version: int | None = None
        self.reason = "without weights"
        self.told: list[tuple[str, dict[str, Any]]] = []
        self.fails = ""
        remote = SimpleNamespace(remote=lambda *_, **__: None)
        self.leader = SimpleNamespace(serve_http=remote, expect_version=remote)

    def start(self, *_: Any, **__: Any) -> None: ...

    def kill(self, *_: Any) -> None:
        self.dead.set()

    def call(self, command: str, *, deadline_s: float, **arguments: Any) -> None:
        if command == self.fails:
            raise ValueError(f"{command} failed on cell {self.index}")
        self.told.append((command, arguments))

    def call_async(self, command: str, **arguments: Any) -> str:
        self.call(command, **arguments)
        return "reference"

    def captured(self, timeout_s: float, media: bool) -> list[Any]:
        return []


Make = Callable[..., MegatronGeneration]


@pytest.fixture
def make(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Any:
    monkeypatch.setattr(generation, "RolloutCell", Cell)
    monkeypatch.setattr(generation, "get", lambda references, timeout_s: ["http://127.0.0.1:1"])
    made: list[MegatronGeneration] = []

    def two_cells(**options: Any) -> MegatronGeneration:
        config = RolloutConfig(engine=EngineConfig.for_device("cpu"), num_rollout_cells=2, **options)
        where = "policy" if config.colocate else "cluster"
        made.append(MegatronGeneration(config, hf_checkpoint=str(tmp_path), **{where: lambda index: [None]}))
        return made[-1]

    yield two_cells
    for one in made:
        one.shutdown()
        for cell in one.cells.values():
            cell.kill()


def _told(made: MegatronGeneration, cell: int = 0) -> list[str]:
    """Return the commands that the cell received since the last call."""
    handle: Any = made.cells[cell]
    commands, handle.told = [command for command, _ in handle.told], []
    return commands


def test_a_pause_outlasts_a_refit(make: Make) -> None:
    made = make()
    assert set(made.states.values()) == {CellState(State.AWAKE, 0)} and _told(made) == ["resume_memory"]
    made.pause_generation()
    made.suspend_for_refit()
    assert set(made.states.values()) == {CellState(State.SUSPENDED, 0)}
    made.resume_after_refit()
    with pytest.raises(
        IllegalState, match="server 0 is PAUSED: generate is not allowed; call continue_generation first"
    ):
        made.check_generate()
    made.continue_generation()
    made.check_generate()
    assert _told(made) == ["pause", "suspend", "resume_memory", "resume"]
    with pytest.raises(ValueError, match="unknown tags .'weight'.; choose among"):
        made.prepare_for_generation(["weight"])


def test_refit_does_not_wake_sleeping_colocated_cells(make: Make) -> None:
    made = make(colocate=True, train_layout=LayoutConfig())
    made.finish_generation()
    made.prepare_for_generation(["weights"])
    for cell in made.cells.values():
        made.refitted(cell, 1)
    made.resume_after_refit()
    with pytest.raises(
        IllegalState, match="server 0 is ASLEEP: generate is not allowed; call prepare_for_generation first"
    ):
        made.check_generate()
    made.prepare_for_generation()
    assert set(made.states.values()) == {CellState(State.AWAKE, 1)}
    assert _told(made) == ["resume_memory", "release_memory", "resume_memory", "resume_memory"]


def test_a_cell_that_missed_a_refit_serves_nothing_until_the_next(make: Make) -> None:
    made = make()
    made.refit_failed(made.cells[1], "cut off", version=1)
    made.refitted(made.cells[0], 1)
    assert made.states == {0: CellState(State.AWAKE, 1), 1: CellState(State.STALE, None, "cut off")}
    made.prepare_for_generation()
    assert made.live_cells == [0]
    made.refitted(made.cells[1], 2)
    assert made.live_cells == [0, 1]


def test_refit_result_of_a_replaced_cell_is_ignored(make: Make) -> None:
    """The replacement has the checkpoint's weights, whatever its predecessor had just received."""
    made = make()
    before = made.cells[1]
    made.dispatcher.cell_died(before, "killed")
    assert made.states[1] == CellState(State.DEAD)
    made.refitted(before, 1)
    made.replace(1, [None])
    made.refitted(before, 1)
    assert made.live_cells == [0] and made.states[1] == CellState(State.STALE, None, "without weights")
    made.refitted(made.cells[1], 1)
    made.refit_failed(before, "it died", version=1)
    assert made.live_cells == [0, 1]


def test_refits_continue_from_the_latest_version(make: Make) -> None:
    made = make(expose_http=True)
    made.setup_token_capture()
    made.set_rollout_weight_version(100)
    made.update_weights_from_collective()
    cell: Any = made.cells[0]
    assert cell.told[-1][1]["version"] == 101
    for wrong in (100, -1, True):
        with pytest.raises(ValueError, match="weight version"):
            made.update_weights_from_collective(version=wrong)
        with pytest.raises(ValueError, match="weight version"):
            made.set_rollout_weight_version(wrong)
    assert made.live_cells == [0, 1], "nobody is stale for a mistake of the caller"


@pytest.mark.usefixtures("make")
@pytest.mark.parametrize(("given", "used"), [(None, 9), (0, 0)])
def test_explicit_pad_token_overrides_the_tokenizer(given: int | None, used: int) -> None:
    tokenizer = SimpleNamespace(pad_token_id=9)
    made = MegatronGeneration(RolloutConfig(), tokenizer, lambda index: [None], hf_checkpoint=".", pad_token_id=given)
    made.shutdown()
    assert made.pad_token_id == used


def test_tokens_are_captured_over_http(make: Make) -> None:
    with pytest.raises(ValueError, match="setup_token_capture needs the HTTP servers, but expose_http is False"):
        make().setup_token_capture()


@pytest.mark.parametrize("count", [5, -1])
def test_a_capture_of_top_logprobs_is_refused_before_it_starts(make: Make, count: int) -> None:
    made = make(expose_http=True)
    with pytest.raises(ValueError, match=f"top_logprobs is {count}, but must be 0; ask for them in each request"):
        made.setup_token_capture({}, "staging", top_logprobs=count)
    with pytest.raises(RuntimeError, match="call setup_token_capture before"):
        made.set_rollout_weight_version(1)
    made.setup_token_capture({}, "staging", capture_media=False, top_logprobs=0)  # NeMo RL always passes it.
    made.set_rollout_weight_version(1)
    assert made.cells[0].told[-1] == ("set_weight_version", {"version": 1})


def test_failed_call_kills_the_cell_and_raises_for_the_last_cell(make: Make) -> None:
    made = make()
    first, second = list[Any](made.cells.values())
    first.fails = "suspend"
    made.suspend_for_refit()
    assert [cell.state for cell in made.states.values()] == [State.DEAD, State.SUSPENDED]
    second.fails = "resume_memory"
    with pytest.raises(ValueError, match="resume_memory failed on cell 1"):
        made.resume_after_refit()
    wait_for(lambda: not made.live_cells)
    made.shutdown()
    with pytest.raises(IllegalState, match="the servers are SHUT_DOWN: the call is not allowed"):
        made.prepare_for_generation()
