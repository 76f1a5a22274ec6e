"""The framework's own training script on our rollout servers.

The servers run in the project's environment: `.venv`, or that of the interpreter in $ROLLOUT_PYTHON.
"""

from __future__ import annotations

import contextlib
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from copy import copy
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import psutil
import pytest
import torch
import torch.distributed as dist
from fake_rollouts import parsed
from framework_runs import (
    LIMIT_S,
    PYTHON,
    break_in_update,
    breakable,
    job_processes,
    running,
    trained_samples,
    versions,
    wait_until,
)
from moe_job import make_moe_job

from tests.chaos.testbed.job import make_job
from tests.chaos.testbed.no_gpu import on_gpu
from trainer_hooks.events.log import read_events
from trainer_hooks.frameworks.seam.adapter import installed_adapter

pytestmark = pytest.mark.only("slime")

ROLLOUTS, KILLED_AFTER = 4, 1


def servers() -> list[psutil.Process]:
    """Return the server processes of the running job, oldest first."""
    found = []
    for process in job_processes():
        with contextlib.suppress(psutil.NoSuchProcess):
            process.info = process.as_dict(["cmdline", "create_time"])
            if "megatron_rollout.serve" in (process.info["cmdline"] or ()):
                found.append(process)
    return sorted(found, key=lambda process: process.info["create_time"])


def _version(server: psutil.Process) -> int | None:
    """Return the server's weight version, or None if it is unreachable or has had no update."""
    with contextlib.suppress(psutil.NoSuchProcess, httpx.TransportError):
        words = server.info["cmdline"]  # A process that has begun to exit since has an empty command line.
        url = f"http://127.0.0.1:{words[words.index('--port') + 1]}/get_weight_version"
        name = httpx.get(url, trust_env=False).json()["weight_version"]
        return int(name) if name.isdecimal() else 0
    return None


def _kill_one(run: subprocess.Popen[str], log: Path, saved: Path, deadline: float, moment: str) -> None:
    """Kill a server after a rollout, and wait until its replacement has the weights and the run has ended."""
    wait_until((saved / f"{KILLED_AFTER}.pt").exists, run, log, deadline)
    killed, *_ = first = servers()
    if moment == "update":
        break_in_update(run, log, deadline)
    if moment == "rollout":
        killed.kill()
    newest = 0  # This is the highest weight version seen on a replacement.
    while run.poll() is None:
        assert time.monotonic() < deadline, log.read_text()[-4000:]
        for version in map(_version, set(servers()) - set(first)):
            if version is not None:
                newest = max(newest, version)
        time.sleep(0.2)
    assert newest, "no new server has got the run's weights"


@pytest.mark.timeout(LIMIT_S + 60)
@pytest.mark.parametrize("moment", ["rollout", "update"])
def test_a_training_run_survives_a_server(moment: str, tmp_path: Path) -> None:
    saved, python = tmp_path / "rollouts", breakable(tmp_path) if moment == "update" else PYTHON
    options = f"""--num-rollout {ROLLOUTS} --rollout-python {python} --use-fault-tolerance --check-weight-update-equal
        --save-debug-rollout-data {saved}/{{rollout_id}}.pt"""
    log, deadline = tmp_path / "log", time.monotonic() + LIMIT_S
    with running(tmp_path / "job", log, *options.split()) as run:
        _kill_one(run, log, saved, deadline, moment)
        assert run.wait(deadline - time.monotonic()) == 0, log.read_text()[-4000:]
    for rollout in range(ROLLOUTS):
        samples = torch.load(saved / f"{rollout}.pt", weights_only=False)["samples"]
        assert len(samples) == 16
        for sample in samples:
            assert len(sample["rollout_log_probs"]) == sample["response_length"] >= 1
        (version,) = set.union(*map(versions, samples))
        assert version == str(rollout + 1), "not the newest weights"


@pytest.mark.timeout(LIMIT_S + 60)
@pytest.mark.parametrize("way", ["--colocate", "--update-weight-transport disk --update-weight-disk-dir {}"])
def test_other_weight_transports(way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With --colocate, the trainer and the server share a GPU and pass weights by CUDA IPC.

    Without a GPU they use shared memory, and the trainer keeps its weights.
    """
    saved, log, memory = tmp_path / "trained", tmp_path / "log", tmp_path / "memory"
    options = f"""{way.format(tmp_path / "weights")} --num-rollout 2 --rollout-python {PYTHON} --check-weight-update-equal
        --save-debug-train-data {saved}/{{rollout_id}}.pt"""
    if on_gpu():  # The second rollout's weights change the logprobs far more than bfloat16 rounding does.
        monkeypatch.setenv("GPU_MEMORY_LOG", str(memory))
        shape, small = dict(layers=4, hidden=1024, heads=16, kv_heads=8, head_dim=64, ffn=4096), 0.05
        options += " --lr 3e-4 --rollout-kv-cache-gb 4 --rollout-attention-backend triton"
        options += " --update-weight-buffer-size 50000000 --distributed-backend nccl"
    else:
        shape, small = {}, 1e-5
        options += " --no-offload-train"
    make_job(tmp_path / "job", rollouts=0, **shape)
    with running(tmp_path / "job", log, *options.split()) as run:
        assert run.wait(LIMIT_S) == 0, log.read_text()[-4000:]
    for rollout in range(2):
        samples = trained_samples(saved / f"{rollout}.pt")
        apart = torch.cat([sample["log_probs"] - sample["rollout_log_probs"] for sample in samples]).abs()
        print(
            f"rollout {rollout}: logprobs of {len(apart)} tokens apart by {apart.mean():.2g}, at most {apart.max():.2g}"
        )
        assert len(samples) == 16 and apart.mean() < small
    if on_gpu():
        calls = [line.split() for line in memory.read_text().splitlines()]
        freed = [(int(after) - int(before)) / 1e9 for _, before, after, *_ in calls]
        for (call, _, _, *tags), gb in zip(calls, freed, strict=True):
            print(f"{call} {tags or 'all'}: {gb:+.2f} GB free")
        assert min(gb for (call, *_), gb in zip(calls, freed, strict=True) if call.startswith("release")) > 3.9


@pytest.mark.timeout(LIMIT_S + 60)
def test_colocated_moe_with_expert_parallelism_on_both_sides(tmp_path: Path) -> None:
    """slime's scripts for large models use this layout."""
    options = f"""--num-rollout 2 --rollout-python {PYTHON} --colocate --no-offload-train --trainer-cell-size 2
        --expert-model-parallel-size 2 --rollout-num-gpus-per-engine 2 --sglang-ep-size 2 --check-weight-update-equal"""
    options += " --update-weight-buffer-size 1000000"  # slime shards only experts that fit in this buffer.
    with running(make_moe_job(tmp_path / "job", rollouts=0), log := tmp_path / "log", *options.split()) as run:
        assert run.wait(LIMIT_S) == 0, log.read_text()[-4000:]


@pytest.mark.timeout(LIMIT_S + 60)
def test_a_server_that_dies_while_cells_train_is_replaced_before_weights_come_by_disk(tmp_path: Path) -> None:
    options = f"""--num-rollout 3 --rollout-python {PYTHON} --num-trainer-cells 1 --output-dir {tmp_path}/run
        --use-fault-tolerance --update-weight-transport disk --update-weight-disk-dir {tmp_path}/weights
        --save-debug-rollout-data {tmp_path}/{{rollout_id}}.pt"""
    options += " --on-cell-failure wait"  # Otherwise so short a run may end before the replacement has started.
    with running(tmp_path / "job", log := tmp_path / "log", *options.split()) as run:
        wait_until((tmp_path / "0.pt").exists, run, log, time.monotonic() + LIMIT_S)
        servers()[0].kill()
        assert run.wait(LIMIT_S) == 0, log.read_text()[-4000:]
    assert [e["side"] for e in read_events(tmp_path / "run/events.jsonl") if e.kind == "cell_restarted"] == ["rollout"]
    assert set.union(*map(versions, torch.load(tmp_path / "2.pt", weights_only=False)["samples"])) == {"3"}


async def reward_of_reference(args: Any, sample: Any) -> int:
    """Reward a sample by whether the frozen model still has its initial weights."""
    from slime.rollout.sglang_rollout import get_model_url
    from slime.utils.http_utils import post

    asked = {"input_ids": sample.tokens, "sampling_params": {"max_new_tokens": 1}}
    answer = await post(get_model_url(args, "reference", "/generate"), asked)
    return int(answer["meta_info"]["weight_version"] == "default")


@pytest.mark.timeout(LIMIT_S + 60)
def test_a_second_model_is_served(tmp_path: Path) -> None:
    (config := tmp_path / "config.yaml").write_text("""
        sglang:
          - {name: actor, server_groups: [{worker_type: regular, num_gpus: 1}]}
          - {name: reference, update_weights: false, server_groups: [{worker_type: regular, num_gpus: 1}]}
    """)
    options = f"""--num-rollout 2 --rollout-python {PYTHON} --sglang-config {config}
        --custom-rm-path {__name__}.reward_of_reference --save-debug-rollout-data {tmp_path}/{{rollout_id}}.pt"""
    with running(tmp_path / "job", log := tmp_path / "log", *options.split()) as run:
        assert run.wait(LIMIT_S) == 0, log.read_text()[-4000:]
    samples = torch.load(tmp_path / "1.pt", weights_only=False)["samples"]
    assert {sample["reward"] for sample in samples} == {1}
    assert set.union(*map(versions, samples)) == {"2"}


def test_unsupported_server_groups_are_rejected(dense: Path, tmp_path: Path) -> None:
    problems = installed_adapter("slime").rollout_problems

    (config := tmp_path / "config.yaml").write_text("""
        sglang:
          - {name: actor, server_groups: [{worker_type: prefill, num_gpus: 1}, {worker_type: decode, num_gpus: 1}]}
          - {name: judge, engine_groups: [{worker_type: regular, num_gpus: 1, overrides: {quantization: fp8}}]}
          - {name: reference, server_groups: [{worker_type: regular, num_gpus: 1, overrides: {context_length: 64}}]}
          - {name: wide, server_groups: [{worker_type: regular, num_gpus: 2, overrides: {dp_size: 2, ep-size: 2}}]}
    """)
    args = copy(parsed(dense, ""))
    args.colocate, args.sglang_config = True, str(config)
    assert [line.split(": ")[1:3] for line in problems(args)] == [
        ["actor", "worker_type prefill"],
        ["actor", "worker_type decode"],
        ["judge", "quantization"],
        ["wide", "dp_size 2"],
        ["wide", "ep_size 2"],
    ]


def test_engines_do_not_wait_for_an_update_that_failed() -> None:
    """When one of a cell's two engines dies, the other must not wait for its bucket until the timeout."""
    from trainer_hooks.frameworks.slime.rank.actor import SlimeRank
    from trainer_hooks.frameworks.slime.rank.engine_guard import EngineGuard

    store, limit = dist.HashStore(), timedelta(seconds=LIMIT_S)
    with ThreadPoolExecutor(2) as pool:
        trainer, engine = pool.map(lambda rank: dist.ProcessGroupGloo(store, rank, 2, limit), range(2))
        waits = pool.submit(lambda: engine.broadcast(torch.zeros(1), 0).wait())
        updater = SimpleNamespace(_update_bucket_weights_from_distributed=None, _model_update_groups=trainer)
        rank = object.__new__(SlimeRank)
        rank._guard, updater.update_weights = EngineGuard(updater), None
        with pytest.raises(ConnectionError), rank._watched(updater, {}):
            raise ConnectionError("the other engine died")
        with pytest.raises(RuntimeError):
            waits.result(30)
