"""What the launcher does when the script of a run with cells raises an error in its start."""

import errno
import os
import sys

import pytest
import ray
from saving_runs import Script

from megatron_rollout.config.flags import ConfigError
from trainer_hooks import run_base
from trainer_hooks.events.log import read_events
from trainer_hooks.frameworks.checkpoints.restart_state import RestartState
from trainer_hooks.frameworks.checkpoints.resume import prepare_resume
from trainer_hooks.frameworks.driver.growth import MoreGpus
from trainer_hooks.frameworks.driver.run import Run
from trainer_hooks.frameworks.restart import failed_start, launches, relaunch


def in_a_constructor(line):
    text = f"The actor died because of an error raised in its creation task\n  File 'engine.py', line 7\n{line}"
    return ray.exceptions.RayActorError(None, text, actor_init_failed=True)


BUSY_PORT = in_a_constructor("OSError: [Errno 98] Address already in use")


class Restarted(BaseException):
    """The launcher replaces its process with the command in the argument."""


@pytest.fixture
def script(tmp_path, monkeypatch):
    def replace_process(command, variables):
        os.environ.update(variables)
        raise Restarted(command)

    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr(sys, "argv", ["train.py", "--lr", "1"])
    monkeypatch.setattr(relaunch, "_replace_process", replace_process)
    monkeypatch.setattr(launches, "_cell_runs", [])
    monkeypatch.setattr(failed_start, "run_of", Run)
    monkeypatch.setattr(Run, "current", None)
    monkeypatch.setattr(run_base, "StoreServer", lambda host: None)
    monkeypatch.setattr(ray, "is_initialized", lambda: True)
    monkeypatch.setattr(ray.util, "get_node_ip_address", lambda: "127.0.0.1")
    return Script(tmp_path, max_run_restarts=6, num_trainer_cells=1, check_weights=False, context_parallel_size=1)


def launch(script, error):
    """Fail in the start. Return the restart's command, the last message, or None if the script's error ends the run."""
    launches.watch_launch(args := script.parse())
    prepare_resume(args)
    try:
        return launches.handle_failure(error)
    except (Restarted, SystemExit) as outcome:
        return outcome.args[0]
    finally:
        if Run.current is not None:
            Run.current.log.close()
            Run.current = None


def restarts_after(script, error):
    return next(count for count in range(20) if not isinstance(launch(script, error), list))


def test_a_new_command_gets_one_restart_and_shows_its_traceback(script, caplog):
    assert launch(script, BUSY_PORT)[-2:] == ["--output-dir", script.options["output_dir"]]
    assert "File 'engine.py', line 7" in caplog.text
    message = launch(script, KeyError("rank"))
    assert "(KeyError: 'rank')" in message and "has never trained" in message
    assert "Address already in use" in message.splitlines()[-1]


@pytest.mark.parametrize("rollouts", [1, 3], ids=["before its first checkpoint", "after it"])
def test_a_requeued_command_gets_all_restarts_unless_its_options_have_changed(script, rollouts):
    script.run_in_cells(rollouts)
    assert restarts_after(script, BUSY_PORT) == 6
    RestartState().make_current()
    sys.argv[-1] = "2"
    assert restarts_after(script, BUSY_PORT) == 1


def test_the_launchers_options_count_although_an_actor_with_another_command_line_has_trained(script, monkeypatch):
    launchers = sys.argv
    monkeypatch.setattr(script, "point", lambda name: monkeypatch.setattr(sys, "argv", ["default_worker.py", "--id=7"]))
    script.run_in_cells(3)
    sys.argv = launchers
    assert restarts_after(script, BUSY_PORT) == 6


@pytest.mark.parametrize(
    ("cause", "suspects"),
    [
        (RuntimeError("it has failed"), [["node"]]),
        (RuntimeError("CUDA error: unknown error"), [["node"]]),
        (KeyError("prompt"), []),
        (OSError(errno.EIO, "Input/output error"), []),
    ],
)
def test_only_the_hardware_or_an_unknown_cause_makes_a_node_suspect(script, monkeypatch, cause, suspects):
    monkeypatch.setattr(failed_start, "node_of_actor", lambda actor: "node")
    assert isinstance(launch(script, ray.exceptions.RayTaskError("init", f"(actor_id={'0' * 32})", cause)), list)
    events = read_events(f"{script.options['output_dir']}/events.jsonl")
    assert [event["nodes"] for event in events if event.kind == "nodes_suspected"] == suspects


def test_a_run_that_never_saves_ends(script):
    script.options["save_interval"] = None
    assert "Address already in use" in launch(script, BUSY_PORT)


@pytest.mark.parametrize(
    "error",
    [
        ConfigError(["the servers are not ours"]),
        ray.exceptions.RayTaskError("init", "", ConfigError(["the servers are not ours"])),
        in_a_constructor("megatron_rollout.config.flags.ConfigError: the servers are not ours"),
        AssertionError("this model does not support --save-interval; use another"),
        in_a_constructor("ValueError: seq-length should be a multiple of 2 * context_parallel_size"),
        ray.exceptions.RayTaskError(
            "init", "NotImplementedError: args.use_critic", NotImplementedError("args.use_critic")
        ),
    ],
    ids=["ours", "ours in a call", "ours in a constructor", "an assertion", "in a constructor", "in a call"],
)
def test_a_refusal_or_an_error_about_options_gets_no_restart(script, error):
    script.run_in_cells(3)
    assert launch(script, error) is None


def test_an_error_before_ray_has_started_gets_no_restart(script, monkeypatch):
    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    assert launch(script, AssertionError("Colocation is not supported for async training.")) is None


def test_a_busy_port_is_no_error_about_options_although_it_quotes_a_command(script):
    error = in_a_constructor("ValueError: rpc_port at 30000 is not available. It is used by train.py --save-interval 2")
    assert restarts_after(script, error) == 1


def test_a_restart_goes_on_after_a_failed_check_but_not_after_a_refusal(script, capsys):
    script.run_in_cells(3)
    launch(script, BUSY_PORT)
    assert isinstance(launch(script, AssertionError("--load does not exist")), list)
    assert launch(script, ConfigError(["the servers are not ours"])) is None
    assert "Address already in use" in capsys.readouterr().err.splitlines()[-1]


def test_a_run_that_moves_in_its_first_launch_keeps_its_output_directory(script):
    assert launch(script, MoreGpus())[-2:] == ["--output-dir", script.options["output_dir"]]
    assert (RestartState.current().is_restart, RestartState.current().restarts) == (True, 0)


def test_a_run_without_cells_is_left_alone(script, capsys):
    launches.handle_failure(BUSY_PORT)
    assert capsys.readouterr().err == "" and not os.path.exists(script.options["output_dir"])
