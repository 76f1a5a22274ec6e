"""A shell in which the frameworks' real launch scripts train a tiny model on the CPU.

Those scripts kill Ray and Python processes by name, and start Ray with its dashboard. Here they find stubs in place of
all such commands, and `Shell.run` verifies that before each script. `ray_job.py` stands in for `ray job submit`.
"""

import contextlib
import importlib
import json
import os
import re
import shutil
import subprocess
import sys
import zlib
from pathlib import Path

import psutil
import sglang_servers
from framework_runs import PLAIN_PYTHON, PYTHON, forks

from tests.chaos.testbed.job import make_job, options
from tests.chaos.testbed.no_gpu import FRAMEWORK
from tests.chaos.testbed.nodes import local_nodes
from tests.chaos.testbed.train_host import WORDS
from trainer_hooks.runs.folders import TRACKER

CHECKOUT = Path(next(iter(importlib.import_module(FRAMEWORK).__path__))).parent
GPUS = 2
#: The commands of the scripts that do nothing here. `ray` does something only for `ray job submit`.
INERT = ("pkill", "killall", "ssh", "sleep", "nvidia-smi", "hf", "torchrun")
#: What would get past the stubs: a command by its path, another PATH, or the shell's own `kill`.
_BYPASS = re.compile(rf"/({'|'.join(INERT)}|ray)\s|(?<![A-Z_])PATH\b|(?m:^|[;&|\"'])\s*kill\s|os\.kill|ray\.init")
_SMALL_CACHE = "--rollout-kv-cache-gb 0.01 --rollout-max-requests 16"
#: The paths that the scripts name under /root: the model, the prompts, and the directory of --load and --save.
_PLACES = {
    "slime": ("Qwen3-4B", ".", "Qwen3-4B_slime"),
    "miles": ("models/Qwen3-4B", "datasets", "shared_data/checkpoints"),
}


async def reward(args, sample):
    """The tiny model solves no task. Every second group has equal rewards, and each of the others has a gradient."""
    return 0.0 if (sample.group_index or 0) % 2 else zlib.crc32(bytes(sample.tokens)) / 2**32


def _write_root(root):
    """Write the scripts' inputs, and a real run at rollout 499. Return the options that shrink the scripts to them."""
    model, data, saved = (root / place for place in _PLACES[FRAMEWORK])
    job = make_job(root / "job", chat_template="{% for message in messages %}{{ message.content }} {% endfor %}")
    shutil.copytree(job / "hf", model)
    shutil.copytree(job / "hf", f"{model}_torch_dist")  # slime also loads this format.
    rows = [{"prompt": [{"role": "user", "content": word}], "label": word} for word in WORDS]
    for name in ("dapo-math-17k", "aime-2024"):
        (data / name).mkdir(parents=True)
        (data / name / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    saved.mkdir(parents=True)
    (saved / TRACKER).write_text("499")
    tiny = options(job)
    smaller = f"""
        --tensor-model-parallel-size 1 --rollout-num-gpus-per-engine 1 --actor-num-gpus-per-node {GPUS}
        --num-gpus-per-node {GPUS} --rollout-batch-size 2 --n-samples-per-prompt 4 --global-batch-size 8
        --rollout-max-response-len 12 --n-samples-per-eval-prompt 1 --eval-max-response-len 12 --eval-interval 4
        --save-interval 4 --custom-rm-path {__name__}.reward --router-prometheus-host 127.0.0.1
        --heartbeat-misses 120 --no-warm-spares
        {f"--ref-load {job}/iter_0000000" if FRAMEWORK == "miles" else ""}"""  # See `make_job`.
    return [*tiny[tiny.index("--num-layers") :], *smaller.split()]


def _exported(variables):
    return "".join(f"export {name}='{value}'\n" for name, value in variables.items())


class Shell:
    """Runs commands in `checkout`, which has the framework's files. The scripts' /root is `root`.

    Attributes:
        variables: The values for the names that docs/trial.md exports.
    """

    def __init__(self, directory, nodes):
        self.root, self.checkout, self._stubs = directory / "root", directory / "checkout", directory / "bin"
        shutil.copytree(CHECKOUT / "scripts", self.checkout / "scripts")
        (self.checkout / "train.py").symlink_to(CHECKOUT / "train.py")  # A copy would count as the user's script.
        self.variables = {
            "TRIAL": str(directory / "trial"),
            "MODEL": str(self.root / _PLACES[FRAMEWORK][0]),
            "ROLLOUT_PYTHON": str(self._stubs / "rollout-python"),
        }
        job = {name: nodes.environment[name] for name in ("RAY_ADDRESS", "RAY_ENABLE_AUTO_CONNECT")}
        settings = {
            "root": f"{self.root}/",
            "options": _write_root(self.root),
            "engine_options": {"sglang": sglang_servers.OPTIONS, "megatron": _SMALL_CACHE.split()},
            "variables": job | {"RAY_DEDUP_LOGS": "0"},
        }
        (directory / "job.json").write_text(json.dumps(settings))
        self._write_stubs(directory / "job.json")
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("BASH_", "WANDB_"))}
        self._environment = inherited | self.variables | {"PATH": f"{self._stubs}:{os.environ['PATH']}"}

    def _write_stubs(self, settings):
        submit = f"{sys.executable} -I {Path(__file__).with_name('ray_job.py')} {settings}"
        # Our server rejects the recorded --sglang-dtype float32, so only SGLang's Python adds it.
        shorter = f"--sglang-dtype auto --sglang-python {self._stubs}/sglang-python --repeats 1 --rollouts-per-start 1"
        stubs = dict.fromkeys(INERT, "") | {
            "ray": f'[ "$1 $2" != "job submit" ] || exec {submit} "$@"',
            "python3": f'exec {sys.executable} "$@"',
            "rollout-python": f'{_exported(forks().variables)}ROLLOUT_PYTHON={PLAIN_PYTHON} exec {PYTHON} "$@"',
            "sglang-python": f"""{_exported(sglang_servers.server_variables())}
                [ $2 != sglang.launch_server ] || set -- "$@" --dtype float32
                exec {sys.executable} "$@" """,
            "megatron-rollout": f"""unset TESTBED_FORKS
                [ $1 != compare ] || set -- "$@" {shorter} {_SMALL_CACHE}
                exec {sys.executable} -m trainer_hooks "$@" """,
        }
        self._stubs.mkdir()
        for name, text in stubs.items():
            (self._stubs / name).write_text(f"#!/bin/sh\n{text}\n")
            (self._stubs / name).chmod(0o755)

    def _verify_stubs(self, scripts):
        names = (*INERT, "ray")
        found = subprocess.check_output(["bash", "-c", f"command -v {' '.join(names)}"], env=self._environment)
        assert found.decode().split() == [str(self._stubs / name) for name in names]
        for script in scripts:
            assert not (bypass := _BYPASS.search(script.read_text())), f"{script} may bypass the stubs: {bypass[0]}"

    @contextlib.contextmanager
    def run(self, commands, scripts, log):
        """Start `commands`, which may run the files `scripts`, and yield their process."""
        self._verify_stubs(scripts)
        with log.open("w") as output:
            streams = dict(stdin=subprocess.DEVNULL, stdout=output, stderr=output)
            process = psutil.Popen(["bash", "-ec", commands], cwd=self.checkout, env=self._environment, **streams)
        try:
            yield process
        finally:
            with contextlib.suppress(psutil.NoSuchProcess):
                for one in (*process.children(recursive=True), process):
                    one.kill()


@contextlib.contextmanager
def shell(directory):
    """Yield a `Shell` whose jobs share one Ray node."""
    servers = (forks(), sglang_servers.forks())
    earlier = {pid for one in servers for pid in one.forks()}
    before = dict(os.environ)
    os.environ.update(forks().variables | sglang_servers.job_variables())
    try:
        with local_nodes(gpus=GPUS) as nodes:
            yield Shell(directory, nodes)
    finally:
        os.environ.clear()
        os.environ.update(before)
        for pid in {pid for one in servers for pid in one.forks()} - earlier:  # Miles' router outlives its run.
            with contextlib.suppress(psutil.NoSuchProcess):
                psutil.Process(pid).kill()
