"""Time the commands that users call, each as a whole process, in turns with the same command of another checkout.

    python -m benchmarks.bench_commands --baseline CHECKOUT

A small run has 10 rollouts on 2 cells. A usual one has 300 rollouts of 256 samples on 16 cells, and a large one 3,000.
They are written without models. `view` is timed until its first summary has arrived. The figures are medians of the CPU
seconds of a command's processes, and for `view` and the main job of the elapsed seconds. With SLIME_PYTHON and
SLIME_ROOT, as in `tests/hosts`, it also times the launcher, for which it trains a tiny model.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain
from pathlib import Path
from statistics import median

import httpx

from benchmarks import ROOT
from benchmarks.result_file import Results
from tests.browser.written_runs import WrittenRun

#: It takes a checkout, and returns seconds.
type Timer = Callable[[Path], float]
_LIMIT_S = 1800
_RUNS = {
    "small": dict(rollouts=10, cells=2, samples=8),
    "usual": dict(rollouts=300, cells=16, samples=256),
    "large": dict(rollouts=3000, cells=16, samples=256),
}
_CHECKPOINTS, _PROMPTS = (4, 40), (17_000, 170_000)
#: The baseline lacks the commands whose names begin like this.
_NEW = ("status", "launcher")


class _SlimeRun(WrittenRun):
    def say(self, kind: str, **fields: object) -> object:
        return super().say(kind, **fields | ({"generates": False} if kind == "run_started" else {}))


def _write_run(directory: Path, rollouts: int, kind: type[WrittenRun] = WrittenRun, **sizes: int) -> Path:
    with kind(directory, **sizes) as run:
        run.start().rollouts(rollouts, stores_samples=False)
        run.finish()
    return directory


def _environment(checkout: Path, *more: Path) -> dict[str, str]:
    return os.environ | {"PYTHONPATH": os.pathsep.join(map(str, (*more, checkout / "plugins", checkout)))}


def _run(words: str, checkout: Path, python: str = sys.executable, paths: tuple[Path, ...] = ()) -> tuple[float, float]:
    """Run Python with these words in an empty directory, and return its CPU seconds and the elapsed ones."""
    with tempfile.TemporaryDirectory() as directory:
        before, began = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]), time.monotonic()
        options = dict(env=_environment(checkout, *paths), cwd=directory, capture_output=True, timeout=_LIMIT_S)
        done = subprocess.run([python, *words.split()], **options)
        if done.returncode and "--help" not in words:  # Up to 0.6.0, the launcher's usage line is an error.
            raise RuntimeError(f"`{words}` has failed in {checkout}:\n{(done.stdout + done.stderr).decode()[-2000:]}")
        return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before, time.monotonic() - began


def _cpu(words: str, **options: object) -> Timer:
    return lambda checkout: _run(words, checkout, **options)[0]


def _elapsed(words: str) -> Timer:
    return lambda checkout: _run(words, checkout)[1]


def _first_summary(run: Path, checkout: Path) -> float:
    began, command = time.monotonic(), [sys.executable, "-P", "-m", "trainer_hooks.view", str(run)]
    with subprocess.Popen(command, env=_environment(checkout), stdout=subprocess.PIPE, text=True) as view:
        try:
            url, _, token = view.stdout.readline().split()[0].partition("#")
            headers = {"Authorization": f"Bearer {token}".strip()}
            with httpx.Client(base_url=url, headers=headers, trust_env=False, timeout=_LIMIT_S) as client:
                client.get("summary/0").raise_for_status()
            return time.monotonic() - began
        finally:
            view.kill()


def cases(work: Path, quick: bool) -> Iterator[tuple[str, Timer]]:
    """Yield the name and the timer of each command."""
    from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint

    runs = {name: size for name, size in _RUNS.items() if not quick or name == "small"}
    yield "import", _cpu("-c __import__('trainer_hooks').read_events;__import__('megatron_rollout').SamplingParams")
    yield "help", _cpu("-m trainer_hooks --help")
    yield "train --help", _cpu("-m trainer_hooks.trainer --help")
    yield "slime --help", _cpu("-m trainer_hooks.slime --help")
    for name, size in runs.items():
        run = _write_run(work / name, **size)
        yield f"audit, {name}", _cpu(f"-m trainer_hooks.audit {run}")
        yield f"report, {name}", _cpu(f"-m trainer_hooks.report {run}")
        yield f"status, {name}", _cpu(f"-m trainer_hooks status {run}")
        yield f"view, {name}", partial(_first_summary, run)
    if quick:
        return
    make_checkpoint(work / "model", characters="abc")
    yield "doctor", _cpu("-m trainer_hooks.doctor")
    yield "doctor with a model", _cpu(f"-m trainer_hooks.doctor --hf-checkpoint {work}/model")
    main_job = "-m trainer_hooks.trainer --rollout-backend megatron"
    yield "main job, 2 rollouts", _elapsed(f"{main_job} --num-rollout 2 --warmup-steps 2")
    yield "main job", _elapsed(main_job)


def launcher_cases(work: Path, python: str) -> Iterator[tuple[str, Timer]]:
    """Yield dry runs of slime's train.py, which do all that a launch does before it reserves GPUs."""
    slime = dict(python=python, paths=(ROOT / "tests/hosts/support/site",))
    job = f"m=__import__('tests.chaos.testbed.job',fromlist='*');d=m.make_job(m.Path('{work}/job'),rollouts=40)"
    write = "[(d/f'options-{g}').write_text('\\t'.join(m.options(d,generates=g)))for(g)in(0,1)]"
    _run(f"-c {job};{write}", ROOT, **slime)
    recorded, live = (f"{os.environ['SLIME_ROOT']}/train.py {(work / f'job/options-{g}').read_text()}" for g in (0, 1))

    def dry_run(run: Path, words: str) -> Timer:
        return _cpu(f"-m trainer_hooks.slime --dry-run --run-dir {run} {words}", **slime)

    yield "launcher, new run", dry_run(work / "new", recorded)
    yield "launcher, large run", dry_run(_write_run(work / "slime", kind=_SlimeRun, **_RUNS["large"]), recorded)
    for count in _CHECKPOINTS:
        trains = f"trainer_hooks.slime --run-dir {work}/saved --save-interval 1 --num-rollout {count} {recorded}"
        _run(f"-m tests.chaos.testbed.on_ray 1 {trains}", ROOT, **slime)
        yield f"launcher, {count} checkpoints", dry_run(work / "saved", f"--num-rollout 100 {recorded}")
    for count in _PROMPTS:
        rows = (json.dumps({"prompt": f"what is {n} times {n} " * (1 + n % 30)}) + "\n" for n in range(count))
        (prompts := work / f"{count}.jsonl").write_text("".join(rows))
        script = f"""{live} --prompt-data {prompts} --input-key prompt --rm-type random --rollout-max-response-len 24
            --recompute-granularity full --recompute-method uniform --recompute-num-layers 1 --rollout-num-gpus 1"""
        yield f"launcher, {count} prompts", dry_run(work / "new", script)
        yield f"launcher, {count} prompts with --tune-memory", dry_run(work / "new", f"--tune-memory {script}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--baseline", type=Path, required=True, help="A checkout of another release.")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", nargs="+", default=[""], help="Time the commands whose names begin like this.")
    parser.add_argument(
        "--quick", action="store_true", help="Time only the small run and the commands without a model."
    )
    parser.add_argument("--output", type=Path, help="A JSON file for the results.")
    args = parser.parse_args()
    results, figures = Results(args.output), {}
    with tempfile.TemporaryDirectory() as work:
        python = None if args.quick else os.environ.get("SLIME_PYTHON")
        for name, timer in chain(cases(Path(work), args.quick), launcher_cases(Path(work), python) if python else ()):
            if not name.startswith(tuple(args.only)):
                continue
            checkouts = [ROOT] if name.startswith(_NEW) else [ROOT, args.baseline.resolve()]
            rounds = [list(map(timer, checkouts)) for _ in range(args.rounds)]
            figures[name] = {"seconds": round(median(seconds[0] for seconds in rounds), 2), "rounds": args.rounds}
            if len(checkouts) > 1:
                figures[name]["baseline_seconds"] = round(median(before for _, before in rounds), 2)
                figures[name]["ratio"] = round(median(now / before for now, before in rounds), 2)
            results.add(name, figures[name])
            print(name, figures[name], file=sys.stderr, flush=True)
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
