"""Measure the dashboard of a long run in Chromium: the first view, the audit's verdict, and a refresh.

The run is written without models. It has two steps and 256 samples in each rollout, a death in every hundredth, and as
many servers as trainer cells. Each round starts `view` anew, so the first view includes its reading of the whole log.
It lasts from the navigation until the frame after the first drawing. A refresh follows one further rollout.

The bytes that the server reads are those of its read calls, by /proc. The audit's process is counted separately.
On a busy machine, compare the CPU times of the server and the page with that of a plain reading of the log.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path
from statistics import median

import psutil

from benchmarks.result_file import Results
from tests.browser.chromium import CHROMIUM, MISSING, Browser
from tests.browser.written_runs import WrittenRun
from trainer_hooks.events.log import iter_events

_REPLIES = "performance.getEntriesByType('resource').filter(({name}) => name.includes('/summary/'))"


def _used(process: psutil.Process) -> tuple[float, int]:
    """Return a process's CPU seconds, and the bytes that it has read."""
    return sum(process.cpu_times()[:2]), process.io_counters().read_chars


def _size(run: Path) -> int:
    return sum((run / name).stat().st_size for name in ("events.jsonl", "metrics.jsonl"))


def _timed_refresh(browser: Browser) -> tuple[float, int]:
    """Return the seconds of one refresh, and the bytes of its reply."""
    browser.run("performance.clearResourceTimings()")
    seconds = browser.run(
        "(async (began) => { await refresh(); return performance.now() - began; })(performance.now())"
    )
    return seconds / 1000, browser.run(f"{_REPLIES}.reduce((sum, reply) => sum + reply.decodedBodySize, 0)")


def measure(run: WrittenRun, browser: Browser) -> dict[str, float]:
    """Start `view`, and return the figures of one round."""
    command = [sys.executable, "-m", "trainer_hooks.view", str(run.directory)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as view:
        try:
            url, server = view.stdout.readline().split()[0], psutil.Process(view.pid)
            idle_s, _ = _used(server)
            browser.call("Performance.enable", timeDomain="threadTicks")
            browser.open(url)
            first_ms = browser.run(
                "new Promise(done => requestAnimationFrame(() => setTimeout(() => done(performance.now()))))"
            )
            figures = {"first_view_s": first_ms / 1000, "first_view_server_cpu_s": _used(server)[0] - idle_s}
            page = {metric["name"]: metric["value"] for metric in browser.call("Performance.getMetrics")["metrics"]}
            figures["first_view_page_cpu_s"] = page["TaskDuration"]
            figures["first_reply_bytes"] = browser.run(
                f"{_REPLIES}.reduce((most, reply) => Math.max(most, reply.encodedBodySize), 0)"
            )
            assert f"rollouts trained {run.next:,} " in browser.text("#facts")
            browser.wait_for_text("#audit", "The audit is clean", timeout_s=600)
            figures["verdict_s"] = browser.run("performance.now()") / 1000
            (audit,) = server.children()
            figures["audit_cpu_s"], audit_read = _used(audit)
            browser.run("timing.pause = 1e6")
            browser.refresh()
            figures["idle_refresh_s"], figures["idle_reply_bytes"] = _timed_refresh(browser)
            size, (_, server_read) = _size(run.directory), _used(server)
            run.rollout(stores_samples=False)
            figures["refresh_s"], figures["refresh_reply_bytes"] = _timed_refresh(browser)
            figures["new_bytes"] = _size(run.directory) - size
            figures["refresh_server_read_bytes"] = _used(server)[1] - server_read
            browser.run("timing.pause = 200; catchUp()")
            browser.wait("!isAuditBehind()")
            figures["refresh_audit_read_bytes"] = _used(audit)[1] - audit_read
            assert not browser.errors, browser.errors
            browser.leave()
        finally:
            view.kill()
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rollouts", type=int, default=3000)
    parser.add_argument("--cells", type=int, default=16, help="trainer cells, and as many servers")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--output", type=Path, help="store the results in this JSON file")
    args = parser.parse_args()
    if CHROMIUM is None:
        parser.error(MISSING)
    with tempfile.TemporaryDirectory() as directory:
        with WrittenRun(Path(directory), time.time() - 5.05 * args.rollouts - 30, args.cells, samples=256) as run:
            run.start()
            for rollout in range(args.rollouts):
                run.rollout(kills="killed" * (rollout % 100 == 50), stores_samples=rollout >= args.rollouts - 10)
            run.beat()
            with closing(Browser()) as browser:
                rounds = [measure(run, browser) for _ in range(args.rounds)]
            figures = {name: round(median(one[name] for one in rounds), 3) for name in rounds[0]}
            figures |= {"slowest_first_view_s": round(max(one["first_view_s"] for one in rounds), 3)}
            began = time.process_time()
            figures["events"] = sum(1 for _ in iter_events(run.directory / "events.jsonl"))
            figures["plain_reading_cpu_s"] = round(time.process_time() - began, 3)
            figures |= {"files_bytes": _size(run.directory), "load_average": round(os.getloadavg()[0], 1)}
    print(json.dumps(figures, indent=1))
    if args.output:
        Results(args.output).add(f"{args.rollouts} rollouts, {args.cells} trainer cells and servers", figures)


if __name__ == "__main__":
    main()
