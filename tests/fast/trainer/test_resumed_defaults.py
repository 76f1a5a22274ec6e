"""A stored run resumes with the defaults that it began with."""

import json
import tarfile
from pathlib import Path

import pytest

from trainer_hooks.trainer.options import parse_args
from trainer_hooks.trainer.setup import prepare, train_spec


def prepared(*argv):
    job = prepare(parse_args(argv))
    job.open.close()
    return job.args


@pytest.mark.parametrize(("given", "kind"), [((), "k1"), (("--kl-loss-type", "low_var_kl"), "low_var_kl")])
def test_a_run_that_began_with_k1_keeps_it_and_is_warned(tmp_path, monkeypatch, caplog, given, kind):
    with tarfile.open(Path(__file__).parents[1] / "compat/stored_runs/31bfec3.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    args = prepared(*json.loads(Path("grpo/argv.json").read_text()), "--load", "grpo/checkpoints", *given)
    assert train_spec(args).loss.kl_loss_type == kind
    assert ("with which this run began" in caplog.text) == (kind == "k1")
