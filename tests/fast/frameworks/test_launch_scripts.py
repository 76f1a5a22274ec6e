"""The job that a Python launch script submits, its preview, and its refusal beside a live run."""

import socket
import subprocess
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from fake_framework import SLIME, faked, table
from own_runs import see_only_runs_in, sleeper

from trainer_hooks.frameworks.launcher.launch import launch
from trainer_hooks.frameworks.seam.targets import Target


@pytest.fixture
def run_script(tmp_path, monkeypatch):
    """Run a launch script whose `commands` all fail with the status `returned`. With None, they go to a shell."""
    see_only_runs_in(tmp_path, monkeypatch)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", [])
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "orig_argv", ["python", "-m", "trainer_hooks.slime"])
    monkeypatch.setattr("trainer_hooks.frameworks.launcher.launch.exit_if_driver", lambda: None)  # It would end pytest.

    def run(text, returned, before=(), after=()):
        def exec_command(command):
            if returned is None:
                return subprocess.run(["bash", "-c", command], check=True)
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


HARMFUL = """  # execute_train
import os, pathlib, shutil, time
commands.exec_command("touch downloaded")
os.system("touch converted")
assert int(subprocess.check_output("touch counted; echo 8", shell=True)) == 0
os.kill({pid}, 9)
time.sleep(3600)
os.makedirs("models/new")
pathlib.Path("kept/stamp").write_text("current")
pathlib.Path("kept/done").touch()
pathlib.Path("kept/downloading").unlink()
shutil.rmtree("kept")
with open("servers.yaml", "w") as file:
    file.write("from the script")
commands.exec_command(
    "touch before; source model.sh && ray job submit --runtime-env-json='{{\\"env_vars\\": {{\\"OF_JOB\\": \\"1\\"}}}}' "
    "-- python3 train.py ${{MODEL[@]}} --sglang-config ./servers.yaml --load /new --hf-checkpoint {model} "
    "--prompt-data ./model.sh@[0:9] --eval-prompt-data aime /no/aime.jsonl"
)
"""


@pytest.mark.parametrize("place", ["before", "after", "in-extra-args"])
def test_a_preview_beside_a_live_run_has_no_effect_and_plans_the_job(run_script, tmp_path, monkeypatch, capsys, place):
    (tmp_path / "kept").mkdir()
    for name, text in {
        "kept/stamp": "old",
        "kept/downloading": "",
        "model.sh": "MODEL=(--layers $(expr 1 + 1))",
    }.items():
        (tmp_path / name).write_text(text)
    jobs = []

    def call(command, env):
        jobs.append((command, env["OF_JOB"], Path(command[command.index("--sglang-config") + 1]).read_text()))
        return 7

    monkeypatch.setattr(subprocess, "call", call)
    words = {"before": (["--dry-run"], []), "after": ([], ["--", "--dry-run"])}.get(
        place, ([], ["--x=--lr 1 --dry-run"])
    )
    with sleeper(tmp_path / "run", is_driver=True) as driver, pytest.raises(SystemExit) as ended:
        try:
            run_script(HARMFUL.format(pid=driver.pid, model=tmp_path), None, *words)
        finally:
            assert driver.poll() is None
    ((command, variable, servers),) = jobs
    assert (ended.value.code, variable, servers) == (7, "1", "from the script")
    assert command[:3] == [sys.executable, "-m", "trainer_hooks.slime"]
    assert "--dry-run train.py --layers 2 " in " ".join(command)
    assert capsys.readouterr().out.endswith("create them:\n  --eval-prompt-data /no/aime.jsonl\n")
    files = {str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*")}
    assert files == {"kept", "kept/stamp", "kept/downloading", "model.sh", "run.py"}
    assert (tmp_path / "kept/stamp").read_text() == "old"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("commands.exec_command('ray job submit -- python3 train.py --hf-checkpoint /no/model')", "download it"),
        ("commands.exec_command('ray job submit -- python3 train.py | tee log')", "cannot read the job's command"),
        ("open('/no/config.json')", "FileNotFoundError: [Errno 2] No such file or directory: '/no/config.json'"),
        ("while True: commands.exec_command('true'); __import__('time').sleep(9)", "keeps waiting"),
        ("import urllib.request; urllib.request.urlopen('http://127.0.0.1:PORT', timeout=1)", "connects to a server"),
        ("", "has submitted no job, because it has ended"),
    ],
)
def test_a_preview_without_a_plan_says_why(run_script, tmp_path, capsys, text, message):
    with socket.create_server(("127.0.0.1", 0)) as server, pytest.raises(SystemExit) as ended:
        run_script(f"{text}  # execute_train".replace("PORT", str(server.getsockname()[1])), None, ["--dry-run"])
    assert ended.value.code == 2 and message in capsys.readouterr().err and not (tmp_path / "log").exists()


def test_a_launch_is_refused_before_its_first_command_until_another_run_on_this_node_has_ended(
    run_script, tmp_path, capsys
):
    launch_branch = partial(
        run_script, "commands.exec_command('touch began')  # execute_train", None, ["--run-dir", "new"]
    )
    with sleeper(tmp_path / "other", is_driver=True), pytest.raises(SystemExit) as ended:
        launch_branch()
    assert ended.value.code == 2 and f"megatron-rollout stop {tmp_path}/other" in capsys.readouterr().err
    assert not (tmp_path / "began").exists()
    launch_branch()
    assert (tmp_path / "began").exists()
