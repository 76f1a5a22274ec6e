"""`--max-rollouts-ahead` in slime and Miles: a rollout function that continues samples as their partial rollouts do."""

from __future__ import annotations

import asyncio
import importlib
import pkgutil
import warnings
from argparse import Namespace
from collections.abc import Callable
from contextlib import suppress
from itertools import accumulate, chain
from typing import TYPE_CHECKING, Any

import httpx
import torch

from trainer_hooks.arguments import ahead_problems
from trainer_hooks.frameworks.args import raise_if, script_is_asynchronous
from trainer_hooks.frameworks.checkpoints.open_samples import KeepsOpenSamples
from trainer_hooks.frameworks.miles.version import is_package
from trainer_hooks.frameworks.servers.staleness import OWN_ROLLOUTS, ahead_records

if TYPE_CHECKING:
    from slime.utils.types import Sample

#: How often the requests of one sample may be aborted within a step.
_ABORTS = 10


def use_rollouts_ahead(framework: str, args: Namespace, is_tested: bool) -> None:
    """Select this module's functions. Raise ConfigError for what cannot run ahead."""
    problems = ahead_problems(args)
    for is_wrong, problem in (
        (args.max_rollouts_ahead < 0, "it must be 0 or more"),
        (not is_tested, f"this version of {framework} is not supported; see docs/compatibility.md"),
        (args.rollout_function_path not in OWN_ROLLOUTS, f"it replaces {args.rollout_function_path}; choose one"),
        (args.partial_rollout, "it replaces --partial-rollout; choose one"),
        (script_is_asynchronous(), "it needs a weight update after each rollout; use train.py"),
        (args.update_weights_interval != 1, "it needs --update-weights-interval 1"),
        (getattr(args, "recompute_logprobs_via_prefill", False), "leave out --recompute-logprobs-via-prefill"),
    ):
        problems += [problem] if is_wrong else []
    raise_if(problems, f"--max-rollouts-ahead {args.max_rollouts_ahead}")
    if args.custom_generate_function_path or args.multimodal_keys:
        warnings.warn("--max-rollouts-ahead gains nothing for custom generate functions and images", stacklevel=1)
    args.framework_name = framework
    args.rollout_function_path = f"{__name__}.generate_rollout"
    if args.use_tis:
        of_miles = "miles.backends.training_utils." + ("loss" if is_package() else "loss_hub.corrections")
        losses = of_miles if framework == "miles" else "slime.backends.megatron_utils.loss"
        args.given_tis_function_path = args.custom_tis_function_path or f"{losses}.vanilla_tis_function"
        args.custom_tis_function_path = f"{__name__}.tis_with_sample_size"


def generate_rollout(args: Namespace, rollout_id: int, data_source: KeepsOpenSamples, evaluation: bool = False) -> Any:
    """Finish a rollout and return it, and advance the later ones. Evaluation keeps the framework's own function."""
    step = _Step(args, data_source)
    return step.module.run(step.run(rollout_id))


def tis_with_sample_size(args: Namespace, **given: Any) -> tuple[torch.Tensor, object, dict[str, torch.Tensor]]:
    """Call the script's TIS function, and add the metric `ess`: the effective sample size within a micro-batch."""
    loss, masks, metrics = pkgutil.resolve_name(args.given_tis_function_path)(args=args, **given)
    log_ratio = torch.cat(given["train_log_probs"]).detach() - torch.cat(given["rollout_log_probs"])
    weights = log_ratio.float().exp().clamp(args.tis_clip_low, args.tis_clip)
    ess = (weights.mean().square() / weights.square().mean()).nan_to_num()
    return loss, masks, metrics | {"ess": ess.expand_as(weights)}


class _Step:
    """The generation under one policy."""

    def __init__(self, args: Namespace, source: KeepsOpenSamples) -> None:
        self.args = args
        self.source = source
        self.module = importlib.import_module(f"{args.framework_name}.rollout.sglang_rollout")
        self.state = self.module.GenerateState(args)
        self.drops = self.module.MetricGatherer()
        self.server: dict[str, Any] = {}
        #: The rewarded groups of the due rollout, and the filter's ranks for them, by their first sample's index.
        self.finished: dict[int, list[Any]] = {}
        self.ranks: dict[int, tuple[bool, int]] = {}

    async def run(self, policy: int) -> Any:
        args = self.args
        rollouts = self.source.rollouts
        with suppress(httpx.HTTPError, TimeoutError, ValueError):  # Not every router forwards this.
            url = f"http://{args.sglang_router_ip}:{args.sglang_router_port}/get_server_info"
            self.server = await asyncio.wait_for(self.module.get(url), 10)
        num_rollout = args.num_rollout or args.num_epoch * (len(self.source.dataset) // args.rollout_batch_size)
        rollouts.begin(policy, num_rollout, lambda _: self.source.get_samples(self.source.groups_per_draw))
        due, *later = rollouts.groups
        turns = [self._extend(group, rollouts.length_after_turn) for group in chain(*later)]
        await asyncio.gather(*map(self._finish, due), *turns)
        servers = max(1, (args.rollout_num_gpus or 1) // args.rollout_num_gpus_per_engine)
        rollouts.warn_if_cache_is_full(policy, servers * self.server.get("max_total_num_tokens", 0))
        chosen = {index for _, index in sorted(self.ranks.values())[: args.rollout_batch_size]}
        abandoned = {sample.index for group in due if group[0].index not in chosen for sample in group}
        record, metrics = rollouts.end(policy, abandoned)
        ahead_records.append(record)
        self.source.release(chain(*due))
        samples = [self.finished[index] for index in sorted(chosen)]
        if path := args.rollout_sample_filter_path:
            self.module.load_function(path)(args, samples)
        if path := args.rollout_all_samples_process_path:
            finished = [self.finished[index] for index in sorted(self.finished)]
            self.module.load_function(path)(args, finished, self.source.get_samples)
        return self.module.RolloutFnTrainOutput(samples=samples, metrics=self.drops.collect() | metrics)

    async def _finish(self, group: list[Sample]) -> None:
        """Finish, reward and filter a group. Draw more once too few can pass, which happens equally often in any order."""
        args = self.args
        index = group[0].index
        await self._extend(group, lambda _: args.rollout_max_response_len)
        group = await asyncio.gather(*map(self._reward, group))
        # This passes over finished samples, runs the others whole, and computes the rewards of --group-rm.
        group = await self.module.generate_and_rm_group(args, group, self.state.sampling_params.copy())
        path = args.dynamic_sampling_filter_path
        verdict = self.module.call_dynamic_filter(path and self.module.load_function(path), args, group)
        self.finished[index] = group
        if verdict.keep or getattr(verdict, "keep_when_insufficient", False):
            self.ranks[index] = not verdict.keep, index
            return
        self.drops.on_dynamic_filter_drop(reason=verdict.reason)
        due = self.source.rollouts.groups[0]
        if len(due) - len(self.finished) + len(self.ranks) < args.rollout_batch_size:
            due += (more := self.source.get_samples(self.source.groups_per_draw))
            await asyncio.gather(*map(self._finish, more))

    async def _reward(self, sample: Sample) -> Sample:
        if sample.status in (sample.Status.COMPLETED, sample.Status.TRUNCATED):
            if hooks := getattr(self.module, "apply_rollout_sample_hooks", None):
                sample = await hooks(self.args, sample, evaluation=False)
            if sample.reward is None and not self.args.group_rm:
                sample.reward = await self.module.async_rm(self.args, sample)
        return sample

    async def _extend(self, group: list[Sample], length_of: Callable[[Sample], int]) -> None:
        """Generate a group up to the given lengths, unless it has state outside its tokens, which cannot be continued."""
        custom = self.args.custom_generate_function_path or getattr(group[0], "generate_function_path", None)
        if not custom and not any((group[0].multimodal_inputs or {}).values()):
            await asyncio.gather(*map(self._continue, group, range(len(group)), map(length_of, group)))

    async def _continue(self, sample: Sample, place: int, end: int) -> None:
        """Generate until the response ends or has `end` tokens. It is ABORTED if it can go on. `place` is in its group."""
        params = dict(self.state.sampling_params)
        if seeds := getattr(self.state, "group_sampling_seeds", None):
            params["sampling_seed"] = seeds[place]
        for name in vars(sample).keys() & {"session_id", "routing_key"}:
            setattr(sample, name, getattr(sample, name) or str(sample.index))
        stops = self.args.rollout_stop or ()
        # A server cannot see a stop string that began in its prompt, so such a response goes on token by token.
        beginnings = tuple(part for stop in stops for part in ("\ufffd", *accumulate(stop)))
        window = 1 + max((len(stop.encode()) for stop in stops), default=0)
        limit = self.args.rollout_max_response_len
        aborts = 0
        while sample.status in (sample.Status.PENDING, sample.Status.ABORTED) and sample.response_length < end:
            before = sample.response_length
            length = before + 1 if self._tail(sample, window).endswith(beginnings) else end
            if before:  # Miles would take an empty text for no response.
                sample.response = " "
            async with self.state.semaphore:
                await self.module.generate(self.args, sample, params | {"max_new_tokens": length})
            if before:  # A character may span two parts.
                sample.response = self._tail(sample, sample.response_length, params["skip_special_tokens"])
            aborts += sample.status == sample.Status.ABORTED
            if aborts > _ABORTS:
                raise RuntimeError(f"the servers have aborted sample {sample.index} {aborts} times; see their logs")
            is_cut = sample.status == sample.Status.TRUNCATED and sample.response_length == length
            if is_cut and any(stop in self._tail(sample, window) for stop in stops):
                sample.status = sample.Status.COMPLETED
            elif is_cut and length < limit and len(sample.tokens) != self.server.get("context_length"):
                sample.status = sample.Status.ABORTED

    def _tail(self, sample: Sample, count: int, skip_special_tokens: bool = False) -> str:
        """Decode the last `count` tokens of the response."""
        tokens = sample.tokens[len(sample.tokens) - min(count, sample.response_length) :]
        options = dict(skip_special_tokens=skip_special_tokens, clean_up_tokenization_spaces=False)
        return str(self.state.tokenizer.decode(tokens, **options))
