"""AReaL 1.0.4's SGLang client generates, pauses and updates weights. Needs $AREAL_PYTHON."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM

PROMPT = [4, 5, 6]


@torch.no_grad()
def test_answers_continue_across_updates_with_the_logprobs_of_each_version(python_of, serve, checkpoint, tmp_path):
    first, second = (AutoModelForCausalLM.from_pretrained(checkpoint) for _ in range(2))
    torch.manual_seed(0)
    for weight in second.parameters():
        weight.add_(0.05 * torch.randn_like(weight))
    second.save_pretrained(tmp_path / "second")
    with serve(sys.executable, "-m", "megatron_rollout.serve", "--model-path", checkpoint) as (_, url):
        client = [python_of("AREAL_PYTHON"), Path(__file__).with_name("areal_client.py"), url.removeprefix("http://")]
        output = subprocess.check_output([*client, checkpoint, tmp_path / "second", tmp_path], text=True, timeout=200)
    answers = json.loads(re.search("(?m)^answers (.*)", output)[1])
    assert [sorted(set(answer["versions"])) for answer in answers] == [[0], [0, 1], [1, 2]]
    assert [len(answer["tokens"]) for answer in answers] == [8, 400, 400]
    for answer in answers:
        ids = torch.tensor([PROMPT + answer["tokens"]])
        logprobs = [model(ids).logits[0, len(PROMPT) - 1 : -1].log_softmax(-1) for model in (first, second, first)]
        pairs = enumerate(zip(answer["versions"], answer["tokens"], strict=True))
        expected = [float(logprobs[version][place, token]) for place, (version, token) in pairs]
        assert answer["logprobs"] == pytest.approx(expected, abs=1e-4)
