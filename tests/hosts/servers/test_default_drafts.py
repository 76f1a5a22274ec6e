"""The frameworks' own training scripts on servers that draft without being asked. `lora/` has runs with an adapter."""

import logging
import re
from pathlib import Path

import pytest
import torch
from framework_modules import framework_module
from framework_runs import LIMIT_S, PYTHON, running
from test_sglang_runs import largest_logprob_difference

from tests.chaos.testbed.job import make_job
from tests.chaos.testbed.no_gpu import FRAMEWORK
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events

pytestmark = [pytest.mark.only("slime"), pytest.mark.timeout(LIMIT_S + 60)]
ROLLOUTS = 3
GRAMMAR = "(abc|de){6}"


async def reward(args, sample):
    """Also keep what the rollout manager logs, which the testbed does not pass on."""
    if not (path := Path(args.output_dir, "manager.log")).exists():
        logging.getLogger(FRAMEWORK).addHandler(logging.FileHandler(path))
    return sum(sample.tokens) % 3


async def generate_with_grammar(args, sample, sampling_params):
    return await framework_module("rollout.sglang_rollout").generate(args, sample, sampling_params | {"regex": GRAMMAR})


def train(directory, more):
    """Run the script, check what must hold for every run, and return its events and samples."""
    log, output = directory / "log", directory / "run"
    options = f"""--num-rollout {ROLLOUTS} --num-trainer-cells 1 --rollout-python {PYTHON} --output-dir {output}
        --custom-rm-path {__name__}.reward --heartbeat-misses 120 --no-warm-spares --rollout-temperature 0.8
        --save-debug-rollout-data {directory}/sampled/{{rollout_id}}.pt
        --save-debug-train-data {directory}/trained/{{rollout_id}}-{{rank}}.pt {more}"""
    with running(directory / "job", log, *options.split()) as run:
        assert run.wait(LIMIT_S) == 0, log.read_text()[-4000:]
    events = read_events(output / "events.jsonl")
    assert audit(events).problems == []
    assert largest_logprob_difference(directory / "trained", ROLLOUTS) < 1e-5
    assert "speculative" not in "".join(line for line in log.read_text().splitlines() if "WARNING" in line)
    tracked = re.findall(r"'rollout/spec_accept_length': ([\d.]+)", (output / "manager.log").read_text())
    assert len(tracked) == ROLLOUTS
    samples = [
        one for path in (directory / "sampled").iterdir() for one in torch.load(path, weights_only=False)["samples"]
    ]
    print("tokens per step in the tracker:", tracked)
    assert sum(sample["spec_info"]["spec_accept_token_num"] for sample in samples) > 0
    return events, samples


def test_colocated_with_tp_2_top_p_and_a_grammar(tmp_path):
    from chat_model import VOCAB, chat_tokenizer  # Ray's workers, which import this module, would not find it.

    # A grammar needs a tokenizer of bytes. With its three special tokens, the job's own has as many.
    job = make_job(tmp_path / "job", rollouts=0, characters="".join(map(chr, range(32, 32 + VOCAB - 3))))
    (job / "hf/special_tokens_map.json").unlink()
    chat_tokenizer().save_pretrained(job / "hf")
    layout = "--colocate --no-offload-train --trainer-cell-size 2 --rollout-num-gpus-per-engine 2"
    sampling = f"--rollout-top-p 0.9 --custom-generate-function-path {__name__}.generate_with_grammar"
    _, samples = train(tmp_path, f"{layout} {sampling} --lr 1e-2")
    assert all(re.match(GRAMMAR, sample["response"]) for sample in samples)


def test_rollouts_ahead_with_a_killed_server(tmp_path):
    """The weights stay the same, so that the tokens of earlier versions have the trainer's logprobs too."""
    ahead = "--max-rollouts-ahead 1 --use-tis --lr 0"
    events, _ = train(tmp_path, f"{ahead} --enable-fault-injection --inject-fault generate:SIGKILL:rollout:1@1")
    assert [event["side"] for event in events if event.kind == "cell_dead"] == ["rollout"]
