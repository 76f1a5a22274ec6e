"""Each regularizer serves its purpose with default options, and the mismatch metrics can fail."""

import itertools
import math
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from trainer_hooks.trainer.advice import warn_about_options
from trainer_hooks.trainer.data import Sample
from trainer_hooks.trainer.options import parse_args
from trainer_hooks.trainer.report import Report
from trainer_hooks.trainer.rollout import as_step, convert_samples_to_train_data, freeze, optimizer_steps
from trainer_hooks.trainer.setup import train_spec
from trainer_hooks.trainer.step import objectives
from trainer_hooks.trainer.step.advantages import freeze_columns
from trainer_hooks.trainer.step.losses import policy_loss


def options(text):
    return parse_args(f"--rollout-max-context-len 8 --num-steps-per-rollout 1 {text}".split())


def bandit(text, steps=40, samples=32):
    """Train a softmax over eight tokens, of which one is rewarded. Return its exact KL to the start and its entropy."""
    args = options(text)
    config, draws = train_spec(args).loss, torch.Generator().manual_seed(0)
    logits = torch.zeros(8, requires_grad=True)
    reference, optimizer = logits.detach().log_softmax(0), torch.optim.SGD([logits], lr=0.5)
    for _ in range(steps):
        scores = logits.log_softmax(0)
        entropy = -(scores.exp() * scores).sum()
        tokens = torch.multinomial(scores.exp(), samples, replacement=True, generator=draws)
        new, old, rewards = scores[tokens], scores[tokens].detach(), (tokens == 0).float()
        data = dict(rewards=rewards - rewards.mean(), loss_masks=[[1]] * samples)
        data |= dict(log_probs=old[:, None], ref_log_probs=reference[tokens, None])
        advantages = torch.tensor([row[0] for row in freeze_columns(args, data)[0]["advantages"]])
        weights = torch.full([samples], 1 / samples)
        more = dict(ref_logprobs=reference[tokens], entropy=entropy.expand(samples))
        optimizer.zero_grad()
        policy_loss(new, old, advantages, weights, config, **more)[0].backward()
        optimizer.step()
    return {"kl": (scores.exp() * (scores - reference)).sum().item(), "entropy": entropy.item()}


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("option", "metric", "sign"),
    [
        ("--kl-loss-coef", "kl", -1),
        ("--advantage-estimator reinforce_plus_plus --kl-coef", "kl", -1),
        ("--advantage-estimator reinforce_plus_plus_baseline --kl-coef", "kl", -1),
        ("--entropy-coef", "entropy", 1),
    ],
)
def test_a_larger_coefficient_moves_its_metric(option, metric, sign):
    found = [sign * bandit(f"{option} {coefficient}")[metric] for coefficient in (0, 0.2, 1)]
    assert all(larger > smaller + 0.1 for smaller, larger in itertools.pairwise(found)), found


def test_k1_in_the_loss_does_not_hold_the_policy_and_warns(caplog):
    assert bandit("--kl-loss-coef 1 --kl-loss-type k1")["kl"] > 4 * bandit("--kl-loss-coef 1")["kl"]
    for text in ("--kl-loss-coef 1", "--advantage-estimator ppo --kl-coef 1 --kl-loss-type k1"):
        warn_about_options(options(text))
    assert not caplog.text
    warn_about_options(options("--kl-loss-coef 1 --kl-loss-type k1"))
    assert "Pass --kl-loss-type low_var_kl" in caplog.text


@pytest.mark.parametrize("correction", ["", "--use-tis", "--use-rollout-logprobs"])
@pytest.mark.parametrize("estimator", ["grpo --kl-loss-coef 0.1", "reinforce_plus_plus --kl-coef 0.1"])
@pytest.mark.parametrize("steps", [1, 2])
@pytest.mark.parametrize("planted", [0.0, 0.25])
def test_a_planted_mismatch_shows_under_every_loss_option(correction, estimator, steps, planted):
    """The columns take the trainer's own path from the rollout to the loss."""
    args = options(f"--advantage-estimator {estimator} {correction} --num-steps-per-rollout {steps}")
    spec, true = train_spec(args), torch.tensor([-1.0, -2.0])
    actor = SimpleNamespace(spec=spec, logprobs=lambda batch, reference: [true] * len(batch["tokens"]))
    fields = dict(tokens=[3, 4, 5], response_length=2, rollout_log_probs=(true - planted).tolist())
    data = convert_samples_to_train_data(args, [Sample(index=i, reward=float(i % 2), **fields) for i in range(4)])
    for step in optimizer_steps(args, freeze(args, {"actor": actor}, data)[0]):
        names = step.keys() & {"log_probs", "ref_log_probs", "rollout_log_probs", "advantages", "weights"}
        columns = {name: torch.cat([torch.as_tensor(row) for row in step[name]]) for name in names}
        batch = SimpleNamespace(spec=spec, columns=columns, column=columns.get)
        logprobs = true.repeat(len(step["tokens"]))
        with mock.patch.object(objectives, "response_logprobs", return_value=(logprobs, -logprobs)):
            metrics = objectives.policy_objective(batch, None)[1]
        assert metrics["train_rollout_logprob_abs_diff"].item() == pytest.approx(planted)
        assert metrics["train_rollout_kl"].item() == pytest.approx(math.expm1(planted) - planted, abs=1e-6)


@pytest.mark.parametrize(("moves", "mismatch"), [(True, 0.0), (False, 0.5)])
def test_the_policys_own_movement_is_no_mismatch(tmp_path, moves, mismatch):
    report = Report(str(tmp_path), 1)
    report.begin(0, live_cells=(1, 1))
    report.add_steps([{"train_rollout_kl": x, "loss": x} for x in (0.0, 1.0)], mismatch_moves=moves)
    report.end(tokens=0, version=1)
    assert (report.rows[0]["train/train_rollout_kl"], report.rows[0]["train/loss"]) == (mismatch, 0.5)


def weight_norms(rank, world, checkpoint, decays):
    from megatron_ranks import use_layout

    from trainer_hooks.trainer.step.training_rank import TrainerRank

    use_layout()
    norms = []
    for decay in decays:
        trainer = TrainerRank(train_spec(options(f"--hf-checkpoint {checkpoint} --lr 0.01 --weight-decay {decay}")))
        batch = as_step({"tokens": [[3, 4, 5]], "response_lengths": [2], "loss_masks": [[1, 1]]}, per_token=True)
        trainer.forward_backward(batch, objective="supervised")
        trainer.step()
        norms.append(math.hypot(*(weight.norm().item() for weight in trainer.model.parameters())))
    return norms


def test_a_larger_weight_decay_gives_smaller_weights(one_rank, checkpoints):
    ((none, some, more),) = one_rank.run(weight_norms, str(checkpoints["qwen3"]), (0, 0.1, 1))
    assert none > some > more
