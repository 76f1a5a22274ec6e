"""The steps of `.ci/release`, the quickest signals first.

A command is bash, and runs in the repository's root. `$OUT` is its empty output folder, `$SEED` follows from its hash, and
`$ENVS/NAME/` is an entry of `ENVIRONMENTS`, which is built before the first step that names it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple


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
_MILES = ("miles-rl", "miles", "miles-dev")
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

_SOURCE = ("plugins/", "trainer_hooks/", "pyproject.toml")
_SUPPORT: tuple[str, ...] = (*_SOURCE, "tests/fast/support/", "tests/fast/conftest.py", "tests/simulated_gpu/")
_SUPPORT += ("benchmarks/", "docs/recipes/")
_FAST = (*_SUPPORT, "tests/fast/")
_GPU = (*_SUPPORT, "tests/gpu/")
#: The folders of tests/fast whose slow tests are a step of their own, so that an interruption or a fix repeats less.
_SLOW = ("cells", "engine", "simulated_gpu", "trainer")
_HOSTS: tuple[str, ...] = (*_SOURCE, "tests/hosts/", "tests/fast/compat/", "tests/fast/support/", "benchmarks/ahead/")
_HOSTS += ("docs/recipes/", "docs/reference/")
_BENCHMARKS = (*_SOURCE, "benchmarks/", "tests/fast/support/", "tests/hosts/support/")


@dataclass(frozen=True)
class Step:
    """One check, with its time limit. `depends_on` has the beginnings of the paths that can change its verdict."""

    name: str
    minutes: int
    depends_on: tuple[str, ...]
    command: str


def _hosts(environment: str, tests: str) -> str:
    return f'"$ENVS/{environment}/bin/python" -m pytest {tests}'


def _slow(tests: str) -> str:
    return f'RANDOM_MIX_SEED="$SEED" {_RUN} pytest {tests} -n 2 --dist loadfile -m slow'


def _simulated_gpu(initials: str) -> str:
    tests = f"$(find tests/gpu -name 'test_[{initials}]*.py' | sort)"
    return f'{_RUN} tests/simulated_gpu/run pytest {tests} -n 2 -m "not real_gpu"'


def _benchmarks(*commands: str) -> str:
    return "\n".join(f"{_RUN} python benchmarks/{command}" for command in commands)


def _installed(requirement: str) -> str:
    """Install outside the checkout, where its pins do not apply, and train and audit three rollouts there."""
    return f"""
        repository=$PWD place=$(mktemp -d) && trap 'rm -r "$place"' EXIT && cd "$place"
        {_UV} venv -q --python 3.12 env && {_UV} pip install -q --python env/bin/python {requirement}
        env/bin/python -m trainer_hooks.trainer --num-rollout 3 --warmup-steps 2 --output-dir "$OUT/run"
        env/bin/python -m trainer_hooks.audit "$OUT/run/events.jsonl"
    """


_SLIME = '--host-root "$SLIME_ROOT" --host-python "$ENVS/slime/bin/python"'
_CHAOS = f'{_RUN} python -m trainer_hooks.chaos --seed "$SEED" --keep "$OUT"'
_TO_FILE = '--output "$OUT/result.json"'
_SMALL_LOG = "--rollouts 20 --samples 256 --cells 4"
_SHORT_RECIPE = '--num-rollout 1 --output-dir "$OUT/run"'
STEPS = (
    Step("ci-lint", 10, ("",), ".ci/run lint"),
    Step("ci-fast", 20, ("",), ".ci/run fast"),
    Step("ci-e2e", 60, (*_FAST, ".ci/run", "install.py"), ".ci/run e2e"),
    Step("ci-simulator", 10, (*_GPU, ".ci/run"), ".ci/run simulator"),
    Step("ci-simulated-gpu", 20, (*_GPU, ".ci/run"), ".ci/run simulated-gpu"),
    Step("ci-megatron", 10, (*_FAST, ".ci/run", "tests/with_megatron.sh"), ".ci/run megatron"),
    Step("ci-miles-rl", 30, (*_HOSTS, ".ci/run"), ".ci/run miles-rl"),
    Step("ci-miles-rl-te", 15, (*_HOSTS, ".ci/run"), ".ci/run miles-rl-te"),
    Step(
        "install-wheel",
        20,
        _SOURCE,
        f'{_UV} build -q --wheel --out-dir "$OUT"' + _installed('"$OUT"/*.whl'),
    ),
    Step("install-git", 20, _SOURCE, _installed('"git+file://$repository"')),
    Step("slime-shared", 80, _HOSTS, _hosts("slime", "tests/hosts --ignore tests/hosts/slime_only")),
    Step("slime-only", 90, (*_HOSTS, "tests/simulated_gpu/"), _hosts("slime", "tests/hosts/slime_only")),
    Step("slime-slow", 40, (*_HOSTS, "docs/trial.md"), _hosts("slime", "tests/hosts -m slow")),
    Step("slime-te", 30, _HOSTS, _hosts("slime", "tests/hosts --transformer-engine")),
    Step("slime-0.20", 30, _HOSTS, _hosts("slime-0.20", "tests/hosts/test_cells.py")),
    Step("slime-0.20-te", 20, _HOSTS, _hosts("slime-0.20", "tests/hosts/differential --transformer-engine")),
    Step("miles", 60, _HOSTS, _hosts("miles", "tests/hosts")),
    Step("miles-lora", 40, _HOSTS, _hosts("miles-lora", "tests/hosts/lora --transformer-engine -m slow")),
    Step("miles-dev", 60, _HOSTS, _hosts("miles-dev", "tests/hosts")),
    *(Step(f"{name}-slow", 40, _HOSTS, _hosts(name, "tests/hosts -m slow")) for name in _MILES),
    Step(
        "clients",
        30,
        (*_SOURCE, "tests/clients/", "tests/fast/support/"),
        " ".join(f'{name.upper().replace("-", "_")}_PYTHON="$ENVS/{name}/bin/python"' for name in _CLIENTS)
        + f' NEMO_RL="$NEMO_RL" {_RUN} pytest tests/clients',
    ),
    *(Step(f"slow-{name}", 60, (*_SUPPORT, f"tests/fast/{name}/"), _slow(f"tests/fast/{name}")) for name in _SLOW),
    Step("slow-others", 60, _FAST, _slow("tests/fast" + "".join(f" --ignore tests/fast/{name}" for name in _SLOW))),
    *(
        Step(f"simulated-gpu-{initials}", 60, _GPU, _simulated_gpu(initials))
        for initials in ("a-d", "e-f", "g-r", "s-z")
    ),
    Step("schedules", 15, _BENCHMARKS, _benchmarks('simulate.py --schedules 2000 --first-seed "$SEED"')),
    Step("stalls", 15, _BENCHMARKS, _benchmarks(f"bench_stalls.py --hangs 1 --slow 200 {_TO_FILE}")),
    Step(
        "differential",
        30,
        (*_BENCHMARKS, "tests/hosts/differential/"),
        _benchmarks(
            'bench_differential.py --slime "$ENVS/slime/bin/python" --miles "$ENVS/miles-rl/bin/python" '
            f'--first-seed "$SEED" --seconds 300 {_TO_FILE}'
        ),
    ),
    Step("chaos", 30, _SOURCE, f"{_CHAOS} --quick"),
    Step("chaos-slime", 30, _SOURCE, f"{_CHAOS} --host slime {_SLIME} --random 4"),
    # These are the quick forms of the benchmarks that also run on a GPU.
    Step("benchmarks-gpu", 30, _BENCHMARKS, _benchmarks('run_gpu.py --quick --without-tests --output "$OUT"')),
    Step(
        "benchmarks-drafts",
        10,
        (*_BENCHMARKS, "tests/simulated_gpu/"),
        f"SIMULATED_CUDA_DRY=1 {_RUN} tests/simulated_gpu/run python benchmarks/bench_draft_cost.py {_TO_FILE}",
    ),
    Step(
        "benchmarks-server",
        20,
        _BENCHMARKS,
        _benchmarks(
            f"bench_agents.py --parts drawn --workloads 2 --crowded 0 {_TO_FILE}",
            'bench_compare_client.py --quick --output "$OUT/client.json"',
            "bench_cpu_decode.py --concurrency 8 --prompt 16 --steps 1",
            "bench_fp8_cache.py --tokens 4",
            "bench_host.py --quick",
            "bench_http.py --requests 8 --tokens 50",
            "bench_lora.py --batch 2 --prompt 8 --steps 4",
            "bench_prompt_logprobs.py --tokens 512",
        ),
    ),
    Step(
        "benchmarks-trainer",
        15,
        _BENCHMARKS,
        _benchmarks(
            f"bench_audit.py {_SMALL_LOG}",
            f"bench_dashboard.py {_SMALL_LOG}",
            f"bench_learning.py --runs grpo/101 {_TO_FILE}",
            "bench_sharding.py --quick",
        ),
    ),
    Step(
        "benchmarks-slime",
        40,
        _BENCHMARKS,
        _benchmarks(
            f'bench_ahead.py {_SLIME} --runs model --output "$OUT/ahead.json"',
            f"bench_goodput.py {_SLIME} --runs separate separate_fault_free --minutes 2 {_TO_FILE}",
        )
        + '\n"$ENVS/slime/bin/python" benchmarks/bench_host_cells.py --quick'
        + '\n"$ENVS/slime/bin/python" benchmarks/bench_driver.py --quick',
    ),
    Step(
        "benchmarks-compare",
        40,
        (*_BENCHMARKS, "docs/recipes/"),
        'SLIME_ROOT="$SLIME_ROOT" SLIME_PYTHON="$ENVS/slime/bin/python" ' + _benchmarks(f"bench_compare.py {_TO_FILE}"),
    ),
    Step(
        "recipe-sums",
        20,
        (*_SOURCE, "docs/recipes/"),
        f"{_RUN} --with reasoning-gym python docs/recipes/sums.py {_SHORT_RECIPE}",
    ),
    Step("recipe-sums-ppo", 20, (*_SOURCE, "docs/recipes/"), f"{_RUN} python docs/recipes/sums_ppo.py {_SHORT_RECIPE}"),
)
