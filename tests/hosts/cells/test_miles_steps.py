"""In our cells, the batches and options that only Miles has give the weights of Miles alone."""

import miles_roles
import pytest
import torch
from cells import train_in_cells
from test_cells import TOLERANCE, check, off
from test_true_on_policy import check_context_parallelism
from worlds import distance

from tests.chaos.testbed import job as jobs
from trainer_hooks.events.log import read_events

pytestmark = pytest.mark.only("miles")

DYNAMIC = "--use-dynamic-batch-size", "--max-tokens-per-gpu", "80"
TRANSFORMER_ENGINE = (
    "--transformer-impl",
    "transformer_engine",
    "--spec",
    "test_true_on_policy",
    "transformer_engine_spec",
)
#: The only columns that Miles' manual asks of --custom-convert-samples-to-train-data-path.
DOCUMENTED = "tokens", "response_lengths", "rewards", "raw_reward", "truncated", "sample_indices", "loss_masks"


def job_with(directory, change):
    """Write a job, and call `change` with the samples of each rollout."""
    for path in jobs.make_job(directory).glob("*.pt"):
        saved = torch.load(path)
        change(saved["samples"])
        torch.save(saved, path)
    return directory


def committed(output, field="samples"):
    return [len(event.get(field, ())) for event in read_events(output / "events.jsonl") if event.kind == "committed"]


def test_cells_take_the_partial_step_that_miles_takes(tmp_path):
    """Each rollout has 14 episodes, of which two have two samples. Miles trains them in steps of 6, 6 and 2."""

    def join_two_pairs(samples):
        for row, sample in enumerate(samples):
            first = samples[row - 1] if row in (1, 9) else sample
            sample |= {"rollout_id": first["index"], "reward": first["reward"]}

    job = job_with(tmp_path / "job", join_two_pairs)
    more = "--global-batch-size", "6", "--allow-partial-train-step", *DYNAMIC
    run = train_in_cells(job, tmp_path, *more, rollouts=2)
    check(run, 2)
    assert committed(tmp_path) == [7, 7, 2] * 2 and off(run, job, more, 2) < TOLERANCE


def test_a_reward_that_is_nan_is_named_and_its_group_gets_no_gradient(tmp_path, caplog):
    job = job_with(tmp_path / "job", lambda samples: samples[5].update(reward=float("nan")))
    run = train_in_cells(job, tmp_path, rollouts=2)
    check(run, 2)
    assert "4 samples of this rollout get no gradient, because sample 1.5 " in caplog.text
    assert off(run, job, (), 2) < TOLERANCE


def test_cells_distill_a_megatron_teacher_on_a_custom_batch_despite_a_death(tmp_path, monkeypatch):
    """The teacher is the policy after a run without one, from which the distilled policy must differ."""
    convert, job = miles_roles.converted, jobs.make_job(tmp_path / "job")

    def documented_columns(config, rollout):
        return {name: column for name, column in convert(config, rollout).items() if name in DOCUMENTED}

    monkeypatch.setattr(miles_roles, "converted", documented_columns)
    saves = "--save", f"{tmp_path}/teacher", "--save-interval", "1"
    (undistilled,) = train_in_cells(job, tmp_path / "first", *saves, cells=1, rollouts=2).weights
    more = (*f"--use-opd --opd-type megatron --opd-teacher-load {tmp_path}/teacher --opd-kl-coef 5".split(),)
    run = train_in_cells(job, tmp_path, *more, rollouts=2, faults=["after_step:SIGKILL:trainer:0@0"], wait=True)
    check(run, 2, dead=1)
    assert off(run, job, more, 2) < TOLERANCE < 1e-4 < distance(undistilled, run.weights[0])


def test_lean_steps_omit_the_reference_and_the_zeros_and_each_cell_dumps_its_samples(tmp_path):
    """These are the options of `run_qwen3_dense.py`. Half of the groups have equal rewards."""

    def equal_rewards(samples):
        for sample in samples[4:12]:
            sample["reward"] = 1.0

    job, details = job_with(tmp_path / "job", equal_rewards), tmp_path / "details"
    stock = (
        *["--global-batch-size", "16", "--use-kl-loss", "--kl-loss-coef", "0", "--kl-loss-type", "low_var_kl"],
        *DYNAMIC,
    )
    ours = "--lean-steps", "--dump-details", str(details)
    run = train_in_cells(job, tmp_path, *stock, *ours, faults=["before_vote:SIGKILL:trainer:1@1"])
    check(run, 2, dead=1)
    assert off(run, job, stock) < TOLERANCE and committed(tmp_path) == committed(tmp_path, "skipped") == [8] * 3
    assert ["train/kl_loss" in row for row in run.metrics[0] if "train/loss" in row] == [True, False, False]
    dumps = [torch.load(path, weights_only=False)["rollout_data"] for path in details.glob("train_data/2_*.pt")]
    assert len(dumps) == 2
    assert sorted(index - 32 for dump in dumps for index in dump["sample_indices"]) == [*range(4), *range(12, 16)]


@pytest.mark.slow
def test_true_on_policy_is_exact_with_context_parallelism_on_padded_batches(dense):
    check_context_parallelism(dense, "--qkv-format bshd --cp-comm-type all_gather", 2, jobs.options)


@pytest.mark.transformer_engine
def test_cells_heal_grouped_experts_of_transformer_engine(experts, tmp_path):
    more = *TRANSFORMER_ENGINE, "--moe-grouped-gemm"
    run = train_in_cells(experts, tmp_path, *more, rollouts=2, faults=["after_step:SIGKILL:trainer:1@0"])
    check(run, 2, dead=1)
    assert off(run, experts, more, 2) < TOLERANCE


@pytest.mark.transformer_engine
def test_a_heal_within_a_step_changes_no_bit_of_fp8_weights(dense, tmp_path, monkeypatch):
    monkeypatch.setenv("TESTBED_BFLOAT16", "1")
    fp8 = [
        "--fp8-format",
        "e4m3",
        "--fp8-recipe",
        "blockwise",
        "--fp8-param-gather",
        "--data-pad-size-multiplier",
        "32",
    ]
    options = dict(rollouts=2, wait=True)
    undisturbed = train_in_cells(dense, tmp_path / "undisturbed", *TRANSFORMER_ENGINE, *fp8, **options)
    faults = ["before_vote:SIGKILL:trainer:1@1"]
    healed = train_in_cells(dense, tmp_path / "healed", *TRANSFORMER_ENGINE, *fp8, **options, faults=faults)
    check(healed, 2, dead=1)
    assert [distance(undisturbed.weights[0], cell) for cell in healed.weights] == [0, 0]
