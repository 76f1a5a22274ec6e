"""NeMo RL's interface: method signatures, and the rank assignment in refit groups."""

from __future__ import annotations

import inspect
import json
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from megatron_rollout.config.flags import ConfigError
from megatron_rollout.config.rollout import LayoutConfig, RolloutConfig
from megatron_rollout.generation import State
from megatron_rollout.nemo_rl import MegatronGeneration
from megatron_rollout.nemo_rl import refit as nemo_rl_refit
from megatron_rollout.nemo_rl.batches import aborted_rows, batch_of, requests_of
from megatron_rollout.types import SamplingParams


class Cell:
    def __init__(self, index: int) -> None:
        self.index = index
        self.actors = [f"{index}.{rank}" for rank in range(2)]
        self.calls: list[tuple[str, dict[str, Any]]] = []

    def call_async(self, command: str, *, deadline_s: float, **arguments: Any) -> Any:
        self.calls.append((command, arguments))
        return self


class Generation(MegatronGeneration):
    """Three fake cells of two ranks each. Cell 1 is dead but still registered."""

    def __init__(self, **options: Any) -> None:
        layout = LayoutConfig(tensor_model_parallel_size=2)
        self.config = RolloutConfig(layout=layout, num_rollout_cells=3, **options)
        self.spec = type("Spec", (), dict(tp=2, pp=1))()
        self.newest_version = 0
        self.cells = {index: Cell(index) for index in range(3)}  # type: ignore[misc]
        self.dispatcher = SimpleNamespace(cells={i: self.cells[i] for i in (0, 2)})  # type: ignore[assignment]
        self.outcomes: list[tuple[Any, ...]] = []

    def shutdown(self) -> bool:
        return True  # There are no processes to stop.

    def refitted(self, cell: Any, version: int) -> None:
        self.outcomes.append((cell.index, version))

    def refit_failed(self, cell: Any, cause: str, *, version: int) -> None:
        self.outcomes.append((cell.index, cause))


def _said(generation: Generation, cell: int) -> Any:
    return generation.cells[cell].calls[-1]  # type: ignore[attr-defined]


def test_rollout_ranks_follow_the_trainer_ranks() -> None:
    generation = Generation()
    assert generation.preinit_nvshmem_collective() == []
    assert len(generation.init_collective("host", 1, 8, train_world_size=4)) == 2
    for cell, rank in ((0, 0), (2, 2)):
        command, arguments = _said(generation, cell)
        assert command == "join_refit_group" and arguments["generation_rank"] == rank
        group = arguments["group"]
        assert (group["name"], group["source_ranks"], group["world_size"]) == ("refit-host-1", 4, 8)
    with pytest.raises(ValueError, match="world_size is 10, but 4 trainer ranks and 4 rollout ranks are 8"):
        generation.init_collective("host", 1, 10, train_world_size=4)


def test_the_chosen_refit_backend_reaches_the_cells() -> None:
    generation = Generation(refit_transport="mcore", refit_backend="gloo")
    generation.init_collective("host", 1, 8, train_world_size=4, refit_backend="gloo")
    assert _said(generation, 0)[1]["group"]["backend"] == "gloo"
    with pytest.raises(ValueError, match="refit_backend 'nccl': the servers were configured for 'gloo'"):
        generation.init_collective("host", 1, 8, train_world_size=4, refit_backend="nccl")
    generation = Generation()  # No backend is configured, so the trainer chooses it.
    generation.init_collective("host", 1, 8, train_world_size=4, refit_backend="gloo")
    assert _said(generation, 2)[1]["group"]["backend"] == "gloo"


@dataclass(frozen=True)
class RefitMembership:
    """A copy of NeMo RL's class of this name."""

    world_size: int
    train_world_size: int
    shard_prefixes: dict[int, int]
    workers_per_shard: int


def test_worker_group_lists_actors_in_cell_order() -> None:
    group = Generation().worker_group
    assert (group.dp_size, group.workers) == (3, [f"{cell}.{rank}" for cell in range(3) for rank in range(2)])


def test_a_membership_is_kept_until_another_one_is_set() -> None:
    generation, membership = Generation(), RefitMembership(6, 4, {2: 0}, 2)
    generation.set_refit_membership(membership)
    assert len(generation.rebuild_collective(membership, "host", 1)) == 1
    command, arguments = _said(generation, 2)
    assert command == "join_refit_group" and arguments["generation_rank"] == 0
    assert (arguments["group"]["source_ranks"], arguments["group"]["world_size"]) == (4, 6)
    generation.update_weights_from_collective()
    assert _said(generation, 2) == ("refit", {"version": 1, "within_s": 120.0}) and not generation.cells[0].calls  # type: ignore[attr-defined]
    assert generation.outcomes == [(0, "the server is not in the refit's membership")], "it has older weights now"


def test_all_pipeline_stages_share_one_refit_group() -> None:
    generation = Generation(refit_transport="nccl_reshard")
    assert not generation.uses_native_refit
    stages: dict[str, Any] = dict(pp_ips=["a", "b"], pp_ports=[1, 2], pp_size=2, train_ranks_per_stage=2)
    generation.init_nccl_reshard_comm_group(**stages, sub_world_size=6)
    command, arguments = _said(generation, 2)
    assert arguments["generation_rank"] == 2
    group = arguments["group"]
    assert (group["name"], group["world_size"], group["source_ranks"]) == ("refit-a-1", 8, 4)
    with pytest.raises(
        ValueError, match="sub_world_size is 7, but a stage has 2 trainer ranks and there are 4 rollout"
    ):
        generation.init_nccl_reshard_comm_group(**stages, sub_world_size=7)


def test_refit_results_are_applied_once(monkeypatch: pytest.MonkeyPatch) -> None:
    def get(references: list[Any], timeout_s: float) -> list[Any]:
        if references[0].actors[0] == "2.0":
            raise TimeoutError("late")
        return [None]

    monkeypatch.setattr(nemo_rl_refit, "get", get)
    generation = Generation()
    generation.nccl_reshard_refit(5.0, version=7)
    generation._settle_refits()
    generation._settle_refits()
    assert generation.outcomes == [(0, 7), (2, "TimeoutError: late")]
    generation.update_weights_from_collective()
    assert _said(generation, 0)[1]["version"] == 8


@pytest.mark.parametrize(
    ("strings", "ids", "expected"),
    [
        (["END", "</s>"], torch.tensor([5, 6]), [(("END",), (5,)), (("</s>",), (6,))]),
        ([["END", "."], None], np.array([[5, 7], [6, 8]]), [(("END", "."), (5, 7)), ((), (6, 8))]),
        (np.array(["END", "."]), [[5], torch.tensor([6, 8])], [(("END",), (5,)), ((".",), (6, 8))]),
        (None, None, [((), ()), ((), ())]),
    ],
)
def test_a_row_accepts_one_stop_condition_or_a_list(strings: Any, ids: Any, expected: Any) -> None:
    data = {"input_ids": [[1], [2]], "input_lengths": [1, 1], "stop_strings": strings, "stop_token_ids": ids}
    defaults = SamplingParams(stop="!", stop_token_ids=9)  # type: ignore[arg-type]
    requests = requests_of(data, defaults, prefix="r", pad_token_id=0, seeds=[1, 2])
    found = [(request.sampling.stop, request.sampling.stop_token_ids) for request in requests]
    assert found == [(("!", *stop), (9, *stop_ids)) for stop, stop_ids in expected]


def test_a_single_sampling_parameter_applies_to_all_rows() -> None:
    data = {"input_ids": [[1], [2]], "input_lengths": [1, 1], "max_new_tokens": 2, "top_p": torch.tensor(0.5)}
    requests = requests_of(data, SamplingParams(), prefix="r", pad_token_id=0, seeds=[1, 2])
    assert [(request.sampling.max_new_tokens, request.sampling.top_p) for request in requests] == [(2, 0.5)] * 2
    with pytest.raises(ValueError, match="column 'seeds' is 3, but needs one value for each of the 2 rows"):
        requests_of(data | {"seeds": 3}, SamplingParams(), prefix="r", pad_token_id=0, seeds=[1, 2])


@pytest.mark.parametrize("kind", [list, np.array, torch.tensor])
def test_aborted_rows_resume_with_any_column_container(kind: Any) -> None:
    data = {"input_ids": kind([[1], [2]]), "input_lengths": kind([1, 1]), "label": kind([7, 8])}
    first, second = requests = requests_of(data, SamplingParams(), prefix="r", pad_token_id=0, seeds=[1, 2])
    output = batch_of([first.ended("stop"), second.ended("abort")], requests, data, pad_token_id=0)
    rows, rest = aborted_rows(data, output)
    [again] = requests_of(rest, SamplingParams(), prefix="r", pad_token_id=0, seeds=[0])
    assert (rows, again.prompt_ids, list(rest["label"])) == ([1], (2,), [8])


def test_every_member_has_the_name_and_arguments_of_nemo_rl() -> None:
    """Run `nemo_rl_signatures.py` to regenerate the table."""
    table = json.loads(Path(__file__).with_name("nemo_rl_signatures.json").read_text())
    assert len(table["revision"]) == 40 and len(table["members"]) > 45
    for name, arguments in table["members"].items():
        member = getattr(MegatronGeneration, name)
        assert callable(member) == (arguments is not None), name
        if arguments is not None:
            parameters = list(inspect.signature(member).parameters.values())
            ours = ["**" if p.kind is p.VAR_KEYWORD else p.name for p in parameters if p.name != "self"]
            named = [argument for argument in arguments if argument != "**"]
            assert ours[: len(named)] == named and set(arguments) <= set(ours), name


@pytest.mark.parametrize("transport", [None, "mcore", "nccl_reshard"])
def test_the_refit_is_native_only_where_it_is_in_nemo_rl(transport: str | None) -> None:
    native = transport == "mcore"
    assert Generation(refit_transport=transport, refit_backend="gloo" if native else None).uses_native_refit == native


def test_a_pause_that_would_not_keep_the_requests_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"mode must be one of \['in_place'\], got 'abort'"):
        Generation().pause_generation("abort")


def test_waking_colocated_cells_copies_the_trainer_weights(monkeypatch: pytest.MonkeyPatch) -> None:
    generation = Generation(colocate=True, train_layout=LayoutConfig())
    generation.newest_version, generation._requested, generation._paused = 4, State.CREATED, False
    told: list[tuple[str, Any]] = []

    def call_all(command: str, **arguments: Any) -> dict[int, Any]:
        told.append((command, arguments.get("version")))
        return {0: {}, 2: TimeoutError("late")}

    monkeypatch.setattr(generation, "call_all", call_all)
    monkeypatch.setattr(generation, "_serve", lambda: told.append(("wake", None)))
    generation.cells[0].version = 4
    generation.prepare_for_generation(tags=["colocated_refit"])
    assert told == [("refit_colocated", 5), ("wake", None)]
    assert generation.outcomes == [(0, 5), (2, "TimeoutError: late")]
