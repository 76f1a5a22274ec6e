"""Test every call of Miles' engine client, and a whole run whose calls need a token."""

from __future__ import annotations

import asyncio
import inspect
import zipfile
from pathlib import Path

import httpx
import pytest
from framework_modules import framework_module
from framework_runs import LIMIT_S, PYTHON, running
from launched import PROTECTED

from tests.chaos.testbed.train_host import servers
from trainer_hooks.compare.recording import read_recording

pytestmark = pytest.mark.only("miles")

# The expected errors of rejected calls. The first four are unsupported, and the others have no sender here.
REFUSED = {
    "pull_weights": "not supported",
    "plugin_weight_update": "not supported",
    "load_lora_adapter": "not supported",
    "get_remote_instance_transfer_engine_info": "not supported",
    "init_weights_update_group": "rank_offset: 1 is not below",
    "update_weights_from_distributed": "was not joined",
    "load_lora_adapter_from_distributed": "was not joined",
    "update_weights_from_tensor": "0 payloads",
    "update_weights_from_tensor_encoded": "0 payloads",
    "load_lora_adapter_from_tensors": "0 payloads",
    "end_weight_update": "the weight update ended, without",
}


@pytest.mark.timeout(600)
def test_each_call_of_miles_client_is_answered_or_rejected(dense: Path) -> None:
    module = framework_module("backends.sglang_utils.sglang_api_client")
    values = dict(
        rank=0, action="checksum", model_path=str(dense / "hf"), weight_version="1", lora_name="a",
        names=[], dtypes=[], shapes=[], serialized_named_tensors=[], group_name="g", backend="gloo", rank_offset=1,
        world_size=1, master_address="127.0.0.1", master_port=9, target_version=1, local_checkpoint_dir="", source_dir="",
        stream_id="s", handler="h", payload={}, role="target", lora_path="",
        config_dict=dict(r=4, lora_alpha=8), body=module.encode_update_weights_from_tensor_body([]),
    )  # fmt: skip

    async def refusals(url: str) -> dict[str, str]:
        client, said = module.SGLangApiClient(url), {}
        for name, call in vars(type(client)).items():
            if inspect.iscoroutinefunction(call) and not name.startswith("_"):
                try:
                    await call(
                        client, **{key: values[key] for key in values.keys() & inspect.signature(call).parameters}
                    )
                except httpx.HTTPStatusError as error:
                    assert error.response.status_code == httpx.codes.BAD_REQUEST, name
                    said[name] = error.response.text
        return said

    with servers(PYTHON, dense / "hf") as urls:
        said = asyncio.run(refusals(urls[0]))
    assert said.keys() == REFUSED.keys(), said
    assert all(REFUSED[name] in said[name] for name in said), said


@pytest.mark.timeout(LIMIT_S + 60)
def test_a_run_sends_its_token_without_storing_it_and_its_dumps_have_settings(tmp_path: Path) -> None:
    options = f"""--num-rollout 2 --rollout-python {PYTHON} --rollout-num-gpus 1 {PROTECTED}
        --save-debug-rollout-data {tmp_path}/{{rollout_id}}.dump --save {tmp_path}/save --save-interval 2"""
    with running(tmp_path / "job", log := tmp_path / "log", *options.split()) as run:
        assert run.wait(LIMIT_S) == 0, log.read_text()[-4000:]
    with zipfile.ZipFile(tmp_path / "1.dump") as dump:
        assert b"--rollout-batch-size" in dump.comment
    assert len(read_recording(tmp_path / "1.dump").episodes) == 16
    token = (tmp_path / "job/protected").read_bytes()
    assert [file.name for file in tmp_path.rglob("*") if file.is_file() and token in file.read_bytes()] == ["protected"]
