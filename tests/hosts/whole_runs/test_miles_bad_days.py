"""A stop, an error, a kill, a hang or a full disk loses no training in Miles v0.2.1, and changes no weight."""

import asyncio
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from framework_runs import LIMIT_S
from gates import GATES, closed, kill_at
from test_miles_runs import ROLLOUTS, SERVERS, TRAIN_ONLY, check_weights, endings

from tests.chaos.testbed.job import ANSWERS, PROMPTS
from trainer_hooks.audit import audit
from trainer_hooks.stop import ACCEPTED, STOPPED

pytestmark = [pytest.mark.only("miles"), pytest.mark.slow, pytest.mark.timeout(LIMIT_S)]


def asynchronous(run):
    run._command[3] = run._command[3].with_name("train_async.py")
    return run


def position(run, rollout, part):
    return torch.load(run.saves / f"rollout/{rollout}/{part}/state.pt", weights_only=False)


def test_train_async_saves_at_once_if_the_next_generation_is_stopped_or_fails(experiment, alone, tmp_path):
    """The rollout function fails unless it gets its own prompts. Rollout 0 is saved on request, after 1 is generated."""
    (sentinel := tmp_path / "save").touch()
    run = asynchronous(experiment(TRAIN_ONLY, f"--save-trigger-sentinel {sentinel} --dump-details {tmp_path}/dumps"))
    with run.held_in(3) as wait, run.launched("", STOPPED):
        wait()
        run.until(lambda: len(run.events("accepted")) == 3)
        run.stop()
    assert position(run, 0, "data_source")["sample_group_index"] == 2 * PROMPTS
    assert [key.rollout_id for key in position(run, 0, "executor")] == [1]
    assert [path.parent.name for path in run.saves.rglob("debug_events")] == ["0"], "only the script copies the log"

    (failure := run.folder / "raise-5").touch()
    run.launch("", 1)
    failure.unlink()
    run.launch("")
    assert endings(run) == [("stopped", 2), ("failed", 4)]
    run.check_nothing_is_lost(ROLLOUTS - 1)
    check_weights(run.saves, alone())


async def reward(args, sample, **_):
    """Obey the file `hold-N` without a thread, because the executor needs its threads for the earlier rollouts."""
    folder = Path(args.prompt_data).parent
    while (folder / f"hold-{sample.index // (PROMPTS * ANSWERS)}").exists():
        (folder / "held").touch()
        await asyncio.sleep(0.1)
    return float(sample.index % 2)


def test_a_fully_asynchronous_run_trains_each_prompt_once_across_a_stop(experiment, tmp_path):
    """The stop comes while the rewards of the third batch of prompts are pending."""
    options = f"--fully-async --async-unused-samples-handler retry --custom-rm-path {__name__}.reward --num-rollout 4"
    dumps = f"--save-debug-rollout-data {tmp_path}/{{rollout_id}}.pt"
    run = asynchronous(experiment(SERVERS, "--rollout-num-gpus 1", options, GATES))
    with run.held_in(2) as wait, run.launched(dumps, STOPPED):
        wait()
        run.until(lambda: len(run.events("accepted")) == 2)
        run.stop()
    run.launch(dumps)
    assert endings(run) == [("stopped", 1)]
    run.check_nothing_is_lost(3)
    batches = (torch.load(tmp_path / f"{rollout}.pt", weights_only=False)["samples"] for rollout in range(4))
    trained = [sample["index"] for batch in batches for sample in batch]
    producer = position(run, 3, "generate_rollout")
    groups = [*producer.retry_buffer, *producer.running, *(entry.prompt_group for entry in producer.output)]
    drawn = position(run, 3, "data_source")["sample_group_index"] * ANSWERS
    assert sorted([*trained, *(sample.index for group in groups for sample in group)]) == list(range(drawn))


def test_stops_and_kills_in_starts_and_saves_change_no_weight(experiment, alone):
    run = experiment(TRAIN_ONLY, GATES, "--save-interval 2")
    with closed(run, "start") as wait, run.launched("", STOPPED):
        wait()
        run.stop()
    with ThreadPoolExecutor() as threads, run.launched("", STOPPED):
        with closed(run, "save-0") as wait:  # This is a recovery save.
            wait()
            stopped = threads.submit(run.stop)
            run.until((run.run / ACCEPTED).exists)
        stopped.result()
    with closed(run, "save-3") as wait, run.launched("", -signal.SIGKILL):
        kill_at(run, "save-1")
        kill_at(run, "start")
        wait()
        run.driver.kill()
    run.launch("")
    assert endings(run)[:2] == [("stopped", None), ("stopped", 0)]
    assert [outcome for outcome, _ in endings(run)[2:]] == ["restarting"] * 2
    assert audit(run.events()).problems == []
    check_weights(run.saves, alone())


def test_a_run_trains_on_while_another_job_fills_its_disk(experiment, alone):
    """Mounting the disk needs root."""
    run = experiment(TRAIN_ONLY)
    run.run.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m", "tmpfs", run.run], check=True)
    try:
        with run.launched(""), run.held_in(4) as wait_for_room:
            with run.held_in(2) as wait:
                wait()
                with pytest.raises(OSError, match="No space left"):
                    (run.run / "other").write_bytes(bytes(64 << 20))
            wait_for_room()
            (run.run / "other").unlink()
        assert "The dataset position of rollout 2 was not saved" in run.log.read_text()
        assert not run.events("cell_dead", "launch_ended") and not list(run.saves.rglob("*events"))
        run.check_nothing_is_lost(ROLLOUTS - 1)
        check_weights(run.saves, alone())
    finally:
        subprocess.run(["umount", "--lazy", run.run], check=True)


def test_ranks_without_threads_may_be_slow_and_a_hang_or_an_error_of_one_ends_both(experiment, alone):
    """The slow step lasts for 16 s. The other rank waits for the disturbed one in a collective."""
    hook = "--custom-megatron-before-train-step-hook-path gates.disturb_step"
    run = experiment(TRAIN_ONLY, GATES, hook, "--cell-progress-timeout 10 --recovery-save-interval 1", gpus=2)
    for name in ("slow-1", "hang-2", "fail-4"):
        (run.folder / name).touch()
    run.launch("")
    hang, error = run.events("cell_dead")
    assert (hang["cause"], error["cause"]) == ("hang", "exception")
    assert "disturb_step" in hang["stacks"] and "this rank fails alone" in error["detail"]
    assert [event["checkpoint"] for event in run.events("restored")] == ["iter_0000001", "iter_0000003"]
    assert audit(run.events()).problems == []
    check_weights(run.saves, alone(), atol=1e-5)  # Two ranks sum their gradients in another order.
