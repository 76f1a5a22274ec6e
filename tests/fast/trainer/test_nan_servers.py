"""The built-in trainer replaces a server that computes NaN, and ends if its own weights are the cause."""

import pytest
from faulty_server import fault_variables, order_fault
from job_support import DEADLINE_S, run, run_to_end
from safetensors.torch import load_file, save_file

from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events
from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(DEADLINE_S)]


@pytest.fixture
def options(tmp_path):
    model = make_checkpoint(tmp_path / "model", characters="abcdefghij", kind="llama", tied=False)
    (tmp_path / "prompts.jsonl").write_text("".join(f'{{"input": "{a}b"}}\n' for a in "abcd"))
    (tmp_path / "my_rewards.py").write_text("def length(args, sample):\n    return len(sample.response)\n")
    return f"""--hf-checkpoint {model} --prompt-data {tmp_path}/prompts.jsonl --custom-rm-path my_rewards.length
        --rollout-batch-size 4 --n-samples-per-prompt 2 --num-rollout 2 --rollout-max-response-len 6
        --num-trainer-cells 1 --use-fault-tolerance --no-warm-spares""".split()


def test_the_samples_of_a_nan_server_go_to_another(tmp_path, options, monkeypatch):
    monkeypatch.setenv("FAULTS", fault_variables(tmp_path)["FAULTS"])
    order_fault(tmp_path, "any", "nan")
    assert len(run(tmp_path / "run", *options, "--num-rollout-cells", "2", modules=tmp_path)) == 2
    events = read_events(tmp_path / "run" / "events.jsonl")
    assert audit(events).problems == []
    (death,) = [event for event in events if event.kind == "cell_dead"]
    assert death["side"] == "rollout" and "are not finite" in death["detail"]


@pytest.mark.parametrize("layout", ["--num-rollout-cells 1", "--colocate"])
def test_nan_weights_end_the_run_with_that_cause(tmp_path, options, layout):
    weights = load_file(path := tmp_path / "model" / "model.safetensors")
    weights["model.norm.weight"][0] = float("nan")
    save_file(weights, path, metadata={"format": "pt"})
    text, status = run_to_end(tmp_path / "run", *options, *layout.split(), modules=tmp_path)
    assert status != 0 and "the trainer's weights are not finite" in text.splitlines()[-1], text
    deaths = [event for event in read_events(tmp_path / "run" / "events.jsonl") if event.kind == "cell_dead"]
    assert len([event for event in deaths if event["side"] == "rollout"]) <= 2, text
