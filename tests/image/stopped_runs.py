"""Stop a run with --run-dir as a user would, launch it again, and check that the stop has lost no training."""

import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from checks import ROLLOUTS

from trainer_hooks.events.log import read_events
from trainer_hooks.stop import STOPPED
from trainer_hooks.stop.cli import stop


def stop_and_resume(image, job):
    """Run a job whose --run-dir is its folder `run` twice. Return a `Run` with the workers' logs of both launches."""
    shutil.rmtree(job.directory, ignore_errors=True)
    has_ended = threading.Event()
    # The launch stays in this thread, because the processes that a thread starts end with it.
    with ThreadPoolExecutor(1) as pool:
        stopping = pool.submit(_stop_in_the_first_step, job.directory / "run", has_ended, image.limit_s)
        try:
            first = image.run(replace(job, directory=job.directory / f"{job.directory.name}-first"))
        finally:
            has_ended.set()
    stopping.result()
    if first.status != STOPPED:
        return first
    second = image.run(replace(job, directory=job.directory / f"{job.directory.name}-second"))
    (second.directory / "workers.log").write_text(first.text("workers.log") + second.text("workers.log"))
    return replace(second, seconds=first.seconds + second.seconds)


def _stop_in_the_first_step(run_dir, has_ended, timeout_s):
    log = run_dir / "events.jsonl"
    while not has_ended.wait(0.1):
        if log.exists() and any(event.kind == "attempt" for event in read_events(log)):
            stop(run_dir, timeout_s)
            return


def check_stop(outcome, events):
    """Require a last save of all that was trained, and two steps after it, of which the second shows the moments."""
    endings = outcome.figures["endings"] = [event.fields for event in events if event.kind == "launch_ended"]
    commits = (event for event in events if event.kind == "committed" and event["role"] == "actor")
    trained = outcome.figures["trained"] = [commit["rollout_id"] for commit in commits]
    if [(ending["outcome"], ending.get("saved") in range(ROLLOUTS - 2)) for ending in endings] != [("stopped", True)]:
        outcome.problems.append(f"the first launch should stop and save with two rollouts to go, but logged {endings}")
    if trained != list(range(ROLLOUTS)):
        outcome.problems.append(f"each rollout should be trained once, but the launches have trained {trained}")
