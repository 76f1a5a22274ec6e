"""The launcher imports what the installed framework has, and refuses a feature only for a part that is really missing."""

import importlib
import json
import logging
import sys
import textwrap
from argparse import Namespace
from types import SimpleNamespace
from unittest import mock

import pytest
from fake_framework import SLIME, faked, table

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.launcher.launch import install
from trainer_hooks.frameworks.launcher.step_gate import gate_omissions
from trainer_hooks.frameworks.releases import training_step
from trainer_hooks.frameworks.releases.installed import Installed
from trainer_hooks.frameworks.releases.training_step import digest
from trainer_hooks.frameworks.seam.adapter import frameworks, installed_adapter
from trainer_hooks.frameworks.seam.targets import Feature, Target


def tree(directory, **modules):
    for module, text in modules.items():
        file = directory.joinpath("slime", *module.split("__")).with_suffix(".py")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(textwrap.dedent(text))
    return directory / "slime"


@pytest.fixture
def importable(tmp_path, monkeypatch):
    """Return a function that writes the modules of a package `slime`, which this test may import."""
    monkeypatch.syspath_prepend(tmp_path)
    yield lambda **modules: (tree(tmp_path, **modules), importlib.invalidate_caches())
    for name in [name for name in sys.modules if name.partition(".")[0] == "slime"]:
        del sys.modules[name]


BASE = "class Base:\n    def train(self, data, rollout_id): ..."
ROW = Target("slime.a.b", "Actor.train|fit(data, rollout_id)")


@pytest.mark.parametrize(
    "modules",
    [
        dict(a__b="class Actor:\n    def train(self, data, more, *, rollout_id): ..."),
        dict(a__b="class Actor:\n    async def fit(self, data, rollout_id): ..."),
        dict(a__b="from .c import Base as Actor", a__c=BASE),
        dict(a__b="from ..c import *\nclass Actor(Base): ...", c=BASE),
        dict(a__b="from ..c import Base\nclass Actor:\n    __ray_actor_class__ = Base", c=BASE),
    ],
)
def test_a_function_is_found_however_a_fork_provides_it(modules, importable):
    importable(**modules)
    assert ROW.lack() == "" and callable(ROW.get())


@pytest.mark.parametrize(
    ("modules", "named"),
    [
        (dict(c=BASE), "Actor.train in slime.a.b"),
        (dict(a__b="class Trainer: ..."), "Actor.train in slime.a.b"),
        (dict(a__b="class Actor: ..."), "Actor.train in slime.a.b"),
        (dict(a__b="import absent_library"), "Actor.train in slime.a.b (No module named 'absent_library')"),
        (
            dict(a__b="class Actor:\n    def train(self, data, step): ..."),
            "the parameter rollout_id of Actor.train in slime.a.b",
        ),
        (
            dict(a__b="class Actor:\n    def train(self, rollout_id, data): ..."),
            "the parameters data, rollout_id of Actor.train in slime.a.b in that order",
        ),
    ],
)
def test_a_missing_part_is_named(modules, named, importable):
    importable(**modules)
    assert ROW.lack() == named


def test_miles_from_before_its_worker_manager_gets_one_message(tmp_path, monkeypatch):
    """Miles v0.1.0 has these two functions, and no module for its options' classes."""
    (folder := tmp_path / "miles/utils").mkdir(parents=True)
    (folder / "arguments.py").write_text("def parse_args(add=None): ...\ndef miles_validate_args(args): ...")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "argv", ["train.py"])
    with mock.patch.dict(sys.modules), pytest.raises(ConfigError) as refusal:
        install(installed_adapter("miles"))
        sys.modules["miles.utils.arguments"].parse_args()
    (problem,) = refusal.value.problems
    assert "differs from Miles v0.2.1" in problem and "so use Miles v0.2.1" in problem


def test_a_slime_from_before_its_own_recovery_is_refused_whatever_the_options(importable, monkeypatch):
    """Such a release has wrong results that no adapter corrects."""
    importable(utils__arguments="def parse_args(add=None): ...\ndef slime_validate_args(args): ...", ray__rollout="")
    monkeypatch.setattr(sys, "argv", ["train.py"])
    install(installed_adapter("slime"))
    with pytest.raises(ConfigError, match="differs from slime v0.4.0: .*training_recovery.* so use slime v0.4.0"):
        sys.modules["slime.utils.arguments"].parse_args()


@pytest.mark.parametrize("framework", frameworks())
def test_an_adapter_needs_rows_for_each_option_that_it_does_not_refuse(framework):
    chosen = installed_adapter(framework)
    covered = {feature for row in chosen.targets.rows() for feature in row.features}
    assert {feature for feature in Feature if feature.startswith("--")} <= {
        *covered,
        *chosen.refusals,
        *([Feature.LOW_MEMORY] if chosen.has_fused_logprobs else []),
    }
    assert all(
        row.module.startswith((chosen.package + ".", type(chosen).__module__.removesuffix("adapter")))
        for row in chosen.targets.rows()
    )


LOSS = '''
def loss(batch, scale=1.0):
    """Return the loss."""
    return batch["log_probs"].sum() * scale, f"{scale:>{3}} of {'it'}"
'''
LEAN = dict(loss=LOSS)


@pytest.fixture
def known(tmp_path, monkeypatch):
    """Provide a tree whose training step is known, and consists of one file."""
    source = tree(tmp_path / "known", **LEAN)
    monkeypatch.setattr(training_step, "KNOWN_STEPS", tmp_path / "steps.json")
    steps = {"older": {"loss.py": "0", "gone.py": "0"}, "tested": {"loss.py": digest(source, "loss.py")}}
    training_step.KNOWN_STEPS.write_text(json.dumps({"slime": steps}))
    return source


def test_the_digest_is_the_same_in_every_python(known):
    assert digest(known, "loss.py") == "56715f393a9d"


@pytest.mark.parametrize(
    ("old", "new", "is_same"),
    [
        ("Return the loss.", "Compute it.", True),
        ("    return", "    # A comment.\n\n    return", True),
        ('batch["log_probs"].sum()', "(batch[\n'log_probs'\n].sum())", True),
        ("1.0", "1", False),
        ("log_probs", "ref_log_probs", False),
        ("* scale", "/ scale", False),
        (" of ", " in ", False),
        ("def loss", "@cached\ndef loss", False),
    ],
)
def test_only_a_change_of_the_code_makes_the_step_unknown(known, tmp_path, old, new, is_same):
    assert training_step.differing_files(tree(tmp_path, loss=LOSS.replace(old, new))) == ["slime/loss.py"] * (
        not is_same
    )


@pytest.fixture
def installed(monkeypatch):
    """Return a function that describes a tree which has what --lean-steps needs, and nothing else."""

    def installed(source, **refusals):
        monkeypatch.setitem(sys.modules, "slime", SimpleNamespace(__path__=[str(source)]))
        lacking = Target("slime.ray", "RayTrainGroup.create", *set(Feature) - {Feature.LEAN_STEPS})
        refused = {Feature[name]: reason for name, reason in refusals.items()}
        return Installed(faked(SLIME, targets=table(lacking=lacking), refusals=refused))

    return installed


def test_a_refusal_names_the_part_what_works_and_a_release(installed, known):
    installed(known).require(Feature.LEAN_STEPS)
    with pytest.raises(ConfigError) as refusal:
        installed(known).require(Feature.CELLS, Feature.LEAN_STEPS)
    (line,) = refusal.value.problems
    assert line.startswith("--num-trainer-cells cannot run this: this slime lacks RayTrainGroup.create in slime.ray")
    assert "these options need: --lean-steps. The nearest tested release is slime v0.4.0" in line


def options(**given):
    unset = dict(lean_steps=False, skip_zero_advantages=False, trust_training_step=False, num_trainer_cells=1)
    return Namespace(**unset | given)


def test_a_known_step_omits_work_without_a_word(installed, known, caplog):
    args = options(lean_steps=True, skip_zero_advantages=True)
    assert gate_omissions(installed(known), args) and args.lean_steps and args.skip_zero_advantages and not caplog.text


@pytest.mark.parametrize("name", ["lean_steps", "skip_zero_advantages"])
@pytest.mark.parametrize("is_trusted", [False, True])
def test_an_unknown_step_omits_work_only_if_the_user_vouches(installed, known, tmp_path, caplog, name, is_trusted):
    fork = installed(tree(tmp_path, **LEAN | {"loss": "changed = 1"}))
    args = options(trust_training_step=is_trusted, **{name: True})
    assert gate_omissions(fork, args) == getattr(args, name) == is_trusted
    ((_, level, message),) = caplog.record_tuples
    assert level == logging.WARNING and "has not read: slime/loss.py" in message and "--trust-training-step" in message
    assert "advantage is zero add nothing" in message and ("--kl-loss-coef" in message) == (name == "lean_steps")
    assert "--lean-steps" not in fork.alternatives()


def test_a_run_without_those_options_gets_neither_a_warning_nor_their_hint(installed, known, tmp_path, caplog):
    assert (
        not gate_omissions(installed(tree(tmp_path, **LEAN | {"loss": "changed = 1"})), options()) and not caplog.text
    )


def test_no_promise_helps_where_the_hooks_cannot_reach_the_trainer(installed, known, caplog):
    args = options(lean_steps=True, trust_training_step=True)
    assert not gate_omissions(installed(known, LEAN_STEPS="it has no hook"), args) and not args.lean_steps
    assert "--lean-steps omits nothing, because it has no hook" in caplog.text
