"""Measure the goodput of slime's `train.py` when a trainer cell or a rollout server is killed every minute.

    python -m benchmarks.goodput.bench_goodput --host-root ../slime --host-python host/bin/python --output goodput-cpu.json

Goodput is a run's committed samples per second, divided by those of the same run without kills. The work is paced by a
delay per token (see goodput/paced_job.py). Kills, starts, heals and weight updates are real. benchmarks/README.md describes
the runs. Each needs about 8 GB of memory. The goodput of "restart" and "run_dir" is not comparable with the others if
a restart outlasts the time between kills, so use bench_failure_cost.py for that.

The manual's figures come from two commands with the same --output, which have these options:

    --runs separate colocated one_wave --seed 2
    --runs separate_fault_free colocated_fault_free one_wave_fault_free --minutes 4
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import shlex
import signal
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor, as_completed
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import Any

import httpx

from benchmarks import ROOT
from benchmarks.goodput.paced_job import CELLS, GENERATE_TOKEN_S, SAMPLES, SERVERS
from benchmarks.result_file import commit, machine
from tests.chaos.slime import Slime
from tests.chaos.trials import TrainerRun
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events

_CELLS, _QUEUED = f"--num-trainer-cells {CELLS}", "--sglang-server-concurrency 8"
#: The options of each mode. In "one_wave", all requests of a rollout run at once.
MODES = {
    "separate": f"{_CELLS} {_QUEUED}",
    "colocated": f"{_CELLS} {_QUEUED} --colocate",
    "colocated_wait": f"{_CELLS} {_QUEUED} --colocate --on-cell-failure wait",
    "one_wave": _CELLS,
    "restart": f"{_QUEUED} --use-fault-tolerance --no-warm-spares --save-interval 1 --no-save-optim --no-load-optim",
    "run_dir": f"{_QUEUED} --as-run-dir --save-interval 1 --no-lean-steps",
}
#: The fault-free run that each mode is compared with.
BASELINES = {mode: f"{mode.removesuffix('_wait')}_fault_free" for mode in MODES}
BASELINES |= dict.fromkeys(("restart", "run_dir"), "separate_fault_free")
RUNS = [*MODES, *dict.fromkeys(BASELINES.values())]
#: The measurement begins with this rollout.
FIRST_ROLLOUT = 2
#: A run fails if it begins no rollout for this many seconds.
STALL_S = 600.0


def plan_kills(minutes: int, seed: int) -> list[dict[str, Any]]:
    """Return one kill per minute, at a random time within one rollout's length. The victims take turns in random order."""
    rng = random.Random(seed)
    everyone = [("trainer", number) for number in range(CELLS)] + [("server", number) for number in range(SERVERS)]
    times = [60 * minute + rng.uniform(0, 22) for minute in range(minutes)]
    victims = [victim for _ in times for victim in rng.sample(everyone, len(everyone))]
    return [
        dict(at_s=round(at, 2), side=side, number=number) for at, (side, number) in zip(times, victims, strict=False)
    ]


class Run:
    """One run of `RUNS`, in a directory of its own."""

    def __init__(self, name: str, slime: Slime, directory: Path) -> None:
        self.name, self.slime, self.directory = name, slime, directory / name
        self.directory.mkdir(parents=True)
        self.port = 22000 + 1000 * RUNS.index(name)
        self.router = httpx.Client(base_url=f"http://127.0.0.1:{self.port}", trust_env=False)
        self.processes = contextlib.ExitStack()
        self.launches = 0

    def launch(self) -> None:
        """Start the job, from its last checkpoint if it has one."""
        self.processes.close()
        path = os.pathsep.join(map(str, (ROOT / "benchmarks/goodput", ROOT / "plugins", ROOT)))
        python, saved = self.directory / "python", self.directory / "checkpoints"
        python.write_text(f'#!/bin/sh\nPYTHONPATH={shlex.quote(path)} exec {shlex.quote(sys.executable)} "$@"\n')
        python.chmod(0o755)
        options = MODES[self.name.removesuffix("_fault_free")].split()
        options += ["--rollout-python", str(python), "--sglang-router-port", str(self.port)]
        options += ["--save", str(saved)] if self.name == "restart" else []
        options += ["--load", str(saved)] if (saved / "latest_checkpointed_iteration.txt").exists() else []
        environment = {
            "PYTHONPATH": path,
            "GOODPUT_TOKEN_S": str(GENERATE_TOKEN_S),
            "GOODPUT_FIRST_PORT": str(self.port + 1),
            "GLOO_SOCKET_IFNAME": "lo",
            "SLIME_HOST_IP": "127.0.0.1",
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
            "HF_HUB_OFFLINE": "1",
            "OMP_NUM_THREADS": "1",
        }
        program = [self.slime.python, str(ROOT / "benchmarks/goodput/paced_job.py"), str(self.slime.root / "train.py")]
        self.job = self.processes.enter_context(TrainerRun(self.directory, options, program, environment))
        self.launches, self.launched_at = self.launches + 1, time.time()

    def progress(self) -> list[tuple[int, float]]:
        """Return the number and the start time of every rollout so far. Raises RuntimeError if the run has failed."""
        path = self.directory / "progress"
        lines = path.read_text().splitlines() if path.exists() else []
        starts = [(int(number), float(at)) for number, at in map(str.split, lines)]
        latest = max([self.launched_at, *(at for _, at in starts)])
        if self.job.process.poll() is not None and self.name == "restart" and latest > self.launched_at:
            self.launch()
        elif self.job.process.poll() is not None or time.time() > latest + STALL_S:
            raise RuntimeError(f"the run {self.name} has ended or stalled; see {self.directory}/output.txt")
        return starts

    def kill(self, side: str, number: int) -> bool:
        """Send SIGKILL to all processes of a trainer cell or a server. Return False if it is down already."""
        if side == "trainer":
            pids = {int((self.directory / f"trainer-{number}.pid").read_text())} & set(self.job.pids)
        else:
            pids, gpu = set(), str(number if self.name.startswith("colocated") else CELLS + number)
            for pid in self.job.pids:
                with contextlib.suppress(OSError):
                    words = [*Path(f"/proc/{pid}/cmdline").read_text().split("\0"), "--base-gpu-id", "0"]
                    if "megatron_rollout.serve" in words and words[words.index("--base-gpu-id") + 1] == gpu:
                        pids = {pid, *map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())}
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return bool(pids)

    def memory_mb(self) -> dict[int, float]:
        """Return the resident memory of each process, without the libraries that they share."""
        found = {}
        for pid in self.job.pids:
            with contextlib.suppress(OSError):
                _, resident, shared, *_ = map(int, Path(f"/proc/{pid}/statm").read_text().split())
                found[pid] = (resident - shared) * os.sysconf("SC_PAGE_SIZE") / 1e6
        return found

    def measure(self, minutes: int, seed: int) -> dict[str, Any]:
        """Run until the first rollout that begins after `minutes`, and return the figures."""
        kills = [] if self.name.endswith("_fault_free") else plan_kills(minutes, seed)
        due, memory, load, serving = list(kills), [], [], []
        with self.processes, self.router:
            self.launch()
            while len(starts := self.progress()) <= FIRST_ROLLOUT:
                time.sleep(0.1)
            began = starts[FIRST_ROLLOUT][1]
            while (starts := self.progress())[-1][1] < began + 60 * minutes:
                now = time.time() - began
                if now >= 60 * len(memory):
                    memory.append(self.memory_mb())
                    load.append(round(os.getloadavg()[0], 1))
                if due and now >= due[0]["at_s"]:  # A job that is restarting is spared.
                    kill = due.pop(0)
                    kill |= dict(
                        at_s=round(now, 2), rollout=starts[-1][0], into_rollout_s=round(began + now - starts[-1][1], 1)
                    )
                    kill["hit"] = starts[-1][1] > self.launched_at and self.kill(kill["side"], kill["number"])
                with contextlib.suppress(httpx.HTTPError):
                    workers = self.router.get("/workers").json()["workers"]
                    serving.append((time.time() - began, sum(worker["is_healthy"] for worker in workers)))
                time.sleep(0.1)
            events = [] if self.name == "restart" else read_events(self.directory / "events.jsonl")
        rollouts, seconds = starts[-1][0] - FIRST_ROLLOUT, starts[-1][1] - began
        figures = dict(
            samples_per_s=round(SAMPLES * rollouts / seconds, 4), rollouts=rollouts, seconds=round(seconds, 1)
        )
        figures |= dict(launches=self.launches, seed=seed, commit=commit(), load_by_minute=load)
        figures["rollout_s"] = [round(end[1] - start[1], 1) for start, end in pairwise(starts[FIRST_ROLLOUT:])]
        if events:
            lasting = set.intersection(*map(set, memory))
            figures["audit_problems"] = list(audit(events, unfinished=True).problems)
            figures["deaths"] = sum(event.kind == "cell_dead" for event in events)
            figures["memory_mb_by_minute"] = [round(sum(one.values())) for one in memory]
            figures["lasting_memory_mb_by_minute"] = [round(sum(one[pid] for pid in lasting)) for one in memory]
            for kill in (kill for kill in kills if kill["hit"]):
                if kill["side"] == "trainer":
                    parts = kill["parts_s"] = trainer_back(kill, events, began, self.gpus_taken())
                    kill["back_s"] = None if parts is None else round(sum(parts.values()), 2)
                else:
                    back = server_back(kill, serving)
                    kill["back_s"] = None if back is None else round(back - kill["at_s"], 2)
        return figures | {"kills": kills}

    def gpus_taken(self) -> list[tuple[float, float]]:
        """Return the (start, end) times between which the servers generated on the trainer's GPUs."""
        lines = (self.directory / "generating").read_text().splitlines() if self.name.startswith("colocated") else []
        return [(float(start), float(end)) for start, end in map(str.split, lines)]


def trainer_back(
    kill: dict[str, Any], events: list[Any], began: float, gpus_taken: list[tuple[float, float]]
) -> dict[str, float] | None:
    """Return the parts of a trainer cell's `back_s`. The idle wait for the next step, before the heal, is not one."""
    later = [e for e in events if e.kind in ("cell_restarted", "heal") and e.time > began + kill["at_s"]]
    own = [e for e in later if (e["side"], e["cell"]) == ("trainer", kill["number"])]
    for restart, heal in pairwise(own):
        if heal.kind == "heal":
            started = restart.time + heal["start_seconds"]
            wait = sum(max(0.0, min(end, started) - max(start, restart.time)) for start, end in gpus_taken)
            parts = dict(
                detection=restart.time - began - kill["at_s"],
                gpu_wait=wait,
                start=heal["start_seconds"] - wait,
                heal=heal["seconds"],
            )
            return {name: round(seconds, 2) for name, seconds in parts.items()}
    return None


def server_back(kill: dict[str, Any], serving: list[tuple[float, int]]) -> float | None:
    """Return when the router had all servers again."""
    removed = next((at for at, count in serving if at > kill["at_s"] and count < SERVERS), float("inf"))
    return next((at for at, count in serving if at > removed and count == SERVERS), None)


def goodput_within_run(run: dict[str, Any]) -> float | None:
    """Compare a run with its own rollouts that neither have nor follow a kill. They saw a similar load of the machine."""
    hit = {kill["rollout"] + later for kill in run["kills"] for later in (0, 1)}
    quiet = [seconds for number, seconds in enumerate(run["rollout_s"], FIRST_ROLLOUT) if number not in hit]
    return round(fmean(quiet) / fmean(run["rollout_s"]), 3) if quiet else None


def summarize(runs: dict[str, Any]) -> dict[str, Any]:
    """Compute the figures for which the runs exist. A mean `back_s` is None if a victim never came back.

    A mode's figures are means over its runs, which are named MODE/SEED. The top-level `goodput` and `back_s` are the
    worse of the separate and the colocated mode.
    """
    modes: dict[str, Any] = {}
    for mode in MODES:
        baseline = runs.get(BASELINES[mode])
        own = {name: run for name, run in runs.items() if name.partition("/")[0] == mode}
        if own and baseline:
            ratios = {name: run["samples_per_s"] / baseline["samples_per_s"] for name, run in own.items()}
            modes[mode] = {"goodput": round(fmean(ratios.values()), 3)}
            modes[mode]["goodput_by_run"] = {name: round(ratio, 3) for name, ratio in ratios.items()}
            within = [ratio for run in own.values() if (ratio := goodput_within_run(run))]
            if within and mode not in ("restart", "run_dir"):  # These runs repeat rollouts.
                modes[mode]["goodput_within_run"] = round(fmean(within), 3)
            kills = [kill for run in own.values() for kill in run["kills"]]
            for side in ("trainer", "server"):
                if back := [kill["back_s"] for kill in kills if kill["side"] == side and "back_s" in kill]:
                    modes[mode].setdefault("back_s", {})[side] = None if None in back else round(fmean(back), 2)
            if parts := [kill["parts_s"] for kill in kills if kill.get("parts_s")]:
                means = {name: round(fmean(one[name] for one in parts), 2) for name in parts[0]}
                modes[mode]["trainer_back_parts_s"] = means
    both = [modes.get(mode, {}) for mode in ("separate", "colocated")]
    goodputs = [mode.get("goodput") for mode in both]
    backs = {side: [mode.get("back_s", {}).get(side) for mode in both] for side in ("trainer", "server")}
    return {
        "goodput": None if None in goodputs else min(goodputs),
        "restart_goodput": modes.get("restart", {}).get("goodput"),
        "back_s": {side: None if None in times else max(times) for side, times in backs.items()},
        "modes": modes,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--host-root", help="checkout of slime (default: $SLIME_ROOT)")
    parser.add_argument("--host-python", help="Python of slime's environment (default: $SLIME_PYTHON)")
    parser.add_argument("--runs", nargs="+", choices=RUNS, default=RUNS, help="the runs to measure (default: all)")
    parser.add_argument("--minutes", type=int, default=10, help="length of each measurement (default: 10)")
    parser.add_argument("--seed", type=int, default=0, help="seed of the kills (default: 0)")
    parser.add_argument("--side-by-side", type=int, default=1, help="number of simultaneous runs (default: 1)")
    parser.add_argument("--output", type=Path, help="JSON file for the results; its other runs and seeds are kept")
    args = parser.parse_args()
    if min(args.minutes, args.side_by_side) < 1:
        parser.error("--minutes and --side-by-side must be at least 1")
    slime, directory = Slime.find(args.host_root, args.host_python), Path(tempfile.mkdtemp(prefix="goodput-"))
    print(f"The logs are in {directory}", flush=True)
    runs = json.loads(args.output.read_text())["runs"] if args.output and args.output.exists() else {}
    with ThreadPoolExecutor(args.side_by_side) as pool:
        futures = {
            pool.submit(Run(name, slime, directory).measure, args.minutes, args.seed): name for name in args.runs
        }
        for future in as_completed(futures):
            print(futures[future], future.exception() or json.dumps(future.result()), flush=True)
            if not future.exception():
                name = futures[future]
                runs[f"{name}/{args.seed}" if name in MODES else name] = future.result()
            if args.output:
                args.output.write_text(
                    json.dumps(summarize(runs) | {"machine": machine(), "runs": runs}, indent=1) + "\n"
                )
    print(json.dumps(summarize(runs), indent=1))
    sys.exit(any(future.exception() or future.result().get("audit_problems") for future in futures))


if __name__ == "__main__":
    main()
