"""Stands in for a framework's script under a scheduler: `python scheduled_launch.py ENDING...` writes one launch's log.

Each call takes the next of the endings. Like the frameworks' scripts, it ends with 0 whatever has become of its launch.
"""

import os
import sys
import time
from pathlib import Path

from tests.browser.written_runs import WrittenLog
from trainer_hooks.stop import DEADLINE
from trainer_hooks.stop.listener import listener


def launch(directory, rollout, ending):
    if ending == "start-over":  # A run without a checkpoint sets its log aside. This one then reaches its deadline.
        (directory / "events.jsonl").rename(directory / "events.jsonl.1")
    with WrittenLog(directory, time.time()) as log:
        log.say("run_started", run="demo", trainer_cells=1, rollout_cells=1, checksums=False, resumed=rollout > 0)
        cause = {"stop": "megatron-rollout stop", "crash": "KeyError"}.get(ending, DEADLINE)
        if ending == "wait":
            try:
                (directory / "waits").touch()
                time.sleep(600)
            except KeyboardInterrupt:
                listener.begin_exit()
                cause = listener.cause
        if ending != "stall":
            log.say("checkpoint", checkpoint=f"rollout-{rollout}", steps={"actor": [rollout, 0]}, version=rollout)
        if ending == "finish":
            log.say("run_finished", rollouts=rollout + 1)
        elif ending != "kill":
            log.say("launch_ended", outcome="failed" if ending == "crash" else "stopped", cause=cause)


if __name__ == "__main__":
    (directory := Path(os.environ["RUN_DIR"])).mkdir(exist_ok=True)
    with (directory / "deadlines").open("a+") as deadlines:
        print(os.environ["STOP_BY"], file=deadlines)
        deadlines.seek(0)
        count = len(deadlines.readlines())
    if sys.argv[count] == "refuse":
        sys.exit(2)
    with listener.handling_signals(), listener.accepting_requests(str(directory)):
        launch(directory, count - 1, sys.argv[count])
