"""The classes of b584427 that the product no longer uses still work under their old import paths."""

import argparse
import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import httpx
import pytest
import torch
from dist_utils import RankPool, wait_for
from fake_cells import FakeCell
from frontend_support import FakeEngine, served
from generation_support import WAIT_S, model_with_tokenizer
from starlette.applications import Starlette
from starlette.routing import Route
from starlette.testclient import TestClient

from megatron_rollout import GenerationRequest, SamplingParams
from megatron_rollout.construction import build_rollout_config
from megatron_rollout.dispatch import Dispatcher, Router
from megatron_rollout.frontend import control
from megatron_rollout.frontend.context import Frontend
from megatron_rollout.frontend.settings import FrontendSettings
from megatron_rollout.lifecycle import CellLifecycle, IllegalState
from megatron_rollout.lifecycle_states import Awake, Stale, Step
from trainer_hooks import miles, slime
from trainer_hooks.cells import collectives as group
from trainer_hooks.cells import state
from trainer_hooks.frameworks.options.args import add_launcher_arguments
from trainer_hooks.host_engine import CallRefused


def test_a_cell_lifecycle_serves_again_only_after_a_complete_refit():
    now = 0.0
    cell = CellLifecycle(0, clock=lambda: now)
    with cell.prepare_for_generation() as start:
        assert start.steps == (Step.INITIALISE,) and not cell.takes_requests
    cell.suspend_for_refit().commit()
    cell.start_refit()
    now = 1e6
    assert isinstance(cell.state, Stale)
    with pytest.raises(IllegalState, match="STALE"):
        cell.check_generate()
    cell.landed(2)
    cell.resume_after_refit().commit()
    assert cell.state == Awake(2) != Awake(1)


def test_a_trainer_cell_is_given_up_when_its_restarts_are_used():
    cell, policy, cause = state.TrainerCell(0), state.RestartPolicy(1), state.DeathCause(state.DeathKind.EXIT)
    for life in (1, 2):
        for event in (state.Launch(), state.Started(life), state.Healed(life), state.Died(life, cause)):
            cell = state.transition(cell, event, policy)
        cell = state.transition(cell, state.Reaped(life, step=0, now=0.0), policy)
    assert cell.state == state.GivenUp(cause)
    with pytest.raises(state.IllegalTransition):
        state.transition(cell, state.Launch(), policy)


def test_a_cross_cell_group_takes_its_old_arguments():
    cells = group.CrossCellGroup("actor", backend="gloo", bucket_bytes=1024, progress=None)
    assert cells.piece_bytes == 1024
    with pytest.raises(group.GroupUnusable):
        cells.all_reduce([torch.ones(1)])
    with pytest.raises(ValueError, match="backend must be 'gloo'"):
        group.CrossCellGroup("actor", backend="nccl")


def test_a_configuration_is_built_from_a_mapping_with_old_fields():
    config = build_rollout_config({"engine": {"async_sched_mode": "legacy"}, "rollout_num_gpus": 2}, cluster=object())
    assert (config.engine.async_scheduling, config.num_cells) == (False, 2)


def test_the_dispatcher_counts_the_samples_of_each_cell():
    with closing(Dispatcher([FakeCell(0), FakeCell(1)], Router([0], max_in_flight=2))) as dispatcher:
        outputs = dispatcher.submit([GenerationRequest(name, (1,), SamplingParams()) for name in "abc"])
        assert [output.result(WAIT_S).cell for output in outputs] == [0, 0, 0]
        assert dispatcher.completed == {0: 3, 1: 0}
    for cell in list(dispatcher.cells.values()):  # The dispatcher's threads remove each cell that dies.
        cell.dead.set()


def test_frontend_ranks_take_a_world_size():
    from megatron_rollout.megatron_cfg import frontend_ranks

    assert frontend_ranks(8, {"megatron_cfg": {"tensor_model_parallel_size": 2}, "generation": {}}) == [0, 2, 4, 6]


def test_request_handlers_can_be_mounted_in_another_app():
    async def endpoint(request):
        return await getattr(control, request.path_params["name"])(frontend, request)

    with closing(FakeEngine()) as engine:
        frontend = Frontend(engine, FrontendSettings(served_model_name="mine", max_body_bytes=100))
        client = TestClient(Starlette(routes=[Route("/{name}", endpoint, methods=["GET", "POST"])]))
        assert client.post("/pause_generation", json={"mode": "retract"}).is_success and engine.paused
        assert client.post("/continue_generation", json={"padding": "x" * 100}).status_code == 413
        assert client.get("/model_info").json()["served_model_name"] == "mine"
        assert "megatron_rollout_weight_version 3.0" in client.get("/metrics").text


def engine_options(**more):
    args = add_launcher_arguments(argparse.ArgumentParser()).parse_args(["--rollout-http-token", "secret"])
    vars(args).update(rollout_num_gpus_per_engine=2, num_gpus_per_node=8, seed=1, **more)
    return args


def test_an_engine_actor_updates_the_weights_of_a_server():
    fake, engine = FakeEngine(), miles.MegatronEngine(engine_options(), rank=0)
    with served(fake, token="secret") as server:
        engine.take_cell(server.host, server.port, None, None)
        engine.pause_generation()
        engine.update_weights_from_distributed(["a"], [torch.bfloat16], [(2, 3)], "miles-pp_0", weight_version="4")
        engine.continue_generation()
        assert [name for name, _ in fake.commands] == ["pause", "update_weights_from_distributed", "resume"]
        assert engine.get_weight_version() == "4"
        fake.command_failure = ValueError("3 tensors are missing")
        with pytest.raises(CallRefused, match="3 tensors are missing"):
            engine.end_weight_update()
        engine.shutdown()


@pytest.mark.slow
def test_an_engine_actor_starts_a_local_cell_and_notices_its_death(tmp_path):
    model, router = str(model_with_tokenizer(tmp_path)), dict(sglang_router_ip=None, sglang_router_port=None)
    options = engine_options(hf_checkpoint=model, rollout_kv_cache_gb=0.02, rollout_python=sys.executable, **router)
    engine = slime.MegatronEngine(options, rank=0)
    engine._run_versions = lambda model: argparse.Namespace(newest=lambda: None)  # The real one needs Ray.
    try:
        engine.init("127.0.0.1:0", 0, None, host="127.0.0.1")
        body = {"input_ids": [5, 6], "sampling_params": {"max_new_tokens": 4, "ignore_eos": True}}
        with httpx.Client(base_url=engine.get_url(), timeout=WAIT_S, trust_env=False) as client:
            assert client.post("/generate", json=body).status_code == 401
            answer = client.post("/generate", json=body, headers={"Authorization": "Bearer secret"})
        assert len(answer.json()["output_ids"]) == 4 and engine.health_generate(WAIT_S)
        os.kill(engine.cell.pids[1], signal.SIGKILL)
        wait_for(engine.cell.death)
        with pytest.raises(RuntimeError, match=r"rank 1 of cell 0 is gone \(signal SIGKILL\)"):
            engine.health_generate()
    finally:
        engine.shutdown()
    assert all(process.poll() is not None for process in engine.cell.processes)


def transfer(rank, world, checkpoint, transport, options, sends):
    """Run one end of a transport, and return the model's checksums and the bytes moved."""
    from megatron_ranks import build_rank
    from training_support import _trainer

    from megatron_rollout.weight_sync.member import as_source, make

    part = _trainer(checkpoint) if sends else build_rank(checkpoint, load_weights=False)
    place = dict(rank=0, **as_source(part, transport)) if sends else dict(rank=1, destination_offset=1)
    with closing(make(transport, name=transport, world_size=2, source_ranks=1, **place, **options)) as end:
        end.join()
        end.prepare(*((part, None) if sends else (None, part)), version=1)
        end.move()
    return (part.checksums(), end.bytes_sent) if sends else (part.do_checksum(), end.bytes_received)


@pytest.fixture(scope="module")
def other_world():
    with RankPool(1, timeout=400.0) as pool:
        yield pool


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["reshard", "broadcast", "disk"])
def test_the_old_transport_classes_move_weights(transport, one_rank, other_world, checkpoints, tmp_path):
    model = str(checkpoints["qwen3"])
    with closing(group.StoreServer()) as store, ThreadPoolExecutor(1) as thread:
        options = dict(host="127.0.0.1", port=int(store.address.rpartition(":")[2]))
        options |= dict(directory=str(tmp_path), checkpoint=model) if transport == "disk" else {}
        sending = thread.submit(one_rank.run, transfer, model, transport, options, True)
        [(checksums, size)] = other_world.run(transfer, model, transport, options, False)
        assert sending.result(WAIT_S) == [(checksums, size)] and (size > 0) == (transport != "disk")
