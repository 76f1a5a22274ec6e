"""Test that checkpoints are written in the background, atomically, and verified. Cells are threads here."""

from __future__ import annotations

import argparse
import shutil
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from megatron_rollout.runtime.fault_injection import InjectedFault, arm_fault
from trainer_hooks.cells.quorum import Arbiter, NoLiveCells
from trainer_hooks.cells.ranks.snapshot import CheckpointDamaged, Snapshot, read_state
from trainer_hooks.cells.recovery_deadline import RecoveryTimeout
from trainer_hooks.cells.supervision.health import CellTimeouts
from trainer_hooks.events.log import EventLog, read_events
from trainer_hooks.stop.ending import Ending
from trainer_hooks.trainer.checkpoint import Checkpoints, RunLost, complete
from trainer_hooks.trainer.data import PromptData, Sample
from trainer_hooks.trainer.options import parse_args
from trainer_hooks.trainer.step.driver import ModelGroup


def test_a_snapshot_is_unaffected_by_later_updates(tmp_path: Path) -> None:
    flat = torch.arange(8.0)
    state = {"a": flat[:4], "b": flat[4:].view(2, 2), "steps": 3, "empty": torch.empty(0)}
    snapshot = Snapshot(state)
    flat.zero_()  # The optimizer keeps changing the state.
    digest = snapshot.write(tmp_path / "rank.pt")
    found = read_state(tmp_path / "rank.pt", digest)
    assert found["a"].tolist() == [0, 1, 2, 3] and found["b"].tolist() == [[4, 5], [6, 7]] and found["steps"] == 3
    assert found["a"].untyped_storage().data_ptr() == found["b"].untyped_storage().data_ptr(), "each storage once"
    assert [p.name for p in tmp_path.iterdir()] == ["rank.pt"]


def test_a_damaged_file_is_not_loaded(tmp_path: Path) -> None:
    path = tmp_path / "rank.pt"
    digest = Snapshot({"a": torch.arange(1000.0)}).write(path)
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)
    with pytest.raises(CheckpointDamaged, match=r"rank\.pt is damaged: it has digest"):
        read_state(path, digest)
    path.unlink()
    with pytest.raises(CheckpointDamaged, match="No such file"):
        read_state(path, digest)


class Group:
    """A fake train group with one single-rank cell, whose state is a number."""

    def __init__(self, log: EventLog) -> None:
        self.log, self.arbiter = log, Arbiter(log)
        self.weight, self.version = torch.zeros(4), 0
        self.alive = True
        self.role, self.timeouts = "actor", CellTimeouts()
        self.applied: Any = None
        self.fast = threading.Event()
        self.fast.set()

    def on_one(self, call: Any, timeout_s: float) -> Any:
        return SimpleNamespace(actors=[]), [self.applied]

    def begin_save(self, directory: str, step: Any) -> Any:
        ModelGroup.begin_save(self, directory, step)  # It checks the snapshot's step.
        snapshot = Snapshot({"weight": self.weight, "applied": self.applied})

        def digests() -> dict[str, str]:
            assert self.fast.wait(30)
            return {"rank-0.pt": snapshot.write(Path(directory) / "rank-0.pt")}

        return digests

    def kill_stuck_cells(self) -> None:
        self.weight = None

    def restart_from(self, directory: str, digests: dict[str, str]) -> tuple[float, float]:
        if not self.alive:
            raise NoLiveCells("no cell came back")
        vars(self).update(read_state(Path(directory) / "rank-0.pt", digests["rank-0.pt"]))
        return 0.0, 0.0


class Run:
    """A loop that adds one to the weight each rollout."""

    def __init__(self, directory: Path, **options: Any) -> None:
        plain = dict(save=str(directory), load=None, output_dir=str(directory), save_interval=1, save_retain=2)
        self.args = argparse.Namespace(
            **{**vars(parse_args([])), **plain, "num_rollout": 9, "use_fault_tolerance": True, **options}
        )
        self.log = EventLog(directory / "events.jsonl")
        self.group: Any = Group(self.log)
        self.data = {"next": 0}
        prompts: Any = SimpleNamespace(prompts=[], state_dict=lambda: dict(self.data), load_state_dict=self.data.update)
        self.checkpoints = Checkpoints(self.args, "run", {"actor": self.group}, prompts)

    @property
    def restored(self) -> list[str]:
        return [event["checkpoint"] for event in read_events(self.log.path) if event.kind == "restored"]

    def rollout(self, rollout_id: int) -> None:
        self.checkpoints.keep(rollout_id, [Sample(index=rollout_id)])
        self.group.weight += 1
        self.group.version = self.data["next"] = rollout_id + 1
        self.group.applied = self.group.arbiter.committed["actor"] = (rollout_id, 0)
        self.checkpoints.note_trained(rollout_id)
        self.checkpoints.maybe_save()

    def written(self) -> None:
        """Wait for the pending write to succeed or fail. The next rollout sees the result."""
        if (writing := self.checkpoints._writing) is not None:
            writing.exception(30)

    def names(self) -> list[int]:
        return [int(p.name.split("-")[1]) for p in complete(Path(self.args.save))]


def test_retention_of_checkpoints_and_spill_files(tmp_path: Path) -> None:
    run = Run(tmp_path, num_rollout=5)
    for rollout_id in range(5):
        run.rollout(rollout_id)
        assert max(run.names(), default=-1) >= rollout_id - 1, "complete while the next rollout runs"
    assert run.names() == [3, 4], "the last one's is complete before the run ends"
    kept = [rollout_id for rollout_id in range(5) if run.checkpoints.kept(rollout_id)]
    assert kept == [4], "should checkpoint 4 be damaged, rollout 4 need not be generated again"
    assert not list(tmp_path.glob("*.partial"))


def test_a_restore_with_other_data_logs_the_change(tmp_path: Path) -> None:
    def data(text: str) -> PromptData:
        (tmp_path / "data.jsonl").write_text("".join(f'{{"input": "{letter}"}}\n' for letter in text))
        return PromptData(tmp_path / "data.jsonl", input_key="input", on_change="start-anew")

    run = Run(tmp_path)
    run.checkpoints.prompts = data("abc")
    run.checkpoints.prompts.next_batch(1)
    run.rollout(0)
    for text, next_prompt in (("abc", "b"), ("xyz", "x")):
        run.checkpoints.prompts = data(text)
        run.checkpoints.recover(NoLiveCells("all cells have died"))
        assert run.checkpoints.prompts.next_batch(1)[0].prompt == next_prompt
    assert [event["starts_anew"] for event in read_events(run.log.path) if event.kind == "data_changed"] == [True]


def test_partial_checkpoints_are_removed_at_startup(tmp_path: Path) -> None:
    (tmp_path / "rollout-0000003.partial" / "actor").mkdir(parents=True)
    Run(tmp_path)
    assert not list(tmp_path.glob("*.partial"))


@pytest.mark.parametrize("waiter", ["checkpoint", "restore"])
def test_a_spill_that_hangs_ends_the_run_with_the_command_that_resumes_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, waiter: str
) -> None:
    run = Run(tmp_path, max_rollouts_ahead=1)
    run.rollout(0)
    run.written()
    disk_responds = threading.Event()
    monkeypatch.setattr("trainer_hooks.trainer.checkpoint._SPILL_S", 0.2)
    monkeypatch.setattr(run.checkpoints.spill, "write", lambda *_: disk_responds.wait(30))
    run.checkpoints.keep(1, [Sample(index=1)])
    try:
        with pytest.raises(RunLost, match=r"spill was not written within 0\.2 s; .* go on with: .* --load"):
            if waiter == "checkpoint":
                run.checkpoints.note_trained(1)
                run.checkpoints.maybe_save()
            else:
                run.checkpoints.recover(NoLiveCells("all cells died"))
    finally:
        disk_responds.set()
    assert run.names() == [0] and run.restored == []


def test_a_slow_save_does_not_block_training(tmp_path: Path) -> None:
    run = Run(tmp_path, save_interval=2)
    run.group.fast.clear()
    run.rollout(0)
    run.rollout(1)
    run.rollout(2)
    assert run.names() == []
    threading.Timer(0.5, run.group.fast.set).start()
    run.rollout(3)  # The next save is due, so it waits for the previous one.
    assert run.names() == [1]


def test_a_damaged_checkpoint_is_skipped(tmp_path: Path) -> None:
    run = Run(tmp_path, num_rollout=3)
    for rollout_id in range(3):
        run.rollout(rollout_id)
    file = tmp_path / "rollout-0000002" / "actor" / "rank-0.pt"
    file.write_bytes(file.read_bytes()[:-100])
    assert run.checkpoints.recover(NoLiveCells("all dead")) == 2
    assert run.group.weight.tolist() == [2.0] * 4 and run.data["next"] == 2 and run.restored == ["rollout-0000001"]
    run.log.close()
    again = Run(tmp_path, load=str(tmp_path))
    assert again.checkpoints.resume() == 2 and again.group.weight.tolist() == [2.0] * 4


@pytest.mark.parametrize("retain", [1, 2])
def test_damaged_checkpoints_neither_displace_sound_ones_nor_are_overwritten(tmp_path, retain):
    run = Run(tmp_path, save_retain=9, num_rollout=4)
    for rollout_id in range(4):
        run.rollout(rollout_id)
    run.log.close()
    for rollout_id in (1, 2, 3):
        (tmp_path / f"rollout-{rollout_id:07d}/actor/rank-0.pt").write_text("damaged")
    again = Run(tmp_path, load=str(tmp_path), save_retain=retain)
    assert again.checkpoints.resume() == 1
    again.rollout(1)
    again.written()
    assert again.names() == [0, 1][-retain:]
    assert again.checkpoints.recover(NoLiveCells("all dead")) == 2
    assert [path.read_text() for path in tmp_path.glob("rollout-*.1/actor/*")] == ["damaged"] * 3


def test_a_launch_changes_nothing_in_a_directory_in_which_it_does_not_save(tmp_path):
    saves = tmp_path / "checkpoints"
    run = Run(tmp_path, save=str(saves), num_rollout=2)
    run.rollout(0)
    run.rollout(1)
    run.log.close()
    (saves / "rollout-0000001/actor/rank-0.pt").write_text("damaged")
    (saves / "rollout-0000002.partial").mkdir()
    before = set(saves.rglob("*"))
    assert Run(tmp_path, save=None, save_interval=None, load=str(saves)).checkpoints.resume() == 1
    assert set(saves.rglob("*")) == before


def test_a_restore_that_is_interrupted_between_the_roles_saves_nothing_under_the_new_number(tmp_path):
    run = Run(tmp_path, save_interval=4)
    critic = run.checkpoints.groups["critic"] = Group(run.log)
    for rollout_id in range(7):
        critic.applied = run.group.arbiter.committed["critic"] = (rollout_id, 0)
        run.rollout(rollout_id)
        run.written()

    def interrupt(*_):
        raise KeyboardInterrupt

    critic.restart_from = interrupt
    with pytest.raises(KeyboardInterrupt):
        run.checkpoints.recover(NoLiveCells("the actor's cell has died"))
    ending = run.checkpoints.save_at_exit(Ending("stopped", "Ctrl-C"), str)
    assert [path.name for path in tmp_path.glob("rollout-*")] == ["rollout-0000003"] and ending.saved is None
    assert "the actor's cells hold step 0 of rollout 3, and not step 0 of rollout 6" in ending.unsaved


def test_a_branch_loads_and_recovers_only_its_own_starting_point(tmp_path):
    parent = Run(tmp_path / "parent", num_rollout=2)
    parent.rollout(0)
    parent.rollout(1)
    branch = Run(tmp_path / "branch", load=parent.args.save, from_rollout=0)
    assert branch.checkpoints.resume() == 1 == branch.checkpoints.recover(NoLiveCells("all dead"))
    assert branch.group.weight.tolist() == [1.0] * 4 and branch.data["next"] == 1 and parent.names() == [0, 1]
    branch.group.alive = False
    with pytest.raises(RunLost, match="start again with") as raised:
        branch.checkpoints.recover(NoLiveCells("all dead"))
    assert "--load" not in str(raised.value)


def test_a_resume_lists_every_option_that_it_changes(tmp_path):
    run = Run(tmp_path, num_rollout=1)
    run.rollout(0)
    run.log.close()
    changes = dict(rollout_temperature=0.5, rollout_stop=["x"], custom_rm_path="my.reward", num_rollout=2)
    again = Run(tmp_path, load=str(tmp_path), **changes)
    again.checkpoints.resume()
    assert again.checkpoints.changed_options == [
        "--custom-rm-path None (now my.reward)",
        "--num-rollout 1 (now 2)",
        "--rollout-temperature 1.0 (now 0.5)",
        "--rollout-stop [] (now ['x'])",
    ]


@pytest.mark.parametrize("change", ["goes on", "starts over"])
def test_a_recovery_returns_only_to_the_checkpoint_that_the_run_was_told_to_load(tmp_path: Path, change: str) -> None:
    first, second = tmp_path / "first", tmp_path / "second"
    first.mkdir()
    second.mkdir()
    parent = Run(first)
    parent.rollout(0)
    parent.written()
    run = Run(second, load=str(first))
    assert run.checkpoints.resume() == 1
    if change == "starts over":
        shutil.rmtree(first / "rollout-0000000")
    parent.rollout(1 if change == "goes on" else 0)
    parent.written()
    if change == "goes on":
        assert run.checkpoints.recover(NoLiveCells("all dead")) == 1 and run.group.weight.tolist() == [1.0] * 4
    else:
        with pytest.raises(RunLost, match="there is no checkpoint"):
            run.checkpoints.recover(NoLiveCells("all dead"))


def test_a_failed_save_is_retried_and_three_failures_end_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "megatron_rollout.runtime.fault_injection._armed", {}
    )  # Otherwise the last fault would stay armed.
    run = Run(tmp_path, save_interval=4)
    for rollout_id in range(3):
        run.rollout(rollout_id)
    arm_fault("checkpoint", "exception")
    run.rollout(3)
    run.written()
    run.rollout(4)  # This rollout discovers the failure.
    run.written()
    run.rollout(5)
    assert run.names() == [4]
    failed = [e for e in read_events(tmp_path / "events.jsonl") if e.kind == "checkpoint_failed"]
    assert [(e["checkpoint"], "InjectedFault" in e["cause"]) for e in failed] == [("rollout-0000003", True)]
    with pytest.raises(InjectedFault):
        for rollout_id in range(7, 20):
            arm_fault("checkpoint", "exception")
            run.rollout(rollout_id)
            run.written()


def test_a_run_can_recover_if_it_has_a_checkpoint_or_could_save_one(tmp_path):
    run = Run(tmp_path, save_interval=2)
    assert not run.checkpoints.can_recover()
    run.rollout(0)
    assert run.checkpoints.can_recover()
    run.group.arbiter.committed["actor"] = (1, 0)
    assert not run.checkpoints.can_recover()
    run.rollout(1)
    run.written()
    run.group.arbiter.committed["actor"] = (2, 0)
    assert run.checkpoints.can_recover()


@pytest.mark.parametrize(("problem", "resumes_at"), [("", 3), ("a step was taken", 2), ("the save fails", 2)])
def test_a_recovery_that_times_out_saves_the_last_trained_rollout(tmp_path, monkeypatch, problem, resumes_at):
    run = Run(tmp_path, save_interval=2)
    for rollout_id in range(3):
        run.rollout(rollout_id)
    run.written()
    run.data["next"] = 4  # The failing rollout has drawn its prompts.
    if problem == "a step was taken":
        run.group.weight += 0.5
        run.group.arbiter.committed["actor"] = (3, 0)
    elif problem:
        monkeypatch.setattr(run.group, "begin_save", lambda *_: 1 / 0)
    assert run.checkpoints.recover(RecoveryTimeout("the step keeps failing")) == resumes_at
    assert run.group.weight.tolist() == [resumes_at] * 4 and run.data["next"] == resumes_at


def test_an_unrecoverable_run_prints_its_resume_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.argv", ["trainer", "--rollout-backend", "megatron", "--load", "old", "--seed", "3"])
    run = Run(tmp_path)
    with pytest.raises(RunLost, match=r"there is no checkpoint .*megatron --seed 3$"):
        run.checkpoints.recover(NoLiveCells("all dead"))
    run.rollout(0)
    run.group.alive = False
    with pytest.raises(RunLost, match=rf"no cell came back; go on with: .*--seed 3 --load {tmp_path}$"):
        run.checkpoints.recover(NoLiveCells("all dead"))
