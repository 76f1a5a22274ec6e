"""SGLang's control endpoints: health, server info, pausing, cache, memory, weight updates and profiling."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import functools
import json
import math
import time
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BeforeValidator, Field, create_model, model_validator
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response

from megatron_rollout import __version__
from megatron_rollout.http.calls import Frontend
from megatron_rollout.http.errors import RequestError, bad_field, short_repr
from megatron_rollout.http.ignored_fields import refuse_other_fields
from megatron_rollout.http.limits import MAX_DIMENSIONS, MAX_ELEMENTS, MAX_FIELDS, MAX_LABEL_LENGTH, MAX_RANKS
from megatron_rollout.http.protocol import JSONReply, RequestModel, field_names, parse
from megatron_rollout.model.vision.config import read_vision_config

Handler = Callable[[Frontend, Request], Awaitable[Response]]
# A route is (HTTP methods, paths, handler). Several methods or paths are separated by spaces.
Endpoint = tuple[str, str, Handler]

#: The polling interval of a flush with a timeout.
_FLUSH_RETRY_S = 0.05
#: The default name of a weight update group.
GROUP = "weight_update_group"


async def health(frontend: Frontend, request: Request) -> Response:
    """Answer 200 while the server accepts requests, even if it only queues them. The step loop is not involved."""
    frontend.check_serving()
    return _health(frontend)


async def ready(frontend: Frontend, request: Request) -> Response:
    """Handle `/ready`: answer 200 only if a new request would run now, and not wait for a pause, sleep or update to end."""
    frontend.check_serving()
    frontend.check_first_weights()
    if (state := frontend.client.status().state) in ("paused", "asleep", "updating"):
        raise RequestError(503, f"the server is {state}")
    return _health(frontend)


def _health(frontend: Frontend) -> Response:
    status = frontend.client.status()
    version = frontend.client.versions.number_or_label(status.weight_version)
    return JSONReply({"status": status.state, "weight_version": version})


async def health_generate(frontend: Frontend, request: Request) -> Response:
    """Handle `/health_generate`: answer 200 if the step loop responds and the server is not stopping.

    A server without weights passes too, because slime restarts servers that fail this check.
    """
    await frontend.control("ping", timeout_s=frontend.settings.health_timeout_s or frontend.ping_timeout_s)
    if frontend.client.status().state == "stopping":
        frontend.check_serving()
    return _health(frontend)


async def server_info(frontend: Frontend, request: Request) -> Response:
    return JSONReply(_server_facts(frontend))


async def model_info(frontend: Frontend, request: Request) -> Response:
    """Handle `/model_info`: the fields of `/server_info`, plus the model's type, parsers and load format.

    The added fields are left out of `/server_info`, because slime would compare them with its own options there.
    """
    settings = frontend.settings
    reasoning = "auto" if settings.separate_reasoning else None  # The tokenizer decides on the tags.
    parsers = {"tool_call_parser": settings.tool_call_parser, "reasoning_parser": reasoning}
    facts = await asyncio.to_thread(_checkpoint_facts, frontend.client.spec.hf_checkpoint)
    return JSONReply(_server_facts(frontend) | facts | parsers | {"load_format": "auto"})


@functools.cache
def _checkpoint_facts(checkpoint: str) -> dict[str, Any]:
    config, vision = {}, None
    with contextlib.suppress(OSError, ValueError):
        config = json.loads(Path(checkpoint, "config.json").read_text())
        vision = read_vision_config(checkpoint)
    names = {name: config.get(name) for name in ("model_type", "architectures")}
    return names | {"has_image_understanding": vision is not None, "has_audio_understanding": False}


def _server_facts(frontend: Frontend) -> dict[str, Any]:
    from megatron_rollout.runtime import device  # Imported late so that this module loads without torch.

    status, spec = frontend.client.status(), frontend.client.spec
    speculation = {"avg_spec_accept_length": status.counters.drafts.tokens_per_step} if status.max_draft_tokens else {}
    return {
        "model_path": spec.hf_checkpoint,
        "tokenizer_path": spec.tokenizer_path or spec.hf_checkpoint,
        "served_model_name": frontend.model_name,
        "weight_version": frontend.client.versions.label(status.weight_version),
        "vocab_size": frontend.client.architecture.vocab_size,
        "is_generation": True,
        "preferred_sampling_params": None,
        "tp_size": spec.tp,
        "pp_size": spec.pp,
        "dp_size": 1,  # With more, a router would pick a DP rank, but this server does that itself.
        "attention_dp_size": spec.attention_dp,
        "ep_size": 1,
        "num_gpus": spec.tp * spec.pp,
        "host": frontend.settings.host,
        "dtype": spec.engine.dtype,
        "disaggregation_mode": "null",
        "encoder_only": False,
        "enable_memory_saver": spec.releasable_weights,  # slime compares this with its own options.
        "enable_return_routed_experts": spec.engine.return_routed_experts,
        "enable_return_indexer_topk": spec.engine.return_indexer_topk,
        "enable_fp32_lm_head": spec.engine.fp32_lm_head,
        "context_length": spec.engine.max_sequence_length,
        "max_total_num_tokens": status.kv_capacity_tokens,
        "max_running_requests": spec.engine.max_requests * spec.attention_dp,
        "max_draft_tokens": status.max_draft_tokens,
        "drafts_off_reason": status.drafts_off_reason or None,
        "cell": frontend.client.cell,
        "status": status.state,
        "internal_states": [{**_load(frontend), **speculation, "world_size": spec.tp * spec.pp}],
        "backend": "megatron",
        "plugin_version": __version__,
        "nccl_version": device.nccl_version(),
        "nccl_backend": device.nccl_backend(),
        "true_on_policy": frontend.client.fingerprint if spec.engine.true_on_policy else None,
    }


async def get_weight_version(frontend: Frontend, request: Request) -> Response:
    return JSONReply({"weight_version": frontend.client.versions.label(frontend.client.status().weight_version)})


async def parallelism_config(frontend: Frontend, request: Request) -> Response:
    """Handle `/parallelism_config`: return the TP, PP and EP coordinates of `?rank=`, with Miles' field names."""
    spec, rank_text = frontend.client.spec, request.query_params.get("rank", "0")
    world = spec.tp * spec.pp
    if not (rank_text.isascii() and rank_text.isdecimal() and int(rank_text) < world):
        raise bad_field("rank", f"must be one of the server's {world} ranks, got {short_repr(rank_text)}")
    rank = int(rank_text)
    coordinates = {"world_size": world, "global_rank": rank, "local_rank": rank}
    for name, size, group_rank in (("tp", spec.tp, rank % spec.tp), ("pp", spec.pp, rank // spec.tp), ("ep", 1, 0)):
        coordinates |= {f"{name}_size": size, f"{name}_rank": group_rank}
    return JSONReply(coordinates)


async def loads(frontend: Frontend, request: Request) -> Response:
    """Handle SGLang's `/v1/loads`. The reply has only the "core" section: counts of requests and tokens."""
    return JSONReply({"timestamp": datetime.now(UTC).isoformat(), "version": "megatron", "loads": [_load(frontend)]})


async def get_load(frontend: Frontend, request: Request) -> Response:
    """Handle `/get_load`, SGLang's older load endpoint, which sglang-router polls."""
    return JSONReply([_load(frontend)])


def _load(frontend: Frontend) -> dict[str, Any]:
    status, spec = frontend.client.status(), frontend.client.spec
    waiting = status.waiting_requests + frontend.in_flight.arriving
    return {
        "dp_rank": 0,
        "num_reqs": status.running_requests + waiting,
        "num_running_reqs": status.running_requests,
        "num_waiting_reqs": waiting,
        "num_tokens": status.outstanding_tokens,
        "num_used_tokens": status.used_tokens,
        "num_total_tokens": status.outstanding_tokens,
        "max_total_num_tokens": status.kv_capacity_tokens,
        "max_running_requests": spec.engine.max_requests * spec.attention_dp,
        "token_usage": status.kv_usage,
        "utilization": status.kv_usage,
    }


def _label(value: Any) -> Any:
    return str(value) if type(value) is int else value


def _decoded(text: Any) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except (TypeError, ValueError) as error:
        raise ValueError(f"not base64: {error}") from None


def _below_working_directory(path: str) -> str:
    """Return a client's `path` as an absolute path. Raises ValueError if it is outside the server's working directory."""
    root = Path.cwd().resolve()
    resolved = (root / path).resolve()
    if not resolved.is_relative_to(root):
        raise ValueError(f"must be below this server's working directory {root}")
    return str(resolved)


def _possible_shape(shape: list[int]) -> list[int]:
    if len(shape) > MAX_DIMENSIONS or min(shape, default=0) < 0 or math.prod(filter(None, shape)) > MAX_ELEMENTS:
        raise ValueError(f"a tensor has at most {MAX_DIMENSIONS} sizes, none negative, and {MAX_ELEMENTS:,} elements")
    return shape


Version = Annotated[str, Field(min_length=1, max_length=MAX_LABEL_LENGTH), BeforeValidator(_label)]
#: The SHA-256 of each tensor's bytes, by name.
Checksums = dict[str, str]
#: Which memory to release or resume; None means all. CUDA graphs follow the other two.
Tags = list[Literal["weights", "kv_cache", "cuda_graph"]] | None


class InitGroup(RequestModel):
    """The body of `/init_weights_update_group`. The cell's ranks join the trainer's group from `rank_offset` on."""

    master_address: str
    master_port: int = Field(ge=0, le=65535, strict=False)  # AReaL sends a string.
    rank_offset: int = Field(ge=0)
    world_size: int = Field(ge=1, le=MAX_RANKS)
    group_name: str = GROUP
    backend: str = "nccl"

    @model_validator(mode="after")
    def _has_a_rank(self) -> InitGroup:
        if self.rank_offset >= self.world_size:
            raise ValueError(f"rank_offset: {self.rank_offset} is not below world_size {self.world_size}")
        return self


class Selector(RequestModel):
    """The models that an update concerns. The MTP head takes what is sent for it, but cannot be updated alone."""

    selector: Literal["all", "target"] = Field("all", exclude=True)


class Update(Selector):
    """The fields that all weight update requests share."""

    load_format: str | None = None
    abort_all_requests: bool = False
    weight_version: Version | None = None


class Bucket(RequestModel):
    """The part of a request body that lists tensors, by Hugging Face name, in the order of their broadcast."""

    names: list[str]
    dtypes: list[str]
    shapes: list[Annotated[list[int], AfterValidator(_possible_shape)]]
    group_name: str = GROUP

    @model_validator(mode="after")
    def _equal_lengths(self) -> Bucket:
        names, dtypes, shapes = len(self.names), len(self.dtypes), len(self.shapes)
        if not names == dtypes == shapes:
            raise ValueError(
                f"names, dtypes and shapes must have equal lengths, they have {names}, {dtypes} and {shapes}"
            )
        return self


class Payloads(RequestModel):
    """The part of a request body that carries pickled tensors, as one base64 string per TP rank."""

    serialized_named_tensors: list[Annotated[bytes, BeforeValidator(_decoded)]]


class AdapterName(RequestModel):
    lora_name: str = Field(min_length=1)


class NewAdapter(AdapterName):
    """A LoRA adapter. `config_dict` is PEFT's adapter_config.json."""

    config_dict: dict[str, Any]


class Profile(RequestModel):
    output_dir: Annotated[str, AfterValidator(_below_working_directory)] | None = None
    start_step: int | None = Field(None, ge=0)
    num_steps: int | None = Field(None, ge=1)
    activities: list[str] | None = None
    profile_by_stage: bool = False
    with_stack: bool | None = None
    record_shapes: bool | None = None


async def _body[M: RequestModel](frontend: Frontend, request: Request, model: type[M]) -> M:
    """Read a control request. Raises RequestError 400 for an invalid field, or one that the server would ignore."""
    fields = await frontend.json(request)
    refuse_other_fields(fields, field_names(model), request.url.path)
    return parse(model, fields)


def command(path: str, *parts: type[RequestModel], name: str = "", **fields: Any) -> Endpoint:
    """Create an endpoint that passes its body to `RolloutRank.do_<name>`; `name` defaults to the path.

    The body has the fields of all `parts`, plus `fields` given as (type, default).
    """
    name = name or path.removeprefix("/")
    model = create_model(name, __base__=parts or (RequestModel,), **fields)

    async def handler(frontend: Frontend, request: Request) -> Response:
        arguments = (await _body(frontend, request, model)).model_dump()
        if arguments.pop("abort_all_requests", False) or (name, arguments.get("mode")) == ("pause", "abort"):
            frontend.abort(None)
        result = await frontend.control(name, **arguments)
        return JSONReply({"success": True, "status": "ok", "message": f"{name}: done", **(result or {})})

    return "POST", path, handler


class AbortRequest(RequestModel):
    """The body of `/abort_request`. With `prefix`, every request whose id begins with `rid` is aborted."""

    rid: str = ""
    prefix: bool = False
    abort_all: bool = False


async def abort_request(frontend: Frontend, request: Request) -> Response:
    """Abort the call, prompt or sample `rid`, or all requests. Their clients receive the partial responses."""
    body = await _body(frontend, request, AbortRequest)
    if body.abort_all:
        frontend.abort(None)
    elif body.rid:
        frontend.abort(body.rid, prefix=body.prefix)
    else:
        raise bad_field("rid", "is required unless abort_all is true")
    return JSONReply({"success": True})


async def flush_cache(frontend: Frontend, request: Request) -> Response:
    """Drop the prefix cache. Answers 400 if requests still hold KV blocks after `?timeout=` seconds."""
    try:
        wait = float(request.query_params.get("timeout", "0"))
    except ValueError:
        wait = -1.0
    if not 0 <= wait <= frontend.control_timeout_s:
        raise bad_field("timeout", f"must be between 0 and {frontend.control_timeout_s:g} seconds")
    until = time.monotonic() + wait
    while not await frontend.control("flush_cache"):
        if time.monotonic() >= until:
            status = frontend.client.status()
            requests = status.running_requests + status.waiting_requests
            raise RequestError(400, f"the cache is held by {requests} requests; nothing was flushed")
        await asyncio.sleep(_FLUSH_RETRY_S)
    return PlainTextResponse("Cache flushed.\n")


class CheckWeights(RequestModel):
    """The body of `/weights_checker`. `RolloutRank.do_check_weights` describes its fields."""

    action: str = "checksum"
    selector: Literal["all", "target", "draft"] = "all"
    skip_tensor_list: list[str] = Field(default_factory=list, max_length=MAX_FIELDS)
    names: list[str] | None = None


async def check_weights(frontend: Frontend, request: Request) -> Response:
    """Handle `/weights_checker`. Checksums cover whole tensors, not shards, so `ranks` has a single entry."""
    body = await _body(frontend, request, CheckWeights)
    action, body.action = body.action, body.action.removeprefix("raw_")
    result = await frontend.control("check_weights", **body.model_dump())
    if "checksums" in result:
        parallelism = {"role": "target", "rank": 0}
        result["ranks"] = [{"parallelism_info": [parallelism], "checksums": result["checksums"]}]
    return JSONReply({"success": True, "message": f"check_weights: {action} done", **result})


async def post_process_weights(frontend: Frontend, request: Request) -> Response:
    """Handle `/post_process_weights` as a no-op: this server converts quantized weights as they arrive."""
    await _body(frontend, request, RequestModel)
    return JSONReply({"success": True, "message": "weights are not quantized: nothing to process"})


async def unsupported_route(frontend: Frontend, request: Request) -> Response:
    raise RequestError(400, f"{request.url.path} is not supported by the Megatron engine")


ROUTES: tuple[Endpoint, ...] = (
    ("GET", "/health", health),
    ("GET", "/health_generate", health_generate),
    ("GET", "/ready", ready),
    ("GET", "/server_info /get_server_info", server_info),
    ("GET", "/model_info /get_model_info", model_info),
    ("GET", "/parallelism_config", parallelism_config),
    ("GET", "/v1/loads", loads),
    ("GET", "/get_load", get_load),
    ("GET", "/get_weight_version /weight_version", get_weight_version),
    ("POST", "/abort_request", abort_request),
    ("GET POST", "/flush_cache", flush_cache),  # The frameworks call this one by GET.
    command("/pause_generation", name="pause", mode=(Literal["abort", "retract", "in_place"], "abort")),
    command("/continue_generation", name="resume"),
    command("/release_memory_occupation", name="release_memory", tags=(Tags, None)),
    command("/resume_memory_occupation", name="resume_memory", tags=(Tags, None)),
    command("/init_weights_update_group", InitGroup),
    command("/destroy_weights_update_group", group_name=(str, GROUP)),
    command("/begin_weight_update", Selector),
    command("/end_weight_update", abort=(bool, False), expected_lora_checksums=(dict[str, Checksums] | None, None)),
    command("/update_weights_from_distributed", Update, Bucket),
    command("/update_weights_from_tensor", Update, Payloads),
    command("/update_weights_from_disk", Update, model_path=(str, Field(min_length=1))),
    command(
        "/update_weight_version",
        name="set_weight_version",
        version=(Version, Field(alias="new_version")),
        abort_all_requests=(bool, True),
    ),
    ("POST", "/post_process_weights", post_process_weights),
    ("POST", "/weights_checker", check_weights),
    command("/reference_logprobs", input_ids=(list[int], ...), start=(int, 1)),
    command("/gpu_contexts"),
    command("/start_profile", Profile),
    command("/stop_profile"),
    command(
        "/load_lora_adapter_from_tensors",
        NewAdapter,
        Payloads,
        load_format=(str | None, None),
        expected_checksums=(Checksums | None, None),
    ),
    command("/load_lora_adapter_from_distributed", NewAdapter, Bucket),
    command("/register_lora_adapter", NewAdapter),
    command("/unload_lora_adapter", AdapterName),
    ("POST", "/load_lora_adapter /update_weights_from_ipc /pull_weights /encode /classify", unsupported_route),
    ("POST", "/plugin_weight_update", unsupported_route),
    ("GET", "/get_remote_instance_transfer_engine_info", unsupported_route),
)
