"""Warnings about runs that are valid, but unlikely to learn what was intended, or slower than they could be."""

from __future__ import annotations

import argparse
import logging
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from trainer_hooks.samples.zero_advantages import (
    PATIENCE,
    SKIP,
    Saving,
    SavingAdvice,
    SignalStreak,
    StepTimes,
    cause_of_equal_rewards,
)
from trainer_hooks.trainer.data import PromptData, Sample, prompt_ids, response_text
from trainer_hooks.trainer.options import skip_problems
from trainer_hooks.trainer.rewards import by_type

logger = logging.getLogger(__name__)

_GRADED_LABELS = 16


def warn_about_options(args: argparse.Namespace) -> None:
    """Warn about options that have no effect, or that keep the policy from learning. The defaults must be filled in."""
    estimator, is_single_step = args.advantage_estimator, args.num_steps_per_rollout == 1
    for names, is_ignored, when in (
        ("gamma", estimator not in ("ppo", "reinforce_plus_plus"), f"with {estimator}"),
        ("disable-grpo-std-normalization", estimator != "grpo", f"with {estimator}"),
        ("min-lr lr-decay-iters", args.lr_decay_style == "constant", "with --lr-decay-style constant"),
        ("kl-loss-type", not (args.kl_coef or args.kl_loss_coef or args.use_kl_loss), "without a KL term"),
        ("micro-batch-size", args.use_dynamic_batch_size, "with --use-dynamic-batch-size"),
        ("global-batch-size", args.use_dynamic_global_batch_size, "with --use-dynamic-global-batch-size"),
        (
            "eps-clip eps-clip-high eps-clip-c",
            is_single_step and not args.use_rollout_logprobs,
            "with one step per rollout",
        ),
        ("value-clip", is_single_step, "with one step per rollout"),
    ):
        for name in names.split():
            if is_ignored and name.replace("-", "_") in args.given:
                logger.warning("--%s has no effect %s.", name, when)
    if unknown := [token for token in args.rollout_stop_token_ids if not 0 <= token < args.vocab_size]:
        logger.warning("--rollout-stop-token-ids %d has no effect, because the model has no such token.", unknown[0])
    if args.kl_loss_coef and args.kl_loss_type == "k1":
        began = "" if "kl_loss_type" in args.given else ", with which this run began"
        logger.warning("The KL loss uses k1%s. Its gradient is only noise. Pass --kl-loss-type low_var_kl.", began)
    if args.lr == 0 or 0 < args.num_rollout <= args.num_critic_only_steps:
        logger.warning("The policy cannot learn with %s.", "that many --num-critic-only-steps" if args.lr else "--lr 0")
    if args.rollout_temperature == 0 or args.rollout_top_k == 1:
        logger.warning("Greedy rollouts give every prompt one response, so nothing is explored. Sample instead.")
    if args.n_samples_per_prompt == 1 and estimator in ("grpo", "reinforce_plus_plus_baseline"):
        logger.warning("With --n-samples-per-prompt 1, the baseline cancels every reward. Give 2 or more.")
    if estimator == "reinforce_plus_plus" and not args.normalize_advantages:
        logger.warning("reinforce_plus_plus has no baseline without --normalize-advantages.")


def warn_about_prompts(args: argparse.Namespace, tokenizer: Any, data: PromptData) -> None:
    """Warn about prompts that leave no room for a response, and about labels that a built-in reward cannot match.

    For the second check, some labels are graded as if they were responses. Each should earn the full reward.
    """
    limit, prompts = args.rollout_max_context_len, data.prompts
    # A token has at least one byte, so shorter texts need no tokenizing.
    long_prompts = (record.prompt for record in prompts if len(record.prompt.encode()) + 1 >= limit)
    if count := sum(len(prompt_ids(tokenizer, text)) >= limit for text in long_prompts):
        problem = f"{count} of {len(prompts)} prompts leave no room for a response, and cannot earn a reward"
        logger.warning("%s: %s. Remove them, or raise --rollout-max-context-len %d.", data.option, problem, limit)
    for prompt in () if args.custom_rm_path else prompts[:: -(-len(prompts) // _GRADED_LABELS)]:
        sample = prompt.sample(0, 0)
        answer = prompt.label[0] if isinstance(prompt.label, list) and prompt.label else prompt.label
        ids = [] if answer is None or isinstance(answer, dict) else prompt_ids(tokenizer, str(answer))
        sample.response = response_text(tokenizer, ids[: args.rollout_max_response_len])
        if (reward := by_type(args, sample)) < 1:
            remedy = "Check --label-key, --rollout-max-response-len and the tokenizer."
            if isinstance(answer, dict) and answer:
                parent = args.label_key if answer is prompt.label else f"{args.label_key}.0"
                remedy = f"Give --label-key one of {', '.join(f'{parent}.{key}' for key in answer):.200}."
            logger.warning("%s: repeating the label %.80r earns only %g. %s", data.option, prompt.label, reward, remedy)
            return


def saving_advice(args: argparse.Namespace) -> SavingAdvice:
    """Return the `SavingAdvice` of this run, which logs a hint about forward and backward passes that could be skipped."""
    can_skip = not (args.skip_zero_advantages or any(skip_problems(args)))
    has_idle_reference = args.use_kl_loss and not (args.kl_loss_coef or args.kl_coef)

    def savings(times: StepTimes, zero_share: float) -> Iterator[Saving]:
        idle_s = times.reference_s if has_idle_reference else 0.0
        yield Saving("Leave out --use-kl-loss", idle_s, "with --kl-loss-coef 0, the reference pass only gives a metric")
        if can_skip:
            reason = f"{zero_share:.0%} of the tokens were in samples whose advantage is zero"
            yield Saving(f"Add {SKIP}", zero_share * (times.passes_s - idle_s), reason)

    return SavingAdvice(savings)


def step_times(row: Mapping[str, float]) -> StepTimes:
    """Read a rollout's times from its row of metrics.jsonl."""
    passes_s = row["seconds/freeze"] + row["seconds/train"]
    return StepTimes(row["seconds/total"], row["seconds/generate"], passes_s, row.get("seconds/reference", 0.0))


class SignalWatch(SignalStreak):
    """Warns when several consecutive rollouts give no learning signal, because the reward favors no response.

    The warning comes after 3 such rollouts, or after `total` in a shorter run, and again after 30 and 300.
    """

    def __init__(self, total: int) -> None:
        super().__init__(min(PATIENCE, total))

    def see(self, samples: Sequence[Sample], data: Mapping[str, Any]) -> None:
        """Check one rollout for a learning signal.

        `data` is the training batch of `samples`. Its `rewards` are group-relative if the estimator uses groups.
        """
        rewards = {reward for reward, mask in zip(data["rewards"], data["loss_masks"], strict=True) if any(mask)}
        self.note_rewards(rewards, lambda: f"{_cause(samples)} {_example(samples)}")


def _example(samples: Sequence[Sample]) -> str:
    shown = max(samples, key=lambda sample: sample.response_length > 0)
    response = str(shown.response)[-200:]
    return f"For example, the response {response!r} with the label {shown.label!r:.80} got {shown.reward:g}."


def _cause(samples: Sequence[Sample]) -> str:
    answered = [sample for sample in samples if sample.response_length and not sample.remove_sample]
    groups = {sample.group_index for sample in answered}
    if not answered:
        return "No response is trained: the prompts fill the context, or the reward removes the samples."
    if len({(sample.group_index, str(sample.response)) for sample in answered}) == len(groups) < len(answered):
        return "The responses to each prompt are identical: the policy has converged, or the temperature is too low."
    are_all_truncated = all(sample.status == Sample.Status.TRUNCATED for sample in answered)
    return cause_of_equal_rewards(max(sample.reward for sample in answered), are_all_truncated)
