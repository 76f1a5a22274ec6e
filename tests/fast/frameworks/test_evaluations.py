"""Which evaluations a resume repeats, and where a launch with --num-rollout 0 may write."""

import sys
from argparse import Namespace
from pathlib import Path

import fake_framework
import pytest

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.events.log import Event
from trainer_hooks.frameworks.checkpoints.restart_state import RestartState
from trainer_hooks.frameworks.driver.lost_evaluation import is_evaluation_lost
from trainer_hooks.frameworks.launcher import evaluation
from trainer_hooks.frameworks.seam import adapter


def events(story):
    """A number trains that rollout, `<N` goes back to it, and brackets begin and end an evaluation."""
    for word in story.split():
        if word in "()":
            kind, fields = "generation_began" if word == "(" else "generation_ended", {"evaluation": True}
        elif word.startswith("<"):
            kind, fields = "restored", {"steps": {"actor": [int(word[1:]), 0], "critic": None}}
        else:
            yield Event(0, 0.0, "generation_ended", {"evaluation": False})
            kind, fields = "committed", {"rollout_id": int(word)}
        yield Event(0, 0.0, kind, fields)


@pytest.mark.parametrize(
    ("story", "rollout", "options", "is_lost"),
    [
        ("0 1 (", 1, {}, True),
        ("0 1", 1, {}, True),  # The stop came during the training.
        ("0 1 ( )", 1, {}, False),
        ("0 1 ( ) 2 3 ( <1", 1, {}, False),
        ("0 1 ( <1 ( )", 1, {}, False),
        ("0 1 ( <1 (", 1, {}, True),
        ("0 1 ( ) <0 1", 1, {}, True),  # These are other weights.
        ("( ) 0", 0, dict(eval_interval=1), True),
        ("0 1 ( ) 2", 2, {}, False),
        ("0 1 ( ) 2 (", 2, {}, True),
        ("0 1 ( ) 2", 2, dict(num_epoch=2), True),
        ("5 (", 5, {}, True),  # The run is finished.
        ("", 1, {}, False),  # A branch begins here.
        ("(", -1, {}, False),
        ("0 1 (", 1, dict(eval_interval=None), False),
    ],
)
def test_a_resume_repeats_the_evaluation_that_its_weights_lack(story, rollout, options, is_lost):
    args = Namespace(**dict(eval_interval=2, num_rollout=6) | options)
    assert is_evaluation_lost(args, events(story), rollout) == is_lost


@pytest.mark.parametrize(
    ("script", "skips", "rollout", "is_lost"),
    [
        ("train.py", False, 1, False),
        ("train.py", True, 1, True),
        ("train.py", False, 5, True),
        ("a.py", False, 1, True),
    ],
)
def test_an_evaluation_that_miles_repeats_itself_is_left_to_it(monkeypatch, script, skips, rollout, is_lost):
    monkeypatch.setattr(adapter, "_current", fake_framework.MILES)
    monkeypatch.setattr(sys, "argv", [script])
    args = Namespace(eval_interval=2, num_rollout=6, skip_eval_before_train=skips)
    assert is_evaluation_lost(args, events(f"{rollout} ("), rollout) == is_lost


@pytest.fixture
def evaluate(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(evaluation, "loaded_rollout", lambda args: 3)
    for folder in ("numbered/3", "other/1", "best"):
        Path(folder).mkdir(parents=True)
        Path(folder, "model.safetensors").touch()
    for file in ("torn/3/model-00001.safetensors", "interrupted/.partial/model.safetensors", "notes/notes.txt"):
        Path(file).parent.mkdir(parents=True)
        Path(file).touch()

    def evaluate(save_hf=None):
        evaluation.separate_evaluation_outputs(args := Namespace(output_dir="run", save_hf=save_hf))
        return args

    return evaluate


def test_an_evaluation_replaces_no_model(evaluate):
    for new in ("new", "other/{rollout_id}", "torn/{rollout_id}", "interrupted"):
        assert evaluate(new).save_hf == new
    assert evaluate("numbered/{rollout_id}").save_hf is None
    for taken in ("best", "notes"):
        with pytest.raises(ConfigError, match=f"--save-hf {taken} is not empty"):
            evaluate(taken)


def test_a_restarted_evaluation_keeps_its_directory_and_its_export(evaluate, monkeypatch):
    assert evaluate().output_dir.startswith("run/evaluations/")
    for name, value in RestartState(is_restart=True, output_dir="run/evaluations/1").variables().items():
        monkeypatch.setenv(name, value)
    assert (evaluate("best").output_dir, evaluate("best").save_hf) == ("run/evaluations/1", "best")
