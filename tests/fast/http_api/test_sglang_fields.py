"""On SGLang's routes, each field is implemented, harmless or refused. `sglang_requests.json` has those of SGLang 1.0.1."""

import json
from pathlib import Path
from unittest import mock

import httpx
import pytest
from frontend_support import FakeEngine, served

from megatron_rollout.http import sglang
from megatron_rollout.http.ignored_fields import HARMLESS

DEFAULTS = json.loads(Path(__file__).with_name("sglang_requests.json").read_text())
REQUIRED = dict(
    master_address="127.0.0.1", master_port=1, rank_offset=1, world_size=2, names=[], dtypes=[], shapes=[],
    serialized_named_tensors=[], model_path="m", new_version="1", lora_name="a", config_dict={},
)  # fmt: skip
#: What the server does, by route. The tests of each feature show that it does so.
IMPLEMENTED = {
    "/generate": """rid text input_ids image_data mm_processor_kwargs sampling_params stream lora_path extra_key cache_salt
        return_logprob logprob_start_len top_logprobs_num token_ids_logprob return_sampling_mask sampling_logprobs_mode
        return_text_in_logprobs return_flat_raw_top_logprobs return_flat_raw_output_top_logprobs return_routed_experts
        return_flat_raw_top_logprobs_b64 return_flat_raw_sampling_mask return_flat_raw_sampling_mask_b64 require_reasoning
        routed_experts_start_len return_indexer_topk max_thinking_tokens return_prompt_token_ids""",
    "sampling_params": """max_new_tokens stop stop_token_ids temperature top_p top_k min_p frequency_penalty n regex ebnf
        presence_penalty repetition_penalty min_new_tokens json_schema ignore_eos skip_special_tokens no_stop_trim
        spaces_between_special_tokens stream_interval logit_bias sampling_seed custom_params""",
    "/abort_request": "rid abort_all",
    "/pause_generation": "mode",
    "/release_memory_occupation": "tags",
    "/resume_memory_occupation": "tags",
    "/init_weights_update_group": "group_name backend",
    "/destroy_weights_update_group": "group_name",
    "/begin_weight_update": "selector",
    "/update_weights_from_distributed": "group_name abort_all_requests weight_version load_format selector",
    "/update_weights_from_tensor": "abort_all_requests weight_version load_format selector",
    "/update_weights_from_disk": "abort_all_requests weight_version load_format",
    "/update_weight_version": "abort_all_requests",
    "/weights_checker": "action skip_tensor_list selector names",
    "/start_profile": "output_dir start_step num_steps activities profile_by_stage with_stack record_shapes",
    "/load_lora_adapter_from_tensors": "load_format expected_checksums",
}


@pytest.fixture(scope="module")
def post():
    with served(FakeEngine()) as handle, httpx.Client(base_url=handle.url) as client:

        def post(route, fields):
            given = {name: REQUIRED[name] for name, value in DEFAULTS.get(route, {}).items() if value == "required"}
            if route == "sampling_params":
                route, fields = "/generate", {route: fields}
            body = given | fields | {"/generate": {"input_ids": [5]}, "/abort_request": {"rid": "x"}}.get(route, {})
            reply = client.post(route, json=body)
            client.post("/continue_generation")
            return reply

        yield post


@pytest.mark.parametrize("route", DEFAULTS)
def test_defaults_and_nulls_are_accepted(post, route):
    optional = {name: value for name, value in DEFAULTS[route].items() if value != "required"}
    for fields in (optional, dict.fromkeys([*optional, "of_a_later_release"])):
        assert (reply := post(route, fields)).status_code == 200, reply.text


@pytest.mark.parametrize("route", DEFAULTS)
def test_each_field_is_implemented_harmless_or_refused(post, route):
    implemented, harmless = IMPLEMENTED.get(route, "").split(), {"rid", "http_worker_ipc", *HARMLESS.get(route, ())}
    for name, default in (DEFAULTS[route] | {"of_a_later_release": True}).items():
        value = not default if isinstance(default, bool) else 7
        if name in implemented or default == "required":  # A field that is read is validated too.
            reply = post(route, {name: [[[{"a": None}]]]})
            is_fixed = name == "input_ids" or (route, name) == ("/abort_request", "rid")
            assert reply.status_code == 400 or is_fixed or name == "mm_processor_kwargs", name
            assert "not supported by" not in reply.text, name
        elif name in harmless:
            assert post(route, {name: value}).status_code == 200, name
        else:
            reply = post(route, {name: value})
            assert reply.status_code == 400 and f"{name}: is not supported" in reply.json()["message"], name


@pytest.mark.parametrize(
    ("route", "fields"),
    [
        ("/generate", dict(routed_dp_rank=1, disagg_prefill_dp_rank=1, priority=3, audio_data=[], lora_id=[None])),
        ("/begin_weight_update", dict(selector="target", sync_base=False)),
        ("/update_weights_from_tensor", dict(flush_cache=False, selector="target", disable_draft_model=True)),
        ("/update_weights_from_disk", dict(flush_cache=False)),
        ("/end_weight_update", dict(expected_lora_checksums={"a": {"b": "c"}})),
        ("/post_process_weights", dict(restore_weights_before_load=True, post_process_quantization=True)),
        ("/weights_checker", dict(action="compare", allow_quant_error=True, skip_tensor_list=["visual."])),
        ("/load_lora_adapter_from_tensors", dict(pinned=True, upsert=True)),
        ("/register_lora_adapter", dict(lora_name="a", config_dict={}, pinned=True)),
    ],
)
def test_the_frameworks_other_values_are_accepted(post, route, fields):
    assert (reply := post(route, fields)).status_code == 200, reply.text


@pytest.mark.parametrize("route", ["/begin_weight_update", "/update_weights_from_tensor"])
def test_an_update_of_only_the_draft_model_is_refused(post, route):
    assert "selector: input should be 'all' or 'target'" in post(route, {"selector": "draft"}).text


@pytest.mark.parametrize("route", ["/generate", "/v1/completions"])
@pytest.mark.parametrize("name", ["cache_salt", "extra_key"])
def test_a_salt_is_a_string(post, route, name):
    prompt = {"prompt": [5]} if route != "/generate" else {}
    for value, status in (("a", 200), (["a"], 200), ([None], 200), (7, 400), ({"a": 1}, 400), ([["a"]], 400)):
        reply = post(route, prompt | {name: value})
        assert reply.status_code == status and (status == 200 or f"{name}: must be a string" in reply.text)


def test_a_batchs_shared_fields_are_checked_once_and_only_a_list_of_its_length_is_per_prompt():
    with served(FakeEngine()) as handle, httpx.Client(base_url=handle.url) as client:

        def status(params, **fields):
            return client.post(
                "/generate", json={"input_ids": [[5]] * 3, "sampling_params": params} | fields
            ).status_code

        short = {"max_new_tokens": 1}
        with mock.patch.object(sglang, "_refuse_other_params", wraps=sglang._refuse_other_params) as check:
            assert status(short, lora_id=[None] * 3) == 200 and check.call_count == 1
        assert status(short, lora_id=[None] * 4) == status(short | {"return_x": [0] * 3}) == 400
        assert status([short, short, short | {"typo": 1}]) == status(short, no_stop_trim=True) == 400
        assert status({"max_new_tokens": 1.0, "top_k": 20.0}) == 200
