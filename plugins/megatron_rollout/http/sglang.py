"""SGLang's `/generate` endpoint: single or batched, text or token ids, streamed or not."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from itertools import pairwise
from typing import Any, NamedTuple

from pydantic import Field
from starlette.requests import Request
from starlette.responses import Response

from megatron_rollout.http.call_size import CallSize
from megatron_rollout.http.calls import Frontend, Sample
from megatron_rollout.http.encoding import Base64, Rows, sliced
from megatron_rollout.http.errors import RequestError, bad_field, short_repr
from megatron_rollout.http.ignored_fields import refuse_other_fields
from megatron_rollout.http.images import images_per_prompt
from megatron_rollout.http.logprobs import LogprobFields, SamplerFields, logprob_counts, logprob_fields, prompt_scoring
from megatron_rollout.http.protocol import (
    CacheFields,
    RequestIds,
    RequestModel,
    SamplingFields,
    ThinkingBudget,
    field_names,
    parse,
)
from megatron_rollout.http.structured import Constraint
from megatron_rollout.http.tokenization import Prompt, in_turns, split_prompts
from megatron_rollout.types import GREEDY_BELOW, DraftCounts, GenerationOutput, PromptImage

#: Sampling parameters that a client may have put beside `sampling_params`, and their names in it.
_MISPLACED = {
    "max_tokens": "max_new_tokens", "sampling_seed": "seed", "min_tokens": "min_new_tokens", "ebnf": "grammar",
    "guided_json": "json_schema", "guided_regex": "regex", "guided_grammar": "grammar", "max_new_tokens": "max_new_tokens",
} | {name: name for name in SamplingFields.model_fields}  # fmt: skip
#: How deeply one prompt's value of these fields is nested in lists. A batch adds one level.
_LIST_DEPTH = {"token_ids_logprob": 1, "token_ids_logprob_positions": 2}


class CustomParams(RequestModel):
    """`sampling_params.custom_params`, by which slime asks for each token's nucleus and its logprobs."""

    return_top_p_token_ids: bool | None = None
    return_top_p_log_probs: bool = False


class SGLangSampling(SamplingFields):
    """`sampling_params`. `spaces_between_special_tokens` has no effect with fast tokenizers."""

    max_new_tokens: int = Field(128, ge=0)
    seed: int | None = Field(None, alias="sampling_seed")
    spaces_between_special_tokens: bool = True
    stream_interval: int = Field(1, ge=1)
    custom_params: CustomParams = Field(default_factory=CustomParams)


class RoutingReplayFields(RequestModel):
    """The request fields for routing replay and indexer replay.

    A server that records experts or keys returns them by default, because sglang-router 0.3.2 drops these fields.
    """

    return_routed_experts: bool | None = None
    routed_experts_start_len: int = 0
    return_indexer_topk: bool | None = None


class PromptFields(RoutingReplayFields, LogprobFields):
    """The fields that apply to one prompt. In a batch, each has one value for all prompts or a list of values."""

    sampling_params: SGLangSampling = Field(default_factory=lambda: SGLangSampling.model_validate({}))
    return_prompt_token_ids: bool = False
    require_reasoning: bool = False
    thinking_token_budget: ThinkingBudget = -1


class GenerateRequest(CacheFields):
    """The fields of a `/generate` request that apply to all its prompts. It needs exactly one of `text` and `input_ids`."""

    rid: RequestIds = None
    text: Any = None
    input_ids: Any = None
    stream: bool = False
    lora_path: Any = None
    image_data: Any = None
    mm_processor_kwargs: Any = None


class _Prompt(NamedTuple):
    """One prompt of a `/generate` call, with its request fields. `budget` is the maximum length of each response."""

    asked: PromptFields
    ids: list[int]
    images: tuple[PromptImage, ...]
    budget: int


async def _read_prompts(
    frontend: Frontend, body: dict[str, Any], param: str, prompts: list[Prompt], listed: bool
) -> list[_Prompt]:
    """Tokenize the prompts in the field `param`. Raises RequestError 400 as soon as the call is too large."""
    sources = images_per_prompt(body.pop("image_data", None), len(prompts), listed)
    prompt_names = [f"{param}[{i}]" if listed else "" for i in range(len(prompts))]
    size, samples = CallSize(frontend.max_call_bytes), 0
    loaded_prompts = []
    async for i, (params, asked) in in_turns(enumerate(_per_prompt(body, prompt_names))):
        if i == 0 or isinstance(body.get("sampling_params"), list):  # Otherwise all prompts share the same object.
            _refuse_other_params(params or {})
            _check_placement(body, asked.sampling_params)
        if (n := asked.sampling_params.n) > (limit := frontend.max_samples_per_call):
            raise bad_field("sampling_params.n", f"{n} is more than the {limit} samples of one call")
        samples += n
        if samples > limit:
            raise bad_field(param, f"{len(prompts)} prompts have more than the {limit} samples of one call")
        ids = await frontend.prompt_ids(prompts[i], prompt_names[i] or param)
        image_field = f"image_data[{i}]" if listed else "image_data"
        ids, images = await frontend.images.load(ids, sources[i], image_field, body.get("mm_processor_kwargs"))
        is_unlimited = (params or {}).get("max_new_tokens", 0) is None  # As in SGLang.
        budget = frontend.token_budget(len(ids), None if is_unlimited else asked.sampling_params.max_new_tokens)
        counts = logprob_counts(asked, len(ids), frontend.client.architecture.vocab_size)
        size.add(asked.sampling_params, len(ids), budget, images, **counts)
        loaded_prompts.append(_Prompt(asked, ids, images, budget))
    return loaded_prompts


async def generate(frontend: Frontend, request: Request) -> Response:
    """Handle `/generate`. The response is a list for a batch or for n > 1, and a single object otherwise."""
    body = await frontend.json(request)
    call = parse(GenerateRequest, body)
    implemented = field_names(GenerateRequest, PromptFields).union(_MISPLACED)
    if call.text is None and call.input_ids is None:  # Name an unsupported kind of prompt, such as `input_embeds`.
        refuse_other_fields(body, implemented, "/generate")
    param, prompts, listed = await _prompts(call)
    if len(prompts) > (limit := frontend.max_samples_per_call):
        raise bad_field(param, f"{len(prompts)} prompts have more than the {limit} samples of one call")
    refuse_other_fields(body, implemented, "/generate", prompts=len(prompts))
    call_id, names = _request_ids(call.rid, len(prompts))
    loaded_prompts = await _read_prompts(frontend, body, param, prompts, listed)
    own_seeds = isinstance(body.get("sampling_params"), list)
    vocab_size, scaled = frontend.client.architecture.vocab_size, frontend.settings.scale_prompt_logprobs
    samples: list[Sample] = []
    asked: list[PromptFields] = []  # There is one entry per sample.
    named_prompts = zip(names, call.salts(len(names)), loaded_prompts, strict=True)
    async for name, salt, (prompt_fields, ids, images, budget) in in_turns(named_prompts):
        constraint = Constraint(prompt_fields.sampling_params)
        grammar = await constraint.compiled(
            frontend, ids, prompt_fields.thinking_token_budget, reasons=prompt_fields.require_reasoning
        )
        check_experts(frontend, prompt_fields, len(ids))
        scoring = prompt_scoring(prompt_fields, len(ids), vocab_size, budget, use_temperature=scaled)
        frontend.add_samples(
            samples,
            name,
            ids,
            prompt_fields.sampling_params,
            budget,
            top_logprobs=prompt_fields.top_logprobs_num if prompt_fields.return_logprob else 0,
            scoring=scoring,
            own_seed=own_seeds,
            top_p_first=prompt_fields.sampling_params.sglang_applies_top_p_first,
            images=images,
            cache_salt=salt,
            **_generate_outputs(frontend, prompt_fields),
            **grammar,
        )
        asked += [prompt_fields] * prompt_fields.sampling_params.n
    batch = listed or len(samples) > 1

    def whole() -> Any:
        replies = (_reply(frontend, sample, asked[sample.index]) for sample in samples)
        return Rows(replies) if batch else next(replies)

    def event(sample: Sample) -> dict[str, Any] | None:
        """Return a streaming event with the response so far, or None before `stream_interval` new tokens or the end."""
        fields = asked[sample.index]
        if sample.output is None and len(sample.ids) - sample.sent_tokens < fields.sampling_params.stream_interval:
            return None
        reply = _reply(frontend, sample, fields)
        return {**reply, "index": sample.index} if batch else reply

    if call.stream:
        return await frontend.stream(request, call_id, samples, event, cumulative=True)
    return await frontend.answer(request, call_id, samples, whole)


def _wants_top_p_ids(frontend: Frontend, asked: PromptFields) -> bool:
    """Return whether the reply should list each token's top-p set in slime's format.

    slime asks for that in `custom_params`. sglang-router drops that field, so a server option can also turn it on.
    """
    params = asked.sampling_params
    if params.custom_params.return_top_p_token_ids is not None:
        return params.custom_params.return_top_p_token_ids
    if params.custom_params.return_top_p_log_probs:
        return True
    return frontend.settings.return_top_p_token_ids and asked.return_logprob and params.top_p < 1


def sampler_outputs(asked: SamplerFields, params: SamplingFields, top_p_ids: bool = False) -> dict[str, bool]:
    """Return the `SamplingParams` flags that make the engine record each token's top-p set (nucleus), if requested.

    Raises RequestError 400 if sampling is unfiltered, so that each nucleus would be the whole vocabulary.
    """
    wanted = {
        "return_top_p_token_ids": top_p_ids,
        "return_sampling_mask": asked.return_sampling_mask,
        "return_flat_raw_sampling_mask": asked.return_flat_raw_sampling_mask,
        "sampling_logprobs_mode": asked.sampling_logprobs_mode,
    }
    field = next((name for name, value in wanted.items() if value), None)
    if field and not (params.top_p < 1 or params.top_k > 0 or params.min_p or params.temperature < GREEDY_BELOW):
        problem = "is not supported without top_p < 1, top_k or min_p: the nucleus would be the whole vocabulary"
        raise bad_field(field, problem)
    return {
        "return_nucleus": field is not None,
        "return_nucleus_distribution": asked.sampling_logprobs_mode == "support",
    }


def _generate_outputs(frontend: Frontend, asked: PromptFields) -> dict[str, Any]:
    """Return the `SamplingParams` flags that record top-p sets for `/generate`.

    This adds to `sampler_outputs` what slime requests through `custom_params` or a server option.
    """
    params = asked.sampling_params
    top_p_ids = _wants_top_p_ids(frontend, asked)
    centering = frontend.settings.score_centering
    outputs = sampler_outputs(asked, params, top_p_ids)
    outputs["return_nucleus_distribution"] |= top_p_ids and (centering or params.custom_params.return_top_p_log_probs)
    return outputs


def _refuse_other_params(params: dict[str, Any]) -> None:
    """Raise RequestError 400 for an unknown sampling parameter, because a typo would silently change the sampling."""
    refuse_other_fields(params, field_names(SGLangSampling), "", "sampling_params.")
    if custom := params.get("custom_params"):
        refuse_other_fields(custom, field_names(CustomParams), "", "sampling_params.custom_params.")


def _check_placement(fields: dict[str, Any], params: SGLangSampling) -> None:
    """Raise RequestError 400 if a sampling parameter was put outside `sampling_params`, where it would be ignored.

    It is tolerated if `sampling_params` sets it too, or if it would change nothing.
    """
    for name in sorted(fields.keys() & _MISPLACED.keys()):
        value, default = fields[name], getattr(params, _MISPLACED[name])
        if value is None or _MISPLACED[name] in params.model_fields_set:
            continue
        if value != default and (value or default or name.endswith("seed")):
            raise bad_field(name, f"belongs in sampling_params, got {short_repr(value)}")


async def _prompts(body: GenerateRequest) -> tuple[str, list[Prompt], bool]:
    """Return the name of the prompt field, its prompts, and whether it was a batch."""
    if (body.text is None) == (body.input_ids is None):
        raise RequestError(400, "exactly one of text and input_ids is required")
    name, kind, known_as = ("text", str, "strings") if body.input_ids is None else ("input_ids", list, "token ids")
    value = getattr(body, name)
    prompts = await split_prompts(value, name)
    if not all(isinstance(prompt, kind) for prompt in prompts):
        raise bad_field(name, f"must hold {known_as} only")
    return name, prompts, prompts[0] is not value


def _request_ids(rid: str | list[str] | None, count: int) -> tuple[str, list[str]]:
    """Return the ids of the call and of its prompts. A single `rid` for a batch becomes their prefix."""
    if isinstance(rid, list):
        if len(rid) != count or len(set(rid)) != count or not all(rid):
            raise bad_field("rid", f"needs {count} different non-empty ids, got {len(set(rid))}")
        return (rid[0] if count == 1 else uuid.uuid4().hex), rid
    base = rid or uuid.uuid4().hex
    return base, [base] if count == 1 else [f"{base}_{position}" for position in range(count)]


def _is_batched(value: Any, depth: int) -> bool:
    """Return whether `value` is nested in more than `depth` levels of lists."""
    if not isinstance(value, list):
        return False
    if depth == 1:  # This is far quicker for a long list of ids.
        return list in map(type, value)
    return depth == 0 or any(_is_batched(item, depth - 1) for item in value)


def _per_prompt(body: dict[str, Any], places: list[str]) -> Iterator[tuple[Any, PromptFields]]:
    """Yield each prompt's raw `sampling_params` and its validated fields. `places` are the prompts' names for errors.

    The fields that the prompts share are validated once, and are not copied.
    """
    count = len(places)
    lists = {
        name: body[name] for name in PromptFields.model_fields if _is_batched(body.get(name), _LIST_DEPTH.get(name, 0))
    }
    for name, values in lists.items():
        if len(values) != count:
            raise bad_field(name, f"{len(values)} values for {count} prompts")
    shared = parse(PromptFields, {name: value for name, value in body.items() if name not in lists}, places[0])
    for i, prompt_name in enumerate(places):
        sent = {name: values[i] for name, values in lists.items()}
        fields = shared
        if sent:
            prompt_fields = parse(PromptFields, sent, prompt_name)
            fields = shared.model_copy(update={name: getattr(prompt_fields, name) for name in sent})
        yield sent.get("sampling_params", body.get("sampling_params")), fields


def _reply(frontend: Frontend, sample: Sample, asked: PromptFields) -> dict[str, Any]:
    reply = {"text": sample.text, "output_ids": sample.ids, "meta_info": lazy_meta_info(frontend, sample, asked)}
    return reply | {"prompt_token_ids": sample.request.prompt_ids} if asked.return_prompt_token_ids else reply


def _wants_record(asked: bool | None, output: GenerationOutput) -> bool:
    """Return whether a reply should include the routed experts or the indexer's top-k keys.

    By default, only replies with generated tokens do, because such a record is far larger than a prompt's logprobs.
    """
    return bool(output.output_ids) if asked is None else asked


def lazy_meta_info(frontend: Frontend, sample: Sample, asked: PromptFields) -> dict[str, Any]:
    """Build the `meta_info` of a running or finished sample.

    `weight_version` is the version of the last token or, if there is none, the version that scored the prompt.
    `routed_experts` is base64 of int32 [prompt + output - 1 - routed_experts_start_len, layers, top_k], with zeros for
    dense layers. `indexer_topk` has the same layout, but always starts at position 0.
    """
    output, prompt_ids = sample.output, sample.request.prompt_ids
    version_name = frontend.client.versions.label
    cached = 0 if output is None else output.cached_tokens
    meta: dict[str, Any] = {
        "id": sample.request.request_id,
        "finish_reason": None if output is None else _finish_reason(output),
        "prompt_tokens": len(prompt_ids),
        "completion_tokens": len(sample.ids),
        "reasoning_tokens": sample.reasoning.length(frontend.tokens, sample.ids) if asked.require_reasoning else 0,
        "cached_tokens": cached,
        "cached_tokens_details": {"device": cached, "host": 0} if cached else None,
        "num_retractions": 0 if output is None else output.preemptions,
        "dp_rank": None,
        "weight_version": version_name(frontend.version_of(sample)),
    }
    top_p_ids, centering = _wants_top_p_ids(frontend, asked), frontend.settings.score_centering
    logprobs = logprob_fields(sample, asked, frontend.tokens, top_p_ids=top_p_ids, score_centering=centering)
    if output is None:
        return meta | logprobs
    spans = pairwise([*output.weight_versions, (len(output.output_ids), None)])
    meta["weight_versions"] = [
        {"version": version_name(version), "start": start, "end": end} for (start, version), (end, _) in spans
    ]
    meta |= {"e2e_latency": sample.latency_s, "queue_time": output.queue_s}
    meta["first_token_latency"] = sample.latency_s - output.decode_s
    if len(sample.ids) > 1 and output.decode_s:
        meta["decode_throughput"] = (len(sample.ids) - 1) / output.decode_s
    if output.cache_version is not None:
        meta["cache_weight_version"] = version_name(output.cache_version)
    if output.routed_experts is not None and _wants_record(asked.return_routed_experts, output):
        meta |= routed_experts_field(output, asked)
        if asked.routed_experts_start_len:
            meta["routed_experts_start_len"] = asked.routed_experts_start_len
    if output.indexer_topk is not None and _wants_record(asked.return_indexer_topk, output):
        meta["indexer_topk"] = Base64(sliced(output.indexer_topk))
        meta["indexer_topk_num_layers"] = frontend.client.architecture.num_layers
    if output.drafts.steps:
        meta |= _speculation_fields(output.drafts, len(sample.ids))
    return meta | logprobs


def routed_experts_field(output: GenerationOutput, asked: RoutingReplayFields) -> dict[str, Base64]:
    experts = output.routed_experts or b""
    row = len(experts) // max(1, len(output.prompt_ids) + len(output.output_ids) - 1)
    return {"routed_experts": Base64(sliced(experts, asked.routed_experts_start_len * row))}


def _speculation_fields(drafts: DraftCounts, tokens: int) -> dict[str, float]:
    """Return speculative decoding's statistics under SGLang's names, including older ones that slime and Miles read."""
    return {
        "spec_verify_ct": drafts.steps,
        "spec_accept_rate": drafts.accept_rate,
        "spec_accept_length": tokens / drafts.steps,
        **dict.fromkeys(("spec_num_correct_drafts", "spec_accepted_drafts", "spec_accept_token_num"), drafts.accepted),
        **dict.fromkeys(("spec_num_proposed_drafts", "spec_proposed_drafts", "spec_draft_token_num"), drafts.proposed),
    }


def check_experts(frontend: Frontend, asked: RoutingReplayFields, prompt_length: int) -> None:
    """Raise RequestError 400 if a request asks for routed experts or indexer keys that the server does not record."""
    start, records_experts = asked.routed_experts_start_len, frontend.client.spec.engine.return_routed_experts
    if asked.return_routed_experts and not records_experts:
        raise bad_field("return_routed_experts", "this server does not record them; use --use-rollout-routing-replay")
    if asked.return_indexer_topk and not frontend.client.spec.engine.return_indexer_topk:
        raise bad_field("return_indexer_topk", "this server does not record them; use --use-rollout-indexer-replay")
    if records_experts and not 0 <= start <= prompt_length:
        raise bad_field("routed_experts_start_len", f"{start} is outside the prompt of {prompt_length} tokens")


def _finish_reason(output: GenerationOutput) -> dict[str, Any]:
    if output.finish_reason == "stop":
        return {"type": "stop", "matched": output.matched_stop}
    if output.finish_reason == "length":
        return {"type": "length", "length": len(output.output_ids)}
    return {"type": "abort", "message": output.error or "aborted", "status_code": None, "err_type": None}
