"""`doctor` names each problem of an installation together with its remedy."""

import subprocess
import sys

import pytest

from megatron_rollout import __version__
from trainer_hooks.doctor import cli
from trainer_hooks.frameworks.releases.installed import OPTIONS
from trainer_hooks.report import trial_report as report

COMMON = dict(plugin="1", torch="2.11.0", cuda="13.0", nccl=22809, nccl_backend="nccl-legacy", gpus=8, cuda_works=True)
HEALTHY = {
    "server": {**COMMON, "unmet_pins": {}, "engine": "", "model": "", "megatron_core": "0.20.1"},
    "framework": {
        **COMMON,
        "import": "",
        "version": "slime",
        "tested": True,
        "obstacles": dict.fromkeys(OPTIONS, ""),
        "unread_files": [],
        "dashboard": "",
    },
}
NO_CELLS = dict.fromkeys(OPTIONS, "") | {"--num-trainer-cells": "it lacks create"}


@pytest.mark.parametrize(
    ("probe", "facts", "status", "text"),
    [
        ("server", {}, 0, "2.28.9 in both"),
        ("server", {"unmet_pins": {"megatron-core==0.20.1": "0.16.0"}}, 1, "(found: 0.16.0)"),
        ("server", {"cuda_works": False}, 1, "install.py NEW_DIR` on a GPU node"),
        ("framework", {"cuda_works": False}, 1, "an image of the framework for an older CUDA"),
        ("server", {"cuda": None, "cuda_works": False, "gpus": 0, "nccl": None}, 1, "would run on the CPU"),
        ("server", {"cuda_works": False, "gpus": 0}, 0, "run doctor on a GPU node"),
        ("server", {"plugin": "0"}, 1, "Run install.py again"),
        ("framework", {"plugin": "0.2.0.1+unknown"}, 0, "the trainer has megatron-rollout 0.2.0.1+unknown"),
        ("framework", {"nccl": 22705}, 1, "--python servers/python nvidia-nccl-cu13==2.27.5"),
        ("framework", {"nccl_backend": "nccl2"}, 1, "the NCCL backend nccl2 and the servers' has nccl-legacy"),
        ("framework", {"tested": False}, 0, "not a tested version"),
        ("framework", {"obstacles": NO_CELLS}, 0, "it lacks create"),
        (
            "framework",
            {"obstacles": NO_CELLS | {"--rollout-backend megatron": "it lacks more"}},
            1,
            "lacks more",
        ),
        ("framework", {"unread_files": ["slime/loss.py"]}, 0, "the training step is unknown in slime/loss.py"),
        ("framework", {"import": "No module named 'megatron'"}, 1, "PYTHONPATH"),
    ],
)
def test_each_problem_is_reported_with_its_remedy(probe, facts, status, text, monkeypatch, capsys):
    monkeypatch.setattr(cli, "run_probe", lambda _, name, *rest: HEALTHY[name] | (facts if name == probe else {}))
    assert cli.main(["--framework", "slime", "--rollout-python", "servers/python"]) == status
    assert text in capsys.readouterr().out


def test_servers_of_a_release_that_reports_fewer_facts_must_be_installed_again(monkeypatch, capsys):
    old = {name: fact for name, fact in HEALTHY["server"].items() if name != "megatron_core"} | {"plugin": "0.3.0"}
    monkeypatch.setattr(cli, "run_probe", lambda _, name, *rest: old if name == "server" else HEALTHY[name])
    assert cli.main(["--framework", "slime", "--rollout-python", "servers/python"]) == 1
    assert "Run install.py again" in capsys.readouterr().out


def test_the_trials_report_reads_the_servers_versions_and_needs_the_last_finding(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(cli, "run_probe", lambda _, name, *rest: HEALTHY[name])
    cli.main(["--framework", "slime"])
    lines = capsys.readouterr().out.splitlines(keepends=True)
    for kept in range(len(lines) + 1):
        (tmp_path / "doctor.log").write_text("".join(lines[:kept]))
        assert report.check_installation(tmp_path).status == ("passed" if kept == len(lines) else "not run")
    assert "of the servers: megatron-rollout 1, torch 2.11.0, megatron-core 0.20.1" in report.page(tmp_path)


@pytest.mark.parametrize("server", [{"unmet_pins": {"megatron-core>=0.20.1": "0.16.0"}}, {"error": "no llguidance"}])
def test_a_run_on_sglang_needs_no_second_environment(tmp_path, monkeypatch, capsys, server):
    monkeypatch.setattr(cli, "run_probe", lambda _, name, *rest: HEALTHY[name] | (server if name == "server" else {}))
    assert cli.main(["--framework", "slime"]) == 0
    (tmp_path / "doctor.log").write_text(output := capsys.readouterr().out)
    assert "ok      cells" in output and report.check_installation(tmp_path).status == "passed"
    assert cli.main(["--framework", "slime", "--rollout-python", sys.executable]) == 1


def test_a_missing_interpreter_is_an_error(tmp_path, capsys):
    assert cli.main(["--rollout-python", str(tmp_path / "python")]) == 1
    assert "No such file" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize(("gpus", "status", "text"), [(2, 0, "ok      model"), (7, 1, "error   model")])
def test_this_environment_and_a_real_model(checkpoints, gpus, status, text, capsys):
    assert (
        cli.main(["--hf-checkpoint", str(checkpoints["qwen3"]), "--rollout-num-gpus-per-engine", str(gpus)]) == status
    )
    assert text in capsys.readouterr().out


@pytest.mark.e2e
@pytest.mark.parametrize("words", ["", "train", "serve", "slime", "miles"])
def test_version(words):
    command = [sys.executable, "-m", "trainer_hooks", *words.split(), "--version"]
    assert subprocess.check_output(command, text=True, timeout=120) == f"megatron-rollout {__version__}\n"


def test_versions_are_checked_against_their_bounds():
    from trainer_hooks.doctor.probe import _unmet

    requirements = ["pytest>=1,<1000", "pytest<1", "absent-package>=1", "absent-package", "pytest==1; extra == 'gpu'"]
    assert _unmet(requirements) == {"pytest<1": pytest.__version__, "absent-package>=1": "not installed"}


def test_a_directory_in_place_of_the_interpreter_is_named_as_such(tmp_path):
    from trainer_hooks.doctor.cli import run_probe

    assert f"is a directory; give its interpreter, {tmp_path}/bin/python" in run_probe(str(tmp_path), "server")["error"]
