"""LoRA in Miles' own `train.py`, in an environment from `make_env.sh` beside this file.

DIR/bin/python -m pytest tests/hosts/lora --transformer-engine -m slow
"""

import pytest
import torch
from drawn_options import EPSILON, TOLERANCE
from framework_runs import LIMIT_S, PYTHON
from lora_runs import Run, make_model
from lora_scripts import COLOCATED, COLOCATED_TP_2, manual_options
from safetensors.torch import load_file

from trainer_hooks.arguments import run_point
from trainer_hooks.audit import audit
from trainer_hooks.export.cli import export

pytestmark = [
    pytest.mark.slow,
    pytest.mark.transformer_engine,
    pytest.mark.only("miles-v0.1.0"),
    pytest.mark.timeout(3 * LIMIT_S),
]

#: The largest difference of a logprob. The adapter's effect must be ten times as large.
LOGPROBS = {"float32": 1e-5, "bfloat16": 0.02}
#: Each rollout has two steps. The reference model takes over the adapter after rollouts 1 and 3.
TRAINING = """--num-rollout 5 --lr-decay-style linear --lr-decay-iters 12 --lr-warmup-iters 1 --lr-warmup-init 2e-3
    --use-kl-loss --kl-loss-coef 0.5 --kl-loss-type low_var_kl --ref-update-interval 2
    --custom-megatron-init-path unrounded_gradient.use_unfused_cross_entropy"""
#: A server dies in the adapter's broadcast. Cell 0 dies between two steps, and its replacement then saves and sends. At
#: last both cells die, and the run goes back by one rollout.
FAULTS = (
    "refit:SIGKILL:rollout:1@0 after_step:SIGKILL:trainer:0@2 forward:SIGKILL:trainer:0@4 forward:SIGKILL:trainer:1@4"
)
#: A cell dies while it trains, and later the other one dies in the weight update.
COLOCATED_FAULTS = "--num-rollout 4 --inject-fault forward:SIGKILL:trainer:1@0 --inject-fault refit:SIGKILL:trainer:0@1"
TP_2 = "--num-rollout 3 --tensor-model-parallel-size 2 --sequence-parallel"


def check_logprobs(run, rollout, adapter, dtype="float32"):
    """The servers and the trainer agree with each other, and with transformers and `adapter`."""
    served = run.logprobs(rollout, "rollout_log_probs")
    trainer = (run.logprobs(rollout, "log_probs") - served).abs().max()
    reference = (run.reference_logprobs(rollout, adapter) - served).abs().max()
    base = (run.reference_logprobs(rollout, {}) - served).abs().max()
    print(
        f"rollout {rollout}: {trainer:.1e} from the trainer, {reference:.1e} from transformers, {base:.2f} from the base"
    )
    assert max(trainer, reference) < LOGPROBS[dtype] < base / 10


def check_same_adapter(found, expected, start, dtype="float32"):
    """Compare each matrix relative to how far training has moved it, as the other differential tests do."""
    assert found.keys() == expected.keys()
    shares = {}
    for name, right in expected.items():
        allowed = TOLERANCE[dtype] * (right - start[name]).norm() + EPSILON[dtype] * right.norm()
        shares[name] = float((found[name] - right).norm() / allowed)
    print(f"the largest error is {max(shares.values()):.2g} of its limit")
    assert {name: share for name, share in shares.items() if not share <= 1} == {}


def samples_of(run):
    """Return the options that train on the samples of `run` again."""
    return f"--load-debug-rollout-data {run.directory}/samples/{{rollout_id}}.pt --disable-rollout-global-dataset"


def deaths(run):
    return sorted((event["side"], event["cell"]) for event in run.events("cell_dead"))


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return make_model(tmp_path_factory.mktemp("model"))


@pytest.fixture(scope="module")
def cells(model, tmp_path_factory):
    faults = " ".join(f"--inject-fault {fault}" for fault in FAULTS.split())
    more = f"{TRAINING} --num-trainer-cells 2 --on-cell-failure wait --save-interval 3 {faults}"
    return Run(model, tmp_path_factory.mktemp("cells")).train(more, gpus=2)


@pytest.fixture(scope="module")
def alone(cells, tmp_path_factory):
    """Miles alone trains on the same samples, and its model is told about the per-token loss."""
    more = f"{TRAINING} {samples_of(cells)} --custom-megatron-init-path per_token_miles.install"
    return Run(cells.job, tmp_path_factory.mktemp("alone")).train(more, servers=0, launcher=False)


def test_cells_train_the_adapter_of_miles_alone_through_faults(cells, alone):
    for rollout in (2, 4):
        check_same_adapter(cells.adapter(rollout), alone.adapter(rollout), alone.adapter(0))
    assert cells.log.count("Miles alone ignores --calculate-per-token-loss") == len(cells.events("run_started"))


def test_one_two_and_three_live_cells_train_the_same_adapter(cells, alone, tmp_path):
    faults = " ".join(f"--inject-fault forward:SIGKILL:trainer:{fault}" for fault in ("0@1", "1@3", "2@3"))
    run = Run(cells.job, tmp_path).train(
        f"{TRAINING} {samples_of(cells)} --num-trainer-cells 3 {faults}", gpus=3, servers=0
    )
    sizes = {event["quorum_id"]: len(event["members"]) for event in run.events("quorum")}
    assert {sizes[event["quorum_id"]] for event in run.events("committed")} == {1, 2, 3}
    (batch,) = alone.batches(0)
    assert 2 * len(batch["num_microbatches"]) < sum(batch["num_microbatches"]) < len(batch["tokens"]), "it is packed"
    for rollout in range(1, 5):
        check_same_adapter(run.adapter(rollout), alone.adapter(rollout), alone.adapter(0))
    assert audit(run.events()).problems == []


def test_the_faults_cost_nothing_else(cells):
    assert audit(cells.events()).problems == []
    assert deaths(cells) == [("rollout", 1), ("trainer", 0), ("trainer", 0), ("trainer", 1)]
    assert "EngineLost" in cells.log and "no base weights" not in cells.log
    assert [(event["checkpoint"], event["lost_rollouts"]) for event in cells.events("restored")] == [
        ("iter_0000002", [3, 4])
    ]
    saves = [event for event in cells.events("checkpoint") if event.get("seconds")]
    assert [event["checkpoint"] for event in saves] == ["iter_0000002", "iter_0000004"]
    assert [event["identity"] for event in saves] == [event["saves_as"] for event in cells.events("loaded")]


def test_a_restart_continues_with_its_adapter_and_its_prompts(cells):
    check_logprobs(cells, 3, cells.adapter(2))
    rollouts = [torch.load(cells.directory / f"samples/{rollout}.pt", weights_only=False) for rollout in range(5)]
    assert sorted(sample["index"] for rollout in rollouts for sample in rollout["samples"]) == list(range(5 * 16))


def test_the_servers_draft_by_default(cells):
    rollouts = [torch.load(path, weights_only=False) for path in (cells.directory / "samples").iterdir()]
    assert sum(sample["spec_info"]["spec_accept_token_num"] for one in rollouts for sample in one["samples"]) > 0


def test_servers_have_the_trainers_adapter_after_every_fault(cells):
    for rollout in range(5):
        apart = cells.logprobs(rollout, "log_probs") - cells.logprobs(rollout, "rollout_log_probs")
        assert apart.abs().max() < LOGPROBS["float32"]


def test_a_heal_leaves_out_the_base_model(cells):
    """It has the adapter, two moments and two backups. With the base model, it would have that three times."""
    base = sum(tensor.nbytes for tensor in load_file(cells.job / "hf/model.safetensors").values())
    (size,) = (event["bytes"] for event in cells.events("heal") if event["source"] is not None)
    print(f"a heal has {size} bytes, and the base model {base}")
    assert size < base


def test_miles_alone_loads_the_adapter_of_cells(cells, tmp_path):
    """It has both cells' GPUs, and gets the --load of a script that saves in place."""
    more = f"""{TRAINING} {samples_of(cells)} --debug-exit-after-rollout 1 --load {cells.directory}/saved
        --lora-adapter-path {cells.adapter_path(4)}"""
    alone = Run(cells.job, tmp_path).train(more, gpus=2, servers=0, launcher=False)
    assert len(alone.batches(0)) == 2
    apart = alone.logprobs(0, "log_probs") - alone.reference_logprobs(0, cells.adapter(4))
    assert apart.abs().max() < LOGPROBS["float32"]


def check_colocated_faults(run):
    """The survivor has updated the dead cell's server, and no server was replaced."""
    assert audit(run.events()).problems == [] and run.events("restored") == []
    assert deaths(run) == [("trainer", 0), ("trainer", 1)]
    assert (1, 0, True) in [(e["trainer_cell"], e["rollout_cell"], e["ok"]) for e in run.events("refit")]
    for rollout in (2, 3):
        check_logprobs(run, rollout, run.adapter(rollout - 1))


@pytest.fixture(scope="module")
def colocated(model, tmp_path_factory):
    """This is the manual's command. With --lora-base-cpu-backup, Miles sends no base weights."""
    directory = tmp_path_factory.mktemp("colocated")
    more = f"{manual_options(directory, PYTHON)} --save-interval 1 --lora-base-cpu-backup {COLOCATED_FAULTS}"
    return Run(model, directory, COLOCATED).train(more, gpus=2)


def test_colocated_cells_survive_a_death_in_training_and_one_in_the_update(colocated):
    check_colocated_faults(colocated)


def test_colocated_cells_with_tp_2_also_send_the_base_weights_to_a_dead_cells_server(model, tmp_path):
    more = f"--num-trainer-cells 2 --rollout-num-gpus-per-engine 2 {COLOCATED_FAULTS}"
    check_colocated_faults(Run(model, tmp_path, COLOCATED_TP_2).train(more, gpus=4, servers=4))


@torch.no_grad()
@pytest.mark.parametrize("is_exported", [False, True])
def test_the_saved_adapter_gives_the_servers_logprobs_in_peft(colocated, tmp_path, is_exported):
    import peft
    import transformers

    base, adapter = str(colocated.job / "hf"), colocated.adapter_path(2)
    if is_exported:
        export(run_point(f"{colocated.directory}/saved:2"), adapter := tmp_path / "adapter", base)
    model = peft.PeftModel.from_pretrained(transformers.AutoModelForCausalLM.from_pretrained(base), adapter)
    apart = colocated.scored_by(model, 3) - colocated.logprobs(3, "rollout_log_probs")
    print(f"PEFT is {apart.abs().max():.1e} from the servers")
    assert apart.abs().max() < LOGPROBS["float32"]


def test_a_colocated_cell_with_tp_2_and_a_replaced_server(model, tmp_path):
    """With --lora-base-cpu-backup, Miles sends only the adapter, and no version."""
    more = """--num-rollout 3 --colocate --lora-base-cpu-backup --num-trainer-cells 1 --tensor-model-parallel-size 2
        --sequence-parallel --inject-fault refit:SIGKILL:rollout:1@0"""
    run = Run(model, tmp_path).train(more, gpus=2)
    check_logprobs(run, 2, run.adapter(1))
    assert audit(run.events()).problems == [] and deaths(run) == [("rollout", 1)]
    samples = torch.load(run.directory / "samples/2.pt", weights_only=False)["samples"]
    assert {version for sample in samples for version in sample["weight_versions"]} == {"3"}


def test_adapters_on_experts_colocated_without_cells(tmp_path):
    """Miles sends the base weights before every adapter."""
    run = Run(make_model(tmp_path / "model", experts=4), tmp_path / "run")
    run.train("--num-rollout 3 --colocate", servers=1)
    adapter = run.adapter(1)
    assert adapter["model.layers.1.mlp.experts.3.down_proj.lora_B.weight"].any()
    check_logprobs(run, 2, adapter)


@pytest.fixture(scope="module")
def in_bfloat16(tmp_path_factory):
    """The cell and the server have two TP ranks."""
    model = make_model(tmp_path_factory.mktemp("bfloat16_model"), dtype="bfloat16")
    more = f"{TP_2} --num-trainer-cells 1 --rollout-num-gpus-per-engine 2"
    return Run(model, tmp_path_factory.mktemp("bfloat16")).train(more, gpus=2)


def test_a_broadcast_with_tp_2_in_bfloat16(in_bfloat16):
    assert "in bfloat16, with a context" in in_bfloat16.log
    check_logprobs(in_bfloat16, 2, in_bfloat16.adapter(1), "bfloat16")


def test_a_new_run_continues_a_checkpoint_bit_for_bit(in_bfloat16, tmp_path):
    """In bfloat16, that needs the master weights too."""
    more = f"{TP_2} {samples_of(in_bfloat16)} --num-trainer-cells 1 --load {in_bfloat16.directory}/saved --ckpt-step 1"
    continued = Run(in_bfloat16.job, tmp_path).train(more, gpus=2, servers=0)
    assert [event["rollout_id"] for event in continued.events("accepted")] == [2]
    expected = in_bfloat16.adapter(2)
    assert [name for name, matrix in continued.adapter(2).items() if not matrix.equal(expected[name])] == []
    assert audit(continued.events()).problems == []


def test_a_run_without_cells_generates_with_its_loaded_adapter_and_keeps_it(in_bfloat16, tmp_path):
    """Steps with a negligible learning rate copy the master weights into the model."""
    more = f"{TP_2} --lora-adapter-path {in_bfloat16.adapter_path(2)} --num-rollout 1 --lr 1e-12"
    resumed = Run(in_bfloat16.job, tmp_path).train(more, gpus=2, servers=1)
    check_logprobs(resumed, 0, in_bfloat16.adapter(2), "bfloat16")
    torch.testing.assert_close(resumed.adapter(0), in_bfloat16.adapter(2), rtol=0, atol=1e-9)
