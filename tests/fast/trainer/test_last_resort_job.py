"""The built-in trainer saves and replaces its cells when a step keeps failing for longer than --recovery-timeout."""

import sys

import job_support
import pytest
from job_support import DEADLINE_S, run

from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events
from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(DEADLINE_S)]

#: The timeout then no longer grows to three attempts, so two failures reach it.
_HASTY_TRAINER = """
import runpy
from trainer_hooks.cells import recovery_deadline

recovery_deadline.SLOWEST = 0
runpy.run_module("trainer_hooks.trainer", run_name="__main__", alter_sys=True)
"""


def test_no_step_is_repeated_although_no_checkpoint_was_due(tmp_path, monkeypatch):
    monkeypatch.setattr(job_support, "_COMMAND", [sys.executable, "-c", _HASTY_TRAINER, *job_support._COMMAND[3:]])
    model = make_checkpoint(tmp_path / "model", characters="abcdefghij", kind="llama", tied=False)
    (tmp_path / "prompts.jsonl").write_text("".join(f'{{"input": "{a}b"}}\n' for a in "abcd"))
    (tmp_path / "my_rewards.py").write_text("def length(args, sample):\n    return len(sample.response)\n")
    options = f"""--hf-checkpoint {model} --prompt-data {tmp_path}/prompts.jsonl --custom-rm-path my_rewards.length
        --rollout-batch-size 4 --n-samples-per-prompt 2 --num-rollout 4 --rollout-max-response-len 6 --save-interval 100
        --num-trainer-cells 2 --num-rollout-cells 1 --use-fault-tolerance --no-warm-spares --recovery-timeout 0.001
        --enable-fault-injection
        --inject-fault forward:exception:trainer:1@2 --inject-fault backward:exception:trainer:1@2"""
    run(tmp_path / "run", *options.split(), modules=tmp_path)
    events = read_events(tmp_path / "run" / "events.jsonl")
    kills = [f"trainer cell {cell} died (exception) without an injected fault" for cell in range(2)]
    assert [problem.partition(": ")[2] for problem in audit(events).problems] == kills
    assert [event["checkpoint"] for event in events if event.kind == "restored"] == ["rollout-0000001"]
    assert [event["rollout_id"] for event in events if event.kind == "committed"] == [0, 1, 2, 3]
    deaths = [event["detail"] for event in events if event.kind == "cell_dead"]
    assert len(deaths) == 2 and all("--recovery-timeout" in detail for detail in deaths)
