"""End-to-end runs of the built-in trainer in a subprocess, with real Ray and real cells."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest
from job_support import _COMMAND, DEADLINE_S, _end, _left_behind, learned, run, run_to_end

from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events
from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint


def check_timeline(output: Path, cells: set[str], ranks: int = 1) -> None:
    """Check that the trace has a process per rank, and that its spans lie within the driver's phases."""
    events = json.loads((output / "timeline.json").read_text())["traceEvents"]
    processes = {e["args"]["name"]: e["pid"] for e in events if e["name"] == "process_name"}
    assert set(processes) == {"driver", *(f"{cell}, rank {rank}" for cell in cells for rank in range(ranks))}
    spans = {name: [e for e in events if e["ph"] == "X" and e["pid"] == pid] for name, pid in processes.items()}
    phases = {e["name"]: (e["ts"], e["ts"] + e["dur"]) for e in spans["driver"]}
    assert list(phases) == ["generate", "convert", "freeze", "train", "refit"]
    for name, found in spans.items():
        for phase, work in (("train", "forward and backward"), ("generate", "generate")):
            begin, end = phases[phase]
            there = [e for e in found if e["name"] == work and name != "driver"]
            assert all(begin <= e["ts"] and e["ts"] + e["dur"] <= end for e in there)
            assert there or name == "driver" or ("server" if phase == "train" else "trainer") in name


@pytest.mark.e2e
@pytest.mark.timeout(DEADLINE_S + 60)
def test_the_default_job_learns(tmp_path: Path) -> None:
    metrics = run(tmp_path / "run", "--save-hf", str(tmp_path / "final"), "--profile")
    assert learned(metrics)
    check_timeline(tmp_path / "run", {"trainer cell 0", "trainer cell 1", "server 0", "server 1"})
    rollouts = [m for m in metrics if "rollout/reward" in m]
    assert max(m["train/train_rollout_logprob_abs_diff"] for m in rollouts) <= 1e-4
    assert (tmp_path / "run" / "run.png").stat().st_size > 10_000
    assert [m["weight_version"] for m in rollouts] == list(range(2, len(rollouts) + 2))

    import transformers

    transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "final")
    transformers.AutoTokenizer.from_pretrained(tmp_path / "final")
    audited = subprocess.run(
        [sys.executable, "-m", "trainer_hooks.audit", str(tmp_path / "run" / "events.jsonl")],
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert audited.returncode == 0, audited.stdout


ONE_CELL = ["--num-trainer-cells", "1"]


@pytest.mark.timeout(DEADLINE_S + 60)
@pytest.mark.slow
def test_without_a_learning_rate_nothing_is_learned(tmp_path: Path) -> None:
    first, *_, last = run(tmp_path / "run", *ONE_CELL, "--lr", "0", "--num-rollout", "4", "--warmup-steps", "80")
    assert first["eval/reward"] == last["eval/reward"] > 0


@pytest.mark.timeout(DEADLINE_S + 60)
@pytest.mark.slow
def test_without_rollouts_it_only_evaluates(tmp_path: Path) -> None:
    (evaluation,) = run(tmp_path / "run", *ONE_CELL, "--num-rollout", "0", "--warmup-steps", "1")
    assert evaluation["eval/samples"] == 256 and "rollout/reward" not in evaluation


@pytest.mark.timeout(DEADLINE_S + 60)
@pytest.mark.slow
def test_run_fails_when_all_generations_fail(tmp_path: Path) -> None:
    options = "--warmup-steps 1 --num-rollout 1 --enable-fault-injection --inject-fault generate:exception:rollout:0@0"
    text, status = run_to_end(tmp_path / "run", *ONE_CELL, *options.split())
    assert status == 1
    assert "error: " in text and "injected at 'generate'" in text


@pytest.mark.timeout(DEADLINE_S + 60)
@pytest.mark.e2e
def test_custom_model_data_and_reward_colocated(tmp_path: Path) -> None:
    """Train an MoE model on a JSONL file with custom keys and a custom reward, in one colocated two-rank cell."""
    model = make_checkpoint(tmp_path / "model", characters="0123456789+=", kind="qwen3_moe", tied=False)
    lines = [json.dumps({"question": f"{a}+{b}=", "answer": a + b}) for a in range(5) for b in range(5)]
    (tmp_path / "sums.jsonl").write_text("\n".join(lines) + "\n")
    (tmp_path / "my_rewards.py").write_text(
        "async def digits(args, sample):\n"
        "    assert isinstance(sample.label, int)\n"
        "    return sum(c.isdigit() for c in sample.response) / args.rollout_max_response_len\n"
    )
    options = f"--hf-checkpoint {model} --prompt-data {tmp_path}/sums.jsonl --input-key question --label-key answer"
    options += " --custom-rm-path my_rewards.digits --rollout-batch-size 8 --n-samples-per-prompt 4 --num-rollout 2"
    options += " --rollout-max-response-len 8 --lr 1e-3 --colocate --tensor-model-parallel-size 2"
    options += " --use-rollout-routing-replay --profile --profile-step-start 1 --profile-step-end 2"
    metrics = run(tmp_path / "run", *options.split(), modules=tmp_path)
    check_timeline(tmp_path / "run", {"cell 0"}, ranks=2)
    assert [m["cells/trainer"] for m in metrics] == [1, 1]
    assert all(0 < m["rollout/reward"] < 1 and m["train/grad_norm"] > 0 for m in metrics)
    assert max(m["train/train_rollout_logprob_abs_diff"] for m in metrics) <= 1e-4
    assert max(m["train/train_rollout_routing_diff"] for m in metrics) <= 1e-3


@pytest.mark.slow
@pytest.mark.timeout(2 * DEADLINE_S)
def test_another_seed_learns_too(tmp_path: Path) -> None:
    assert learned(run(tmp_path / "run", "--seed", "7", "--rollout-seed", "7"))


@pytest.mark.slow
@pytest.mark.timeout(2 * DEADLINE_S)
def test_moe_model_learns_through_a_cell_failure(tmp_path: Path) -> None:
    fault = "--use-fault-tolerance --enable-fault-injection --inject-fault before_vote:SIGKILL:trainer:1@20"
    metrics = run(tmp_path / "run", "--model-family", "qwen3_moe", *fault.split())
    assert learned(metrics)
    assert max(m["train/train_rollout_logprob_abs_diff"] for m in metrics if "rollout/reward" in m) <= 1e-6
    events = read_events(tmp_path / "run" / "events.jsonl")
    assert audit(events).problems == []
    assert [event["side"] for event in events if event.kind == "cell_dead"] == ["trainer"]


@pytest.mark.slow
@pytest.mark.timeout(3 * DEADLINE_S)
@pytest.mark.parametrize("colocate", [False, True], ids=["paired", "colocated"])
def test_resumed_run_is_bitwise_identical(tmp_path: Path, colocate: bool) -> None:
    common = ["--deterministic", "--seed", "3", "--warmup-steps", "80", *(["--colocate"] if colocate else [])]
    whole = run(tmp_path / "whole", *common, "--num-rollout", "4")
    first = run(tmp_path / "first", *common, "--num-rollout", "4", "--save-interval", "2", "--save-retain", "9")
    checkpoints = tmp_path / "first" / "checkpoints"
    for path in checkpoints.glob("rollout-*3"):  # Simulate a run that stopped after the second rollout.
        path.rename(tmp_path / "set-aside")
    resumed = run(tmp_path / "resumed", *common, "--num-rollout", "4", "--load", str(checkpoints))
    keys = ("train/loss", "train/grad_norm", "rollout/reward", "rollout/response_length")

    def rows(metrics: list[dict[str, Any]]) -> dict[int, tuple[float, ...]]:
        return {m["rollout_id"]: tuple(m[k] for k in keys) for m in metrics if "train/loss" in m}

    assert rows(first) == rows(whole), "exact repetition"
    assert {i: r for i, r in rows(whole).items() if i >= 2} == rows(resumed)


@pytest.mark.slow
@pytest.mark.timeout(DEADLINE_S)
def test_ctrl_c_ends_everything(tmp_path: Path) -> None:
    output = tmp_path / "run"
    process = subprocess.Popen(
        [*_COMMAND, "--output-dir", str(output)],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # Background jobs of a shell ignore SIGINT.
        text=True,
        start_new_session=True,
    )
    try:
        deadline = time.monotonic() + DEADLINE_S / 2
        while not (output / "metrics.jsonl").exists():
            assert process.poll() is None and time.monotonic() < deadline
            time.sleep(0.2)
        process.send_signal(signal.SIGINT)
        _, errors = process.communicate(timeout=60)
        assert process.returncode == 130
        assert "stopped by Ctrl-C" in errors
        assert not _left_behind(output)
    finally:
        _end(process)
