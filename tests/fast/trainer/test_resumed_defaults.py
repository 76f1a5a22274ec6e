"""A stored run resumes with the defaults that it began with."""

import json
import tarfile
from pathlib import Path

import pytest

from trainer_hooks.trainer.checkpoint_files import KEPT_OPTIONS, shards
from trainer_hooks.trainer.options import parse_args
from trainer_hooks.trainer.setup import prepare, train_spec


def prepared(*argv):
    job = prepare(parse_args(argv))
    job.open.close()
    return job.args


@pytest.mark.parametrize(("given", "kind"), [((), "k1"), (("--kl-loss-type", "low_var_kl"), "low_var_kl")])
def test_a_run_that_began_with_k1_keeps_it_and_is_warned(tmp_path, monkeypatch, caplog, given, kind):
    with tarfile.open(Path(__file__).parents[1] / "migrations/stored_runs/31bfec3.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    args = prepared(*json.loads(Path("grpo/argv.json").read_text()), "--load", "grpo/checkpoints", *given)
    assert train_spec(args).loss.kl_loss_type == kind
    assert ("with which this run began" in caplog.text) == (kind == "k1")


@pytest.mark.e2e
@pytest.mark.parametrize("recorded", [False, True])
def test_the_built_in_task_keeps_its_recipe(tmp_path, recorded):
    job = prepare(parse_args(["--output-dir", str(tmp_path / "first")]))
    job.open.close()
    state = dict(run="r", shards=shards(job.args), rollout_id=0, version=1, steps={}, files={})
    state["data"] = job.prompts.state_dict()
    if recorded:
        state |= json.loads(json.dumps({name: getattr(job.args, name) for name in KEPT_OPTIONS}))
        state["task_defaults"]["grpo"]["lr"] = 0.5
    (tmp_path / "rollout-0000000").mkdir()
    (tmp_path / "rollout-0000000/run.json").write_text(json.dumps(state))
    args = prepared("--output-dir", str(tmp_path / "second"), "--load", str(tmp_path), "--eps-clip-high", "0.3")
    expected = (0.5, job.args.num_rollout, job.args.lr_decay_style) if recorded else (1e-3, 70, "constant")
    assert (args.lr, args.num_rollout, args.lr_decay_style) == expected and args.eps_clip_high == 0.3
