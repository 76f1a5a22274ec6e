"""Turn prompts into rewarded samples, and samples into the batches of the optimizer steps."""

from __future__ import annotations

import argparse
import math
import time
from base64 import b64decode, b64encode
from collections.abc import Iterator, Mapping, Sequence
from copy import copy
from dataclasses import fields, replace
from itertools import batched, chain
from statistics import fmean
from typing import Any

import numpy as np

from megatron_rollout.generation import Generation
from megatron_rollout.runtime.threads import Threads
from megatron_rollout.seeds import skip_draws
from megatron_rollout.sharding.split import normalisation, plan_steps
from megatron_rollout.types import GenerationOutput, GenerationRequest, SamplingParams, sample_seed
from trainer_hooks.audit.staleness import find_stale
from trainer_hooks.samples.ahead import OpenRollouts
from trainer_hooks.samples.response_end import ResponseEnd
from trainer_hooks.trainer.data import Sample, prompt_ids, response_text
from trainer_hooks.trainer.setup import Job
from trainer_hooks.trainer.step.advantages import GROUP_ESTIMATORS, freeze_columns, grpo_rewards
from trainer_hooks.trainer.step.driver import SKIPPED, ModelGroup
from trainer_hooks.trainer.step.losses import loss_weights

Batch = dict[str, Any]

#: The rollout id used for evaluation, which decodes greedily.
_EVAL = -1
_STATUS = {
    "stop": Sample.Status.COMPLETED,
    "length": Sample.Status.TRUNCATED,
    "abort": Sample.Status.ABORTED,
    "error": Sample.Status.FAILED,
}
#: The per-token fields of a sample, and the dtypes in which the driver keeps them.
_ARRAYS = {"tokens": np.int32, "loss_mask": np.float32, "rollout_log_probs": np.float32}
#: The columns that the value loss needs. Only these are sent to the critic.
_CRITIC_COLUMNS = ("tokens", "response_lengths", "loss_masks", "sample_indices", "values", "returns")


def generate(job: Job, generation: Generation, rollout_id: int, samples: Sequence[Sample]) -> None:
    """Fill in the responses and rewards of `samples`.

    A prompt longer than the context becomes an empty, truncated sample with reward 0.

    Raises:
        GenerationFailed: More than `--max-failed-fraction` of the samples failed.
        RewardError: The reward function failed.
    """
    _extend(job, generation, [(rollout_id, sample, job.args.rollout_max_response_len) for sample in samples])
    _reward(job, samples)


def generate_ahead(
    job: Job, generation: Generation, rollouts: OpenRollouts[Sample], policy: int, batch: Sequence[Sample]
) -> tuple[dict[str, Any], dict[str, float]]:
    """Finish and reward `batch`, the rollout that is trained next, and generate a part of each later open rollout.

    Returns the event log's record and the metrics, from `OpenRollouts.end`. The data position moves only past `batch`,
    so later samples that are lost start again from their prompts.
    """
    args = job.args
    prompts = copy(job.prompts)
    batches = [batch, *(prompts.next_batch(args.rollout_batch_size) for _ in range(rollouts.ahead))]

    def draw(rollout_id: int) -> list[list[Sample]]:
        # Only rewards need the label and the metadata, which JSON may be unable to store.
        bare = [replace(sample, label=None, metadata={}) for sample in batches[rollout_id - policy]]
        return list(map(list, batched(bare, args.n_samples_per_prompt)))

    rollouts.begin(policy, args.num_rollout, draw)
    turns = [
        (rollout_id, sample, rollouts.limit if rollout_id == policy else rollouts.length_after_turn(sample))
        for rollout_id, groups in enumerate(rollouts.groups, policy)
        for sample in chain(*groups)
        if sample.status == Sample.Status.PENDING
    ]
    _extend(job, generation, turns)
    for sample, generated in zip(batch, chain(*rollouts.groups[0]), strict=True):
        vars(sample).update(vars(generated), label=sample.label, metadata=sample.metadata)
    _reward(job, batch)
    sizes = generation.call_all("cache_tokens").values()  # External servers answer with an error.
    rollouts.warn_if_cache_is_full(policy, sum(size for size in sizes if isinstance(size, int)))
    return rollouts.end(policy)


def _extend(job: Job, generation: Generation, turns: Sequence[tuple[int, Sample, int]]) -> None:
    """Continue each sample until its response has the given length. `turns` holds (rollout id, sample, length).

    A sample that reaches this length without being finished remains PENDING.
    """
    args = job.args
    params = SamplingParams(
        temperature=args.rollout_temperature,
        top_p=args.rollout_top_p,
        top_k=args.rollout_top_k,
        top_p_first=True,  # As in SGLang, so that both backends sample from the same distribution.
        stop=tuple(args.rollout_stop),
        stop_token_ids=tuple(args.rollout_stop_token_ids),
    )
    requests, waiting = [], []
    for rollout_id, sample, length in turns:
        prompt = prompt_ids(job.tokenizer, sample.prompt)
        if len(prompt) > args.rollout_max_context_len:
            sample.tokens = prompt[: args.rollout_max_context_len]
            sample.reward, sample.status = 0.0, Sample.Status.TRUNCATED
            continue
        seed = sample_seed(args.rollout_seed, rollout_id, sample.index)
        # Keep the random stream of stored runs, whose responses use a seed's first numbers.
        if not args.rollout_external_engine_addrs:
            seed = skip_draws(seed, -len(prompt))
        greedy = rollout_id == _EVAL
        sampling = replace(params, seed=seed, max_new_tokens=length, temperature=0.0 if greedy else params.temperature)
        group = None if greedy else str(sample.group_index)
        request = GenerationRequest(f"{rollout_id}/{sample.index}", tuple(prompt), sampling, group)
        if sample.status == Sample.Status.PENDING and sample.response_length:
            request = replace(request, output_ids=tuple(sample.tokens[-sample.response_length :]))
            spans = tuple(map(tuple, sample.weight_versions))
            request = replace(request, logprobs=tuple(sample.rollout_log_probs or ()), weight_versions=spans)
        requests.append(request)
        waiting.append((sample, length))
    outputs = generation.run(requests)
    generation.check_failures(outputs)
    ending = ResponseEnd(args, job.tokenizer)
    for (sample, length), output in zip(waiting, outputs, strict=True):
        _fill(sample, output, job.tokenizer)
        is_cut = output.finish_reason == "length" and sample.response_length == length < args.rollout_max_response_len
        if is_cut and ending.is_reached(output.output_ids):
            sample.status = Sample.Status.COMPLETED
        elif is_cut and len(sample.tokens) < args.rollout_max_context_len:
            sample.status = Sample.Status.PENDING
            sample.rollout_routed_experts = None  # Its next prefill replaces them.


def _reward(job: Job, samples: Sequence[Sample]) -> None:
    """Compute the reward of each sample that has none yet. The routed experts are not sent to the reward process."""
    waiting = [sample for sample in samples if sample.reward is None]
    copies = [Sample.from_dict(sample.to_dict() | {"rollout_routed_experts": None}) for sample in waiting]
    job.rewards.reward(copies)
    for sample, rewarded in zip(waiting, copies, strict=True):
        vars(sample).update(vars(rewarded), rollout_routed_experts=sample.rollout_routed_experts)


def mask_stale(args: argparse.Namespace, samples: Sequence[Sample], version: int) -> dict[str, object]:
    """Zero the loss masks of samples that were generated by weights other than `version`.

    Returns the fields of the `weight_versions` event. Nothing is masked with `--max-rollouts-ahead`, or if external
    servers do not report our version numbers.
    """
    versions = [{str(used) for _, used in sample.weight_versions} for sample in samples]
    is_unlabeled = args.rollout_external_engine_addrs and not any(
        str(version) in sample_versions for sample_versions in versions
    )
    if is_unlabeled or args.max_rollouts_ahead:  # The audit checks how far rollouts have run ahead.
        return find_stale(versions, 0, None)[1]
    rows, event_fields = find_stale(versions, version, version)
    for row in rows:
        samples[row].loss_mask = [0] * samples[row].response_length
    return event_fields


def evaluate(job: Job, generation: Generation, samples: Sequence[Sample]) -> dict[str, float]:
    """Decode held-out prompts greedily, and return the `eval/` metrics."""
    generate(job, generation, _EVAL, samples)
    return {"eval/reward": sum(s.reward for s in samples) / len(samples), "eval/samples": float(len(samples))}


def _fill(sample: Sample, output: GenerationOutput, tokenizer: Any) -> None:
    sample.cell = -1 if output.cell is None else output.cell
    sample.tokens = [*output.prompt_ids, *output.output_ids]
    sample.response_length = len(output.output_ids)
    sample.response = response_text(tokenizer, output.output_ids)
    sample.rollout_log_probs = list(output.logprobs)
    sample.weight_versions = [list(span) for span in output.weight_versions]
    sample.loss_mask = [1] * len(output.output_ids)
    sample.rollout_routed_experts = None if output.routed_experts is None else b64encode(output.routed_experts).decode()
    sample.reward = None
    sample.status = _STATUS[output.finish_reason]
    if sample.status == Sample.Status.FAILED:  # A tolerated failure is masked out of the loss.
        sample.reward, sample.loss_mask = 0.0, [0] * sample.response_length


# -- samples to a batch ---------------------------------------------------------------------------------------------


def compact(samples: Sequence[Sample]) -> None:
    """Replace the per-token lists of `samples` with arrays, which the batch then shares instead of copying.

    Call this after the rewards and the spill, which expect lists.
    """
    for sample in samples:
        for name, dtype in _ARRAYS.items():
            if (values := getattr(sample, name)) is not None:
                setattr(sample, name, np.asarray(values, dtype))


def _row(values: Any) -> Any:
    """Return a sample's per-token values for a batch column: an array itself, a copy of a list, or [] for None."""
    return values if isinstance(values, np.ndarray) else list(values or [])


def convert_samples_to_train_data(args: argparse.Namespace, samples: Sequence[Sample]) -> Batch:
    """Convert samples to a batch of columns, ordered by prompt group. For GRPO, `rewards` are group-relative.

    Samples with `remove_sample` count in the metrics, but not in the loss or their group's baseline. Custom sample
    attributes become columns of the same name.
    """
    samples = sorted(samples, key=lambda sample: sample.group_index)
    data: Batch = {
        "tokens": [_row(s.tokens) for s in samples],
        "response_lengths": [s.response_length for s in samples],
        "rewards": _shaped_rewards(args, samples),
        "raw_reward": [s.reward for s in samples],
        "truncated": [int(s.status == Sample.Status.TRUNCATED) for s in samples],
        "sample_indices": [s.index for s in samples],
        "group_indices": [s.group_index for s in samples],
        "loss_masks": [_loss_mask(s) for s in samples],
        "rollout_log_probs": [_row(s.rollout_log_probs) for s in samples],
    }
    if args.use_rollout_routing_replay:
        data["rollout_routed_experts"] = [_routed_experts(args, s) for s in samples]
    if any(s.train_metadata is not None for s in samples):
        data["metadata"] = [s.train_metadata for s in samples]
    custom_names = {name for s in samples for name in vars(s)} - {f.name for f in fields(Sample)}
    for name in sorted(custom_names - data.keys()):
        data[name] = [getattr(s, name, None) for s in samples]
    return data


def _loss_mask(sample: Sample) -> Any:
    if sample.remove_sample:
        return [0] * sample.response_length
    return _row(sample.loss_mask if sample.loss_mask is not None else [1] * sample.response_length)


def _routed_experts(args: argparse.Namespace, sample: Sample) -> np.ndarray:
    """Decode the recorded MoE routing as int32 [tokens - 1, layers, top_k]. Without a recording, all entries are -1."""
    shape = (max(0, len(sample.tokens) - 1), args.num_layers, args.moe_router_topk)
    if sample.rollout_routed_experts is None:
        return np.full(shape, -1, np.int32)
    experts = np.frombuffer(b64decode(sample.rollout_routed_experts), np.int32)
    if experts.size != math.prod(shape):
        raise ValueError(
            f"sample {sample.index}: its routed experts have {experts.size} entries, but {len(sample.tokens)} tokens "
            f"in {shape[1]} layers with {shape[2]} experts each need {math.prod(shape)}"
        )
    return experts.reshape(shape)


def _shaped_rewards(args: argparse.Namespace, samples: Sequence[Sample]) -> list[float]:
    raw = [s.reward for s in samples]
    if args.advantage_estimator not in GROUP_ESTIMATORS:
        return raw
    std = args.advantage_estimator == "grpo" and not args.disable_grpo_std_normalization
    # A removed or failed sample gets its own group, so that it does not shift the baseline of its prompt.
    groups = [object() if s.remove_sample or s.status == Sample.Status.FAILED else s.group_index for s in samples]
    return grpo_rewards(raw, groups, std_normalization=std).tolist()


def rollout_metrics(data: Batch) -> dict[str, float]:
    """Return the `rollout/` metrics of a batch."""
    groups: dict[int, list[float]] = {}
    for group, reward in zip(data["group_indices"], data["raw_reward"], strict=True):
        groups.setdefault(group, []).append(reward)
    return {
        "rollout/reward": fmean(data["raw_reward"]),
        "rollout/response_length": fmean(data["response_lengths"]),
        "rollout/truncated": fmean(data["truncated"]),
        "rollout/empty_responses": float(data["response_lengths"].count(0)),
        "rollout/groups_without_signal": float(sum(len(x) > 1 and len(set(x)) == 1 for x in groups.values())),
        "rollout/groups_of_one": float(sum(len(x) == 1 for x in groups.values())),
    }


def zero_advantages(args: argparse.Namespace, data: Batch) -> list[bool]:
    """Return for each sample whether its group-relative reward is zero. All are False for an estimator without groups."""
    return [args.advantage_estimator in GROUP_ESTIMATORS and reward == 0 for reward in data["rewards"]]


def freeze(args: argparse.Namespace, groups: Mapping[str, ModelGroup], data: Batch) -> tuple[Batch, dict[str, float]]:
    """Add the old and reference logprobs, values, advantages and returns to a rollout's batch. Also return metrics."""
    actor, critic = groups["actor"], groups.get("critic")
    with Threads(1) as pool:
        values = pool.submit(critic.values, data) if critic is not None else None
        data, times = _with_logprobs(args, actor, data)
    columns, metrics = freeze_columns(args, data, None if values is None else values.result())
    return {**data, **columns}, {f"rollout/{name}": value for name, value in metrics.items()} | times


def _with_logprobs(args: argparse.Namespace, group: ModelGroup, data: Batch) -> tuple[Batch, dict[str, float]]:
    """Return the batch with its old and reference logprobs added, and the reference pass's duration as a metric.

    Without `--kl-coef`, the first step gets its old logprobs from its own forward pass.
    """
    size = len(data["tokens"])

    def logprobs(rows: Sequence[int], *, reference: bool = False) -> list[Any]:
        """Return the logprobs of `rows`, with None for all other rows and for skipped ones."""
        rows = [row for row in rows if not _is_skipped(data, row)]
        if not rows:
            return [None] * size
        names = ["tokens", "response_lengths"]
        if "rollout_routed_experts" in data and not reference:
            names.append("rollout_routed_experts")
        batch = {name: [data[name][row] for row in rows] for name in names}
        computed = group.logprobs({**batch, "dynamic_global_batch_size": len(rows)}, reference=reference)
        by_row = {row: _like(data["tokens"][row], x) for row, x in zip(rows, computed, strict=True)}
        return [by_row.get(row) for row in range(size)]

    columns, times = {}, {}
    if args.use_rollout_logprobs:
        columns["log_probs"] = data["rollout_log_probs"]
    elif later := range(size) if args.kl_coef > 0 else list(chain(*plan_steps(args, data)[1:])):
        columns["log_probs"] = logprobs(later)
    if group.spec.with_reference:
        began = time.monotonic()
        columns["ref_log_probs"] = logprobs(range(size), reference=True)
        times["seconds/reference"] = time.monotonic() - began
    return {**data, **columns}, times


def _is_skipped(data: Batch, row: int) -> bool:
    return SKIPPED in data and data[SKIPPED][row]


def optimizer_steps(args: argparse.Namespace, data: Batch) -> Iterator[Batch]:
    """Yield the batch of each optimizer step of a rollout."""
    for rows in plan_steps(args, data):
        step = {name: [column[row] for row in rows] for name, column in data.items()}
        if any(old is None and not _is_skipped(step, row) for row, old in enumerate(step.get("log_probs", ()))):
            del step["log_probs"]
        yield as_step(step, per_token=args.calculate_per_token_loss)


def value_batch(data: Batch) -> Batch:
    """Return the critic's batch for a step. The value loss is always a per-token mean."""
    return as_step({name: data[name] for name in _CRITIC_COLUMNS}, per_token=True)


def as_step(data: Batch, *, per_token: bool) -> Batch:
    """Mark `data` as one optimizer step, and add the per-token weights that normalize its loss globally."""
    counts = normalisation(data)
    weights = loss_weights(
        data["loss_masks"],
        calculate_per_token_loss=per_token,
        global_tokens=counts.num_tokens,
        global_rollouts=counts.num_rollouts,
        rollout_mask_sums=counts.rollout_mask_sums,
    )
    rows = [_like(mask, row) for mask, row in zip(data["loss_masks"], weights, strict=True)]
    return {**data, "weights": rows, "dynamic_global_batch_size": counts.num_rollouts}


def _like(row: Any, values: Any) -> Any:
    """Convert the tensor or array `values` to the container type of `row`: a float32 array, or else a list."""
    return np.asarray(values).astype(np.float32) if isinstance(row, np.ndarray) else values.tolist()
