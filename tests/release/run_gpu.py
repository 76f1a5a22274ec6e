"""Run the GPU tests and benchmarks one after the other, the most important first.

    python benchmarks/run_gpu.py [--sglang-python COMMAND] [--sglang-setup COMMAND] [--newest-python COMMAND]
                                 [--slime-python COMMAND] [--miles-python COMMAND] [--output runs/gpu]
                                 [--budget SECONDS] [--only NAME ...] [--again NAME ...] [--quick]

STEPS is the list of everything that needs a GPU, in the order of what it decides: first whether recurrent models may defer
their state writes and use speculative decoding by default, then what has never passed on a GPU, and then the other figures.
The comparisons run only with --sglang-python. Each writes its own model's weights into the temporary directory when its turn
comes, and prints and stores each ratio as soon as it has it. The tests of torch's new NCCL backend run only with
--newest-python, and those in a framework with --slime-python or --miles-python.
The engine's tests need the extras `gpu` and `fla`.

Each step has its own time limit, log and output folder, and a failure does not stop the others. Before a step is stopped
at its limit, the stacks of all its processes are written to stacks.txt in that folder. A second run skips
successful steps. A step starts over if the commit, machine or command has changed.
--budget limits the total time. --quick uses tiny settings, with which everything but the GPU tests also runs on the
CPU.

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

from benchmarks.result_file import commit  # noqa: E402

_SETUP_S = 300.0


@dataclass(frozen=True)
class Step:
    """One test run or benchmark.

    Attributes:
        command: The arguments of `python`, or a command that starts with `env`. {out} expands to the step's output
            folder, and {sglang} to --sglang-python, as do {newest}, {slime} and {miles} to theirs. {python}
            is the Python that runs this script.
        limit_s: The time limit of this step.
        quick: The command to use with --quick, or "" to skip the step then.
        beside: Arguments of `python` that run meanwhile if there is an SGLang, and whose outcome does not count.
    """

    name: str
    command: str
    limit_s: float
    quick: str | None = None
    beside: str = ""


def _tests(files: str, *options: str) -> str:
    paths = " ".join(f"tests/gpu/test_{name}.py" for name in files.split())
    return " ".join(["-m pytest -q -rA --no-header -p no:cacheprovider", *options, paths])


def _sglang(*, deep_gemm: bool = False) -> str:
    setting = "SGLANG_JIT_DEEPGEMM_PRECOMPILE=0" if deep_gemm else "SGLANG_ENABLE_JIT_DEEPGEMM=0"
    return f'--sglang "env {setting} {{sglang}} -m sglang.launch_server"'


def _beside_sglang(model: str, *options: str, deep_gemm: bool = False) -> str:
    bench = f"-m benchmarks.server.bench_rollouts --model {model} --output {{out}}/rollouts.json"
    return " ".join([bench, _sglang(deep_gemm=deep_gemm), *options])


_ENGINE = "kernels engine engine_scenarios sleep real_shapes fp8 speculation_gpu lora_gpu image_graphs"
_DRAFT_TESTS = "-k 'default_drafts or sampling_kernel or winner or suffix or turned_off or 0.5b'"
_DEFERRED_SERVER = '--ours "{python} -m megatron_rollout.serve --rollout-defer-state-writes"'
_PROFILE_RECURRENT = "-m benchmarks.drafts.profile_drafts --shape qwen3.5-4b --output {out}/profile.json"
_SPEED = "-m benchmarks.drafts.bench_speculation speed --figures"
# The comparisons need a GPU that nothing else uses. Their limits include writing the weights and compiling kernels.
STEPS = (
    # This chooses the tilings of the recurrent kernels. It needs no model.
    Step("recurrence", "-m benchmarks.tuning.tune_recurrence --output {out}/recurrence.json", 150, ""),
    # SGLang's first start compiles for over a minute, so it happens here, where nothing is timed.
    Step(
        "recurrent-rings",
        _tests("recurrent_rings", "-n 12"),
        300,
        beside=_beside_sglang("qwen3.5-4b", "--ours '' --policies fcfs --variants --workloads gsm --skip-logprobs"),
    ),
    Step("mamba-2", _tests("mamba2", "-n 14"), 180),
    # With deferred writes, the targets are 11 ms for `plain` at 256 requests, and 4.08 ms at 14. There `three_drafts`
    # should cost 1.2 plain steps.
    Step("recurrent-profile-deferred", f"{_PROFILE_RECURRENT} --defer-state-writes", 180, ""),
    Step("recurrent-profile", _PROFILE_RECURRENT, 180, ""),
    # The target for `math` is 1.35. With 1.1, and a `worst` of 0.95, `drafts_by_default` may include recurrent models.
    Step(
        "drafts-qwen3.5-4b",
        f"{_SPEED} math worst --shape qwen3.5-4b --defer-state-writes --output {{out}}/speculation.json",
        480,
        "",
    ),
    # The target for the ratios is 1.0.
    Step("sglang-qwen3.5", _beside_sglang("qwen3.5-4b", "--skip-logprobs", _DEFERRED_SERVER), 600, ""),
    Step("first-broadcast", _tests("first_broadcast"), 240),
    # Every engine checks its sampling kernels at the start, and refuses to serve if they differ from torch.
    Step("draft-kernels", _tests("default_drafts kernels speculation_gpu", "-n 10", _DRAFT_TESTS), 300),
    # This says why --true-on-policy keeps only 0.67 of the speed with long shared prompts. The target is 0.85.
    Step(
        "true-on-policy-profile",
        "-m benchmarks.trainer.profile_true_on_policy --output {out}/true-on-policy-profile.json",
        240,
        "-m benchmarks.trainer.profile_true_on_policy --quick",
    ),
    # This downloads a model. On a machine without network access, run the script by hand with --model.
    Step(
        "real-text",
        f"-m benchmarks.drafts.bench_real_text {_sglang()} --output {{out}}/real-text-h200.json",
        600,
        "-m benchmarks.drafts.bench_real_text --quick",
    ),
    # The next six steps have tests that have not yet passed on a GPU in their present form.
    Step("training", _tests("training", "-n 4 -k gradient"), 300),
    Step("combined-features", _tests("combinations random_features", "-n 6"), 600),
    Step("sparse-attention", _tests("sparse_attention_gpu", "-n 3"), 300),
    # These tests spend most of their time compiling kernels, so they share the GPU.
    Step("engine", _tests(_ENGINE, "-n 10 -m 'not alone'"), 420),
    Step("runs", _tests("run refits"), 420),
    Step("ppo", _tests("training cells_nccl", "-k 'not gradient'"), 900),
    Step(
        "on_gpu_colocated.py",
        "env PYTHONPATH=tests/hosts/support:plugins:. {slime} tests/hosts/support/on_gpu_colocated.py {out} {python}",
        600,
        "",
    ),
    # The targets are a `drafts_ratio` of 1.5 for `math`, and a `ratio` of 0.97 for every workload.
    Step(
        "sglang-4b",
        _beside_sglang("qwen3-4b", "--workloads math medium short gsm few --also drafts --skip-logprobs"),
        660,
        _beside_sglang("tiny-cpu", "--quick --workloads short few --also drafts"),
    ),
    Step(
        "drafts-30b-a3b",
        f"{_SPEED} math worst --shape 30b-a3b --output {{out}}/speculation.json",
        480,
        f"{_SPEED} math worst --quick",
    ),
    # These say where the half of `short` goes that does not shrink with the model.
    *(
        Step(name, f"-m benchmarks.server.profile_timeline --model {model} --output {{out}}/timeline.json", 180, "")
        for name, model in (("timeline", "qwen3-4b"), ("timeline-fp8", "qwen3-4b-fp8"))
    ),
    # This says where the time of steps with drafts goes. It is a step of its own, because a profiler stays in its process.
    Step(
        "drafts-profile",
        "-m benchmarks.drafts.profile_drafts --output {out}/profile.json",
        150,
        "-m benchmarks.drafts.profile_drafts --quick",
    ),
    # The target for the ratios is 1.0.
    Step("sglang-mtp", _beside_sglang("qwen3.5-4b-mtp", "--policies fcfs --skip-logprobs"), 480, ""),
    # The targets of `rollout_ratio` and `training_ratio`, also with 256 requests and 8k tokens, are 0.85.
    Step(
        "true-on-policy-speed",
        "-m benchmarks.trainer.bench_true_on_policy --profile --output {out}/true-on-policy-h200.json",
        600,
        "-m benchmarks.trainer.bench_true_on_policy --quick",
    ),
    # The targets are a `bytes_per_entry` of 2.5, and a `time_ratio` of at most 1. Of slime, it needs only the source.
    Step(
        "logprob-pass",
        "env {slime} -m benchmarks.trainer.bench_logprob_pass --output {out}/logprob-pass.json",
        180,
        "env {slime} -m benchmarks.trainer.bench_logprob_pass --quick",
    ),
    # The target for the ratios is 0.97.
    Step(
        "sglang-4b-agents",
        _beside_sglang("qwen3-4b", "--workloads document agent swe"),
        600,
        _beside_sglang("tiny-cpu", "--quick --workloads document agent --policies lpm"),
    ),
    Step("deep-gemm", "env {sglang} -m benchmarks.tuning.compile_deep_gemm", 180, ""),
    # The target for the ratio is 1.0.
    Step("sglang-fp8", _beside_sglang("qwen3-4b-fp8", "--skip-logprobs", deep_gemm=True), 480, ""),
    # These drafts come from an MTP head. The target is a `speedup` of 1.5.
    Step("speculation", f"{_SPEED} speedup --output {{out}}/speculation.json", 240, f"{_SPEED} speedup --quick"),
    # These are the shapes of one rank. The target for their ratios is 1.1.
    Step("sglang-4b-tp2", _beside_sglang("qwen3-4b-rank-of-2", "--skip-logprobs"), 480, ""),
    Step("sglang-30b-a3b-tp8", _beside_sglang("30b-a3b-rank-of-8", "--skip-logprobs"), 600, ""),
    Step("sglang-nemotron-super-tp8", _beside_sglang("nemotron-3-super-rank-of-8", "--skip-logprobs"), 600, ""),
    # The targets are a verdict, no warning about logprobs, and a ratio like that of `agent` above.
    Step(
        "compare",
        '-m benchmarks.compare.run_compare qwen3-4b --sglang-python "env SGLANG_ENABLE_JIT_DEEPGEMM=0 {sglang}"'
        " --sglang-mem-fraction-static 0.4 --repeats 2 --time-budget 420 --report {out}/compare.json",
        600,
        "-m benchmarks.compare.run_compare tiny-cpu --quick",
    ),
    Step("engine-alone", _tests(_ENGINE, "-m alone"), 120),
    Step("devices", _tests("devices prompt_scores"), 180),
    # The target is the verdict PASSED within a few minutes.
    Step("doctor", "tests/release/run_doctor.py qwen3-4b --colocate --enable-lora --mem-fraction-static 0.7", 420, ""),
    # This covers routed experts, and the flags that turn off graphs and overlapping steps.
    Step(
        "doctor-experts",
        "tests/release/run_doctor.py mixture --enable-return-routed-experts --disable-cuda-graph --disable-overlap-schedule",
        240,
        "",
    ),
    Step("job-long", "-m benchmarks.trainer.bench_job --model qwen3-4b --long --num-rollout 3 --output {out}", 300, ""),
    Step("sampling", "-m benchmarks.server.bench_sampling", 90, "-m benchmarks.server.bench_sampling --quick"),
    # The target for `peak_gib` is 1.5.
    Step("sampler-memory", "-m benchmarks.server.bench_sampler_memory --output {out}/sampler-memory.json", 90, ""),
    Step(
        "training-speed",
        "-m benchmarks.trainer.bench_training --profile",
        300,
        "-m benchmarks.trainer.bench_training --quick",
    ),
    Step("newest-torch", "env {newest} " + _tests("devices parallel_generation refits refit_failures"), 600, ""),
    Step("node", _tests("node"), 420),
    Step("true-on-policy", _tests("same_bits", "-n 5"), 600),
    Step("parallel-generation", _tests("parallel_generation", "-n 3"), 540),
    Step("attention-dp", _tests("attention_dp", "-n 3"), 600),
    Step("attention-variants", _tests("attention_variants", "-n 8"), 420),
    Step("families", _tests("families", "-n 6"), 420),
    # The target for the ratios is 1.05. The weights take 42 and 50 GB of disk.
    Step("sglang-gpt-oss", _beside_sglang("gpt-oss-20b", "--skip-logprobs"), 600, ""),
    Step("sglang-gemma-4", _beside_sglang("gemma-4-26b-a4b", "--skip-logprobs"), 600, ""),
    # The target for the ratios is 1.0. The weights take 63 GB of disk.
    Step("sglang-nemotron", _beside_sglang("nemotron-3-nano", "--skip-logprobs"), 600, ""),
    # The target for `fp8_cache_ratio` is 1.3.
    Step(
        "fp8-cache",
        "-m benchmarks.server.bench_rollouts --workloads overflow --also fp8_cache --output {out}/rollouts.json",
        480,
        "-m benchmarks.server.bench_rollouts --quick --workloads short --also fp8_cache",
    ),
    # These agents exceed the cache. The target for the ratio is 2.
    Step("sglang-agents", _beside_sglang("qwen3-4b", "--workloads agent_overflow --skip-logprobs"), 600, ""),
    Step("sglang-4b-others", _beside_sglang("qwen3-4b", "--workloads short top_p stop tail3 overflow"), 540, ""),
    Step(
        "job",
        "-m benchmarks.trainer.bench_job --output {out} -- --profile",
        240,
        "-m benchmarks.trainer.bench_job --output {out} -- --profile",
    ),
    Step(
        "decode",
        "-m benchmarks.server.profile_decode --steps 60",
        150,
        "-m benchmarks.server.profile_decode --model tiny-cpu --concurrency 4 --prompt 16 --steps 4",
    ),
    Step(
        "refit",
        "-m benchmarks.trainer.bench_refit",
        120,
        "-m benchmarks.trainer.bench_refit --quick --only transfers --mib 96",
    ),
    Step("sglang-30b-a3b", _beside_sglang("30b-a3b", "--skip-logprobs"), 540, ""),
    Step("sglang-moonlight", _beside_sglang("moonlight", "--skip-logprobs"), 540, ""),
    *(
        Step(
            f"decode-30b-a3b-{requests}",
            f"-m benchmarks.server.profile_decode --model 30b-a3b --steps 60 --concurrency {requests}",
            180,
            f"-m benchmarks.server.profile_decode --model mixture --steps 4 --concurrency {requests // 64} --prompt 16",
        )
        for requests in (256, 1024, 64)
    ),
    Step("job-paired", "-m benchmarks.trainer.bench_job --paired --num-rollout 4 --output {out} -- --profile", 240),
    Step(
        "job-true-on-policy",
        "-m benchmarks.trainer.bench_job --num-rollout 5 --output {out} -- --true-on-policy",
        240,
        "",
    ),
    Step(
        "job-ahead",
        "-m benchmarks.trainer.bench_job --num-rollout 5 --output {out} -- --max-rollouts-ahead 2 --use-tis",
        240,
        "",
    ),
    Step("decode-8b", "-m benchmarks.server.profile_decode --model 8b --steps 60", 150, ""),
    Step("recovery", "-m benchmarks.trainer.bench_recovery", 420, "-m benchmarks.trainer.bench_recovery --quick"),
    Step("failures", _tests("heal refit_failures spares_gpu"), 600),
    Step("async-save", "env {slime} tests/hosts/support/on_gpu_async_save.py {out}", 600, ""),
    Step("lora-offloaded-resume", "env {miles} tests/hosts/lora/on_gpu_resume.py {out}", 600, ""),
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
    parser.add_argument("--miles-python", metavar="COMMAND", help="the Python of Miles v0.1.0's image")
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
    pythons = {name: vars(args)[f"{name}_python"] for name in ("sglang", "newest", "slime", "miles")}
    setup = shlex.quote(_once(args.sglang_setup))
    for step in STEPS:
        command = step.quick if args.quick and step.quick is not None else step.command
        if step.name not in args.only or not command or (args.without_tests and "-m pytest" in command):
            continue
        if missing := [name for name, python in pythons.items() if f"{{{name}}}" in command and not python]:
            print(f"{step.name}: it needs --{missing[0]}-python", flush=True)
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
