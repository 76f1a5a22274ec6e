"""Samples of stale weights are not trained, those that a framework may keep are, and the audit sees the difference."""

from argparse import Namespace
from types import SimpleNamespace

import pytest

from trainer_hooks.audit import audit
from trainer_hooks.events.log import EventLog, read_events
from trainer_hooks.frameworks.rollouts.staleness import VersionCheck
from trainer_hooks.trainer.rollout import mask_stale

PLAIN = dict(
    rollout_backend="sglang",
    rollout_function_path="slime.rollout.sglang_rollout.generate_rollout",
    data_source_path="slime.data.data_source.RolloutDataSourceWithBuffer",
)


def masked(check, versions, first=3, last=3, has_restarted=True):
    samples = [SimpleNamespace(weight_versions=one.split(), response_length=2, remove_sample=False) for one in versions]
    check.check([samples], first, last, has_restarted)
    assert all(sample.loss_mask == [0, 0] for sample in samples if sample.remove_sample)
    return [one for one, sample in zip(versions, samples, strict=True) if sample.remove_sample]


def check_with(frozen=False, **options):
    return VersionCheck(Namespace(**PLAIN | options), frozen)


def test_a_plain_rollout_allows_only_the_versions_served_during_it():
    assert masked(check_with(), ["3", "0", "2", "3 0", "default", "4", ""]) == ["0", "2", "3 0", "default"]
    assert masked(check_with(), ["3", "3 4", "4"], last=4) == []


def test_a_whole_rollout_of_the_initial_weights_is_masked():
    assert masked(check_with(), ["0", "0"]) == ["0", "0"]


@pytest.mark.parametrize(
    "option",
    [
        {"partial_rollout": True},
        {"rollout_function_path": "slime.rollout.fully_async_rollout.generate_rollout"},
        {"custom_generate_function_path": "agent.generate"},
        {"data_source_path": "replay.Buffer"},
        {"load_debug_rollout_data": "{rollout_id}.pt"},
    ],
)
def test_kept_and_foreign_samples_are_trained_but_not_those_of_a_new_server(option):
    assert masked(check_with(**option), ["1 2 3", "1", "17", "default", "0"]) == ["0"]


def test_our_servers_report_their_initial_weights_as_default():
    ours = dict(rollout_backend="megatron", partial_rollout=True)
    assert masked(check_with(**ours), ["2 3", "default", "2 default"]) == ["default", "2 default"]
    assert masked(check_with(**ours), ["default"], has_restarted=False) == []


def test_initial_weights_that_are_not_ours_are_trained():
    assert masked(check_with(frozen=True, custom_generate_function_path="a.b"), ["3 0"]) == []
    teacher = check_with(custom_generate_function_path="a.b")
    assert masked(teacher, ["0"], has_restarted=False) == masked(teacher, ["0"]) == []


def test_servers_that_do_not_report_our_versions_are_not_judged():
    assert masked(check_with(), ["default"]) == masked(check_with(), ["0"], has_restarted=False) == []


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({}, None),
        ({"oldest": 1, "newest": None, "trained": {"1": 4, "default": 1}}, None),
        ({"trained": {"0": 16}}, "16 samples of weight version 0 are trained, but the run allows 3 to 3"),
        ({"newest": 4, "trained": {"4": 1}}, "which no server has received"),
        ({"masked": {"0": 2}}, "2 samples came from weight version 0 instead of 3 to 3"),
        ({"rollout_id": 1}, "the weight versions of rollout 2 were not checked"),
    ],
)
def test_the_audit_covers_staleness(tmp_path, change, problem):
    log = EventLog(tmp_path / "events.jsonl")
    log.append("run_started", run="a", trainer_cells=1, rollout_cells=0, checksums=False, generates=False)
    log.append("refit", version=3, trainer_cell=0, rollout_cell=0, ok=True)
    log.append("weight_versions", **dict(rollout_id=2, oldest=3, newest=3, trained={"3": 1}, masked={}) | change)
    log.append("accepted", rollout_id=2, samples=["2.0"], roles=["actor"])
    log.close()
    problems = audit(read_events(log.path), unfinished=True).problems
    assert [problem in found for found in problems] == ([True] if problem else [])


@pytest.mark.parametrize(
    ("external", "versions", "masks"),
    [
        (None, [[3], [2], [2, 3], []], [1, 0, 0, 1]),
        (None, [[0], [0]], [0, 0]),
        (["server"], [[3], [0]], [1, 0]),
        (["server"], [[0], [0]], [1, 1]),
    ],
)
def test_the_built_in_trainer_trains_only_on_its_current_version(external, versions, masks):
    samples = [
        SimpleNamespace(weight_versions=list(enumerate(own)), response_length=1, loss_mask=[1]) for own in versions
    ]
    fields = mask_stale(Namespace(rollout_external_engine_addrs=external, max_rollouts_ahead=0), samples, 3)
    assert [sample.loss_mask[0] for sample in samples] == masks
    assert sum(fields["masked"].values()) == masks.count(0)
