"""`--max-rollouts-ahead` in slime: a rollout function that continues samples as slime's partial rollouts do."""

from __future__ import annotations

import asyncio
import copy
import math
import warnings
from argparse import Namespace
from contextlib import suppress
from contextvars import ContextVar
from itertools import accumulate, chain
from typing import Any

import httpx
import torch

from trainer_hooks.frameworks.checkpoints.open_samples import KeepsOpenSamples
from trainer_hooks.frameworks.rollouts.staleness import ahead_records
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings, load_function
from trainer_hooks.frameworks.slime.rollouts.known_experts import drop_known_experts
from trainer_hooks.frameworks.slime.targets import SlimeTargets
from trainer_hooks.samples.response_end import ResponseEnd

#: The framework's class of that name.
type Sample = Any

#: How often the requests of one sample may be aborted within a step.
_ABORTS = 10
CANNOT_CONTINUE = "--max-rollouts-ahead has no effect, because custom generate functions and images cannot be continued"
_step: ContextVar[_Step] = ContextVar("step")


def generate_rollout(args: Namespace, rollout_id: int, data_source: KeepsOpenSamples, evaluation: bool = False) -> Any:
    """The rollout function of --max-rollouts-ahead: finish and return this rollout, and generate part of the next ones.

    Evaluations still use the framework's own function.
    """
    step = _Step(args, data_source)
    if data_source.all_prompts and not any(map(_can_continue, data_source.all_prompts)):
        warnings.warn(CANNOT_CONTINUE, stacklevel=1)
        if data_source.drawn_groups:  # An earlier release has drawn these groups.
            data_source.add_samples(list(data_source.drawn_groups.values()))  # type: ignore[attr-defined]
            data_source.drawn_groups.clear()
            data_source.rollouts.restore({})
        return step.module.generate_rollout(args, rollout_id, data_source)
    return step.module.run(step.run(rollout_id))


async def finish_sample(args: Namespace, sample: Sample, sampling_params: dict[str, Any]) -> Sample:
    """Generate the rest of a sample's response. The framework calls this where it would call its own `generate`."""
    step = _step.get()
    sample.generate_function_path, sample.status = None, step.statuses.pop(id(sample))
    await step.extend(sample, sampling_params, view(args).rollout_max_response_len)
    return sample


def tis_with_sample_size(args: Namespace, **given: Any) -> tuple[torch.Tensor, object, dict[str, torch.Tensor]]:
    """Call the script's TIS function, and add the metric `ess`: the effective sample size within a micro-batch."""
    loss, masks, metrics = load_function(Settings(args).given_tis_function_path)(args=args, **given)
    log_ratio = torch.cat(given["train_log_probs"]).detach() - torch.cat(given["rollout_log_probs"])
    weights = log_ratio.float().exp().clamp(view(args).tis_clip_low, view(args).tis_clip)
    ess = (weights.mean().square() / weights.square().mean()).nan_to_num()
    return loss, masks, metrics | {"ess": ess.expand_as(weights)}


def _can_continue(sample: Sample) -> bool:
    """Return whether a sample's generation can be paused and continued, because it has no state outside its tokens."""
    return not getattr(sample, "generate_function_path", None) and not any((sample.multimodal_inputs or {}).values())


def _response(sample: Sample) -> list[int]:
    return list(sample.tokens[len(sample.tokens) - sample.response_length :])


class _Step:
    """One call of the rollout function: all generation that uses one version of the policy's weights."""

    def __init__(self, args: Namespace, source: KeepsOpenSamples) -> None:
        self.args = args
        self.source = source
        self.rollouts = source.rollouts
        self.module = SlimeTargets.generate_rollout.owner
        drop_known_experts(args)
        self.state = self.module.GenerateState(args)
        self.response_end = ResponseEnd(args, self.state.tokenizer)
        #: The statuses that the framework does not see until it calls `finish_sample`, by the sample's `id`.
        self.statuses: dict[int, Any] = {}

    async def run(self, policy: int) -> Any:
        args, source, rollouts = self.args, self.source, self.rollouts
        _step.set(self)
        source.server_limits = source.server_limits or await self._ask_for_limits()
        drops = self.module.MetricGatherer()
        if view(args).dynamic_sampling_filter_path:
            queue = list(chain(*rollouts.groups))
            rollouts.groups = []
            rollouts.begin(policy, policy + 1, lambda _: queue)
            samples, closed = await self._fill_batch(queue, drops)
            carried = [group for group in queue if group[0].index not in closed]
            dropped = closed.keys() - samples
            abandoned = {sample.index for group in queue if group[0].index in dropped for sample in group}
        else:
            rollouts.begin(policy, source.count_rollouts(), lambda _: self._draw(view(args).rollout_batch_size))
            due, *later = rollouts.groups
            results = await asyncio.gather(*map(self._finish, due), *map(self._take_turn, chain(*later)))
            samples = closed = {group[0].index: result for group, result in zip(due, results, strict=False)}
            carried, abandoned = None, set()
        servers = max(1, (view(args).rollout_num_gpus or 1) // view(args).rollout_num_gpus_per_engine)
        rollouts.warn_if_cache_is_full(policy, servers * source.server_limits.get("max_total_num_tokens", 0))
        source.release(group[0] for group in rollouts.groups[0] if group[0].index in closed)
        record, metrics = rollouts.end(policy, abandoned, carried=carried)
        rollouts.warn_if_dropping_is_faster(policy)
        ahead_records.append(record)
        batch = [samples[index] for index in sorted(samples)]
        if path := view(args).rollout_sample_filter_path:
            self.module.load_function(path)(args, batch)
        if path := view(args).rollout_all_samples_process_path:
            self.module.load_function(path)(args, [closed[index] for index in sorted(closed)], source.get_samples)
        return self.module.RolloutFnTrainOutput(samples=batch, metrics=drops.collect() | metrics)

    async def _ask_for_limits(self) -> dict[str, Any]:
        """Return one server's /get_server_info, or {} if none answers. The router would answer this route for itself."""

        async def get(url: str) -> Any:
            with suppress(httpx.HTTPError, TimeoutError, ValueError):
                return await asyncio.wait_for(self.module.get(url), 10)
            return {}

        router = f"http://{view(self.args).sglang_router_ip}:{view(self.args).sglang_router_port}"
        urls = [worker["url"] for worker in (await get(f"{router}/workers")).get("workers", ())]
        answers = await asyncio.gather(*(get(f"{url.partition('@')[0]}/get_server_info") for url in urls))
        return next(filter(None, answers), {})

    def _draw(self, count: int) -> list[list[Sample]]:
        most = self.source.groups_per_draw
        if prompts := self.source.all_prompts:  # slime's data sources wrap around only once in a call.
            most = min(most, len(prompts))
        groups = [group for at in range(0, count, most) for group in self.source.get_samples(min(most, count - at))]
        self.source.drawn_groups |= {group[0].index: copy.deepcopy(group) for group in groups}
        return groups

    async def _fill_batch(self, queue: list[list[Sample]], drops: Any) -> tuple[dict[int, Any], dict[int, Any]]:
        """Generate for the open groups in turns, until a batch of them has passed the dynamic sampling filter.

        Token counts decide which groups finish first, so timing does not matter. Return (the first groups that passed,
        those plus the dropped groups), each keyed by the index of the group's first sample.
        """
        args, rollouts, passed = self.args, self.rollouts, self.source.passed_groups
        keeps, size = self.module.load_function(view(args).dynamic_sampling_filter_path), view(args).rollout_batch_size
        for group in queue:
            if rollouts.age(group) > rollouts.ahead:  # No batch took the group in time, so it is generated again.
                passed.pop(group[0].index, None)
                group[:] = copy.deepcopy(self.source.drawn_groups[group[0].index])
                rollouts.history |= {str(sample.index): [] for sample in group}
        dropped: dict[int, Any] = {}
        while True:
            resting = passed.keys() | dropped.keys()
            queue += self._draw(rollouts.groups_to_draw(len(passed), len(queue) - len(resting)))
            running = {group[0].index: group for group in queue if group[0].index not in resting}
            for index, group in zip(running, await asyncio.gather(*map(self._advance, running.values())), strict=True):
                if group is not None:
                    result = self.module.call_dynamic_filter(keeps, args, group)
                    is_short = len(dropped) >= view(args).over_sampling_batch_size - size
                    if result.keep or (is_short and getattr(result, "keep_when_insufficient", False)):
                        passed[index] = group
                    else:
                        dropped[index] = group
                        drops.on_dynamic_filter_drop(reason=result.reason)
            if len(passed) >= size:
                batch = {index: passed.pop(index) for index in sorted(passed)[:size]}
                return batch, batch | dropped

    async def _advance(self, group: list[Sample]) -> Any:
        """Generate a group's next turn. Return the group with its rewards if it is finished, and otherwise None.

        A group that has reached the age limit, or cannot be continued, is generated to its end.
        """
        if self.rollouts.age(group) < self.rollouts.ahead and all(map(_can_continue, group)):
            await self._take_turn(group)
            if any(sample.status == sample.Status.ABORTED for sample in group):
                return None
        return await self._finish(group)

    async def _finish(self, group: list[Sample]) -> Any:
        """Pass a group through the framework's own function, which applies the hooks and the rewards."""
        for sample in group:
            if _can_continue(sample) and sample.reward is None:  # The buffer may hold rewarded ones.
                self.statuses[id(sample)], sample.status = sample.status, sample.Status.PENDING
                sample.generate_function_path = f"{__name__}.finish_sample"
        return await self.module.generate_and_rm_group(self.args, group, self.state.sampling_params.copy())

    async def _take_turn(self, group: list[Sample]) -> None:
        """Generate up to this turn's quota of tokens for each sample of a group, if the group can be continued later."""

        async def take(place: int, sample: Sample) -> None:
            params = dict(self.state.sampling_params)
            if seeds := getattr(self.state, "group_sampling_seeds", None):
                params["sampling_seed"] = seeds[place]
            sample.session_id = sample.session_id or str(sample.index)
            async with self.state.semaphore:
                await self.extend(sample, params, self.rollouts.length_after_turn(sample))

        if all(map(_can_continue, group)):
            await asyncio.gather(*map(take, range(len(group)), group))

    async def extend(self, sample: Sample, params: dict[str, Any], end: int) -> None:
        """Generate until the response ends or has `end` tokens. An unfinished response gets the status ABORTED."""
        server, ending = self.source.server_limits, self.response_end
        # A prompt must be shorter than this, which in SGLang is a few tokens less than the context.
        context = server.get("max_req_input_len") or server.get("context_length")
        context = context or view(self.args).sglang_context_length or math.inf
        # A server cannot see a stop string that began in its prompt, so such a response goes on token by token.
        beginnings = tuple(part for stop in ending.strings for part in ("\ufffd", *accumulate(stop)))
        limit = view(self.args).rollout_max_response_len
        aborts = 0
        while sample.status in (sample.Status.PENDING, sample.Status.ABORTED) and sample.response_length < end:
            if (before := sample.response_length) and len(sample.tokens) >= context:
                sample.status = sample.Status.TRUNCATED
                break
            length = before + 1 if ending.tail(_response(sample)).endswith(beginnings) else end
            # The framework subtracts the tokens that the response already has.
            await self.module.generate(self.args, sample, params | {"max_new_tokens": length})
            if before:  # A character may span two parts.
                options = dict(skip_special_tokens=params["skip_special_tokens"], clean_up_tokenization_spaces=False)
                sample.response = self.state.tokenizer.decode(_response(sample), **options)
            aborts += sample.status == sample.Status.ABORTED
            if aborts > _ABORTS:
                raise RuntimeError(f"the servers have aborted sample {sample.index} {aborts} times; see their logs")
            if sample.status != sample.Status.TRUNCATED or sample.response_length != length:
                continue
            if length == limit and server.get("backend") != "megatron":
                break  # As in a synchronous run, SGLang calls it truncated whatever its last token is.
            if ending.is_reached(_response(sample)):
                sample.status = sample.Status.COMPLETED
            elif length < limit and len(sample.tokens) < context:
                sample.status = sample.Status.ABORTED
