"""Drive a server with AReaL's own client, as its FSDP trainer does: `areal_client.py ADDRESS FIRST SECOND SCRATCH`.

FIRST is the served checkpoint, and SECOND has other weights. This runs in AReaL's environment, and prints JSON.
"""

import asyncio
import json
import socket
import sys
import time

import httpx
import torch
from areal.api import ModelAllocation, ModelRequest, ParamSpec, WeightUpdateMeta
from areal.api.cli_args import GenerationHyperparameters, InferenceEngineConfig, NameResolveConfig
from areal.engine.core.distributed import init_custom_process_group
from areal.engine.sglang_remote import RemoteSGLangEngine
from areal.utils import name_resolve, names
from safetensors.torch import load_file

PROMPT = [4, 5, 6]
TIMEOUT_S = 60


async def generate(engine, tokens):
    settings = GenerationHyperparameters(max_new_tokens=tokens, ignore_eos=True)
    reply = await engine.agenerate(ModelRequest(input_ids=list(PROMPT), gconfig=settings))
    return dict(tokens=reply.output_tokens, logprobs=reply.output_logprobs, versions=reply.output_versions)


def update_from_disk(engine, checkpoint):
    meta = WeightUpdateMeta(type="disk", path=checkpoint, clear_checkpoint_after_load=False)
    loading = engine.update_weights_from_disk(meta)
    name_resolve.add(names.update_weights_from_disk("test", "test", engine.get_version()), str(time.time()))
    loading.result(TIMEOUT_S)


def broadcast(engine, checkpoint):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    where = dict(nccl_master_address="127.0.0.1", nccl_master_port=port, nccl_group_name="update_weight_group")
    meta = WeightUpdateMeta(type="xccl", gen_allocation=ModelAllocation.from_str("sglang:d1"), **where)
    joining = engine.init_weights_update_group(meta)
    group = init_custom_process_group(
        backend="gloo", world_size=2, init_method=f"tcp://127.0.0.1:{port}", rank=0, group_name=meta.nccl_group_name
    )
    joining.result(TIMEOUT_S)
    weights = list(load_file(f"{checkpoint}/model.safetensors").items())
    for bucket in (weights[:5], weights[5:]):
        specs = [ParamSpec(name, tuple(tensor.shape), str(tensor.dtype).split(".")[1]) for name, tensor in bucket]
        receiving = engine.update_weights_from_distributed(meta, specs)
        for _, tensor in bucket:
            torch.distributed.broadcast(tensor, src=0, group=group)
        receiving.result(TIMEOUT_S)


async def across(engine, update, checkpoint):
    """Generate an answer that is interrupted by an update."""
    answer = asyncio.create_task(generate(engine, 400))
    async with asyncio.timeout(TIMEOUT_S), httpx.AsyncClient(trust_env=False) as http:
        url = f"http://{sys.argv[1]}/partial_responses"
        while not any(one["output_ids"] for one in (await http.post(url, json={})).json().values()):
            await asyncio.sleep(0.01)
    await asyncio.to_thread(engine.pause_generation)
    await asyncio.to_thread(update, engine, checkpoint)
    engine.set_version(engine.get_version() + 1)
    await asyncio.to_thread(engine.continue_generation)
    return await answer


async def main(address, first, second, scratch):
    name_resolve.reconfigure(NameResolveConfig(nfs_record_root=scratch))
    config = InferenceEngineConfig(
        backend="sglang:d1",
        experiment_name="test",
        trial_name="test",
        request_timeout=TIMEOUT_S,
        pause_grace_period=0.2,
    )
    engine = RemoteSGLangEngine(config)
    engine.initialize(addr=address, train_data_parallel_size=1)
    try:
        return [
            await generate(engine, 8),
            await across(engine, update_from_disk, second),
            await across(engine, broadcast, first),
        ]
    finally:
        engine.destroy()


if __name__ == "__main__":
    print("\nanswers", json.dumps(asyncio.run(main(*sys.argv[1:]))), flush=True)
