"""Run the GPU tests and benchmarks one after the other, the most important first.

    python benchmarks/run_gpu.py [--sglang-python COMMAND] [--sglang-setup COMMAND] [--newest-python COMMAND]
                                 [--slime-python COMMAND] [--slime-main-python COMMAND] [--miles-python COMMAND]
                                 [--output runs/gpu] [--budget SECONDS] [--only NAME ...] [--again NAME ...] [--quick]

STEPS is what a release needs from a GPU, in the order of what is unknown: the frameworks' real images, the recurrent models'
exact logprobs and speed, the tests of what has changed or has never passed, the other tests, and the other figures.
The comparisons run only with --sglang-python. Each writes its own model's weights into the temporary directory when its turn
comes, and prints and stores each ratio as soon as it has it. The tests of torch's new NCCL backend run only with
--newest-python, and those in a framework with --slime-python, --slime-main-python or --miles-python.
The engine's tests need the extras `gpu` and `fla`.

Each step has its own time limit, log and output folder, and a failure does not stop the others. Before a step is stopped
at its limit, the stacks of all its processes are written to stacks.txt in that folder. A second run skips
successful steps. A step starts over if the commit, machine or command has changed.
--budget limits the total time. --quick uses tiny settings, with which the benchmarks also run on the simulated GPU,
and most of them on the CPU.

The last output line is JSON: {step: {"status", "seconds", "result", "command", "commit", "machine"}}, and so is
summary.json in --output. `gpu_verdicts.py` adds that file to the manual. The status is
"passed", "partly skipped", "skipped" (all tests), "failed", "out of time" or "not run". The result is the step's last
JSON line or pytest's summary. The exit status is 0 if every step passed or was partly skipped; --quick also allows
skipped steps.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from step_runner import ENDING_S, ROOT, run_step, write_record

sys.path.insert(0, str(ROOT))  # The checkout need not be installed.

from benchmarks.quick import QUICK_FLAGS  # noqa: E402
from benchmarks.result_file import commit  # noqa: E402

_SETUP_S = 300.0


@dataclass(frozen=True)
class Step:
    """One test run or benchmark.

    Attributes:
        command: The arguments of `python`, or a command that starts with `env`. {out} expands to the step's output
            folder, and {sglang} to --sglang-python, as do {newest}, {slime}, {slime_main} and {miles} to theirs.
            {python} is the Python that runs this script.
        limit_s: The time limit of this step.
        quick: The command to use with --quick, or "" to skip the step then.
        beside: Arguments of `python` that run meanwhile if there is an SGLang, and whose outcome does not count.
        quick_needs_gpu: Whether --quick skips the step on a CPU.
    """

    name: str
    command: str
    limit_s: float
    quick: str | None = None
    beside: str = ""
    quick_needs_gpu: bool = False


def _tests(files: str, *options: str) -> str:
    paths = " ".join(f"tests/gpu/test_{name}.py" for name in files.split())
    return " ".join(["-m pytest -q -rA --no-header -p no:cacheprovider -m ''", *options, paths])


def _sglang(*, deep_gemm: bool = False) -> str:
    setting = "SGLANG_JIT_DEEPGEMM_PRECOMPILE=0" if deep_gemm else "SGLANG_ENABLE_JIT_DEEPGEMM=0"
    return f'--sglang "env {setting} {{sglang}} -m sglang.launch_server"'


def _beside_sglang(model: str, *options: str, deep_gemm: bool = False) -> str:
    bench = f"-m benchmarks.server.bench_rollouts --model {model} --output {{out}}/rollouts.json"
    return " ".join([bench, _sglang(deep_gemm=deep_gemm), *options])


def _benchmark(name: str, command: str, limit_s: float, *, quick_needs_gpu: bool = False) -> Step:
    """Return a step whose quick form is its own command with --quick."""
    return Step(name, command, limit_s, f"{command} --quick", quick_needs_gpu=quick_needs_gpu)


def _comparison(name: str, model: str, limit_s: float, *options: str, deep_gemm: bool = False) -> Step:
    """Return a comparison with SGLang. It has no quick form, which would be the same for every model."""
    return Step(name, _beside_sglang(model, *options, deep_gemm=deep_gemm), limit_s, "")


def _image_tests(cases: str) -> Step:
    """Return the cases of tests/image that have this in their names, in slime's image."""
    return Step(f"slime-image-{cases}", f"env ROLLOUT_PYTHON={{python}} {{slime}} {_IMAGE_TESTS} -k {cases}", 600, "")


_ENGINE = "kernels engine engine_scenarios sleep real_shapes fp8 speculation_gpu lora_gpu image_graphs"
_SPEED = "-m benchmarks.drafts.bench_speculation speed --output {out}/speculation.json --figures"
_IMAGE_TESTS = "-m pytest tests/image --output-dir={out}"
_BENCH_STEPS = "-m benchmarks.image.bench_steps --rollout-python {python}"
_WHOLE_STEPS = f"env {{slime}} {_BENCH_STEPS} --output {{out}}/../steps.json --workload short --engines"
_NO_LOGPROBS = "--skip-logprobs"
# The benchmarks need a GPU that nothing else uses. Their limits include writing the weights and compiling kernels.
_RECURRENT_MODELS = (
    # These test the start check too: healthy kernels must stay below a tenth of its tolerance at real sizes.
    # SGLang's first start compiles for over a minute, so it happens here, where nothing is timed.
    Step(
        "recurrent-rings",
        _tests("recurrent_rings recurrent_check", "-n 12"),
        300,
        beside=_beside_sglang("qwen3.5-4b", "--ours '' --policies fcfs --variants --workloads gsm", _NO_LOGPROBS),
    ),
    Step("exact-qwen3.5", _tests("same_bits", "-n 4 -k qwen3"), 600),
    # The target of `step_ratio` is at most 1.2.
    _benchmark("exact-step-qwen3.5", "-m benchmarks.trainer.bench_exact_step --output {out}/exact-step-h200.json", 420),
    # This needs no model.
    _benchmark(
        "recurrence", "-m benchmarks.tuning.tune_recurrence --output {out}/recurrence.json", 150, quick_needs_gpu=True
    ),
    # The targets for `plain` are 11.8 ms with 256 requests, and 4.1 ms with 14.
    _benchmark(
        "recurrent-profile", "-m benchmarks.drafts.profile_drafts --shape qwen3.5-4b --output {out}/profile.json", 180
    ),
    # The target for `plain_ratio` is 1.0. `ratio` is the default server, whose drafts are useless with random weights.
    _comparison("sglang-qwen3.5", "qwen3.5-4b", 600, "--workloads short --policies fcfs --also plain", _NO_LOGPROBS),
    # The targets are 1.35 for `math`, and 0.95 for `worst`.
    _benchmark("drafts-qwen3.5-4b", f"{_SPEED} math worst --shape qwen3.5-4b", 480),
)
_REAL_IMAGE = (
    # slime alone, --run-dir with our engine and the flags of --tune-memory, and --run-dir with either engine. The targets
    # are 1.8 for `lean_all_step_ratio`, and 1.5 for `lean_step_ratio`. This downloads Qwen3-4B and its prompts.
    Step(
        "stock-steps",
        f"env {{slime}} {_BENCH_STEPS} --output {{out}}/steps-stock-h200.json --engines sglang lean-all lean-sglang lean",
        3000,
        "",
    ),
    # A colocated run with --run-dir is stopped, saves from its offloaded trainer, and resumes with a recovery save.
    _image_tests("stopped"),
    # In Miles v0.2.1, every case is such a stop. --run-dir leaves low-memory logprobs off in Miles until their case has
    # passed here. The cases with a critic and with rematerialization wake the actor with the real memory saver, and a
    # save fails if its weights are undefined. Several GPUs would also test the train actors without threads.
    Step("miles-image", f"env ROLLOUT_PYTHON={{python}} {{miles}} {_IMAGE_TESTS}", 1800, ""),
    # --tune-memory stays off by default until these have passed.
    Step("slime-memory-tuning", "env {slime} tests/image/tuned_run.py {out}", 900, ""),
    Step("miles-memory-tuning", "env {miles} tests/image/tuned_run.py {out}", 900, ""),
    # Low-memory logprobs serve score centering, with our servers' top logprobs.
    _image_tests("score-centering"),
    # SGLang's checksums of a separate draft model stay the same, while those of the policy change.
    _image_tests("draft-model"),
    # The target for `lean_draft_step_ratio` is 1.8. `tokens_per_step` near 1 means that the draft model was overwritten.
    Step(
        "draft-steps",
        f"env {{slime_main}} {_BENCH_STEPS} --output {{out}}/steps-draft-h200.json --engines sglang lean-draft",
        1800,
        "",
    ),
    # The script of slime's main branch, with score centering. This downloads Qwen3-4B-Instruct-2507.
    Step("long-steps", f"env {{slime}} {_BENCH_STEPS} --output {{out}}/steps-long-h200.json --workload long", 7200, ""),
    _image_tests("recorded"),
    # One case trains Qwen3.5 with --true-on-policy, TP 2 and the real fla.
    _image_tests("live"),
    # The README's figures are these. Both steps write one file, so the second has ratios over the first one's SGLang.
    Step("whole-steps", f"{_WHOLE_STEPS} sglang ours", 600, ""),
    Step("whole-steps-exact", f"{_WHOLE_STEPS} plain exact", 600, ""),
)
_CHANGED_OR_NEVER_PASSED = (
    # Every engine checks its sampling kernels at the start, and refuses to serve if they differ from torch.
    Step("draft-kernels", _tests("default_drafts", "-n 10"), 300),
    Step("mamba-2", _tests("mamba2", "-n 14"), 180),
    # These print the progress of their runs.
    Step("ppo", _tests("ppo_gpu", "-s -k learns"), 180),
    Step("ppo-layouts", _tests("ppo_gpu", "-s -k 'not learns'"), 420),
    # These tests spend most of their time compiling kernels, so they share the GPU.
    Step("engine", _tests(_ENGINE, "-n 10 -m 'not alone'"), 420),
    Step("combined-features", _tests("combinations random_features", "-n 6"), 600),
    Step("async-save", "env {slime} tests/hosts/support/on_gpu_async_save.py {out}", 600, ""),
    Step("lora-offloaded-resume", "env {miles} tests/hosts/lora/on_gpu_resume.py {out}", 600, ""),
    Step("newest-torch", "env {newest} " + _tests("devices parallel_generation refits refit_failures"), 600, ""),
    # The target is the verdict PASSED within a few minutes.
    Step(
        "doctor",
        "tests/release/run_doctor.py qwen3-4b --colocate --enable-lora --mem-fraction-static 0.7",
        420,
        f"tests/release/run_doctor.py tiny-cpu --colocate --enable-lora {QUICK_FLAGS}",
        quick_needs_gpu=True,
    ),
    # This covers routed experts, and the flags that turn off graphs and overlapping steps.
    Step(
        "doctor-experts",
        "tests/release/run_doctor.py mixture --enable-return-routed-experts --disable-cuda-graph --disable-overlap-schedule",
        240,
        "",
    ),
    # The targets are a verdict, no warning about logprobs, and a ratio like that of the workload `agent`.
    Step(
        "compare",
        '-m benchmarks.compare.run_compare qwen3-4b --sglang-python "env SGLANG_ENABLE_JIT_DEEPGEMM=0 {sglang}"'
        " --sglang-mem-fraction-static 0.4 --repeats 2 --time-budget 420 --report {out}/compare.json",
        600,
        "-m benchmarks.compare.run_compare tiny-cpu --quick",
    ),
    # This downloads a model. On a machine without network access, run the script by hand with --model.
    Step(
        "real-text",
        f"-m benchmarks.drafts.bench_real_text {_sglang()} --output {{out}}/real-text-h200.json",
        600,
        "-m benchmarks.drafts.bench_real_text --quick",
    ),
)
_PASSED_BEFORE = (
    Step("runs", _tests("run refits"), 420),
    Step("training", _tests("training", "-n 4"), 300),
    Step("cross-cell-all-reduce", _tests("cells_nccl"), 300),
    Step("failures", _tests("heal refit_failures spares_gpu"), 600),
    Step("first-broadcast", _tests("first_broadcast"), 240),
    Step("engine-alone", _tests(_ENGINE, "-m alone"), 120),
    Step("devices", _tests("devices prompt_scores"), 180),
    Step("node", _tests("node"), 420),
    Step("true-on-policy", _tests("same_bits", "-n 5 -k 'not qwen3'"), 600),
    Step("parallel-generation", _tests("parallel_generation", "-n 3"), 540),
    Step("attention-dp", _tests("attention_dp", "-n 3"), 600),
    Step("attention-variants", _tests("attention_variants", "-n 8"), 420),
    Step("families", _tests("families", "-n 6"), 420),
    Step("sparse-attention", _tests("sparse_attention_gpu", "-n 3"), 300),
)
_UNMEASURED_SPEED = (
    # The target for the ratios is 1.0. The weights take 63 GB of disk.
    _comparison("sglang-nemotron", "nemotron-3-nano", 600, _NO_LOGPROBS),
    # The target for the ratios is 1.05. The weights take 42 and 50 GB of disk.
    _comparison("sglang-gpt-oss", "gpt-oss-20b", 600, _NO_LOGPROBS),
    _comparison("sglang-gemma-4", "gemma-4-26b-a4b", 600, _NO_LOGPROBS),
    # These are the shapes of one rank. The target for their ratios is 1.1.
    _comparison("sglang-30b-a3b-tp8", "30b-a3b-rank-of-8", 600, _NO_LOGPROBS),
    _comparison("sglang-nemotron-super-tp8", "nemotron-3-super-rank-of-8", 600, _NO_LOGPROBS),
    # These agents exceed the cache. The target for the ratio is 2.
    _comparison("sglang-agents", "qwen3-4b", 600, "--workloads agent_overflow", _NO_LOGPROBS),
    # The target for `fp8_cache_ratio` is 1.3.
    Step(
        "fp8-cache",
        "-m benchmarks.server.bench_rollouts --workloads overflow --also fp8_cache --output {out}/rollouts.json",
        480,
        "-m benchmarks.server.bench_rollouts --quick --workloads brief --also fp8_cache",
    ),
)
_MEASURED_SPEED = (
    # The targets are a `drafts_ratio` of 1.5 for `math`, and a `ratio` of 0.97 for every workload. A server admits at
    # most 32 HTTP samples per step, whose cost in `short` and `gsm` has not been measured.
    Step(
        "sglang-4b",
        _beside_sglang("qwen3-4b", "--workloads math medium short gsm few --also drafts", _NO_LOGPROBS),
        660,
        _beside_sglang("tiny-cpu", "--quick --workloads short few --also drafts"),
    ),
    # The target for the ratios is 0.97.
    Step(
        "sglang-4b-agents",
        _beside_sglang("qwen3-4b", "--workloads document agent swe"),
        600,
        _beside_sglang("tiny-cpu", "--quick --workloads document agent --policies lpm"),
    ),
    _comparison("sglang-4b-others", "qwen3-4b", 540, "--workloads short top_p stop tail3 overflow"),
    # The targets of `rollout_ratio` and `training_ratio`, also with 256 requests and 8k tokens, are 0.85.
    _benchmark(
        "true-on-policy-speed",
        "-m benchmarks.trainer.bench_true_on_policy --output {out}/true-on-policy-h200.json",
        600,
    ),
    _benchmark("drafts-30b-a3b", f"{_SPEED} math worst --shape 30b-a3b", 480),
    # These drafts come from an MTP head. The target is a `speedup` of 1.5.
    _benchmark("speculation", f"{_SPEED} speedup", 240),
    # The targets are a `bytes_per_entry` of 2.5, and a `time_ratio` of at most 1. Of slime, it needs only the source.
    _benchmark("logprob-pass", "env {slime} -m benchmarks.trainer.bench_logprob_pass --output {out}/pass.json", 180),
    Step("deep-gemm", "env {sglang} -m benchmarks.tuning.compile_deep_gemm", 180, ""),
    # The target for the ratios of the next three is 1.0.
    _comparison("sglang-fp8", "qwen3-4b-fp8", 480, _NO_LOGPROBS, deep_gemm=True),
    _comparison("sglang-qwen3.5-shared", "qwen3.5-4b", 600, "--workloads document", _NO_LOGPROBS),
    _comparison("sglang-mtp", "qwen3.5-4b-mtp", 480, "--policies fcfs", _NO_LOGPROBS),
    # These are the shapes of one rank. The target for their ratios is 1.1.
    _comparison("sglang-4b-tp2", "qwen3-4b-rank-of-2", 480, _NO_LOGPROBS),
    _comparison("sglang-30b-a3b", "30b-a3b", 540, _NO_LOGPROBS),
    _comparison("sglang-moonlight", "moonlight", 540, _NO_LOGPROBS),
)
STEPS = (
    *_REAL_IMAGE,
    *_RECURRENT_MODELS,
    *_CHANGED_OR_NEVER_PASSED,
    *_PASSED_BEFORE,
    *_UNMEASURED_SPEED,
    *_MEASURED_SPEED,
)


def run(command: str, limit_s: float, output: Path, log: Path, beside: str = "") -> dict[str, Any]:
    """Run one step with this checkout first on the import path, and return as `run_step` does."""
    words = shlex.split(command.replace("{out}", str(output)).replace("{python}", sys.executable))
    if words[0] != "env":
        words.insert(0, sys.executable)
    if beside:
        other = shlex.join([sys.executable, *shlex.split(beside.replace("{out}", str(output)))])
        other += f" >{shlex.quote(str(output / 'beside.log'))} 2>&1"
        words = ["sh", "-c", f'{other} & "$@"; status=$?; wait; exit $status', "sh", *words]
    return run_step(words, limit_s, log, {"PYTHONPATH": _import_path()}, stacks=output / "stacks.txt")


def _import_path() -> str:
    """Return a PYTHONPATH that puts this checkout first, whether or not it is installed."""
    ours = [str(ROOT / "plugins"), str(ROOT)]
    return os.pathsep.join([*ours, *filter(None, [os.environ.get("PYTHONPATH")])])


def _machine() -> dict[str, Any]:
    """Describe the machine from a subprocess, because the query allocates GPU memory."""
    code = "import json; from benchmarks.result_file import machine; print(json.dumps(machine()))"
    found = subprocess.run([sys.executable, "-c", code], cwd=ROOT, stdout=subprocess.PIPE, check=True, timeout=300)
    machine: dict[str, Any] = json.loads(found.stdout)
    return machine


def _once(command: str) -> str:
    """Return a shell command that runs `command` unless that has succeeded on this machine."""
    done = shlex.quote(f"{tempfile.gettempdir()}/run-gpu-setup-{hashlib.sha256(command.encode()).hexdigest()[:16]}")
    return f"[ -e {done} ] || {{ sh -c {shlex.quote(command)} && touch {done}; }}"


def main() -> int:
    names = [step.name for step in STEPS]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--output", type=Path, default=Path("runs/gpu"))
    parser.add_argument(
        "--sglang-python", metavar="COMMAND", help="a Python that has SGLang, such as 'env PYTHONPATH=DIR python'"
    )
    parser.add_argument(
        "--sglang-setup",
        default="",
        metavar="COMMAND",
        help="a shell command, such as unpacking SGLang, that runs before the first step that needs it. "
        "It is repeated until it has succeeded on this machine, so it must begin by removing a partial copy.",
    )
    parser.add_argument("--newest-python", metavar="COMMAND", help="a Python with a plain install of the plugin")
    parser.add_argument("--slime-python", metavar="COMMAND", help="the Python of slime's image")
    parser.add_argument("--slime-main-python", metavar="COMMAND", help="the Python of the image of slime's main branch")
    parser.add_argument("--miles-python", metavar="COMMAND", help="the Python of Miles' image")
    parser.add_argument("--budget", type=float, default=float("inf"), help="total time limit in seconds")
    parser.add_argument("--only", nargs="+", choices=names, default=names, metavar="NAME", help=", ".join(names))
    parser.add_argument("--again", nargs="+", choices=names, default=[], metavar="NAME", help="although it has passed")
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--without-tests", action="store_true", help="run only the benchmarks")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # SIGTERM also stops the running step.
    return _run_steps(args)


def _run_steps(args: argparse.Namespace) -> int:
    output = args.output.resolve()
    output.mkdir(parents=True, exist_ok=True)
    summary = output / "summary.json"
    kept = json.loads(summary.read_text()) if summary.exists() else {}
    here = {"commit": commit(), "machine": _machine()}
    end = time.monotonic() + args.budget
    asked: dict[str, dict[str, Any]] = {}
    pythons = {name: vars(args)[f"{name}_python"] for name in ("sglang", "newest", "slime", "slime_main", "miles")}
    setup = shlex.quote(_once(args.sglang_setup))
    for step in STEPS:
        command = step.quick if args.quick and step.quick is not None else step.command
        if step.name not in args.only or not command or (args.without_tests and "-m pytest" in command):
            continue
        if args.quick and step.quick_needs_gpu and here["machine"]["device"].startswith("CPU"):
            continue
        if missing := [name for name, python in pythons.items() if f"{{{name}}}" in command and not python]:
            print(f"{step.name}: it needs --{missing[0].replace('_', '-')}-python", flush=True)
            asked[step.name] = {"status": "not run"}
            continue
        beside = step.beside.replace("{sglang}", args.sglang_python) if args.sglang_python and not args.quick else ""
        needs_setup = args.sglang_setup and ("{sglang}" in command or beside)
        for name, python in pythons.items():
            command = command.replace(f"{{{name}}}", python or "")
        what = {"command": command, **here}
        files = output / step.name
        before = kept.get(step.name, {})
        same = before | what == before and step.name not in args.again
        if same and before["status"] in ("passed", "partly skipped"):
            asked[step.name] = before
            continue
        if needs_setup and (left := min(_SETUP_S, end - time.monotonic() - ENDING_S - 5)) > 0:
            status = run(f"env sh -c {setup}", left, output, output / "sglang-setup.log")["status"]
            if status != "passed":
                print(f"{step.name}: it needs --sglang-setup, whose status is: {status}", flush=True)
                asked[step.name] = {"status": "not run"}
                continue
        limit = min(step.limit_s, end - time.monotonic() - ENDING_S - 5)
        if limit <= 0:
            print(f"{step.name}: no time is left for it", flush=True)
            asked[step.name] = {"status": "not run"}
            continue
        print(f"{step.name}: at most {limit:.0f} s", flush=True)
        if not same:
            shutil.rmtree(files, ignore_errors=True)
        files.mkdir(exist_ok=True)
        kept[step.name] = what | {"status": "interrupted"}  # This status remains if we are killed.
        write_record(summary, kept)
        found = run(command, limit, files, output / f"{step.name}.log", beside)
        asked[step.name] = kept[step.name] = what | found
        write_record(summary, kept)
        print(f"{step.name}: {found['status']} after {found['seconds']:g} s: {str(found['result'])[:300]}", flush=True)
    print(json.dumps(asked))
    well = {"passed", "partly skipped", *(["skipped"] if args.quick else [])}
    return int(any(found["status"] not in well for found in asked.values()))


if __name__ == "__main__":
    sys.exit(main())
