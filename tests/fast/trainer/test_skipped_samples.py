"""With --skip-zero-advantages, the built-in trainer takes the same steps."""

import random
import re
from types import SimpleNamespace

import pytest
import torch
from job_support import DEADLINE_S, metrics_of, run_to_end
from training_support import TOLERANCE, _trainer

from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events
from trainer_hooks.report.run_report import describe_lean_steps
from trainer_hooks.samples.zero_advantages import SHARE, SKIP
from trainer_hooks.trainer.data import Sample
from trainer_hooks.trainer.options import parse_args, validate
from trainer_hooks.trainer.report import Report
from trainer_hooks.trainer.rollout import convert_samples_to_train_data, freeze, optimizer_steps, zero_advantages
from trainer_hooks.trainer.setup import train_spec
from trainer_hooks.trainer.step.driver import SKIPPED, metrics_of_trained, split_batch

#: Two groups make a step, and the second step has no signal. The mean of three times 0.1 is not 0.1.
REWARDS = [[0.1] * 3, [0, 1, 1], [1] * 3, [0] * 3, [0, 0.5, 1], [0] * 3]


def take_steps(rank, world, checkpoint, text, skips, groups=range(6)):
    """Take the trainer's own path from samples to weights, with one rank that computes the shares of three cells."""
    args = parse_args(
        f"--rollout-max-context-len 32 --global-batch-size 6 --lr-decay-iters 9 --balance-data {text}".split()
    )
    trainer = _trainer(checkpoint, loss=train_spec(args).loss, with_reference=args.use_kl_loss)
    rng, samples, computed, steps = random.Random(0), [], [], []
    for index, reward in enumerate(sum(REWARDS, [])):
        length = rng.randint(1, 9)
        fields = dict(tokens=rng.choices(range(100), k=length + 3), rollout_log_probs=[-4.8] * length)
        samples.append(Sample(index=index, group_index=index // 3, reward=reward, response_length=length, **fields))
    data = convert_samples_to_train_data(args, [sample for sample in samples if sample.group_index in groups])
    if skips:
        data[SKIPPED] = zero_advantages(args, data)

    def logprobs(batch, reference):
        computed.append(len(batch["tokens"]))
        return trainer.logprobs(batch, reference=reference)

    data, _ = freeze(args, {"actor": SimpleNamespace(spec=trainer.spec, logprobs=logprobs)}, data)
    for step in optimizer_steps(args, data):
        parts, gradients = [], []
        for share in split_batch(args, step, 3):
            computed.append(len(share.data["tokens"]))
            parts.append(trainer.forward_backward(share.data))
            gradients.append([gradient.clone() for gradient in trainer.gradients()])
        for gradient, *of_cells in zip(trainer.gradients(), *gradients, strict=True):
            gradient.copy_(sum(of_cells))
        assert all(part.keys() == parts[0].keys() for part in parts), "the cells all-reduce them by position"
        sums = {name: sum(part[name] for part in parts) for name in parts[0]}
        steps.append(metrics_of_trained(step, sums | trainer.step()))
    return (
        torch.cat([weight.detach().flatten() for weight in trainer.model.parameters()]).tolist(),
        steps,
        sum(computed),
    )


@pytest.mark.parametrize(
    ("text", "passes"), [("--use-tis", 5 + 2), ("--calculate-per-token-loss --use-kl-loss", 5 + 2 + 5)]
)
def test_the_weights_are_the_same_with_fewer_passes(one_rank, checkpoints, text, passes):
    def run(*more):
        return one_rank.run(take_steps, str(checkpoints["qwen3"]), *more)[0]

    (expected, of_all, _), (found, steps, computed) = run(text, False), run(text, True)
    assert max(abs(a - b) for a, b in zip(found, expected, strict=True)) < TOLERANCE
    assert computed == passes, "five samples are trained, of which two need old logprobs"
    for step, right in zip(steps, of_all, strict=True):
        for name in ("loss", "grad_norm", "lr"):
            assert step[name] == pytest.approx(right[name], abs=TOLERANCE)
    assert steps[1].keys() == {"loss", "pg_loss", "grad_norm", "lr"}
    (of_trained,) = run(f"{text} --global-batch-size 3", False, [1])[1]
    for name in ("entropy_loss", "train_rollout_logprob_abs_diff"):
        assert steps[0][name] == pytest.approx(of_trained[name], rel=1e-5)


def test_the_means_of_a_rollout_that_omits_samples_get_their_own_names(tmp_path, capsys, monkeypatch):
    mismatch = "train_rollout_logprob_abs_diff"
    report = Report(str(tmp_path), 2)
    for rollout, omits_samples in enumerate((False, True)):
        report.begin(rollout, live_cells=(1, 1))
        report.add_steps([{"loss": 1.0, mismatch: 0.125 * (rollout + 1)}], omits_samples=omits_samples)
        report.end(tokens=0, version=rollout)
    logged = [{name for name in row if name.startswith("train/")} for row in report.rows]
    assert logged == [{"train/loss", f"train/{mismatch}"}, {"train/loss", f"train/{mismatch}_of_trained"}]
    monkeypatch.setenv("COLUMNS", "120")
    report.summary()
    assert re.search(r"abs_diff_of_trained.*0\.125.*0\.25", capsys.readouterr().out)
    assert describe_lean_steps(report.rows) == "1 of 2 rollouts omitted samples"


@pytest.mark.parametrize(
    "option",
    [
        "--advantage-estimator ppo",
        "--advantage-estimator reinforce_plus_plus",
        "--normalize-advantages",
        "--kl-loss-coef 0.1",
        "--entropy-coef 0.1",
        "--kl-coef 0.1",
    ],
)
def test_what_gives_them_a_gradient_is_rejected(option):
    safe = [SKIP, "--use-kl-loss", "--advantage-estimator", "reinforce_plus_plus_baseline"]
    validate(parse_args(safe))
    with pytest.raises(ValueError, match=f"^{SKIP} cannot run this: {option}: [^\n]*$"):
        validate(parse_args([*safe, *option.split()]))


@pytest.mark.slow
@pytest.mark.timeout(2 * DEADLINE_S)
def test_a_whole_run_with_a_killed_cell_has_the_same_gradients(tmp_path):
    common = ["--num-rollout", "2", "--warmup-steps", "60", "--colocate", "--deterministic", "--use-fault-tolerance"]
    kill = ["--enable-fault-injection", "--inject-fault", "before_vote:SIGKILL:trainer:0@1"]
    for name, more in (("all", []), ("rest", [SKIP, *kill])):
        text, status = run_to_end(tmp_path / name, *common, *more)
        assert status == 0, text
    expected, found = ([row for row in metrics_of(tmp_path / name) if SHARE in row] for name in ("all", "rest"))
    for name in (SHARE, "rollout/reward", "train/loss", "train/grad_norm"):
        assert [row[name] for row in found] == pytest.approx([row[name] for row in expected], rel=1e-3, abs=1e-5)
    report = audit(read_events(tmp_path / "rest/events.jsonl"))
    assert report.problems == [] and report.counts["cell_dead"] >= 1
    assert 0 < report.counts["samples skipped"] < report.counts["samples committed"] == 512
