"""When the live cells save before a launch ends, and when they must not."""

import contextlib
import threading
import time
from types import SimpleNamespace

import pytest
import ray

from trainer_hooks.cells.quorum import NoLiveCells
from trainer_hooks.cells.supervision.broken_weights import BrokenWeights
from trainer_hooks.cells.supervision.diagnosis import Cause, Diagnosis
from trainer_hooks.cells.train_group import NoCellCanGoOn, StepFailed
from trainer_hooks.frameworks.driver import live_groups
from trainer_hooks.frameworks.rank.saving import SavingRank
from trainer_hooks.frameworks.restart import exit_path, last_save
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.frameworks.servers.losses import NoLiveEngines, WeightsNotFinite
from trainer_hooks.stop.ending import Ending
from trainer_hooks.stop.listener import listener

MANAGER_DIED = ray.exceptions.ActorDiedError()
NAN = WeightsNotFinite(BrokenWeights(shared=True).note_exit(0, 5, [0]))


class Group:
    """A role that has trained rollout 4 and saved rollout 1. It is its own saver."""

    def __init__(self, role, args, calls):
        self.role, self.args, self._calls, self.saver = role, args, calls, self
        self.trained, self.latest, self.pending = 4, 1, None
        self.is_within_rollout, self.is_finite, self.prunes = False, True, True
        self.takes, self.failure = 0, "the disk of --save is full"
        self.run = SimpleNamespace(trainers=threading.RLock())
        self.timeouts = SimpleNamespace(progress_s=1.0)

    @property
    def is_writing(self):
        return self.pending is not None

    def take_gpus_from_servers(self):
        self.takes += 1

    def stop_pruning(self):
        self.prunes = False

    def complete_pending(self):
        if self.pending is not None:
            self.save(self.pending, force_sync=True)

    def save(self, rollout, force_sync, for_recovery=False):
        assert force_sync and not self.prunes
        if not self.is_finite:
            self.failure = f"the {self.role}'s weights are not finite"
            return
        self.latest = rollout
        self._calls.append((self.role, rollout))


@pytest.fixture(autouse=True)
def position_of_rollout_4(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "rollout").mkdir()
    (tmp_path / "rollout/global_dataset_state_dict_4.pt").touch()


def start_groups(monkeypatch, actor=(), critic=(), **options):
    """Return the list to which the groups append their saves."""
    calls = []
    stock = "slime.data.data_source.RolloutDataSource"
    defaults = dict(use_critic=True, num_critic_only_steps=0, rollout_global_dataset=True, data_source_path=stock)
    args = SimpleNamespace(**{"save": "saved"} | defaults | options)
    groups = {role: Group(role, args, calls) for role in ("actor", "critic")}
    vars(groups["actor"]).update(actor)
    vars(groups["critic"]).update(critic)
    Settings(args).position_directory = "."
    for role, group in groups.items():
        monkeypatch.setitem(live_groups.live_groups, role, group)
    return calls


def interrupt(*_, **__):
    raise KeyboardInterrupt


def saves_after(monkeypatch, error, **changes):
    calls = start_groups(monkeypatch, **changes)
    last_save.save_live_state(error)
    return calls


@pytest.mark.parametrize(
    ("error", "saves"),
    [
        (MANAGER_DIED, True),
        (ray.exceptions.RayTaskError("generate", "", NoLiveEngines("all rollout servers have died")), True),
        (StepFailed("a step fails whenever it is tried", Diagnosis(cause=Cause.LOST_SAMPLES)), True),
        (NAN, False),
        (ray.exceptions.RayTaskError("generate", "", NAN), False),
        (NoLiveCells("no cell is left"), False),
        (NoCellCanGoOn("every cell fails"), False),
        (KeyError("label"), True),
        (KeyboardInterrupt(), True),
    ],
)
def test_every_end_leads_to_a_save_unless_the_cells_or_their_weights_are_lost(monkeypatch, error, saves):
    assert saves_after(monkeypatch, error) == [("actor", 4), ("critic", 4)] * saves


@pytest.mark.parametrize(
    ("changes", "saved", "reason"),
    [
        (dict(actor={"latest": 4}), [("critic", 4)], ""),
        (dict(actor={"latest": 4}, critic={"pending": 4}), [("critic", 4)], ""),
        (dict(actor={"trained": None}, num_critic_only_steps=5), [("critic", 4)], ""),
        (dict(actor={"trained": None}, critic={"trained": None}), [], ""),
        (dict(save=None), [], "it has no --save"),
        (dict(actor={"save": lambda *_, **__: None}), [], "the disk of --save is full"),
        (dict(actor={"save": interrupt}), [], "a second Ctrl-C"),
        (dict(actor={"trained": 5}, critic={"trained": 5}), [], "the dataset position of rollout 5 is missing"),
        (
            dict(critic={"is_finite": False}, actor={"pending": 4}),
            [("actor", 4)],
            "the critic's weights are not finite",
        ),
        (dict(critic={"trained": 5}), [], "only partly trained"),
        (dict(actor={"is_within_rollout": True, "pending": 3}), [("actor", 3)], "only partly trained"),
        (dict(data_source_path="own.Source", recovery_save_interval=5), [("actor", 4), ("critic", 4)], ""),
        (dict(data_source_path="own.Source", save_trigger_sentinel="now"), [("actor", 4), ("critic", 4)], ""),
        (dict(data_source_path="own.Source"), [], "custom --data-source-path"),  # The file may be an earlier launch's.
        (dict(data_source_path="own.Source", rollout_global_dataset=False), [("actor", 4), ("critic", 4)], ""),
        (dict(data_source_path="slime.data.data_source.RolloutDataSource"), [("actor", 4), ("critic", 4)], ""),
        (dict(actor={"save": lambda *_, **__: 1 / 0}), [], "ZeroDivisionError"),
    ],
)
def test_what_is_saved(monkeypatch, changes, saved, reason):
    calls = start_groups(monkeypatch, **changes)
    result = last_save.save_live_state(MANAGER_DIED)
    assert calls == saved and reason in (result.unsaved or "") and bool(result.unsaved) == bool(reason)
    assert result.saved == (4 if saved and not reason else None)


def test_offloaded_roles_take_turns_on_the_gpus(monkeypatch):
    calls = start_groups(monkeypatch, offload_train=True)
    monkeypatch.setattr(Group, "offload", lambda self: calls.append((self.role, "offload")), raising=False)
    last_save.save_live_state(KeyboardInterrupt())
    assert calls == [("actor", "offload"), ("critic", "offload"), ("actor", 4), ("critic", 4)]


@pytest.mark.parametrize("checkpoint", [None, 0])
@pytest.mark.parametrize(
    ("changes", "can_save"),
    [
        ({}, True),
        (dict(save=None), False),
        (dict(actor={"trained": None}, critic={"trained": None}), False),
        (dict(actor={"is_within_rollout": True}), False),
        (dict(critic={"trained": 5}), False),
        (dict(actor={"trained": 5}, critic={"trained": 5}), False),
    ],
)
def test_a_run_can_restart_if_it_has_a_checkpoint_or_could_save_one(
    monkeypatch, tmp_path, changes, can_save, checkpoint
):
    calls = start_groups(monkeypatch, **changes)
    last_save.live_groups["actor"].args.output_dir = tmp_path
    monkeypatch.setattr(live_groups, "find_start", lambda *_: SimpleNamespace(resumes=checkpoint is not None))
    assert live_groups.can_restart() == (can_save or checkpoint is not None) and calls == []


def test_the_servers_are_not_ended_for_a_save_that_is_refused(monkeypatch):
    assert saves_after(monkeypatch, MANAGER_DIED, actor={"trained": 5}, critic={"trained": 5}) == []
    assert last_save.live_groups["actor"].takes == 0


@pytest.mark.parametrize(
    ("error", "completes"),
    [
        (KeyError("label"), True),
        (StepFailed("a custom loss has raised"), True),
        (NAN, False),
        (NoLiveCells("no"), False),
    ],
)
def test_a_written_checkpoint_is_completed_first(monkeypatch, error, completes):
    expected = [("actor", 3), ("actor", 4), ("critic", 4)]
    assert saves_after(monkeypatch, error, actor={"pending": 3}) == expected * completes


def test_a_rank_saves_the_policy_and_not_the_reference():
    class Actor:
        role, _active_model_tag, args = "actor", "ref", SimpleNamespace(async_save=False)

        def _switch_model(self, tag):
            self._active_model_tag = tag

        def save_model(self, rollout_id, force_sync):
            self.saved = self._active_model_tag

    rank = type("Rank", (SavingRank, Actor), {"_onloaded": lambda *_: contextlib.nullcontext()})()
    rank.save_model(0, keep_checkpoint=True)
    assert rank.saved == "actor"


def test_a_watchdog_interrupts_the_script_and_the_launch_saves_and_fails(tmp_path, monkeypatch):
    endings = []
    monkeypatch.setattr("trainer_hooks.stop.listener._REPEAT_S", 0.0)
    monkeypatch.setattr(exit_path, "save_live_state", lambda error: last_save.LastSave(saved=4))
    monkeypatch.setattr(exit_path, "_log", lambda args, ending: endings.append(ending))
    with listener.handling_signals(), listener.accepting_requests(tmp_path), pytest.raises(SystemExit) as raised:
        try:
            listener.fail("the reward hangs")
            time.sleep(60)
        except KeyboardInterrupt as error:
            exit_path.end_launch(None, error, is_command=True)
    assert raised.value.code == 1 and endings == [Ending("failed", "the reward hangs", saved=4)]
