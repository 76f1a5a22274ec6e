"""SGLang's routes for weights and adapters, tested against a loopback server with a fake engine."""

import base64

import httpx
import pytest
from frontend_support import FakeEngine, byte_level_tokenizer, served

from megatron_rollout.types import EngineFailed

pytestmark = pytest.mark.timeout(180)
TOKENIZER = byte_level_tokenizer()


@pytest.fixture
def cell():
    engine = FakeEngine(TOKENIZER, step_s=0.005)
    with served(engine) as handle, httpx.Client(base_url=handle.url, timeout=60) as client:
        yield engine, client


def test_weight_endpoints_reach_the_engine_with_their_arguments(cell):
    engine, client = cell

    def post(path, **body):
        response = client.post(path, json=body)
        assert response.status_code == 200 and response.json()["success"], response.text
        return engine.commands[-1]

    group = {"master_address": "127.0.0.1", "master_port": 2000, "rank_offset": 1, "world_size": 2}
    name, arguments = post("/init_weights_update_group", **group, group_name="g", backend="gloo")
    assert (name, arguments) == ("init_weights_update_group", {**group, "group_name": "g", "backend": "gloo"})
    assert post("/begin_weight_update", selector="all") == ("begin_weight_update", {})
    update = {"names": ["a"], "dtypes": ["bfloat16"], "shapes": [[2, 3]], "group_name": "g"}
    name, arguments = post("/update_weights_from_distributed", **update, flush_cache=False, weight_version="5")
    assert name == "update_weights_from_distributed"
    assert arguments == {**update, "weight_version": "5", "load_format": None}
    name, arguments = post(
        "/update_weights_from_tensor", serialized_named_tensors=[base64.b64encode(b"ab").decode()], weight_version=None
    )
    assert arguments["serialized_named_tensors"] == [b"ab"] and arguments["weight_version"] is None
    name, arguments = post("/update_weights_from_disk", model_path="m", weight_version="6")
    assert (name, arguments["model_path"], arguments["weight_version"]) == ("update_weights_from_disk", "m", "6")
    adapter = {"lora_name": "a", "config_dict": {"r": 4}, **update}
    sent = {**adapter, "pinned": False, "upsert": False}
    assert post("/load_lora_adapter_from_distributed", **sent) == ("load_lora_adapter_from_distributed", adapter)
    adapter = {"lora_name": "a", "config_dict": {"r": 4}}
    assert post("/register_lora_adapter", **adapter, pinned=True) == ("register_lora_adapter", adapter)
    assert post("/unload_lora_adapter", lora_name="a") == ("unload_lora_adapter", {"lora_name": "a"})
    assert post("/end_weight_update")[0] == "end_weight_update"
    assert client.get("/get_weight_version").json() == {"weight_version": "6"}
    for action in ("checksum", "raw_checksum"):
        answer = client.post("/weights_checker", json={"action": action, "allow_quant_error": False}).json()
        place = [{"role": "target", "rank": 0}]
        assert answer["success"] and answer["ranks"] == [{"parallelism_info": place, "checksums": {"w": "abc"}}]
        assert (engine.commands[-1][0], engine.commands[-1][1]["action"]) == ("check_weights", "checksum")
    assert post("/destroy_weights_update_group", group_name="g")[1] == {"group_name": "g"}
    assert post("/release_memory_occupation")[1] == {"tags": None}
    assert post("/resume_memory_occupation", tags=["weights"])[1] == {"tags": ["weights"]}
    graphs = ["cuda_graph", "kv_cache"]  # These are the tags that Miles and slime send.
    assert post("/resume_memory_occupation", tags=graphs)[1] == {"tags": graphs}
    assert client.post("/start_profile", json={"num_steps": 3}).status_code == 200
    assert engine.commands[-1][1]["num_steps"] == 3
    assert client.post("/stop_profile").status_code == 200
    assert client.post("/post_process_weights", json={}).json()["success"]


def test_a_new_version_aborts_requests_by_default(cell):
    engine, client = cell
    client.post("/update_weight_version", json={"new_version": "4", "abort_all_requests": False}).raise_for_status()
    assert engine.aborted == []
    client.post("/update_weight_version", json={"new_version": "5"}).raise_for_status()
    assert engine.aborted == [None]


def test_requests_name_the_loaded_adapter(cell):
    engine, client = cell
    engine.adapter = "a"
    for right in ({"text": "x", "lora_path": "a"}, {"text": ["x", "y"], "lora_path": ["a", "a"]}):
        assert client.post("/generate", json=right).status_code == 200
    for wrong, said in (
        ("b", "with a, not with 'b'"),
        (None, "with a, not with None"),
        (["a", None], "the same adapter for all prompts, got ['a', None]"),
    ):
        for path, prompt in (("/generate", "text"), ("/v1/completions", "prompt")):
            response = client.post(path, json={prompt: ["x", "y"], "lora_path": wrong})
            assert response.status_code == 400 and said in response.text


def test_weight_endpoints_reject_invalid_arguments(cell):
    engine, client = cell
    group = {"master_address": "h", "master_port": 1, "rank_offset": 2, "world_size": 2}
    lengths = {"names": ["a"], "dtypes": [], "shapes": []}
    bad = [
        ("/update_weights_from_distributed", lengths, "equal lengths, they have 1, 0 and 0"),
        ("/update_weights_from_distributed", {}, "names: is required; dtypes: is required; shapes: is required"),
        ("/update_weights_from_disk", {"model_path": "m", "weight_version": 1.5}, "should be a valid string"),
        ("/update_weights_from_tensor", {"serialized_named_tensors": ["?"]}, "not base64"),
        ("/update_weight_version", {"new_version": "1" * 257}, "at most 256 characters"),
        ("/init_weights_update_group", group, "rank_offset: 2 is not below world_size 2"),
        (
            "/release_memory_occupation",
            {"tags": ["kv"]},
            "tags.0: input should be 'weights', 'kv_cache' or 'cuda_graph'",
        ),
        ("/load_lora_adapter", {}, "/load_lora_adapter is not supported"),
        ("/load_lora_adapter_from_tensors", {"lora_name": "a"}, "config_dict: is required"),
    ]
    for path, body, message in bad:
        response = client.post(path, json=body)
        assert response.status_code == 400 and message in response.json()["message"], (path, response.text)
    assert engine.commands == []
    failures = ((ValueError("missing: layers.0"), 400), (EngineFailed("asleep"), 503), (OSError("disk"), 500))
    for failure, status in failures:
        engine.command_failure = failure
        response = client.post("/update_weights_from_disk", json={"model_path": "m"})
        assert response.status_code == status and str(failure) in response.json()["message"]
