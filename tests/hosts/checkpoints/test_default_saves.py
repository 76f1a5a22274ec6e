"""What the framework's real parser and script load and save, for commands that once lost a model or trained another."""

import json
import multiprocessing
import subprocess
import sys
import tarfile
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pytest
import torch
from experiment import weights
from framework_modules import framework_module
from framework_runs import LIMIT_S, forks
from stored_framework_runs import STORED

from megatron_rollout.config.flags import ConfigError
from tests.chaos.testbed.job import NO_PROMPTS, make_job, options
from tests.chaos.testbed.no_gpu import FRAMEWORK
from tests.chaos.testbed.nodes import local_nodes
from trainer_hooks.frameworks.launcher.launch import install
from trainer_hooks.frameworks.seam.adapter import installed_adapter
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.runs.folders import TRACKER

pytestmark = [pytest.mark.only("slime"), pytest.mark.timeout(4 * LIMIT_S)]


def _parse(words):
    sys.argv = ["train.py", *words]
    install(installed_adapter(FRAMEWORK))
    try:
        args = framework_module("utils.arguments").parse_args()
    except ConfigError as refusal:
        return {"refusal": str(refusal)}
    return {"load": args.load, "hooks": Settings(args).init_hooks}


def parse(job, more):
    """Return what the launcher makes of a command, in a process of its own."""
    framework_module("utils.arguments")
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("fork")) as pool:
        return pool.submit(_parse, options(job, *more.split())).result()


def with_rope(job, **rope):
    config = json.loads((job / "hf/config.json").read_text())
    config["rope_parameters"] |= rope
    (job / "hf/config.json").write_text(json.dumps(config))
    return job


@pytest.fixture
def saves(tmp_path):
    """Return the options with which a stored run has saved."""
    with tarfile.open(STORED / "348bd976-slime-run.tar.xz") as tar:
        tar.extractall(tmp_path, filter="data")
    return f"--save {tmp_path}/save --save-interval 1 {NO_PROMPTS}"


@pytest.mark.parametrize("cells", [True, False])
def test_a_new_run_in_another_runs_save_is_refused(dense, tmp_path, saves, cells):
    more = f"--num-trainer-cells 1 --output-dir {tmp_path}/b" * cells
    assert "has the checkpoints of another run" in parse(dense, f"{saves} {more}")["refusal"]


@pytest.mark.parametrize("resume", ["--num-trainer-cells 1 --output-dir {0}/a", "--load {0}/save"])
def test_a_stored_run_resumes_with_a_moved_model_but_not_with_another_rope(dense, tmp_path, saves, resume):
    more = f"{saves} {resume.format(tmp_path)}"
    assert parse(dense, more)["load"] == f"{tmp_path}/save"
    other = with_rope(make_job(tmp_path / "other", rollouts=0), rope_theta=500.0)
    assert "was trained with --rotary-base 10000 (now 500)" in parse(other, more)["refusal"]


def test_the_readmes_diff_keeps_the_scripts_initial_weights(dense, tmp_path):
    (tmp_path / "sft").mkdir()
    (tmp_path / "sft" / TRACKER).write_text("release")
    script = f"--load {tmp_path}/sft --ref-load {dense}/hf --save {tmp_path}/old --save-interval 1"
    diff = f"--num-trainer-cells 1 --output-dir {tmp_path}/run --load {tmp_path}/run/c --save {tmp_path}/run/c"
    assert parse(dense, script)["load"] == parse(dense, f"{script} {diff}")["load"] == f"{tmp_path}/sft"


def test_the_launcher_scales_the_trainers_rope_without_our_engine(dense, tmp_path):
    yarn = with_rope(make_job(tmp_path, rollouts=0), rope_type="yarn", factor=4.0, original_max_position_embeddings=64)
    hook = "trainer_hooks.frameworks.rank.rope.install"
    assert [hook in parse(job, "")["hooks"] for job in (dense, yarn)] == [False, True]


@pytest.mark.slow
def test_ppo_with_one_save_resumes_both_roles_without_cells(tmp_path, monkeypatch):
    """An error ends the first launch in rollout 2."""
    job = make_job(tmp_path / "job")
    (job / "prompts.jsonl").write_text('{"prompt": "abc"}\n' * 8)
    script = Path(framework_module("utils").__path__[0]).parents[1] / "train.py"
    for name, value in forks().variables.items():
        monkeypatch.setenv(name, value)

    def train(run, status=0):
        more = f"""--advantage-estimator ppo --no-offload-train --debug-train-only --ref-load {job}/iter_0000000
            --prompt-data {job}/prompts.jsonl --input-key prompt --rollout-function-path killed_runs.generate_rollout
            --output-dir {run} --load {run}/save --save {run}/save --save-interval 1"""
        words = options(job, *more.split(), generates=True)
        words[words.index("--load") + 1] = str(
            job / "missing"
        )  # slime cannot load a critic from a Hugging Face folder.
        with (tmp_path / "log").open("w") as log:
            command = [sys.executable, "-m", f"trainer_hooks.{FRAMEWORK}", script, *words]
            ended = subprocess.run(command, env=nodes.environment, stdout=log, stderr=log, timeout=LIMIT_S)
        assert ended.returncode == status, (tmp_path / "log").read_text()[-4000:]

    calm, resumed = tmp_path / "calm", tmp_path / "resumed"
    calm.mkdir()
    resumed.mkdir()
    with local_nodes(gpus=1) as nodes:
        train(calm)
        (resumed / "raise-2").touch()
        train(resumed, status=1)
        (resumed / "raise-2").rename(resumed / "raise-0")  # A run that started over would fail.
        train(resumed)
    for directory, rows in (("save", 40), ("save_critic", 1)):
        before, expected, got = (
            weights(calm / directory, 1),
            weights(calm / directory, 2),
            weights(resumed / directory, 2),
        )
        assert len(got["output_layer.weight"]) == rows and got.keys() == expected.keys()
        assert all(torch.equal(got[name], expected[name]) for name in expected)
        assert not torch.equal(got["output_layer.weight"], before["output_layer.weight"])
