"""Measure the time and peak memory of auditing a long run's event log. The last line is the result as JSON.

A short run on 2 CPU cores gave these figures. Auditing a log of 989 MB, with 3,000 rollouts on 128 cells, takes 188 s
and 162 MB.
"""

import argparse
import json
import resource
import subprocess
import sys
import tempfile
from pathlib import Path

from trainer_hooks.log import EventLog


def write_log(path: Path, rollouts: int, samples: int, cells: int = 8) -> None:
    """Write the log of a fault-free slime run with one optimizer step per rollout, and one server per cell."""
    members = list(range(cells))
    with EventLog(path) as log:
        log.append("run_started", run="bench", trainer_cells=cells, rollout_cells=0, checksums=False, generates=False)
        for cell in members:
            log.append("heal", cell=cell, incarnation=1, source=None, version=0)
        log.append("quorum", role="actor", quorum_id=1, members=[[cell, 1] for cell in members])
        for rollout in range(rollouts):
            ids = [f"{rollout}.{row}" for row in range(samples)]
            attempt = dict(role="actor", rollout_id=rollout, step_index=0, quorum_id=1, attempt=0)
            log.append("accepted", rollout_id=rollout, samples=ids, roles=["actor"])
            log.append("attempt", **attempt, cells=members)
            for cell in members:
                log.append("trained", **attempt, cell=cell, samples=ids[cell::cells])
            log.append("decision", **attempt, decision="commit", votes=[[cell, ""] for cell in members])
            log.append("committed", **attempt, samples=ids)
            for cell in members:
                log.append("refit", version=rollout + 1, trainer_cell=cell, rollout_cell=cell, ok=True)
        log.append("run_finished", rollouts=rollouts)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rollouts", type=int, default=3000)
    parser.add_argument("--samples", type=int, default=8192, help="samples per rollout")
    parser.add_argument("--cells", type=int, default=128, help="trainer cells, and as many servers")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "events.jsonl"
        write_log(path, args.rollouts, args.samples, args.cells)
        subprocess.run([sys.executable, "-m", "trainer_hooks.audit", path], check=True)
        used = resource.getrusage(resource.RUSAGE_CHILDREN)
        result = {"log_mb": path.stat().st_size / 1e6, "peak_mb": used.ru_maxrss * 1024 / 1e6, "cpu_s": used.ru_utime}
    print(json.dumps(vars(args) | {name: round(value) for name, value in result.items()}))


if __name__ == "__main__":
    main()
