"""Check on a live run that its servers need the admin token, and that the token appears only in its own file."""

import contextlib
import time
from pathlib import Path

import httpx
import psutil
from framework_runs import LIMIT_S, job_processes, wait_until
from test_rollouts import servers

from trainer_hooks.frameworks.security.admin_token import TOKEN_FILE


def check_servers_refuse_strangers(run, log, saved, output):
    """Once the episodes wait for a server's death, call each server without the token and with it."""
    wait_until((saved / "paused").exists, run, log, time.monotonic() + LIMIT_S)
    assert (output / TOKEN_FILE).stat().st_mode & 0o777 == 0o600
    owner = {"Authorization": f"Bearer {(output / TOKEN_FILE).read_text()}"}
    assert len(servers()) == 2
    for words in (server.info["cmdline"] for server in servers()):
        url = f"http://{words[words.index('--host') + 1]}:{words[words.index('--port') + 1]}"
        with httpx.Client(base_url=url, trust_env=False, timeout=60) as http:
            version = http.get("/get_weight_version").json()
            for route in ("/update_weight_version", "/pause_generation", "/partial_responses"):
                assert http.post(route, json={"new_version": 99}).status_code == 401
            assert http.get("/get_weight_version").json() == version
            assert http.post("/partial_responses", json={}, headers=owner).status_code == 200


def finish_without_a_leak(run, log, output):
    """Wait for the run's end, and look for its token in all command lines, in Ray's logs and in the files beside `log`."""
    token = (output / TOKEN_FILE).read_text()
    (kept := log.parent / "ray_logs").mkdir()
    deadline = time.monotonic() + LIMIT_S
    while run.poll() is None:
        assert time.monotonic() < deadline, log.read_text()[-4000:]
        words = []
        for process in job_processes():
            with contextlib.suppress(psutil.NoSuchProcess):
                words += process.cmdline()
        assert not [word for word in words if token in word]
        for folder in {Path(word.partition("=")[2]) for word in words if word.startswith("--log_dir=")}:
            for path in folder.glob("*.*"):  # The testbed deletes Ray's folder at the end.
                with contextlib.suppress(FileExistsError, FileNotFoundError):
                    (kept / path.name).hardlink_to(path)
        time.sleep(0.5)
    assert run.returncode == 0, log.read_text()[-4000:]
    files = [path for path in log.parent.rglob("*") if path.is_file()]
    assert (kept / "raylet.out").exists() and any(path.suffix == ".distcp" for path in files)
    assert [path for path in files if token.encode() in path.read_bytes()] == [output / TOKEN_FILE]
