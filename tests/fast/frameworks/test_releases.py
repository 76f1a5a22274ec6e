"""The launcher reads what the installed framework has, and refuses a feature only for a part that is really missing."""

import json
import logging
import textwrap
from argparse import Namespace

import pytest

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.launcher.step_gate import gate_omissions
from trainer_hooks.frameworks.releases import training_step
from trainer_hooks.frameworks.releases.installed import Installed
from trainer_hooks.frameworks.releases.needs import NEEDS, Feature, Layout
from trainer_hooks.frameworks.releases.source import Part, Source
from trainer_hooks.frameworks.releases.training_step import digest


def tree(directory, **modules):
    for module, text in modules.items():
        file = directory.joinpath("slime", *module.split("__")).with_suffix(".py")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(textwrap.dedent(text))
    return Source(directory / "slime")


BASE = "class Base:\n    def train(self, rollout_id): ..."


@pytest.mark.parametrize(
    "modules",
    [
        dict(a__b="class Actor:\n    def train(self, data, *, rollout_id): ..."),
        dict(
            a__b="try:\n    import x\nexcept ImportError:\n    class Actor:\n        async def train(self, rollout_id): ..."
        ),
        dict(a__b="from .c import Base as Actor", a__c=BASE),
        dict(a__b="from ..c import Base\nclass Actor(Base): ...", c=BASE),
        dict(a__b="from slime import c\nclass Actor(c.Base): ...", c=BASE),
        dict(a__b="from other_package import Base\nclass Actor(Base): ..."),
        dict(a__b="class Actor(make_base()): ..."),
        dict(a__b="from .c import *"),
        dict(a__b="def __getattr__(name): ..."),
        dict(a__b="Actor = make_actor()"),
        dict(a__b="class Actor:\n    train = wrap(other)"),
    ],
)
def test_a_part_is_found_however_a_fork_provides_it(modules, tmp_path):
    assert tree(tmp_path, **modules).lacks(Part("a.b", ("Actor.fit", "Actor.train"), ("rollout_id",))) == ""


@pytest.mark.parametrize(
    ("modules", "named"),
    [
        (dict(c=BASE), "Actor.train in slime.a.b"),
        (dict(a__b="class Actor(abc.ABC):\n    def fit(self):\n        train = 1"), "Actor.train in slime.a.b"),
        (dict(a__b="from .c import Actor", a__c="from .b import Actor"), "Actor.train in slime.a.b"),
        (
            dict(a__b="from ..c import Base\nclass Actor(Base):\n    def train(self, step): ...", c=BASE),
            "the parameter rollout_id of Actor.train in slime.a.b",
        ),
    ],
)
def test_a_missing_part_is_named(modules, named, tmp_path):
    assert tree(tmp_path, **modules).lacks(Part("a.b", ("Actor.train",), ("rollout_id",))) == named


def test_a_flag_is_looked_up_past_a_dead_link(tmp_path):
    source = tree(tmp_path, a__b="add('--given')")
    (source.package / ".#loss.py").symlink_to("nowhere")
    assert [source.lacks(Part("", (flag,))) for flag in ("--given", "--other")] == ["", "the option --other"]


def test_every_layout_says_what_each_feature_needs():
    assert {layout: set(needs) for layout, needs in NEEDS.items()} == dict.fromkeys(Layout, set(Feature))


LOSS = '''
def loss(batch, scale=1.0):
    """Return the loss."""
    return batch["log_probs"].sum() * scale, f"{scale:>{3}} of {'it'}"
'''
#: The modules of a tree that has what --lean-steps needs, and nothing else.
LEAN = dict(
    utils__arguments="'--custom-megatron-init-path'",
    backends__megatron_utils__model="def train_one_step(): ...",
    backends__megatron_utils__actor="""
        from .data import *
        class MegatronTrainRayActor: ...
    """,
    loss=LOSS,
)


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


def installed(source, layout=Layout.SLIME):
    return Installed("slime 0.3.0", "slime v0.3.1", layout, source)


def test_a_refusal_names_the_part_what_works_and_a_release(known):
    installed(known).require(Feature.LEAN_STEPS)
    with pytest.raises(ConfigError) as refusal:
        installed(known).require(Feature.CELLS, Feature.LEAN_STEPS)
    (line,) = refusal.value.problems
    assert line.startswith(
        "--num-trainer-cells cannot run this: this slime 0.3.0 lacks RayTrainGroup.create in slime.ray"
    )
    assert "these options need: --lean-steps. Every option is tested with slime v0.3.1" in line


def options(**given):
    unset = dict(lean_steps=False, skip_zero_advantages=False, trust_training_step=False, num_trainer_cells=1)
    return Namespace(**unset | given)


def test_a_known_step_omits_work_without_a_word(known, caplog):
    args = options(lean_steps=True, skip_zero_advantages=True)
    assert gate_omissions(installed(known), args) and args.lean_steps and args.skip_zero_advantages and not caplog.text


@pytest.mark.parametrize("name", ["lean_steps", "skip_zero_advantages"])
@pytest.mark.parametrize("is_trusted", [False, True])
def test_an_unknown_step_omits_work_only_if_the_user_vouches(known, tmp_path, caplog, name, is_trusted):
    fork = installed(tree(tmp_path, **LEAN | {"loss": "changed = 1"}))
    args = options(trust_training_step=is_trusted, **{name: True})
    assert gate_omissions(fork, args) == getattr(args, name) == is_trusted
    ((_, level, message),) = caplog.record_tuples
    assert level == logging.WARNING and "has not read: slime/loss.py" in message and "--trust-training-step" in message
    assert "advantage is zero add nothing" in message and ("--kl-loss-coef" in message) == (name == "lean_steps")
    assert "--lean-steps" not in fork.alternatives()


def test_a_run_without_those_options_gets_neither_a_warning_nor_their_hint(known, tmp_path, caplog):
    assert (
        not gate_omissions(installed(tree(tmp_path, **LEAN | {"loss": "changed = 1"})), options()) and not caplog.text
    )


def test_no_promise_helps_where_the_hooks_cannot_reach_the_trainer(known, caplog):
    args = options(lean_steps=True, trust_training_step=True)
    assert not gate_omissions(installed(known, Layout.MILES_0_2), args) and not args.lean_steps
    assert "--lean-steps omits nothing, because Miles 0.2.0" in caplog.text
