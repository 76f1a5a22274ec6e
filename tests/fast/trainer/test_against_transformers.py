"""A PPO run of the built-in trainer equals its replay with transformers, torch's Adam and textbook formulas."""

from unittest import mock

import pytest
import torch

OPTIONS = """--advantage-estimator ppo --num-rollout 4 --lambd 0.9 --gamma 0.97 --lr-decay-style constant
    --lr-warmup-iters 0 --warmup-steps 80 --rollout-batch-size 128 --num-steps-per-rollout 4 --lr 8e-5 --critic-lr 1e-3"""
PROMPT = 4


def padded(rows):
    return torch.nn.utils.rnn.pad_sequence([torch.tensor(row) for row in rows], batch_first=True)


class Twin:
    """Starts from the run's weights, trains on its samples, and records how far the two differ before each rollout."""

    def __init__(self):
        self.gaps, self.rewards = [], []

    def start(self, args, groups):
        from transformers import AutoModelForCausalLM

        groups["actor"].save_hf(path := f"{args.output_dir}/start")
        self.actor, self.critic = (AutoModelForCausalLM.from_pretrained(path) for _ in range(2))
        self.head = torch.nn.Parameter(groups["critic"].trainer.model.output_layer.weight.detach().clone())
        self.weights = [list(self.actor.parameters()), [*self.critic.model.parameters(), self.head]]
        rates = args.lr, args.critic_lr
        self.adams = [torch.optim.Adam(own, lr, betas=(0.9, 0.95)) for own, lr in zip(self.weights, rates, strict=True)]

    def forward(self, args, ids, mask):
        values = self.critic.model(ids[:, :-1]).last_hidden_state[:, PROMPT - 1 :] @ self.head[0]
        scores = (self.actor(ids[:, :-1]).logits[:, PROMPT - 1 :] / args.rollout_temperature).log_softmax(-1)
        return values * mask, scores.gather(2, ids[:, PROMPT:, None])[..., 0] * mask

    def freeze(self, args, groups, data):
        from trainer_hooks.trainer.rollout import freeze

        if not self.gaps:
            self.start(args, groups)
        data, metrics = freeze(args, groups, data)
        ids, mask = padded(data["tokens"]).long(), padded(data["loss_masks"])
        with torch.no_grad():
            old_values, old = self.forward(args, ids, mask)
        errors = args.gamma * torch.nn.functional.pad(old_values[:, 1:], (0, 1)) - old_values
        errors[torch.arange(len(ids)), mask.sum(1).long() - 1] += torch.tensor(data["raw_reward"])
        places = torch.arange(mask.shape[1])
        advantages = errors @ ((args.gamma * args.lambd) ** (places[:, None] - places)).tril()
        returns = advantages + old_values
        own = {"values": old_values, "advantages": advantages, "rollout_log_probs": old}
        self.gaps.append({name: float((x - padded(data[name])).abs().max()) for name, x in own.items()})
        self.rewards += data["raw_reward"]
        for rows in torch.arange(len(ids)).chunk(args.num_steps_per_rollout):
            values, logprobs = self.forward(args, ids[rows], m := mask[rows])
            ratio = (logprobs - old[rows]).exp()
            policy = -torch.min(ratio * advantages[rows], ratio.clamp(0.8, 1.28) * advantages[rows])
            clipped = old_values[rows] + (values - old_values[rows]).clamp(-0.2, 0.2)
            value = 0.5 * torch.max((values - returns[rows]) ** 2, (clipped - returns[rows]) ** 2)
            losses = ((policy * m).sum(1) / m.sum(1)).mean(), (value * m).sum() / m.sum()
            for loss, weights, adam in zip(losses, self.weights, self.adams, strict=True):
                adam.zero_grad()
                loss.backward()
                torch.nn.utils.clip_grad_norm_(weights, 1.0)
                adam.step()
        return data, metrics


def replay(rank, world, directory):
    from megatron_ranks import use_layout

    from benchmarks.trainer import local_job

    use_layout()
    twin = Twin()
    with mock.patch("trainer_hooks.trainer.loop.freeze", twin.freeze), torch.enable_grad():
        local_job.run([*OPTIONS.split(), "--output-dir", directory])
    return twin.gaps, twin.rewards


@pytest.mark.e2e
def test_twelve_updates_of_actor_and_critic_agree(one_rank, tmp_path):
    ((gaps, rewards),) = one_rank.run(replay, str(tmp_path))
    assert len(gaps) == 4 and set(rewards) == {0, 1}
    for gap in gaps:
        assert max(gap["values"], gap["advantages"]) < 2e-5 and gap["rollout_log_probs"] < 1e-4, gaps
