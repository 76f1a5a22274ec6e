"""Open the dashboard of a long run in headless Chromium. The last line is the time and memory as JSON."""

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import httpx
from bench_audit import write_log


def render(url: str, *options: str) -> tuple[str, float]:
    """Return the page once it has loaded its data, and the seconds that this took, including the browser's start."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        command = ["chromium", "--headless", "--no-first-run", f"--user-data-dir={profile}", "--window-size=1400,1500"]
        command += [f"--disable-{what}" for what in ("background-networking", "component-update", "sync", "gpu")]
        command += ["--no-sandbox"] * (os.geteuid() == 0) + ["--virtual-time-budget=9000", "--dump-dom", *options, url]
        start = time.monotonic()
        page = subprocess.run(command, capture_output=True, text=True, check=True, timeout=900).stdout
        return page, time.monotonic() - start


def measure(run: Path, rollouts: int, screenshot: Path | None) -> dict[str, float]:
    result = {"log_mb": (run / "events.jsonl").stat().st_size / 1e6}
    with subprocess.Popen([sys.executable, "-m", "trainer_hooks.view", run], stdout=subprocess.PIPE, text=True) as view:
        try:
            url = view.stdout.readline().split()[0]
            for name in ("first_open_s", "second_open_s"):
                page, result[name] = render(url, *[f"--screenshot={screenshot}"] * bool(screenshot))
                if f"run finished after {rollouts:,} rollouts" not in page:
                    raise RuntimeError("the dashboard does not show the end of the run")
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
