"""Which failures get a restart, how many, and after which pauses."""

import errno
import os
import random
import signal
import subprocess
import sys
from types import SimpleNamespace

import pytest
import torch
from ray.exceptions import NodeDiedError

from megatron_rollout.runtime.threads import wait_until
from trainer_hooks.cells.member_calls import MemberCalls
from trainer_hooks.cells.quorum import NoCellCanGoOn
from trainer_hooks.cells.recovery_deadline import RecoveryTimeout
from trainer_hooks.cells.supervision.cell import Cell
from trainer_hooks.cells.supervision.diagnosis import diagnose
from trainer_hooks.cells.supervision.errors import death_by
from trainer_hooks.cells.supervision.health import DeathCause, DeathKind, death_of
from trainer_hooks.frameworks.checkpoints.restart_state import RestartState, options_digest
from trainer_hooks.frameworks.restart import pause
from trainer_hooks.frameworks.restart.losses import StartFailed, failure_of
from trainer_hooks.frameworks.restart.policy import Failure, Progress, decide

DEATH = Failure("the cell has died")
FAILED_START = failure_of(StartFailed("it did not come up"), "")


def decisions(*steps, max_restarts=6):
    """Return the decision after each (failure, progress), up to the one that ends the run."""
    state, made = RestartState(output_dir="run"), []
    for failure, progress in steps:
        made.append(decide(state, failure, progress, max_restarts))
        if (state := made[-1].state) is None:
            break
    return made


def test_the_pauses_grow_after_failed_starts_and_the_first_failure_stays_visible():
    *restarts, end = decisions((DEATH, Progress(3)), *[(FAILED_START, Progress(3))] * 9)
    assert [decision.pause_minutes for decision in restarts] == [0, 1, 2, 4, 8, 16]
    assert end.state is None and end.message.startswith("The run failed: it did not come up. It was restarted 6 times")
    assert end.message.endswith("run.\nThe first failure before the launcher's restarts was: the cell has died.")


def test_a_lost_process_needs_no_pause_and_no_pause_exceeds_16_minutes():
    made = decisions(*[(DEATH, Progress(3))] * 10, (FAILED_START, Progress(3)), max_restarts=20)
    assert [decision.pause_minutes for decision in made] == [0] * 10 + [16]


@pytest.mark.parametrize("failure", [DEATH, FAILED_START])
@pytest.mark.parametrize("checkpoint", [-1, 3])
def test_a_command_that_has_never_trained_gets_one_restart_without_a_pause(failure, checkpoint):
    untrained = failure, Progress(checkpoint, has_trained=False)
    restart, end = decisions(*[untrained] * 3)
    assert restart.pause_minutes == 0 and "(restart 1 of 1)" in restart.message and "has never trained" in end.message
    assert len(decisions(untrained, *[(failure, Progress(checkpoint))] * 9)) == 7
    assert decisions(untrained, max_restarts=0)[0].state is None


def test_a_new_checkpoint_renews_the_restarts_and_forgets_the_first_failure():
    *_, end = made = decisions((Failure("an old one"), Progress(3)), *[(DEATH, Progress(4))] * 9)
    assert len(made) == 8 and "an old one" not in end.message


def test_no_sequence_of_failures_restarts_a_run_more_often_than_its_progress_allows():
    rng = random.Random(0)
    for _ in range(300):
        checkpoints = [rng.choice((-1, 3, 3, 3))]
        for _ in range(40):
            checkpoints.append(max(-1, checkpoints[-1] + rng.choice((0,) * 12 + (1, 4, -1))))
        steps = [(rng.choice((DEATH, FAILED_START)), Progress(checkpoint)) for checkpoint in checkpoints]
        in_a_row = 0
        for number, decision in enumerate(decisions(*steps)):
            in_a_row = 0 if checkpoints[number] > checkpoints[max(0, number - 1)] else in_a_row
            in_a_row += decision.state is not None
            assert in_a_row <= 6 and (decision.state is not None or number >= 6)


def in_a_step(error):
    return NoCellCanGoOn("actor step 4.0 fails whenever it is tried", diagnose(error))


def in_the_last_cell(cause):
    cell = Cell(0, cause=cause if isinstance(cause, DeathCause) else death_by(DeathKind.EXCEPTION, cause))
    return MemberCalls.lost_state(SimpleNamespace(role="actor", last_loss=cell))


def ends_after(first, second, rollouts=(4, 4)):
    steps = [
        (failure_of(error, ""), Progress(3, rollout)) for error, rollout in zip((first, second), rollouts, strict=True)
    ]
    return decisions(steps[0], (DEATH, Progress(3, 4)), steps[1])[-1].state is None


def test_the_same_exception_in_the_same_rollout_ends_the_run():
    shapes = (RuntimeError(f"shape '[{size}, 8]' is invalid for <Tensor at {hex(size)}>") for size in (30, 171))
    assert ends_after(*map(in_a_step, shapes))
    label = in_a_step(KeyError("label"))
    assert ends_after(label, in_the_last_cell(KeyError("label")))
    assert not ends_after(label, label, rollouts=(4, 5))
    assert not ends_after(label, in_a_step(KeyError("reward")))


@pytest.mark.parametrize(
    "error",
    [
        in_the_last_cell(DeathCause(DeathKind.EXIT, "it has crashed with SIGSEGV")),
        in_the_last_cell(DeathCause(DeathKind.HANG, "no progress in phase 'train' for 1200 s")),
        in_the_last_cell(torch.AcceleratorError("CUDA error: an illegal memory access was encountered")),
        in_a_step(torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 1.16 GiB")),
        in_a_step(FloatingPointError("a gradient is not finite")),
        in_a_step(RuntimeError("Rank 3, iteration 4: Unexpected result nan (message='found NaN in local grad norm')")),
        in_a_step(torch.distributed.DistBackendError("NCCL error in: NCCLUtils.cpp:93, remote process exited")),
        in_a_step(RuntimeError("[../gloo/transport/tcp/pair.cc:534] Connection closed by peer")),
        in_a_step(OSError(errno.ESTALE, "Stale file handle")),
        in_a_step(OSError(errno.ESTALE, "Stale file handle", __file__)),
        RecoveryTimeout("the step has failed 5 times. Last error: actor step 4.0 was discarded: cell 0: KeyError: 1"),
        StartFailed(f"it did not come up ({in_the_last_cell(KeyError(1))})"),
    ],
)
def test_a_death_or_an_error_of_a_gpu_the_network_or_the_storage_may_repeat(error):
    assert not ends_after(error, error)


LOST_NODE = failure_of(in_the_last_cell(death_of(NodeDiedError("the node has died"))), "")


@pytest.mark.parametrize("first", [(LOST_NODE, LOST_NODE), (LOST_NODE, FAILED_START), (FAILED_START, LOST_NODE)])
def test_a_lost_node_lifts_the_limit_for_a_new_command_and_no_other(first):
    def restarts(*failures, **limit):
        return len(decisions(*[(failure, Progress(-1, has_trained=False)) for failure in failures], **limit)) - 1

    assert restarts(*first, *[DEATH] * 9) == restarts(*[LOST_NODE] * 9) == 6
    assert restarts(*first, max_restarts=0) == 0
    assert restarts(LOST_NODE, *[failure_of(in_a_step(KeyError("label")), "")] * 9) == 2
    assert decisions((LOST_NODE, Progress(None)))[0].state is None


def test_the_digest_of_the_options_ignores_their_order_and_where_a_launch_reports(monkeypatch):
    def digest(command):
        monkeypatch.setattr(sys, "argv", command.split())
        return options_digest()

    first = digest("train.py --lr 1e-6 --colocate --wandb-group monday")
    assert digest("train.py --output-dir=run --colocate --wandb-group tuesday --lr 1e-6 --output-dir run") == first
    assert first not in (digest("train.py --lr 1e-5 --colocate"), digest("train.py --lr 1e-6"))


SHOW_THE_PROCESS = [sys.executable, "-S", "-c", "import os; print(os.getpid(), os.environ['PASSED_ON'])"]


def paused(seconds, request="nowhere"):
    command = pause.before(SHOW_THE_PROCESS, seconds, "The first failure was this.\n", request)
    output = dict(stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    return subprocess.Popen(command, env=os.environ | {"PASSED_ON": "state"}, **output)


def test_the_command_runs_in_the_same_process_after_its_pause():
    with paused(0.01) as process:
        assert process.communicate(timeout=60)[0] == f"{process.pid} state\n"


def test_a_request_to_stop_cuts_the_pause_short(tmp_path):
    with paused(600, str(tmp_path / "request")) as process:
        assert wait_until(lambda: (tmp_path / "request").touch() or process.poll() is not None, 60, 0.05)
        assert process.stdout.read() == f"{process.pid} state\n"


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_pause_says_how_long_it_lasts_and_a_signal_ends_it(number):
    with paused(120) as process:
        assert process.stderr.readline().startswith("The restart waits for 2 min, until ")
        process.send_signal(number)
        output, errors = process.communicate(timeout=60)
    assert (process.returncode, output) == (128 + number, "")
    assert errors == f"{number.name} has ended the run before its restart.\nThe first failure was this.\n"


@pytest.mark.e2e
def test_an_exit_handler_that_blocks_does_not_hold_up_a_restart():
    code = f"""
import atexit, threading
from trainer_hooks.frameworks.restart import relaunch
relaunch._EXIT_S = 0.5
atexit.register(threading.Event().wait)
atexit.register(print, "flushed", flush=True)
relaunch._replace_process({SHOW_THE_PROCESS}, dict(PASSED_ON="state"))
"""
    with subprocess.Popen(
        [sys.executable, "-c", code], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as one:
        output, errors = one.communicate(timeout=120)
    assert output == f"flushed\n{one.pid} state\n" and "have not finished within 0.5 s" in errors
