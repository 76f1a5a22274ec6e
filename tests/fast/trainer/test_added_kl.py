"""A resume that needs state which its checkpoint lacks gets the right state, or one error."""

import json
import shutil

import job_support
import pytest

from trainer_hooks.trainer.options import parse_args
from trainer_hooks.trainer.setup import prepare, train_spec

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2 * job_support.DEADLINE_S)]
#: The policy moves only in the warm-up, so its KL to the right reference is 0.
SMALL = "--colocate --num-trainer-cells 1 --warmup-steps 20 --rollout-batch-size 4 --lr 0"
KL = "--kl-loss-coef 0.1"


@pytest.fixture(scope="module")
def first(tmp_path_factory):
    """The checkpoints of a run with a warm-up and no KL term."""
    root = tmp_path_factory.mktemp("added_kl")
    job_support.run(root / "first", *f"{SMALL} --num-rollout 1 --save {root}/saved".split())
    return root / "saved"


@pytest.fixture
def saved(first, tmp_path):
    return shutil.copytree(first, tmp_path / "saved")


def spec_of_resume(saved, options):
    job = prepare(parse_args(f"{SMALL} --load {saved} --output-dir {saved.parent}/resumed {options}".split()))
    job.open.close()
    return train_spec(job.args)


def change_state(saved, change):
    (path,) = saved.glob("rollout-*/run.json")
    state = json.loads(path.read_text())
    change(state)
    path.write_text(json.dumps(state))


def test_an_added_kl_term_refers_to_the_policy_after_the_warm_up(saved, tmp_path):
    again = tmp_path / "again"
    rows = job_support.run(tmp_path / "run", *f"{SMALL} {KL} --num-rollout 2 --load {saved} --save {again}".split())
    assert [row["train/kl_loss"] for row in rows if "train/kl_loss" in row] == pytest.approx([0], abs=1e-6)
    (policy,) = saved.glob("warmed-up-*")
    assert spec_of_resume(again, KL).reference_checkpoint == str(again / policy.name)
    shutil.rmtree(again / policy.name)  # These checkpoints have a reference model of their own.
    assert spec_of_resume(again, KL).with_reference


@pytest.mark.parametrize("is_of_24cfd57", [False, True])
@pytest.mark.parametrize("term", [KL, "--use-kl-loss", "--advantage-estimator reinforce_plus_plus --kl-coef 0.1"])
def test_without_that_policy_the_term_is_rejected(saved, term, is_of_24cfd57):
    shutil.rmtree(*saved.glob("warmed-up-*"))
    if is_of_24cfd57:
        change_state(saved, lambda state: state.pop("warmed_up"))
    with pytest.raises(ValueError, match="no reference model for the KL term.*resume without the term"):
        spec_of_resume(saved, term)
    assert not spec_of_resume(saved, "").with_reference


def test_without_a_warm_up_the_reference_is_the_initial_model(saved):
    change_state(saved, lambda state: state.update(warmed_up=None))
    spec = spec_of_resume(saved, KL)
    assert spec.with_reference and spec.reference_checkpoint is None


def test_the_master_weights_for_another_dtype_are_missed_before_the_start(saved):
    with pytest.raises(ValueError, match=r"saved with dtype float32 \(now bfloat16\)"):
        spec_of_resume(saved, "--bf16")
