"""Open the dashboard of a long run in headless Chromium. The last line is the time and memory as JSON.

A short run on 2 CPU cores gave these figures. A log of 989 MB, with 3,000 rollouts on 128 cells, opens in 41 s, and
again in 4.4 s.
"""

import argparse
import base64
import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx

from benchmarks.cells.bench_audit import write_log

LIMIT_S = 300


@contextmanager
def browser() -> Iterator[Callable[..., Any]]:
    """Start Chromium with one tab, and provide a function that sends it a command of the DevTools protocol."""
    ours, theirs = socket.socketpair()
    ours.settimeout(LIMIT_S)
    session, unread = {}, b""

    def call(method: str, **params: Any) -> Any:
        nonlocal unread
        ours.sendall(json.dumps({"id": 1, "method": method, "params": params, **session}).encode() + b"\0")
        while True:
            while b"\0" not in unread:
                if not (received := ours.recv(1 << 20)):
                    raise RuntimeError("Chromium has exited")
                unread += received
            message, _, unread = unread.partition(b"\0")
            if "id" in (answer := json.loads(message)):
                return answer["result"]

    with ours, tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        options = ["--headless", "--no-first-run", f"--user-data-dir={profile}", "--window-size=1400,1500"]
        options += [f"--disable-{what}" for what in ("background-networking", "component-update", "sync", "gpu")]
        options += ["--no-sandbox"] * (os.geteuid() == 0) + ["--remote-debugging-pipe", "about:blank"]
        command = ["sh", "-c", 'exec chromium "$@" 3<&0 4>&0', "sh", *options]  # It expects the pipe on these two.
        with subprocess.Popen(command, stdin=theirs, stderr=subprocess.DEVNULL) as process:
            theirs.close()
            try:
                tab = call("Target.createTarget", url="about:blank")
                session = call("Target.attachToTarget", flatten=True, **tab)
                yield call
            finally:
                process.kill()


def seconds_to_show(url: str, text: str, screenshot: Path | None) -> float:
    """Open `url` in a new browser, and return the seconds until the page shows `text`."""
    with browser() as call:
        start, shows = time.monotonic(), f"document.body?.innerText.includes({text!r})"
        call("Page.navigate", url=url)
        while not call("Runtime.evaluate", expression=shows)["result"].get("value"):
            if time.monotonic() - start > LIMIT_S:
                raise TimeoutError(f"the dashboard did not show {text!r} within {LIMIT_S} s")
            time.sleep(0.2)
        seconds = time.monotonic() - start
        if screenshot:
            screenshot.write_bytes(base64.b64decode(call("Page.captureScreenshot")["data"]))
    return seconds


def measure(run: Path, rollouts: int, screenshot: Path | None) -> dict[str, float]:
    result = {"log_mb": (run / "events.jsonl").stat().st_size / 1e6}
    with subprocess.Popen([sys.executable, "-m", "trainer_hooks.view", run], stdout=subprocess.PIPE, text=True) as view:
        try:
            url = view.stdout.readline().split()[0]
            for name in ("first_open_s", "second_open_s"):
                result[name] = seconds_to_show(url, f"run finished after {rollouts:,} rollouts", screenshot)
            result["transferred_mb"] = len(httpx.get(f"{url}/summary/0", timeout=60, trust_env=False).content) / 1e6
            status, stat = (Path(f"/proc/{view.pid}/{name}").read_text() for name in ("status", "stat"))
            result["server_peak_mb"] = int(re.search(r"VmHWM:\s+(\d+)", status)[1]) * 1024 / 1e6
            result["server_cpu_s"] = sum(map(int, stat.split()[13:15])) / os.sysconf("SC_CLK_TCK")
        finally:
            view.kill()
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rollouts", type=int, default=3000)
    parser.add_argument("--samples", type=int, default=8192, help="samples per rollout")
    parser.add_argument("--cells", type=int, default=128, help="trainer cells, and as many servers")
    parser.add_argument("--directory", type=Path, help="keep the log here, and reuse one that exists")
    parser.add_argument("--screenshot", type=Path, help="save the page as a PNG file")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        run = args.directory or Path(temporary)
        if not (run / "events.jsonl").exists():
            write_log(run / "events.jsonl", args.rollouts, args.samples, args.cells)
        result = measure(run, args.rollouts, args.screenshot)
    print(json.dumps({name: round(value, 1) for name, value in result.items()}))


if __name__ == "__main__":
    main()
