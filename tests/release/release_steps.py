"""The steps of `.ci/release`, by tier. `.ci/run` has those of CI.

A command is bash, and runs in the repository's root. `$OUT` is its empty output folder, `$SEED` is drawn for it, and
`$ENVS/NAME/` is an entry of `ENVIRONMENTS`, which is built before the first step that names it. Each call of pytest has a
line of its own, which `step_coverage.py` reads to check that every test belongs to a step.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum
from typing import NamedTuple


class Tier(Enum):
    #: It must pass on the released commit. It has every benchmark, the resumes of stored runs, and the slow tests of the
    #: last two releases' features.
    RELEASE = "release"
    #: It runs once between two releases, on any commit.
    ROTATION = "rotation"


class Framework(NamedTuple):
    """A framework that some steps need as a checkout: its option, its top folder and its tested commit."""

    option: str
    package: str
    tested: str


#: By the variable that holds the checkout.
CHECKOUTS = {
    "SLIME_ROOT": Framework("--slime", "slime", "624b824a8"),
    "SLIME_V0_3_1_ROOT": Framework("--slime-v0.3.1", "slime", "a6272da0d"),
    "MILES_ROOT": Framework("--miles", "miles", "78527b910"),
    "MILES_DEV_ROOT": Framework("--miles-dev", "miles", "688cf82b9"),
    "NEMO_RL": Framework("--nemo-rl", "nemo_rl", "7ea279abf"),
}

_UV = "python3 -m uv"
#: Runs a command in the project's environment.
_RUN = f"{_UV} run --no-sync"
_CLIENTS = ("sglang", "areal", "nemo-rl", "agents")
ENVIRONMENTS = {
    "project": f"python3 -m pip install -q uv && {_UV} sync -q --extra dev",
    "slime": 'tests/hosts/make_env.sh slime "$ENVS/slime" "$SLIME_ROOT"',
    "slime-0.20": 'tests/hosts/make_env.sh slime "$ENVS/slime-0.20" "$SLIME_ROOT" 0.20.1',
    "slime-v0.3.1": 'tests/hosts/make_env.sh slime "$ENVS/slime-v0.3.1" "$SLIME_V0_3_1_ROOT"',
    "miles-rl": 'tests/hosts/make_env.sh miles "$ENVS/miles-rl"',
    "miles": 'tests/hosts/make_env.sh miles "$ENVS/miles" "$MILES_ROOT"',
    "miles-lora": 'tests/hosts/lora/make_env.sh "$ENVS/miles-lora" "$MILES_ROOT"',
    "miles-dev": 'tests/hosts/make_env.sh miles "$ENVS/miles-dev" "$MILES_DEV_ROOT"',
    **{name: f'{_RUN} tests/clients/make_env.sh {name} "$ENVS/{name}"' for name in _CLIENTS},
}

#: The folders of tests/fast whose slow tests are a step of their own, so that an interruption or a fix repeats less.
#: The release tier has the slow tests of these folders, and of all that neither list names.
_SLOW_IN_RELEASE = ("cells", "compat", "engine", "http_api", "simulated_gpu")
_SLOW_IN_ROTATION = ("chaos", "model", "refit", "serve", "tooling", "trainer")
#: CI skips these tests on a machine without Chromium, namespaces, nftables or IPv6.
_NEED_THE_MACHINE = (
    "tests/fast/observability/test_dashboard.py tests/fast/distributed/test_addresses.py "
    "tests/fast/distributed/test_ports.py tests/fast/trainer/test_full_disk.py tests/fast/chaos/test_hosts.py "
    "tests/fast/http_api/test_http_server.py::test_the_server_listens_on_ipv6_too"
)
_BESIDE_SGLANG = "tests/hosts/test_sglang_runs.py"
_INSTALL = "tests/fast/tooling/test_install.py"
_MANUAL = "tests/fast/tooling/test_manual_commands.py"
_TRIAL = "tests/hosts/test_trial.py"
_DIFFERENTIAL = "tests/hosts/differential"
_LORA = "tests/hosts/lora"
_NEWER_WRITER = "tests/hosts/test_newer_writer.py"
#: This replaces the default of pyproject.toml, which leaves out the slow tests.
_ALSO_SLOW = "-m ''"
_TRANSFORMER_ENGINE = f"--transformer-engine {_ALSO_SLOW}"
_SLOW_WITHOUT_SGLANG = f"-m slow --ignore {_BESIDE_SGLANG} --ignore {_TRIAL}"
#: The log of a long step names a failed test at once.
_PROGRESS = "-v --durations 10"


@dataclass(frozen=True)
class Step:
    """One check, with its time limit.

    Attributes:
        alone: Whether it needs both cores, measures time, or starts SGLang. The frameworks give SGLang a port from 15,000
            on without holding it, so a server of another step could take that port first.
    """

    name: str
    minutes: int
    command: str
    tier: Tier = Tier.ROTATION
    alone: bool = False

    @property
    def environments(self) -> list[str]:
        """The environments that the command names, after the project's own."""
        return [name for name in ENVIRONMENTS if name == "project" or f"$ENVS/{name}/" in self.command]

    def uses_checkout(self, variable: str) -> bool:
        """Return whether the command or one of its environments reads a variable of `CHECKOUTS`."""
        return any(f'"${variable}"' in command for command in (self.command, *map(ENVIRONMENTS.get, self.environments)))


def _alone(*steps: Step) -> list[Step]:
    return [replace(step, alone=True) for step in steps]


def _hosts(environment: str, tests: str) -> str:
    return f'"$ENVS/{environment}/bin/python" -m pytest {tests} {_PROGRESS}'


def _if_any(pytest: str) -> str:
    """Return a line that also succeeds if it selects no test. It is there for the tests that are added later."""
    return f"{pytest} || [[ $? == 5 ]]\n"


def _with_initials(initials: str) -> str:
    return f"--ignore-glob '*/test_[!{initials}]*.py'"


def _in_parts(name: str, environment: str, options: str, *parts: str) -> list[Step]:
    """Divide tests/hosts by the files' initials, so that an interruption or a fix repeats less."""
    return [
        Step(f"{name}-{part}", 60, _hosts(environment, f"tests/hosts {options} {_with_initials(part)}"))
        for part in parts
    ]


def _slow(tests: str) -> str:
    """Pass a seed only to test_random_mix.py, which reads it. A failed step with a seed is repeated with two seeds."""
    seed = 'RANDOM_MIX_SEED="$SEED" ' if tests == "tests/fast/http_api" else ""
    return f"{seed}{_RUN} pytest {tests} --ignore {_MANUAL} -n 2 --dist loadfile -m slow {_PROGRESS}"


def _simulated_gpu(tests: str) -> str:
    return f"{_RUN} tests/simulated_gpu/run pytest {tests} {_PROGRESS}"


def _python(*commands: str, runner: str = f"{_RUN} python") -> str:
    return "".join(f"{runner} {command}\n" for command in commands)


_SLIME = '--host-root "$SLIME_ROOT" --host-python "$ENVS/slime/bin/python"'
_PYTHONS = (
    '--sglang-python "env SGLANG_USE_CPU_ENGINE=1 TORCHDYNAMO_DISABLE=1 $ENVS/slime/bin/python" '
    '--slime-python "$ENVS/slime/bin/python"'
)
_ON_SIMULATED_GPU = f"{_RUN} tests/simulated_gpu/run python"
_CHAOS = f'{_RUN} python -m tests.chaos --seed "$SEED" --keep "$OUT"'
_TO_FILE = '--output "$OUT/result.json"'
_NETWORK_TRIALS = "'silent-in-update/separate/*' 'restart-*/separate/*'"
_SHORT_RECIPE = '--num-rollout 1 --output-dir "$OUT/run"'
_OTHER_FOLDERS = "tests/fast" + "".join(f" --ignore tests/fast/{name}" for name in _SLOW_IN_RELEASE + _SLOW_IN_ROTATION)

_PROJECT = (
    Step("machine", 15, f"{_RUN} pytest {_NEED_THE_MACHINE}"),
    Step("install", 30, f"{_RUN} pytest {_INSTALL} -m slow -k 'wheel or (only_the_plugin and more1)'"),
    Step("manual", 40, f"{_RUN} pytest {_MANUAL} -m slow {_PROGRESS}"),
    Step("stalls", 15, _python(f"tests/release/bench_stalls.py --hangs 1 --slow 200 {_TO_FILE}")),
    Step("schedules", 15, _python('tests/release/simulate.py --schedules 2000 --first-seed "$SEED"')),
    Step("recovery", 20, _python(f'tests/release/compare_recovery.py --schedules 300 --first-seed "$SEED" {_TO_FILE}')),
    *_alone(
        *(Step(f"slow-{name}", 60, _slow(f"tests/fast/{name}")) for name in _SLOW_IN_RELEASE),
        Step("slow-others", 60, _if_any(_simulated_gpu("tests/simulated_gpu -m slow")) + _slow(_OTHER_FOLDERS)),
        *(
            Step(
                f"simulated-gpu-{part}", 60, _simulated_gpu(f"tests/gpu {_with_initials(part)} -n 2 -m 'not real_gpu'")
            )
            for part in ("a-d", "e-f", "g-r", "s-z")
        ),
    ),
)
_FRAMEWORKS = (
    Step("slime-only", 90, _hosts("slime", "tests/hosts/slime_only")),
    *_in_parts("slime-shared", "slime", "--ignore tests/hosts/slime_only", "a-c", "d-k", "l-r", "s-z"),
    *_in_parts("slime-slow", "slime", _SLOW_WITHOUT_SGLANG, "a-k", "l-z"),
    Step("slime-te", 60, _hosts("slime", f"tests/hosts {_TRANSFORMER_ENGINE}")),
    Step("slime-v0.3.1", 60, _hosts("slime-v0.3.1", "tests/hosts -m every_release")),
    Step(
        "slime-v0.3.1-te",
        30,
        _if_any(_hosts("slime-v0.3.1", f"tests/hosts --ignore {_DIFFERENTIAL} --transformer-engine -m every_release"))
        + _hosts("slime-v0.3.1", f"{_DIFFERENTIAL} {_TRANSFORMER_ENGINE}"),
    ),
    Step("chaos-slime", 30, f"{_CHAOS} --host slime {_SLIME} --random 4"),
    *_in_parts("miles-shared", "miles", "", "a-l", "m-z"),
    *_in_parts("miles-slow", "miles", _SLOW_WITHOUT_SGLANG, "a-k", "l-r", "s-z"),
    Step("miles-te", 60, _hosts("miles", f"tests/hosts --ignore {_LORA} {_TRANSFORMER_ENGINE}")),
    Step("miles-lora", 40, _hosts("miles-lora", f"{_LORA} {_TRANSFORMER_ENGINE}")),
    Step("miles-rl-te", 30, _hosts("miles-rl", f"tests/hosts {_TRANSFORMER_ENGINE}")),
    *_alone(
        Step("miles-rl", 30, _hosts("miles-rl", "@tests/hosts/miles_rl_release.txt")),  # CI has its other files.
        Step("miles-rl-slow", 60, _hosts("miles-rl", "tests/hosts -m slow")),
        *(Step(f"{name}-sglang", 40, _hosts(name, f"{_BESIDE_SGLANG} -m slow")) for name in ("slime", "miles")),
        *(Step(f"{name}-trial", 60, _hosts(name, f"{_TRIAL} -m slow")) for name in ("slime", "miles")),
        Step("network", 30, _python(f"tests/release/bench_network.py {_SLIME} {_TO_FILE} --only {_NETWORK_TRIALS}")),
    ),
)
#: The quick forms. `slow-simulated_gpu` also runs those of run_gpu.py on the simulated GPU.
_BENCHMARKS = (
    Step(
        "benchmarks-server",
        20,
        _python(
            f"-m benchmarks.agents.bench_agents --parts drawn http --workloads 2 --crowded 0 {_TO_FILE}",
            '-m benchmarks.compare.bench_compare_power --output "$OUT/power.json"',
            "-m benchmarks.server.bench_fp8_cache --tokens 4",
            "-m benchmarks.server.bench_host --quick",
            "-m benchmarks.server.bench_lora --batch 2 --prompt 8 --steps 4",
            "-m benchmarks.server.bench_sampling --quick",
            "-m benchmarks.server.profile_decode --model tiny-cpu --concurrency 4 --prompt 16 --steps 4",
        )
        + _python(
            f"-m benchmarks.server.bench_sampler_memory {_TO_FILE}", runner=f"SIMULATED_CUDA_DRY=1 {_ON_SIMULATED_GPU}"
        ),
    ),
    Step(
        "benchmarks-kernels",
        15,
        _python(
            "-m benchmarks.tuning.tune_attention --quick",
            "-m benchmarks.tuning.tune_fp8 --quick",
            "-m benchmarks.server.profile_timeline --help",  # The simulated GPU has no profiler.
            runner=_ON_SIMULATED_GPU,
        ),
    ),
    Step(
        "benchmarks-trainer",
        30,
        _python(
            f"-m benchmarks.trainer.bench_learning --runs grpo/101 {_TO_FILE}",
            '-m benchmarks.cells.bench_save_intervals --output "$OUT/intervals.json"',
            "-m benchmarks.bench_sharding --quick",
            '-m benchmarks.bench_start_checks "$SLIME_ROOT"/slime',
            "-m benchmarks.trainer.bench_training --quick",
            '-m benchmarks.trainer.bench_job --output "$OUT/job" -- --profile',
            "-m benchmarks.trainer.bench_refit --quick --only transfers --mib 96",
            "-m benchmarks.trainer.bench_recovery --quick",
            "-m benchmarks.trainer.profile_true_on_policy --quick",
        ),
    ),
    Step(
        "benchmarks-cells",
        30,
        _python(
            "-m benchmarks.cells.bench_host_cells --quick",
            "-m benchmarks.cells.bench_zero_advantages --rounds 3",
            "-m benchmarks.cells.bench_lean_gain --rollouts 11",
            "-m benchmarks.cells.bench_logit_memory --quick",
            runner='"$ENVS/slime/bin/python"',
        ),
    ),
    Step("benchmarks-ahead", 20, _python(f"-m benchmarks.ahead.bench_ahead {_SLIME} --quick")),
    Step(
        "differential",
        30,
        _python(
            'tests/release/bench_differential.py --slime "$ENVS/slime/bin/python" --miles "$ENVS/miles-rl/bin/python" '
            f'--first-seed "$SEED" --seconds 120 {_TO_FILE}'
        ),
    ),
    *_alone(
        Step("benchmarks-steps", 30, '"$ENVS/slime/bin/python" -m benchmarks.image.bench_steps --quick'),
        Step(
            "benchmarks-gpu", 40, _python(f'benchmarks/run_gpu.py --quick --without-tests {_PYTHONS} --output "$OUT"')
        ),
        Step(
            "benchmarks-goodput",
            30,
            _python(
                f"-m benchmarks.goodput.bench_goodput {_SLIME} --runs separate --minutes 2 {_TO_FILE}",
                f'-m benchmarks.goodput.bench_failure_cost {_SLIME} --quick --output "$OUT/cost.json"',
            ),
        ),
        Step(
            "benchmarks-compare",
            40,
            'SLIME_ROOT="$SLIME_ROOT" SLIME_PYTHON="$ENVS/slime/bin/python" '
            + _python(f"-m benchmarks.compare.bench_compare {_TO_FILE}"),
        ),
    ),
)
_IN_ROTATION = (
    Step("slime-0.20", 40, _hosts("slime-0.20", f"tests/hosts/test_cells.py {_NEWER_WRITER} {_ALSO_SLOW}")),
    Step("slime-0.20-te", 30, _hosts("slime-0.20", f"{_DIFFERENTIAL} {_NEWER_WRITER} {_TRANSFORMER_ENGINE}")),
    # This is one step, because two jobs of that commit on one machine choose the same ports.
    Step("miles-dev", 60, _hosts("miles-dev", f"tests/hosts {_ALSO_SLOW}")),
    Step("miles-dev-te", 30, _if_any(_hosts("miles-dev", f"tests/hosts {_TRANSFORMER_ENGINE}"))),
    Step(
        "clients",
        30,
        " ".join(f'{name.upper().replace("-", "_")}_PYTHON="$ENVS/{name}/bin/python"' for name in _CLIENTS)
        + f' NEMO_RL="$NEMO_RL" {_RUN} pytest tests/clients {_ALSO_SLOW}',
    ),
    Step("recipe-sums", 20, f"{_RUN} --with reasoning-gym python docs/recipes/sums.py {_SHORT_RECIPE}"),
    Step("recipe-sums-ppo", 20, f"{_RUN} python docs/recipes/sums_ppo.py {_SHORT_RECIPE}"),
    *_alone(
        *(
            Step(f"{name}-image", 60, _hosts(name, f'tests/image --rehearse {_ALSO_SLOW} --output-dir="$OUT"'))
            for name in ("slime", "miles")
        ),
        *(Step(f"slow-{name}", 60, _slow(f"tests/fast/{name}")) for name in _SLOW_IN_ROTATION),
    ),
)
STEPS = (*(replace(step, tier=Tier.RELEASE) for step in (*_PROJECT, *_FRAMEWORKS, *_BENCHMARKS)), *_IN_ROTATION)
