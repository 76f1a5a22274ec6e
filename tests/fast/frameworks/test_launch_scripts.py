"""The job that a Python launch script submits."""

import subprocess
from types import SimpleNamespace

import pytest

from trainer_hooks.frameworks.launcher.launch import submit_by_shell


@pytest.mark.parametrize(("returned", "status"), [(2, 2), (-9, 137)])
def test_a_failed_job_ends_the_script_with_its_status_and_no_traceback(returned, status):
    def exec_command(command):
        raise subprocess.CalledProcessError(returned, command)

    commands = SimpleNamespace(exec_command=exec_command, __name__="commands")
    submit_by_shell(commands, "exec_command", "miles", "")
    with pytest.raises(SystemExit) as ended:
        commands.exec_command("ray job submit -- python3 train.py")
    assert ended.value.code == status
    with pytest.raises(subprocess.CalledProcessError):  # A script may handle the failure of its other commands.
        commands.exec_command("mkdir models")
