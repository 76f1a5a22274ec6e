"""The steps of `.ci/release`, by tier. `.ci/run` has those of CI.

A command is bash, and runs in the repository's root. `$OUT` is its empty output folder, `$SEED` is drawn for it, and
`$ENVS/NAME/` is an entry of `ENVIRONMENTS`, which is built before the first step that names it.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum
from typing import NamedTuple


class Tier(Enum):
    #: It runs before a tag, and takes at most three hours on two quiet cores when two processes share its steps.
    RELEASE = "release"
    #: It runs when there is time, the oldest verdict first.
    ROTATION = "rotation"


class Framework(NamedTuple):
    """A framework that some steps need as a checkout: its option, its top folder and its tested commit."""

    option: str
    package: str
    tested: str


#: By the variable that holds the checkout.
CHECKOUTS = {
    "SLIME_ROOT": Framework("--slime", "slime", "624b824a8"),
    "MILES_ROOT": Framework("--miles", "miles", "78527b910"),
    "MILES_DEV_ROOT": Framework("--miles-dev", "miles", "688cf82b9"),
    "NEMO_RL": Framework("--nemo-rl", "nemo_rl", "7ea279abf"),
}

_UV = "python3 -m uv"
#: Runs a command in the project's environment.
_RUN = f"{_UV} run --no-sync"
_CLIENTS = ("sglang", "areal", "nemo-rl", "agents")
_MILES = ("miles-rl", "miles")
ENVIRONMENTS = {
    "project": f"python3 -m pip install -q uv && {_UV} sync -q --extra dev",
    "slime": 'tests/hosts/make_env.sh slime "$ENVS/slime" "$SLIME_ROOT"',
    "slime-0.20": 'tests/hosts/make_env.sh slime "$ENVS/slime-0.20" "$SLIME_ROOT" 0.20.1',
    "miles-rl": 'tests/hosts/make_env.sh miles "$ENVS/miles-rl"',
    "miles": 'tests/hosts/make_env.sh miles "$ENVS/miles" "$MILES_ROOT"',
    "miles-lora": 'tests/hosts/lora/make_env.sh "$ENVS/miles-lora" "$MILES_ROOT"',
    "miles-dev": 'tests/hosts/make_env.sh miles "$ENVS/miles-dev" "$MILES_DEV_ROOT"',
    **{name: f'{_RUN} tests/clients/make_env.sh {name} "$ENVS/{name}"' for name in _CLIENTS},
}

#: The folders of tests/fast whose slow tests are a step of their own, so that an interruption or a fix repeats less.
_SLOW = [
    "cells",
    "chaos",
    "compat",
    "engine",
    "http_api",
    "model",
    "refit",
    "serve",
    "simulated_gpu",
    "tooling",
    "trainer",
]
#: CI skips these tests on a machine without Chromium, namespaces, nftables or IPv6.
_NEED_THE_MACHINE = """tests/fast/observability/test_dashboard.py tests/fast/distributed/test_addresses.py \
    tests/fast/distributed/test_ports.py tests/fast/trainer/test_full_disk.py tests/fast/chaos/test_hosts.py \
    tests/fast/http_api/test_http_server.py::test_the_server_listens_on_ipv6_too"""
_BESIDE_SGLANG = "tests/hosts/test_sglang_runs.py"
#: Miles' development commit is frozen. These check its names, options and controller, and one run with both features.
_FROZEN_MILES = """tests/hosts/test_recorded_names.py tests/hosts/test_recorded_options.py \
    tests/hosts/miles_only/test_miles_options.py tests/hosts/miles_only/test_miles_controller.py \
    tests/hosts/miles_only/test_miles_cells.py -k 'not test_miles_cells or (weight_updates and apart)'"""
_INSTALL = "tests/fast/tooling/test_install.py"
_MANUAL = "tests/fast/tooling/test_manual_commands.py"
_TRIAL = "tests/hosts/test_trial.py"
#: CI has these tests in slime.
_DIFFERENTIAL = "tests/hosts/differential"
#: The log of a long step names a failed test at once.
_PROGRESS = "-v --durations 10"


@dataclass(frozen=True)
class Step:
    """One check, with its time limit."""

    name: str
    minutes: int
    command: str
    tier: Tier = Tier.ROTATION


def _hosts(environment: str, tests: str) -> str:
    return f'"$ENVS/{environment}/bin/python" -m pytest {tests}'


def _in_parts(name: str, environment: str, *parts: str) -> list[Step]:
    """Divide tests/hosts by the files' initials, so that an interruption or a fix repeats less. slime_only is apart."""
    files = "$(find tests/hosts -name slime_only -prune -o -name 'test_[{}]*.py' -print | sort)"
    return [Step(f"{name}-{initials}", 40, _hosts(environment, files.format(initials))) for initials in parts]


def _slow(tests: str) -> str:
    """Pass a seed only to test_random_mix.py, which reads it. A failed step with a seed is repeated with two seeds."""
    seed = 'RANDOM_MIX_SEED="$SEED" ' if tests == "tests/fast/http_api" else ""
    return f"{seed}{_RUN} pytest {tests} --ignore {_MANUAL} -n 2 --dist loadfile -m slow {_PROGRESS}"


def _simulated_gpu(initials: str) -> str:
    tests = f"$(find tests/gpu -name 'test_[{initials}]*.py' | sort)"
    return f'{_RUN} tests/simulated_gpu/run pytest {tests} -n 2 -m "not real_gpu" {_PROGRESS}'


def _python(*commands: str) -> str:
    return "\n".join(f"{_RUN} python {command}" for command in commands)


_SLIME = '--host-root "$SLIME_ROOT" --host-python "$ENVS/slime/bin/python"'
_PYTHONS = (
    '--sglang-python "env SGLANG_USE_CPU_ENGINE=1 TORCHDYNAMO_DISABLE=1 $ENVS/slime/bin/python" '
    '--slime-python "$ENVS/slime/bin/python"'
)
_CHAOS = f'{_RUN} python -m trainer_hooks.chaos --seed "$SEED" --keep "$OUT"'
_TO_FILE = '--output "$OUT/result.json"'
_NETWORK_TRIALS = "'silent-in-update/separate/*' 'restart-*/separate/*'"
_SHORT_RECIPE = '--num-rollout 1 --output-dir "$OUT/run"'
#: The quickest signals come first.
_BEFORE_A_TAG = (
    Step("machine", 15, f"{_RUN} pytest {_NEED_THE_MACHINE}"),
    Step("install", 30, f"{_RUN} pytest {_INSTALL} -m slow -k 'wheel or (only_the_plugin and more1)'"),
    Step("manual", 40, f"{_RUN} pytest {_MANUAL} -m slow {_PROGRESS}"),
    Step("stalls", 15, _python(f"tests/release/bench_stalls.py --hangs 1 --slow 200 {_TO_FILE}")),
    Step("schedules", 15, _python('tests/release/simulate.py --schedules 2000 --first-seed "$SEED"')),
    Step("recovery", 20, _python(f'tests/release/compare_recovery.py --schedules 300 --first-seed "$SEED" {_TO_FILE}')),
    Step("slime-te", 30, _hosts("slime", f"tests/hosts --transformer-engine --ignore {_DIFFERENTIAL}")),
    Step("miles-rl", 30, _hosts("miles-rl", "@tests/hosts/miles_rl_release.txt")),  # CI has its other files.
    Step("miles-rl-te", 20, _hosts("miles-rl", f"{_DIFFERENTIAL} --transformer-engine")),
    Step("miles-lora", 40, _hosts("miles-lora", "tests/hosts/lora --transformer-engine -m slow")),
    Step("chaos-slime", 30, f"{_CHAOS} --host slime {_SLIME} --random 4"),
    Step("network", 30, _python(f"tests/release/bench_network.py {_SLIME} {_TO_FILE} --only {_NETWORK_TRIALS}")),
    *_in_parts("miles-shared", "miles", "a-l", "m-z"),
    *(Step(f"{name}-sglang", 40, _hosts(name, f"{_BESIDE_SGLANG} -m slow")) for name in ("slime", "miles")),
    Step("slime-trial", 40, _hosts("slime", f"{_TRIAL} -m slow -k 'not every_step_can_be_repeated'")),
    Step("benchmarks-steps", 30, '"$ENVS/slime/bin/python" -m benchmarks.image.bench_steps --quick'),
    Step("slime-only", 90, _hosts("slime", "tests/hosts/slime_only")),
    *_in_parts("slime-shared", "slime", "a-c", "d-k", "l-r", "s-z"),
    *(Step(f"simulated-gpu-{initials}", 60, _simulated_gpu(initials)) for initials in ("a-d", "e-f", "g-r", "s-z")),
)
_IN_ROTATION = (
    Step("slime-slow", 90, _hosts("slime", f"tests/hosts -m slow --ignore {_BESIDE_SGLANG}")),
    Step("slime-0.20", 30, _hosts("slime-0.20", "tests/hosts/test_cells.py tests/hosts/test_newer_writer.py")),
    Step("slime-0.20-te", 20, _hosts("slime-0.20", f"{_DIFFERENTIAL} --transformer-engine")),
    *(
        Step(f"{name}-image", 60, _hosts(name, 'tests/image --rehearse --output-dir="$OUT"'))
        for name in ("slime", "miles")
    ),
    Step("miles-dev", 15, _hosts("miles-dev", _FROZEN_MILES)),
    *(Step(f"{name}-slow", 90, _hosts(name, f"tests/hosts -m slow --ignore {_BESIDE_SGLANG}")) for name in _MILES),
    Step(
        "clients",
        30,
        " ".join(f'{name.upper().replace("-", "_")}_PYTHON="$ENVS/{name}/bin/python"' for name in _CLIENTS)
        + f' NEMO_RL="$NEMO_RL" {_RUN} pytest tests/clients',
    ),
    *(Step(f"slow-{name}", 60, _slow(f"tests/fast/{name}")) for name in _SLOW),
    Step("slow-others", 60, _slow("tests/fast" + "".join(f" --ignore tests/fast/{name}" for name in _SLOW))),
    Step(
        "differential",
        30,
        _python(
            'tests/release/bench_differential.py --slime "$ENVS/slime/bin/python" --miles "$ENVS/miles-rl/bin/python" '
            f'--first-seed "$SEED" --seconds 300 {_TO_FILE}'
        ),
    ),
    # These are the quick forms of the benchmarks that also run on a GPU.
    Step("benchmarks-gpu", 30, _python(f'benchmarks/run_gpu.py --quick --without-tests {_PYTHONS} --output "$OUT"')),
    Step(
        "benchmarks-server",
        20,
        _python(
            f"-m benchmarks.agents.bench_agents --parts drawn --workloads 2 --crowded 0 {_TO_FILE}",
            '-m benchmarks.compare.bench_compare_power --output "$OUT/power.json"',
            "-m benchmarks.server.bench_fp8_cache --tokens 4",
            "-m benchmarks.server.bench_host --quick",
            "-m benchmarks.server.bench_lora --batch 2 --prompt 8 --steps 4",
            "-m benchmarks.server.bench_sampling --quick",
            "-m benchmarks.server.profile_decode --model tiny-cpu --concurrency 4 --prompt 16 --steps 4",
        )
        + f"\nSIMULATED_CUDA_DRY=1 {_RUN} tests/simulated_gpu/run "
        + f"python -m benchmarks.server.bench_sampler_memory {_TO_FILE}",
    ),
    Step(
        "benchmarks-trainer",
        30,
        _python(
            f"-m benchmarks.trainer.bench_learning --runs grpo/101 {_TO_FILE}",
            '-m benchmarks.cells.bench_save_intervals --output "$OUT/intervals.json"',
            "-m benchmarks.bench_sharding --quick",
            "-m benchmarks.trainer.bench_training --quick",
            '-m benchmarks.trainer.bench_job --output "$OUT/job" -- --profile',
            "-m benchmarks.trainer.bench_refit --quick --only transfers --mib 96",
            "-m benchmarks.trainer.bench_recovery --quick",
            "-m benchmarks.trainer.profile_true_on_policy --quick",
        ),
    ),
    Step(
        "benchmarks-slime",
        40,
        _python(
            f'-m benchmarks.ahead.bench_ahead {_SLIME} --runs model --output "$OUT/ahead.json"',
            f"-m benchmarks.goodput.bench_goodput {_SLIME} --runs separate separate_fault_free --minutes 2 {_TO_FILE}",
        )
        + '\n"$ENVS/slime/bin/python" -m benchmarks.cells.bench_host_cells --quick'
        + '\n"$ENVS/slime/bin/python" -m benchmarks.cells.bench_zero_advantages --rounds 3'
        + '\n"$ENVS/slime/bin/python" -m benchmarks.cells.bench_lean_gain --rollouts 11'
        + '\n"$ENVS/slime/bin/python" -m benchmarks.cells.bench_logit_memory --quick',
    ),
    Step("benchmarks-failures", 40, _python(f"-m benchmarks.goodput.bench_failure_cost {_SLIME} {_TO_FILE}")),
    Step(
        "benchmarks-compare",
        40,
        'SLIME_ROOT="$SLIME_ROOT" SLIME_PYTHON="$ENVS/slime/bin/python" '
        + _python(f"-m benchmarks.compare.bench_compare {_TO_FILE}"),
    ),
    Step(
        "recipe-sums",
        20,
        f"{_RUN} --with reasoning-gym python docs/recipes/sums.py {_SHORT_RECIPE}",
    ),
    Step("recipe-sums-ppo", 20, f"{_RUN} python docs/recipes/sums_ppo.py {_SHORT_RECIPE}"),
)
STEPS = (*(replace(step, tier=Tier.RELEASE) for step in _BEFORE_A_TAG), *_IN_ROTATION)
