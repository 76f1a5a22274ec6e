"""Which fields of a request the server may ignore. It refuses all others that it does not implement.

SGLang's routes take only the fields that are listed here, so that a new field of SGLang is never ignored in silence.
The OpenAI routes ignore what they do not know, because gateways and agent libraries add fields of their own.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from megatron_rollout.http.errors import bad_field, short_repr

_ANY_ROUTE = {"rid", "http_worker_ipc"}
#: The server decides when to drop its caches, and its MTP head never changes what is sampled.
_UPDATE = {"flush_cache", "torch_empty_cache", "disable_draft_model"}
#: The server holds one adapter, which stays until the next replaces it.
_ADAPTER = {"pinned", "upsert", "lora_id"}
#: By route, the fields that change neither a reply nor the weights. They concern routing, scheduling, logs and memory.
HARMLESS: dict[str, set[str]] = {
    "/generate": {
        "model", "priority", "session_id", "conversation_id", "routing_key", "routed_dp_rank", "data_parallel_rank",
        "disagg_prefill_dp_rank", "kv_hints", "modalities", "mm_hashes", "mm_routing_labels", "log_metrics", "no_logs",
        "custom_labels", "external_trace_header", "received_time",
    },
    "/pause_generation": {"control_id"},
    "/continue_generation": {"control_id", "torch_empty_cache"},
    "/begin_weight_update": {"sync_base"},  # Any update may bring only an adapter.
    "/update_weights_from_distributed": _UPDATE,
    "/update_weights_from_tensor": _UPDATE,
    "/update_weights_from_disk": _UPDATE | {"is_async", "recapture_cuda_graph", "token_step"},
    "/post_process_weights": {"restore_weights_before_load", "post_process_quantization"},
    "/weights_checker": {"allow_quant_error"},  # The comparison stays exact, which is the stricter check.
    "/load_lora_adapter_from_tensors": _ADAPTER,
    "/load_lora_adapter_from_distributed": _ADAPTER,
    "/register_lora_adapter": _ADAPTER,
    "/unload_lora_adapter": _ADAPTER,
}  # fmt: skip
#: SGLang's defaults of the fields that are not implemented, unless they are null or belong to a `return_*` switch.
_DEFAULTS = {
    "background": False, "use_audio_in_video": False, "mm_token_expansion_start_len": 0, "keep_pause": False,
    "from_non_owner": False, "req_type": 1, "merge_profiles": False, "detailed_annotations": False,
    "stop_str_max_len": 0, "stop_regex_max_len": 0, "is_normalized": False, "ebnf_full_assistant": False,
    "use_beam_search": False,
}  # fmt: skip
#: Fields that change the output. An OpenAI route that does not implement one, or a `return_*` field, refuses it.
CHANGE_OUTPUT = {
    "allowed_token_ids", "bad_words", "use_beam_search", "beam_width", "stop_regex", "suffix", "truncate_prompt_tokens",
    "custom_params", "custom_logit_processor", "logits_processors", "structural_tag", "watermark", "chat_template", "echo",
    "audio", "web_search_options", "prompt_embeds", "token_ids_logprob_rows", "token_indices_to_pool", "functions",
    "function_call", "input_embeds", "image_data", "video_data", "audio_data", "session_params", "token_ids_logprob",
    "token_ids_logprob_positions", "top_logprobs_num", "prompt_logprobs", "sampling_logprobs_mode",
    "positional_embed_overrides", "lora_id", "multi_item_delimiter_indices", "bidir_prefix_len",
}  # fmt: skip


def refuse_other_fields(
    body: Mapping[str, Any], implemented: Collection[str], route: str, prefix: str = "", prompts: int = 1
) -> None:
    """Raise RequestError 400 for the first field of `body` that is set, but neither implemented nor harmless on `route`.

    A list with as many items as the request has `prompts` holds one value for each.
    """
    for name in sorted(body.keys() - implemented - _ANY_ROUTE - HARMLESS.get(route, set())):
        default = False if name.startswith("return_") else _DEFAULTS.get(name)
        values = body[name] if isinstance(body[name], list) and len(body[name]) == prompts else [body[name]]
        if not all(value in (None, default, "", [], {}) for value in values):
            problem = f"is not supported by the Megatron engine (got {short_repr(body[name])}); leave it out"
            raise bad_field(prefix + name, problem)
