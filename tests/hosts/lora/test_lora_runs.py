"""LoRA in Miles' own `train.py`, in an environment from `make_env.sh` beside this file.

DIR/bin/python -m pytest tests/hosts/lora --transformer-engine
"""

import pytest
import torch
import transformers
from framework_runs import LIMIT_S, PYTHON
from lora_runs import Run, distance, make_model
from lora_scripts import COLOCATED, manual_options

from trainer_hooks.arguments import run_point
from trainer_hooks.audit import audit
from trainer_hooks.export.cli import export

pytestmark = [pytest.mark.slow, pytest.mark.transformer_engine, pytest.mark.timeout(3 * LIMIT_S)]

#: The largest difference of a logprob. The adapter's effect must be ten times as large.
LOGPROBS = {"float32": 1e-5, "bfloat16": 0.02}


def faults(*injected):
    return " ".join(f"--inject-fault {fault}" for fault in injected)


def check_logprobs(run, rollout, dtype="float32"):
    """The servers agree with transformers and the adapter that was saved after the previous rollout."""
    error, base = (run.logprob_error(run.merged(adapter), rollout) for adapter in (run.adapter(rollout - 1), {}))
    print(f"rollout {rollout}: {error:.1e} from transformers, and {base:.2f} from the base model")
    assert error < LOGPROBS[dtype] < base / 10


def samples_of(run):
    """Return the options that train on the samples of `run` again."""
    return f"--load-debug-rollout-data {run.directory}/samples/{{rollout_id}}.pt --disable-rollout-global-dataset"


def deaths(run):
    return sorted((event["side"], event["cell"]) for event in run.events("cell_dead"))


@pytest.fixture(scope="module")
def cells(tmp_path_factory):
    """This is the manual's command. One cell dies between two steps, and later the other one in a weight update."""
    directory = tmp_path_factory.mktemp("cells")
    injected = faults("after_step:SIGKILL:trainer:1@0", "refit:SIGKILL:trainer:0@1")
    more = f"{manual_options(directory, PYTHON)} --num-rollout 4 --save-interval 1 --on-cell-failure wait {injected}"
    return Run(make_model(tmp_path_factory.mktemp("model")), directory, COLOCATED).train(more, gpus=2)


def test_the_survivor_sends_the_base_model_and_the_adapter_to_a_dead_cells_server(cells):
    assert audit(cells.events()).problems == [] and cells.events("restored") == []
    assert deaths(cells) == [("trainer", 0), ("trainer", 1)]
    assert (1, 0, True) in [(e["trainer_cell"], e["rollout_cell"], e["ok"]) for e in cells.events("refit")]
    for rollout in range(1, 4):
        check_logprobs(cells, rollout)


@pytest.mark.parametrize("is_exported", [False, True])
def test_the_saved_adapter_is_the_trained_one_in_peft(cells, tmp_path, is_exported):
    import peft

    base, adapter = str(cells.job / "hf"), cells.saves / "iter_0000002/adapter"
    if is_exported:
        export(run_point(f"{cells.saves}:2"), adapter := tmp_path / "adapter", base)
    model = peft.PeftModel.from_pretrained(transformers.AutoModelForCausalLM.from_pretrained(base), adapter)
    rounded = cells.merged({name: matrix.bfloat16().float() for name, matrix in cells.adapter(2).items()})
    tokens = torch.tensor([cells.samples(3)[0]["tokens"]])
    torch.testing.assert_close(model(tokens).logits, rounded(tokens).logits, rtol=0, atol=LOGPROBS["float32"])


def test_adapters_on_experts_reach_separate_servers_from_two_stages(tmp_path):
    """The cell that broadcasts dies in an update."""
    more = f"""--num-rollout 3 --num-trainer-cells 2 --pipeline-model-parallel-size 2 --moe-grouped-gemm
        {faults("refit:SIGKILL:trainer:0@0")}"""
    run = Run(make_model(tmp_path / "model", experts=4), tmp_path / "run").train(more, gpus=4, servers=1)
    assert run.adapter(1)["model.layers.1.mlp.experts.3.down_proj.lora_B.weight"].any()
    check_logprobs(run, 2)
    assert audit(run.events()).problems == [] and deaths(run) == [("trainer", 0)]


def test_one_colocated_cell_with_tp_2_in_bfloat16_resumes_bit_for_bit(tmp_path):
    """In bfloat16, that needs the master weights too. With --lora-base-cpu-backup, Miles sends only the adapter."""
    job = make_model(tmp_path / "model", dtype="bfloat16")
    more = "--num-rollout 3 --num-trainer-cells 1 --tensor-model-parallel-size 2"
    run = Run(job, tmp_path / "whole", COLOCATED)
    run.train(f"{more} --rollout-num-gpus-per-engine 2 --lora-base-cpu-backup", gpus=2)
    check_logprobs(run, 2, "bfloat16")
    more += f" {samples_of(run)} --load {run.saves} --ckpt-step 1"
    resumed = Run(job, tmp_path / "resumed").train(more, gpus=2, servers=0)
    assert [event["rollout_id"] for event in resumed.events("accepted")] == [2]
    assert distance(resumed.adapter(2), run.adapter(2)) == 0
