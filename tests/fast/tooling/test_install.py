"""The package works outside the checkout, and install.py changes nothing else in the framework's environment."""

import itertools
import os
import runpy
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest
from own_runs import see_only_runs_in, sleeper

ROOT = Path(__file__).parents[3]


@pytest.fixture(autouse=True)
def overlook_other_tests(tmp_path, monkeypatch):
    see_only_runs_in(tmp_path, monkeypatch)
    monkeypatch.setattr(sys, "path", list(sys.path))


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Run commands outside the checkout. The slow tests need `uv` and a package index."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONPATH", raising=False)
    if uv := os.environ.get("UV"):  # Set by `uv run`.
        monkeypatch.setenv("PATH", os.path.dirname(uv), prepend=os.pathsep)
    return lambda *words: subprocess.check_output([str(word) for word in words], text=True, timeout=800)


def test_the_installer_rejects_an_existing_environment(tmp_path):
    (tmp_path / "pyvenv.cfg").touch()
    done = subprocess.run([sys.executable, ROOT / "install.py", tmp_path], capture_output=True, text=True, timeout=60)
    assert done.returncode == 2 and "choose a new directory" in done.stderr
    assert os.listdir(tmp_path) == ["pyvenv.cfg"]


def test_without_a_directory_the_installer_creates_no_environment(monkeypatch, capsys):
    main, commands = runpy.run_path(str(ROOT / "install.py"))["main"], []
    main.__globals__.update(run=lambda *words: commands.append(words), find_uv=lambda scratch: "uv")
    monkeypatch.setattr(sys, "argv", ["install.py"])
    main()
    (command,) = commands
    assert {sys.executable, "install", "--no-deps", ROOT.resolve()} <= set(command)
    assert capsys.readouterr().out.endswith(" -m trainer_hooks.doctor\n")
    monkeypatch.setattr(sys, "argv", ["install.py", "--cpu"])
    with pytest.raises(SystemExit):
        main()
    assert "also give its DIRECTORY" in capsys.readouterr().err and len(commands) == 1


def test_the_installer_changes_no_environment_of_a_live_run(tmp_path, monkeypatch):
    main, commands = runpy.run_path(str(ROOT / "install.py"))["main"], []
    main.__globals__.update(run=lambda *words: commands.append(words), find_uv=lambda scratch: "uv")
    monkeypatch.setattr(sys, "argv", ["install.py"])
    with sleeper(tmp_path / "elsewhere", is_driver=True):  # It has loaded no library of this environment.
        with sleeper(tmp_path / "run", "import psutil", is_driver=True), pytest.raises(SystemExit) as refusal:
            main()
        assert f"megatron-rollout stop {tmp_path}/run" in refusal.value.code and not commands
        main()
    assert len(commands) == 1


@pytest.mark.parametrize("words", [[], ["servers"]])
def test_the_installer_names_ray_as_the_reason_why_a_python_is_too_new(run, monkeypatch, capsys, words):
    newest = (ROOT / ".python-version").read_text().strip()
    main = runpy.run_path(str(ROOT / "install.py"))["main"]
    too_new = (3, int(newest.partition(".")[2]) + 1, 0)
    main.__globals__.update(run=None, sys=SimpleNamespace(version_info=too_new, version="3.x", executable="python3"))
    monkeypatch.setattr(sys, "argv", ["install.py", *words])
    with pytest.raises(SystemExit):
        main()
    error = capsys.readouterr().err
    assert "needs Ray" in error and f"must be 3.12 to {newest}" in error and os.listdir() == []


@pytest.mark.parametrize(
    ("trainer", "installed"),
    [(None, []), ("2.28.9", []), ("2.30.7", ["2.30.7"]), ("2.21.5", ["2.21.5", "2.28.9"])],
)
def test_the_servers_get_the_trainers_nccl_unless_their_torch_cannot_load_it(tmp_path, capsys, trainer, installed):
    (log := tmp_path / "installed").touch()
    (uv := tmp_path / "uv").write_text(f'#!/bin/sh\nfor last; do :; done\necho "$last" >> {log}\n')
    uv.chmod(0o755)

    def nccl_of(python):
        if python == sys.executable:
            return trainer and (trainer, "12")
        version = (log.read_text() or "2.28.9").strip().rpartition("==")[2]
        return (version, "13") if version >= "2.28" else None

    match = runpy.run_path(str(ROOT / "install.py"))["_match_nccl"]
    match.__globals__["_nccl_of"] = nccl_of
    match(str(uv), tmp_path / "python")
    assert log.read_text().split() == [f"nvidia-nccl-cu13=={version}" for version in installed]
    assert ("warning" in capsys.readouterr().err) == (len(installed) == 2)


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Run the installer with a uv that only records, and return its installation command and the constraints."""

    def install(trainer, driver, *words, installed=None, received=None):
        main, seen = runpy.run_path(str(ROOT / "install.py"))["main"], {}

        def run(*words):
            words = list(map(str, words))
            if "venv" in words:
                Path(words[-1]).mkdir(exist_ok=True)
            elif "--constraints" in words:
                seen["pins"] = Path(words[2], "pins.txt").read_text()
                seen["words"] = words[words.index("pins.txt") + 1 :]
                seen["build"] = received or dict(itertools.pairwise(words)).get("--torch-backend", "cu130")

        main.__globals__.update(
            run=run,
            find_uv=lambda scratch: "uv",
            _build_of=lambda python: trainer if python == sys.executable else seen.get("build", installed),
            _driver_cuda=lambda: driver,
            _nccl_of=lambda python: None,
        )
        monkeypatch.setattr(sys, "argv", ["install.py", str(tmp_path / "servers"), *words])
        main()
        return SimpleNamespace(**seen)

    return install


@pytest.mark.parametrize("words", [[], ["--torch-backend", "auto"]])
@pytest.mark.parametrize(
    ("trainer", "driver", "build"),
    [
        ("cu129", 13.0, "cu130"),
        ("cu130", 13.2, "cu130"),
        ("cu132", 0, "cu130"),
        ("cpu", 13.0, "cu130"),
        ("cu129", 12.4, "cu129"),
        ("cu129", 0, "cu129"),
        ("cu124", 0, "cu126"),
        ("cu130", 12.8, "cu128"),
        (None, 12.2, "cu126"),
    ],
)
def test_the_servers_torch_follows_the_driver_or_else_the_job(install, words, trainer, driver, build):
    done = install(trainer, driver, *words)
    assert done.build == build
    if build == "cu130":
        assert done.words == [f"{ROOT.resolve()}[gpu]"] and done.pins == (ROOT / "pins/gpu.txt").read_text()
    else:
        assert done.words == ["--torch-backend", build, str(ROOT.resolve()), "flash-attn-4"]
        pins = [line for line in done.pins.splitlines() if not line.startswith("#")]
        assert not [pin for pin in pins if "cu13" in pin or pin.startswith("cuda-")]
        assert {"torch", "flash-attn-4", "nvidia-cutlass-dsl"} <= {pin.partition("==")[0] for pin in pins}


@pytest.mark.parametrize(
    ("trainer", "driver", "requested", "installed", "build"),
    [
        (None, 0, None, None, "cu130"),
        ("cpu", 0, "auto", None, "auto"),
        ("cpu", 0, "cpu", "cpu", "cpu"),
        ("cu129", 0, "cu130", None, "cu130"),
        ("cu129", 13.0, "cu128", None, "cu128"),
        ("cu129", 0, None, "cu130", "cu130"),
        ("cu129", 13.0, "auto", "cu128", "cu128"),
    ],
)
def test_a_requested_or_installed_build_that_fits_is_kept(install, trainer, driver, requested, installed, build):
    words = ["--torch-backend", requested] if requested else []
    assert install(trainer, driver, *words, installed=installed).build == build


@pytest.mark.parametrize(
    ("driver", "requested", "installed", "message"),
    [
        (0, "cpu", None, "--torch-backend cpu has no CUDA, but the job's torch has CUDA 12.9"),
        (12.8, "cu130", None, "needs a driver for CUDA 13, but this machine's supports only 12.8"),
        (11.8, None, None, "need CUDA 12, but the driver supports only CUDA 11.8"),
        (0, "auto", "cpu", "build cpu, which has no CUDA.*choose a new one"),
        (12.8, None, "cu130", "build cu130, which needs a driver.*choose a new one"),
        (13.0, "cu128", "cu130", "is not --torch-backend cu128.*choose a new one"),
    ],
)
def test_a_build_that_cannot_serve_the_job_is_refused_before_any_change(
    install, tmp_path, driver, requested, installed, message
):
    with pytest.raises(SystemExit, match=message):
        install("cu129", driver, *["--torch-backend", requested] * bool(requested), installed=installed)
    assert os.listdir(tmp_path) == []


def test_the_installer_fails_if_uv_is_set_to_install_a_torch_without_cuda(install):
    with pytest.raises(SystemExit, match="build cpu, which has no CUDA.*UV_TORCH_BACKEND"):
        install("cu130", 0, received="cpu")


@pytest.mark.parametrize(("status", "version", "expected"), [(0, 12080, 12.8), (0, 13000, 13.0), (100, 13000, 0)])
def test_the_drivers_version_counts_only_if_the_driver_works(status, version, expected, monkeypatch):
    def get_version(pointer):
        pointer._obj.value = version
        return 0

    driver = SimpleNamespace(cuInit=lambda flags: status, cuDriverGetVersion=get_version)
    monkeypatch.setattr("ctypes.CDLL", lambda name: driver)
    assert runpy.run_path(str(ROOT / "install.py"))["_driver_cuda"]() == expected


@pytest.mark.parametrize(("cuda", "build"), [("'12.9'", "cu129"), ("None", "cpu"), ("missing", None)])
def test_an_environments_build_is_read_from_its_torch(tmp_path, monkeypatch, cuda, build):
    (tmp_path / "torch.py").write_text(f"print('a warning')\nclass version: cuda = {cuda}")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    build_of = runpy.run_path(str(ROOT / "install.py"))["_build_of"]
    assert build_of(sys.executable) == build and build_of(tmp_path / "python") is None


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("more", [[], ["pip"]])
def test_the_installer_adds_only_the_plugin(run, more):
    run("uv", "venv", "-q", "--python", "3.12", "trainer")  # The frameworks' images have it.
    run("uv", "pip", "install", "-q", "--python", "trainer", "--no-deps", "numpy<2", "megatron-core==0.19.2", *more)
    before = run("uv", "pip", "freeze", "--python", "trainer").splitlines()
    run("trainer/bin/python", ROOT / "install.py", "servers", "--cpu")
    (added,) = set(run("uv", "pip", "freeze", "--python", "trainer").splitlines()) ^ set(before)
    assert added.startswith("megatron-rollout")
    servers = set(run("uv", "pip", "freeze", "--python", "servers").splitlines())
    (unpinned,) = servers - set((ROOT / "pins/gpu.txt").read_text().splitlines())
    assert unpinned.startswith("megatron-rollout") and any(line.startswith("torch==") for line in servers)
    assert run("servers/bin/python", "-V") == run("trainer/bin/python", "-V")
    assert run("trainer/bin/megatron-rollout", "--version") == run("servers/bin/megatron-rollout", "--version")


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("source", ["wheel", "git"])
def test_the_commands_run_from_an_installed_package(run, source):
    requirement = f"git+{ROOT.as_uri()}@{run('git', '-C', ROOT, 'rev-parse', 'HEAD').strip()}"
    if source == "wheel":
        run("uv", "build", "-q", "--wheel", "--out-dir", "dist", ROOT)
        (requirement,) = Path("dist").glob("*.whl")
    run("uv", "venv", "-q", "--python", sys.executable, "env")
    run("uv", "pip", "install", "-q", "--python", "env", requirement)
    command = "env/bin/megatron-rollout"
    assert f"+g{run('git', '-C', ROOT, 'rev-parse', 'HEAD')[:9]}" in run(command, "--version")
    short = "--num-rollout 2 --warmup-steps 2 --num-trainer-cells 1 --colocate --heartbeat-misses 60"
    run(command, "train", "--rollout-backend", "megatron", *short.split())
    assert "clean" in run(command, "audit", "runs/default/events.jsonl")
    assert "ok      model" in run(command, "doctor", "--hf-checkpoint", "runs/default/task/checkpoint")
    with subprocess.Popen([command, "view", "runs/default"], stdout=subprocess.PIPE, text=True) as view:
        try:
            assert "<title>" in httpx.get(view.stdout.readline().split()[0], trust_env=False, timeout=60).text
        finally:
            view.kill()
