"""slime's own rollout function and vision model, with images, Megatron rollout servers and a trainer cell that dies."""

import json

import pytest
import torch
import transformers
from framework_runs import LIMIT_S, PLAIN_PYTHON, running
from tiny_vlms import PAD, START, VIDEO, make_vlm, picture

from trainer_hooks.audit import audit
from trainer_hooks.events.log import iter_events

pytestmark = pytest.mark.only("slime")


def make_job(job):
    """Write a Qwen3.5 and its prompts. It has no Gated DeltaNet layers, because slime's need a GPU."""
    checkpoint = make_vlm("qwen3_5", job / "hf", layer_types=["full_attention"] * 2)
    transformers.Qwen3VLVideoProcessor().save_pretrained(checkpoint)
    model = transformers.AutoModelForImageTextToText.from_pretrained(checkpoint)
    with torch.no_grad():  # slime's trainer fails on a sampled placeholder, so make those very unlikely.
        model.lm_head.weight.mul_(4)[[START, PAD, VIDEO]] = 0
    model.save_pretrained(checkpoint)
    with (job / "images.jsonl").open("w") as file:
        for row in range(8):
            images = [picture(24 + 5 * row, 30 + 9 * i, seed=row) for i in range(1 + row % 2)]
            print(json.dumps({"prompt": "<image>" * len(images) + "what", "images": images, "answer": ""}), file=file)


@pytest.mark.timeout(LIMIT_S + 60)
def test_slime_trains_on_images_while_a_cell_dies(tmp_path):
    make_job(job := tmp_path / "job")
    options = f"""--num-rollout 2 --rollout-python {PLAIN_PYTHON} --num-trainer-cells 2 --heartbeat-misses 120
        --multimodal-keys {{"image":"images"}} --prompt-data {job}/images.jsonl --apply-chat-template
        --spec vision_spec provider --attention-output-gate --apply-layernorm-1p --rotary-percent 0.5
        --rollout-num-gpus 1 --inject-fault before_vote:SIGKILL:trainer:1@0 --output-dir {tmp_path}/events
        --save-debug-train-data {tmp_path}/trained/{{rollout_id}}.pt"""
    with running(job, log := tmp_path / "log", *options.split()) as run:
        assert run.wait(LIMIT_S) == 0, log.read_text()[-4000:]
    report = audit(iter_events(tmp_path / "events/events.jsonl"))
    assert report.problems == [] and report.counts["cell_dead"] == 1
    for rollout in range(2):  # The second one agrees only if the trained vision encoder has reached the server.
        files = (tmp_path / "trained").glob(f"{rollout}*")
        samples = [sample for path in files for sample in torch.load(path, weights_only=False)["samples"]]
        assert len(samples) >= 16 and all(PAD in sample["tokens"] for sample in samples)
        difference = torch.cat([sample["log_probs"] - sample["rollout_log_probs"] for sample in samples]).abs()
        print(
            f"rollout {rollout}: logprob difference {difference.mean():.1e} on average, {difference.max():.1e} at most"
        )
        assert difference.mean() < 1e-5
