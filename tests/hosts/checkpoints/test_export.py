"""`megatron-rollout export` and the recipe for evaluation, on checkpoints that the framework's own script has written."""

import asyncio
import json
import shutil
import tarfile
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
import transformers
from delta_job import delta_options, replace_by_delta
from experiment import COLOCATED, Experiment
from framework_runs import LIMIT_S, forks, running, trained_samples
from moe_job import make_moe_job
from safetensors.torch import load_file, save_file
from stored_framework_runs import STORED
from torch.distributed import checkpoint as dcp

from megatron_rollout.model.checkpoint import HFReader
from tests.chaos.testbed.job import NO_PROMPTS, make_job
from tests.chaos.testbed.no_gpu import FRAMEWORK
from tests.chaos.testbed.nodes import local_nodes
from trainer_hooks.arguments import run_point
from trainer_hooks.cells.ranks.snapshot import CheckpointDamaged
from trainer_hooks.export.cli import export
from trainer_hooks.export.distributed_checkpoint import DistributedCheckpoint
from trainer_hooks.stop import STOPPED

pytestmark = pytest.mark.timeout(2 * LIMIT_S)
GROUPED_EXPERTS = """--transformer-impl transformer_engine --spec test_true_on_policy transformer_engine_spec
    --moe-grouped-gemm --trainer-cell-size 2 --expert-model-parallel-size 2"""


def launch(job, options):
    with running(job, log := job / "log", *options.split()) as run:
        assert run.wait(LIMIT_S) == 0, log.read_text()[-4000:]


def train(job, options):
    dumps = f"-- --save-debug-train-data {job}/trained/{{rollout_id}}_{{rank}}.pt"
    launch(job, f"--num-rollout 3 --save-interval 1 --lr-warmup-iters 1 {NO_PROMPTS} {options} {dumps}")


@torch.no_grad()
def logprob_error(model_directory, job, rollout):
    """Return how far transformers is from the old logprobs of a rollout, which the trainer computed before its steps."""
    model = transformers.AutoModelForCausalLM.from_pretrained(model_directory)
    tokens = {sample["index"]: sample["tokens"] for sample in torch.load(job / f"{rollout}.pt")["samples"]}
    errors = {}
    for sample in (sample for dump in job.glob(f"trained/{rollout}_*.pt") for sample in trained_samples(dump)):
        ids, trained = torch.tensor(tokens[sample["sample_index"]]), torch.as_tensor(sample["log_probs"])
        logits = model(ids[None], use_cache=False).logits[0, :-1]
        logprobs = logits.log_softmax(1).gather(1, ids[1:, None])[-len(trained) :, 0]
        errors[sample["sample_index"]] = float((logprobs - trained).abs().max())
    assert errors.keys() == tokens.keys()
    return max(errors.values())


def check_exports(job, run):
    for rollout in (0, 1):
        print(export(run_point(f"{run}:{rollout}"), directory := job / f"export-{rollout}"))
        error, of_other = logprob_error(directory, job, rollout + 1), logprob_error(directory, job, rollout)
        print(f"the largest error is {error:.1e}, and {of_other:.1e} for the weights of one rollout earlier")
        assert error < 1e-5 < 1e-3 < of_other


def tied_job(directory):
    """As in Qwen3-0.6B, the base model stores its output layer too."""
    file = make_job(directory, tied=True) / "hf/model.safetensors"
    weights = load_file(file)
    save_file(weights | {"lm_head.weight": weights["model.embed_tokens.weight"].clone()}, file, {"format": "pt"})
    return directory


@pytest.mark.slow
def test_an_export_has_the_trainers_logprobs_and_equals_that_of_an_evaluation(tmp_path):
    job, run = tied_job(tmp_path / "job"), tmp_path / "run"
    train(job, f"--run-dir {run} --no-lean-steps")
    check_exports(job, run)

    before = {path: path.read_bytes() for path in run.rglob("*") if path.is_file()}
    recipe = f"--num-rollout 0 --ckpt-step 1 -- --save-hf {tmp_path}/hf/{{rollout_id}}"
    launch(job, f"--run-dir {run} --lr-warmup-iters 1 {NO_PROMPTS} {recipe}")
    assert {path: path.read_bytes() for path in before} == before
    ours, theirs = HFReader(job / "export-1"), HFReader(tmp_path / "hf/1")
    assert all(torch.equal(ours.whole(name), theirs.whole(name)) for name in ours.files)


@pytest.mark.slow
@pytest.mark.only("slime")
@pytest.mark.transformer_engine
def test_grouped_experts_from_two_ranks_are_exported(tmp_path):
    job, run = make_moe_job(tmp_path / "job"), tmp_path / "run"
    train(job, f"--run-dir {run} {GROUPED_EXPERTS}")
    check_exports(job, run)


@pytest.mark.slow
@pytest.mark.transformer_engine
@pytest.mark.parametrize("family", ["qwen3_5", "qwen3_next"])
def test_gated_deltanet_is_exported(tmp_path, family):
    job, run = make_job(tmp_path / "job"), tmp_path / "run"
    replace_by_delta(job / "hf", family, dtype="float32")
    # Miles looks for this key in the job's empty checkpoint, and then starts from the seeded weights.
    dcp.save({"weight_layout_version": torch.ones(1)}, checkpoint_id=job / "iter_0000000", no_dist=True)
    train(job, f"--run-dir {run} {delta_options(FRAMEWORK, family)}")
    check_exports(job, run)


async def reward(args, sample, **_):
    """The first attempt at each evaluation never ends."""
    job = Path(args.hf_checkpoint).parent
    marker = job / f"evaluating-after-{len(list(job.glob('trained/*'))) - 1}"
    if sample.label == "held out" and not marker.exists():
        marker.touch()
        await asyncio.Event().wait()
    return float(sample.index % 2)


@pytest.mark.slow
def test_a_run_that_was_stopped_in_an_evaluation_is_exported_and_repeats_it(tmp_path, monkeypatch):
    job = make_job(tmp_path / "job")
    (job / "held_out.jsonl").write_text(json.dumps({"prompt": "abc", "answer": "held out"}))
    options = f"""{COLOCATED} --num-rollout 2 --no-lean-steps --eval-interval 1 --skip-eval-before-train
        --eval-prompt-data words {job}/held_out.jsonl --custom-rm-path {__name__}.reward"""
    dumps = f"""--save-debug-rollout-data {job}/{{rollout_id}}.pt
        --save-debug-train-data {job}/trained/{{rollout_id}}_{{rank}}.pt"""
    for name, value in forks().variables.items():
        monkeypatch.setenv(name, value)
    with local_nodes(gpus=1) as nodes:
        run = Experiment(job, tmp_path, nodes.environment, options)
        for rollout in (0, 1):  # The second is the run's last.
            with run.launched(dumps, STOPPED):
                run.until((job / f"evaluating-after-{rollout}").exists)
                run.stop()
            export(run_point(str(run.run)), job / f"export-{rollout}")
        run.launch(dumps)
    events = run.events("generation_ended")
    ended = [(event["rollout_id"], event["evaluation"], "scores" in event.fields) for event in events]
    assert ended == [(0, False, False), (0, True, True), (1, False, False), (1, True, True)]
    assert logprob_error(job / "export-0", job, 1) < 1e-5 < 1e-3 < logprob_error(job / "export-1", job, 1)


@pytest.fixture
def stored(tmp_path, request):
    with tarfile.open(STORED / f"{getattr(request, 'param', '348bd976')}-slime-run.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    return tmp_path / "save"


@pytest.mark.only("slime")
@pytest.mark.parametrize("stored", ["24cfd57", "373a6b7", "1898d3d", "348bd976"], indirect=True)
def test_a_stored_run_is_exported_once_its_base_model_is_named(stored, dense, tmp_path):
    with pytest.raises(ValueError, match="has no config.json; .* --hf-checkpoint"):
        export(run_point(str(stored)), tmp_path / "out")
    export(run_point(str(stored)), tmp_path / "out", str(dense / "hf"))
    trained, base = HFReader(tmp_path / "out"), HFReader(dense / "hf")
    assert trained.files.keys() == base.files.keys()
    assert all(0 < (trained.whole(name) - base.whole(name)).abs().max() < 0.01 for name in base.files)


@pytest.mark.only("miles")
def test_another_frameworks_checkpoint_is_refused(stored, dense, tmp_path):
    with pytest.raises(ValueError, match="needs slime .* the run's own environment"):
        export(run_point(str(stored)), tmp_path / "out", str(dense / "hf"))


@pytest.mark.only("slime")
@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("renamed", "model.norm.weight .* which lacks it"),
        ("family", "Unsupported model.* --save-hf"),
        ("cut", "damaged"),
    ],
)
def test_a_checkpoint_that_does_not_convert_leaves_nothing(stored, dense, tmp_path, fault, message):
    base = shutil.copytree(dense / "hf", tmp_path / "base")
    if fault == "renamed":
        weights = load_file(base / "model.safetensors")
        weights["norm.weight"] = weights.pop("model.norm.weight")
        save_file(weights, base / "model.safetensors")
    elif fault == "family":
        config = json.loads((base / "config.json").read_text())
        (base / "config.json").write_text(json.dumps(config | {"model_type": "olmo2"}))
    for shard in stored.glob("*/*.distcp") if fault == "cut" else ():
        shard.write_bytes(shard.read_bytes()[:1000])
    with pytest.raises((ValueError, CheckpointDamaged), match=message):
        export(run_point(str(stored)), tmp_path / "exports/out", str(base))
    assert list((tmp_path / "exports").iterdir()) == []


def test_a_live_run_may_delete_the_checkpoint_that_is_being_read(stored):
    with ExitStack() as files:
        expected = dict(DistributedCheckpoint(stored / "iter_0000001", files).parameters())
        checkpoint = DistributedCheckpoint(stored / "iter_0000001", files)
        shutil.rmtree(stored)
        torch.testing.assert_close(dict(checkpoint.parameters()), expected, rtol=0, atol=0)
