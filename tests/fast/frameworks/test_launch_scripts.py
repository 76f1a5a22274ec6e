"""The job that a Python launch script submits."""

import subprocess
import sys
from types import SimpleNamespace

import pytest
from fake_framework import SLIME, faked, table

from trainer_hooks.frameworks.launcher.launch import launch
from trainer_hooks.frameworks.seam.targets import Target


@pytest.fixture
def run_script(tmp_path, monkeypatch):
    """Run a launch script whose `commands` all fail with one status."""
    monkeypatch.setattr(sys, "argv", [])
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "orig_argv", ["python", "-m", "trainer_hooks.slime"])
    monkeypatch.setattr("trainer_hooks.frameworks.launcher.launch.exit_if_driver", lambda: None)  # It would end pytest.

    def run(text, returned, before=(), after=()):
        def exec_command(command):
            raise subprocess.CalledProcessError(returned, ["bash", "-c", command])

        commands = SimpleNamespace(exec_command=exec_command, __name__="commands")
        commands.execute_train = lambda: commands.exec_command("ray job submit -- python3 train.py")
        monkeypatch.setitem(sys.modules, "commands", commands)
        (tmp_path / "run.py").write_text(f"import subprocess, commands\n{text}\n")
        framework = faked(SLIME, targets=table(exec_command=Target("commands", "exec_command")))
        launch(framework, [*before, str(tmp_path / "run.py"), *after])
        return commands

    return run


@pytest.mark.parametrize(("returned", "status"), [(2, 2), (-9, 137)])
def test_a_failed_job_ends_the_script_with_its_status_and_no_traceback(run_script, returned, status):
    with pytest.raises(SystemExit) as ended:
        run_script("commands.execute_train()", returned)
    assert ended.value.code == status


def test_another_command_that_fails_keeps_its_traceback(run_script):
    with pytest.raises(subprocess.CalledProcessError):
        run_script("commands.exec_command('mkdir models')\ncommands.execute_train()", 2)


def test_a_script_can_handle_the_failure_of_its_job(run_script):
    text = (
        "try: commands.execute_train()\nexcept subprocess.CalledProcessError as error: commands.seen = error.returncode"
    )
    assert run_script(text, 2).seen == 2


def test_options_before_the_script_stand_before_the_jobs_script(run_script):
    text = "try: commands.execute_train()\nexcept subprocess.CalledProcessError as error: commands.seen = error.cmd[-1]"
    job = run_script(text, 2, ["--no-load-optim", "--run-dir", "run"], ["--", "--lr", "1"]).seen
    assert job.endswith("trainer_hooks.slime --lr 1 --no-load-optim --run-dir run train.py")


@pytest.mark.parametrize("words", [["--run-dir", "run"], ["--", "--from=run"]])
def test_the_runs_directories_are_refused_after_the_script(run_script, capsys, words):
    with pytest.raises(SystemExit, match="2"):
        run_script("commands.execute_train()", 0, [], words)
    assert capsys.readouterr().err.endswith("; put it before that name\n")
