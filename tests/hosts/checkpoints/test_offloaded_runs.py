"""An offloaded trainer in bfloat16 saves, exports and sends the weights that an undisturbed run trains.

The testbed's memory saver fills what a pause frees with NaN. In float32, the master weights would be among that.
"""

import functools
import inspect
import json
from pathlib import Path

import experiment
import httpx
import pytest
import torch
from experiment import COLOCATED, SYNTHETIC, Experiment, weights
from framework_runs import LIMIT_S, PYTHON, forks
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM

from tests.chaos.testbed.job import make_job
from tests.chaos.testbed.no_gpu import FRAMEWORK
from tests.chaos.testbed.nodes import local_nodes
from trainer_hooks.export.cli import main as export
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.runs.folders import completed, tracked

pytestmark = pytest.mark.timeout(2 * LIMIT_S)
ONLY_MILES = pytest.mark.only("miles")
STOPPED, FAILED, REFUSED = 130, 1, 2
SCRIPT = "--num-rollout 4 --save-interval 2"
TRAIN_ONLY = f"{SYNTHETIC} --debug-train-only"
SEPARATE = f"--rollout-backend megatron --rollout-python {PYTHON} --rollout-num-gpus 1"
PPO = "--advantage-estimator ppo"
KL = "--use-kl-loss --kl-loss-coef 0.1"
REMATERIALIZED = "--rematerialize-param-from-master-weight --colocate-memory-peak-device gpu"
PROBE = list(range(3, 19))


def generate_rollout(args, rollout_id, data_source, evaluation=False):
    """Store the server's logprobs of PROBE beside the prompts, and return the job's synthetic samples."""
    request = dict(input_ids=PROBE, sampling_params={"max_new_tokens": 1}, return_logprob=True, logprob_start_len=0)
    url = f"http://{args.sglang_router_ip}:{args.sglang_router_port}/generate"
    reply = httpx.post(url, json=request, timeout=120, trust_env=False).raise_for_status().json()
    logprobs = [entry[0] for entry in reply["meta_info"]["input_token_logprobs"][1:]]
    Path(args.prompt_data).with_name(f"probe-{rollout_id}.json").write_text(json.dumps(logprobs))
    return experiment.generate_rollout(args, rollout_id, data_source, evaluation)


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    return make_job(tmp_path_factory.mktemp("job"), rollouts=4)


@pytest.fixture(scope="module")
def make(job, tmp_path_factory):
    """Return a function that makes an `Experiment`."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in forks().variables.items():
            patch.setenv(name, value)
        with local_nodes(gpus=2) as nodes:

            def make(*options):
                script = " ".join((SCRIPT, *options))
                if KL in script and FRAMEWORK == "slime":
                    script += f" --ref-load {job}/hf"
                environment = nodes.environment | {"TESTBED_BFLOAT16": "1"}
                return Experiment(job, tmp_path_factory.mktemp("experiment"), environment, script)

            yield make


def without_run_dir(run, more="", status=0, *, has_plugin=True):
    if not has_plugin:
        del run._command[1:3]
    with run.launched(more, status, diff=f"--save {run.saves}"):
        pass
    return run


@pytest.fixture(scope="module")
def undisturbed(make):
    """Return a function that gives the --save of a run without servers or faults.

    For Miles, that is the framework alone, which is right if it does not offload. slime alone would save the critic over
    the actor.
    """

    @functools.cache
    def saves(algorithm):
        if FRAMEWORK == "miles":
            return without_run_dir(make(TRAIN_ONLY, algorithm, "--no-offload-train"), has_plugin=False).saves
        (run := make(TRAIN_ONLY, algorithm)).launch("")
        return run.saves

    return saves


def check_checkpoint(saves, expected_saves, rollout):
    got, expected = weights(saves, rollout), weights(expected_saves, rollout)
    assert expected and all(tensor.any() for name, tensor in expected.items() if name.endswith("linear_qkv.weight"))
    torch.testing.assert_close(got, expected, rtol=0, atol=0)


def tensors_in(folder):
    return {name: tensor for file in folder.glob("*.safetensors") for name, tensor in load_file(file).items()}


def check_export(folder, saves, rollout):
    """Compare a Hugging Face model with the checkpoint, in a matrix of each layer and in the output layer."""
    exported, saved = tensors_in(folder), weights(saves, rollout)
    for layer, matrix in enumerate(saved["decoder.layers.mlp.linear_fc2.weight"]):
        assert torch.equal(exported[f"model.layers.{layer}.mlp.down_proj.weight"].float(), matrix)
    head = exported["lm_head.weight"].float()
    assert torch.equal(head, saved["output_layer.weight"][: len(head)])


@pytest.mark.parametrize(
    ("algorithm", "layout", "ending"),
    [
        pytest.param(PPO, SEPARATE, STOPPED, id="critic-separate-stop"),
        pytest.param(PPO, COLOCATED, FAILED, id="critic-colocated-error", marks=pytest.mark.slow),
        pytest.param(KL, COLOCATED, FAILED, id="reference-colocated-error", marks=pytest.mark.slow),
        pytest.param(KL, f"{COLOCATED} {REMATERIALIZED}", STOPPED, id="rematerialized-stop", marks=ONLY_MILES),
    ],
)
def test_checkpoints_exports_and_servers_have_the_trained_weights(make, undisturbed, algorithm, layout, ending):
    """The script saves rollouts 1 and 3, and the first launch ends with a save of rollout 2."""
    hooks = f"--rollout-function-path {__name__}.generate_rollout --save-hf hf/{{rollout_id}}"
    run = make(algorithm, layout, hooks)
    if ending == STOPPED:
        with run.held_in(3) as wait, run.launched("", STOPPED):
            wait()
            run.stop()
    else:
        (run.folder / "raise-3").touch()
        run.launch("", FAILED)
        (run.folder / "raise-3").unlink()
    run.check_nothing_is_lost(2)
    assert export([str(run.run), str(run.folder / "2")]) == 0
    check_export(run.folder / "2", run.saves, 2)
    run.launch("")
    run.check_nothing_is_lost(3)
    for rollout in (1, 3):
        for suffix in ("", "_critic") if algorithm == PPO else ("",):
            check_checkpoint(f"{run.saves}{suffix}", f"{undisturbed(algorithm)}{suffix}", rollout)
        check_export(run.run / f"hf/{rollout}", run.saves, rollout)
    for rollout, folder in ((2, run.run / "hf/1"), (3, run.folder / "2")):
        with torch.no_grad():
            logits = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)(torch.tensor([PROBE])).logits
        expected = logits[0, :-1].log_softmax(-1)[range(len(PROBE) - 1), PROBE[1:]]
        served = torch.tensor(json.loads((run.folder / f"probe-{rollout}.json").read_text()))
        torch.testing.assert_close(served, expected, rtol=0, atol=1e-4)


@ONLY_MILES
def test_a_launch_without_a_run_directory_saves_the_actor_beside_its_critic(make, undisturbed):
    run = without_run_dir(make(TRAIN_ONLY, PPO))
    check_checkpoint(run.saves, undisturbed(PPO), 3)


@ONLY_MILES
@pytest.mark.slow
def test_a_checkpoint_without_weights_is_not_exported_and_resumes_from_its_master_weights(make, undisturbed, capsys):
    harmed = without_run_dir(make(TRAIN_ONLY, PPO), has_plugin=False)
    assert all(tensor.isnan().all() for name, tensor in weights(harmed.saves, 1).items() if "decoder" in name)
    assert export([f"{harmed.saves}:1", str(harmed.folder / "out")]) == REFUSED
    assert "does not hold a trained model" in capsys.readouterr().err and not (harmed.folder / "out").exists()

    # This is the changelog's command.
    (branch := make(TRAIN_ONLY, PPO)).launch(f"--from {harmed.saves}:1 --num-rollout 3 --lr 0 --min-lr 0")
    assert "taken from its optimizer's master weights" in branch.log.read_text()
    assert export([str(branch.run), str(harmed.folder / "out")]) == 0
    check_export(harmed.folder / "out", undisturbed(PPO), 1)

    (branch := make(TRAIN_ONLY, PPO)).launch(f"--from {harmed.saves}:1")
    check_checkpoint(branch.saves, undisturbed(PPO), 3)


def lose_weights_in_last_rollout(args):
    """Run in each train actor."""

    @adapter().targets.train.wrapper()
    def train_and_lose(original, *arguments, **options):
        """Leave the weights as new memory would be."""
        given = inspect.signature(original).bind(*arguments, **options).arguments
        result = original(*arguments, **options)
        for weight in given["model"][0].parameters():
            if weight.requires_grad and given["rollout_id"] == 3:
                weight.data.zero_()
        return result


@pytest.mark.parametrize("has_run_dir", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_save_of_zeros_is_refused_and_the_previous_checkpoint_stays(make, has_run_dir):
    hook = f"--custom-megatron-init-path {__name__}.lose_weights_in_last_rollout"
    run = make(TRAIN_ONLY, hook, "--save-retain-interval 4")
    run.launch("--max-run-restarts 0", FAILED) if has_run_dir else without_run_dir(run, status=FAILED)
    assert "matrices of the trainable weights are zero" in run.log.read_text()
    assert tracked(run.saves) == 1 and list(dict(completed(run.saves))) == [1]
    assert weights(run.saves, 1)["output_layer.weight"].any()
