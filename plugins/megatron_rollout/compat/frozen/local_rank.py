"""The process of one rank of a `LocalCell`. It reads its task from standard input, and exits when that closes."""

from __future__ import annotations

import json
import os
import pickle
import sys
import threading
import traceback

from megatron_rollout.compat.frozen.local_cell import RankTask


def run(task: RankTask) -> threading.Thread:
    """Join the cell, start the engine and, on the leader, the HTTP server. Return the step loop."""
    from megatron_rollout.rank.worker import LocalWorker

    spec, (host, port) = task.spec, task.store
    worker = LocalWorker(threads=task.threads, deterministic=spec.engine.deterministic)
    if task.rank == 0:
        worker.serve_world_store(task.timeout_s, host, port)
    worker.join_world(host, port, task.rank, spec.tp * spec.pp, task.timeout_s)
    worker.start_rollout(spec, cell=task.cell, timeout_s=task.timeout_s, seed=task.seed)
    if task.http_port is not None:
        worker.serve_http(task.settings, port=task.http_port)
    assert worker.loop is not None
    return worker.loop


def _end_with_owner() -> None:
    os.read(0, 1)
    os._exit(1)


def main() -> int:
    task: RankTask = pickle.load(sys.stdin.buffer)
    threading.Thread(target=_end_with_owner, name="owner", daemon=True).start()
    with os.fdopen(task.report_fd, "w") as report:
        try:
            loop = run(task)
        except Exception as error:  # The owner reports every startup error.
            traceback.print_exc()
            print(json.dumps({"error": f"{type(error).__name__}: {error}"}), file=report)
            return 1
        print(json.dumps({"up": True}), file=report)
    if task.rank == 0:  # After an engine failure, the server keeps answering with its cause.
        threading.Event().wait()
    loop.join()
    return 0


if __name__ == "__main__":
    sys.exit(main())
