"""An adapter in our trainer cells, whose ranks are forked processes, against Miles' own train actor."""

import importlib
import tarfile
from pathlib import Path

import pytest
import torch
from cells import cells_of, rollout_data
from lora_runs import TINY, distance, make_model, saved_adapter
from safetensors.torch import load_file, save_file
from stored_framework_runs import LORA, STORED
from test_lora_runs import pytestmark  # noqa: F401
from worlds import Harness, TrainActor, call

from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events
from trainer_hooks.frameworks.options.inherited_faults import handle_inherited_faults
from trainer_hooks.frameworks.options.reference_updates import FOLDER
from trainer_hooks.frameworks.seam.settings import Settings

ROLLOUTS = 4
#: Each rollout has two steps, and the model is offloaded between rollouts.
TRAINING = f"""--num-rollout {ROLLOUTS} --lr-decay-style linear --lr-decay-iters 12 --save-interval 1 --offload-train
    --use-dynamic-batch-size --custom-megatron-init-path unrounded_gradient.use_unfused_cross_entropy"""
#: The reference model takes over the adapter after rollouts 1 and 3.
BRIDGE = f"""{TINY} {TRAINING} --megatron-to-hf-mode bridge --target-modules all-linear --calculate-per-token-loss
    --use-kl-loss --kl-loss-coef 0.5 --kl-loss-type low_var_kl --ref-update-interval 2"""
NATIVE = f"{TINY} {TRAINING} --transformer-impl local --target-modules o_proj,down_proj"
KILL = "after_step:SIGKILL:trainer:0@0"


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    importlib.import_module("megatron.bridge.training.config")  # Every rank would import it.
    return make_model(tmp_path_factory.mktemp("job"), rollouts=ROLLOUTS)


def train_alone(job, saves, options):
    with Harness(job, *f"{options} --save {saves}".split()) as host:
        world = host.start()
        for rollout in range(ROLLOUTS):
            call(world, "train", rollout, host.batch(rollout, dp_size=1))
            call(world, "save_model", rollout)
            call(world, "sleep")
    return saves


def train_in_cells(job, output, options, reference="", **cell_options):
    """Train until the last rollout, and return the folder of the checkpoints. `reference` is the launcher's choice."""

    def prepare(args):
        handle_inherited_faults(args)
        Settings(args).loaded_reference = reference

    words = f"{options} --save {output}/saved".split()
    with cells_of(job, output, *words, rollouts=ROLLOUTS, prepare=prepare, **cell_options) as (group,):
        for rollout in range(group.args.start_rollout_id, ROLLOUTS):
            group.async_train(rollout, rollout_data(group, rollout))
            group.cells.gather(wait=True)
            group.save_model(rollout, force_sync=True)
            group.offload()
    assert audit(read_events(output / "events.jsonl")).problems == []
    return output / "saved"


def check_same_adapter(saves, expected):
    last, before = (saved_adapter(expected, ROLLOUTS - back) for back in (1, 2))
    error = distance(saved_adapter(saves, ROLLOUTS - 1), last)
    print(f"the adapters are {error:.1e} apart")
    assert error <= 1e-6 < distance(last, before) / 100


@pytest.fixture(scope="module")
def alone(job, tmp_path_factory):
    """The model of Miles alone is told about the per-token loss."""
    options = f"{BRIDGE} --ref-load {job}/hf --custom-megatron-init-path per_token_miles.install"
    return train_alone(job, tmp_path_factory.mktemp("alone"), options)


@pytest.fixture(scope="module")
def cells(job, tmp_path_factory):
    """The first cell dies between two steps, and its replacement then writes the checkpoints."""
    return train_in_cells(job, tmp_path_factory.mktemp("cells"), f"{BRIDGE} --ref-load {job}/hf", faults=[KILL])


def test_cells_train_the_adapter_of_miles_alone_through_a_kill(cells, alone, job):
    """A heal has the adapter, two moments and two backups. With the base model, it would have that three times."""
    check_same_adapter(cells, alone)
    (size,) = (e["bytes"] for e in read_events(cells.parent / "events.jsonl") if e.kind == "heal" and e["source"] == 1)
    assert size < sum(tensor.nbytes for tensor in load_file(job / "hf/model.safetensors").values())


def test_cells_train_the_native_adapter_of_miles_alone_through_a_kill(job, tmp_path):
    expected = train_alone(job, tmp_path / "alone", NATIVE)
    check_same_adapter(train_in_cells(job, tmp_path, NATIVE, faults=[KILL]), expected)


@pytest.mark.parametrize(("rollout", "reference", "size"), [(0, "", 1), (2, FOLDER, 2)])
def test_one_cell_resumes_with_the_reference_model_of_two(cells, alone, job, tmp_path, rollout, reference, size):
    """That model is the base model after rollout 0, and has an earlier adapter after rollout 2."""
    options = f"{BRIDGE} --ref-load {job}/hf --load {cells} --ckpt-step {rollout}"
    check_same_adapter(train_in_cells(job, tmp_path, options, reference, cells=1, size=size), alone)


def test_a_resume_refuses_other_base_weights(cells, tmp_path):
    job = make_model(tmp_path / "job", rollouts=ROLLOUTS)
    weights = load_file(job / "hf/model.safetensors")
    weights["model.norm.weight"] += 1
    save_file(weights, job / "hf/model.safetensors", metadata={"format": "pt"})
    with pytest.raises(Exception, match="other base weights"):
        train_in_cells(job, tmp_path, f"{BRIDGE} --ref-load {job}/hf --load {cells} --ckpt-step 0", cells=1)


class StoringActor(TrainActor):
    def store_state(self, file):
        """Store this rank's state, with the structure that `stored_state` returns."""
        named = ((name.replace("module.", ""), weight) for name, weight in self.model[0].named_parameters())
        (inner,) = (part.optimizer for part in self.optimizer.chained_optimizers)
        (group,) = inner.param_groups
        state = {name: group[name] for name in ("step", "lr")} | dict(samples=self.opt_param_scheduler.num_steps)
        state["model"] = {name: weight.detach() for name, weight in named if weight.requires_grad}
        torch.save(state | dict(moments=[dict(inner.state[shard]) for shard in group["params"]]), file)


def stored_state(file: Path):
    stored = torch.load(file)
    (optimizer,) = stored["optimizer"][0]["live"]
    state = dict(model=stored["model"][0], moments=optimizer["moments"], samples=stored["scheduler"]["num_steps"])
    return state | {name: optimizer["groups"][0][name] for name in ("step", "lr")}


@pytest.mark.parametrize("release", ["373a6b7", "1898d3d", "348bd976"])
def test_a_checkpoint_of_an_earlier_release_is_loaded_whole(release, job, tmp_path):
    with tarfile.open(STORED / f"{release}-lora-run.tar.xz") as tar:
        tar.extractall(tmp_path, filter="data")
    options = f"{TINY} {LORA} --ref-load {tmp_path}/job/hf --load {tmp_path}/a/saved".split()
    with cells_of(tmp_path / "job", tmp_path / "new", *options, cells=1, actor=StoringActor) as (group,):
        assert group.args.start_rollout_id == 2
        group.call_all("store_state", tmp_path / "loaded.pt")
    expected = stored_state(tmp_path / "a/saved/iter_0000001/trainer_state/rank0.pt")
    torch.testing.assert_close(torch.load(tmp_path / "loaded.pt"), expected, rtol=0, atol=0)
