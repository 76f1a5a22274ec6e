"""Three jobs that each end at --stop-by train the weights of the framework alone.

The driver's `deadline` module gets fixed durations, and a clock that advances only by those, so nothing here is timed.
"""

import json
import os
import signal
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from experiment import COLOCATED, weights
from experiment import generate_rollout as synthetic_rollout
from framework_modules import data_source_module
from framework_runs import LIMIT_S

from trainer_hooks.events.log import read_events
from trainer_hooks.stop import DEADLINE, STOPPED, deadline

pytestmark = [pytest.mark.slow, pytest.mark.timeout(LIMIT_S)]
JOB_S = 6600
#: The test's clock begins in 2096, so the real one never reaches a deadline.
EPOCH = 4e9
SCRIPT = """import runpy, test_deadlines
test_deadlines.use_fixed_durations({log!r})
runpy.run_path({script!r}, run_name="__main__")
"""


def seconds_of(event):
    if event.kind == "checkpoint":
        return 400.0 if "seconds" in event.fields else 0.0
    if event.kind == "generation_ended":
        return 800.0 if event["evaluation"] else 0.0
    return 1000.0 if event.get("phase") in ("generate", "train") else 0.0


def use_fixed_durations(log):
    def now():
        return EPOCH + sum(map(seconds_of, read_events(log) if os.path.exists(log) else ()))

    see = deadline.deadline.see
    deadline.deadline.see = lambda event: see(replace(event, fields={**event.fields, "seconds": seconds_of(event)}))
    deadline.time, deadline._LAUNCHED_AT = SimpleNamespace(time=now), now()


class CustomSource(data_source_module().RolloutDataSource):
    pass


def generate_rollout(args, rollout_id, data_source, evaluation=False):
    """Kill this process once in rollout 3. The synthetic rollout fails unless the data source has the right position."""
    if evaluation:
        return {"words": {"rewards": [1.0], "truncated": [False]}}
    if rollout_id == 3 and not (killed := Path(args.prompt_data).with_name("killed")).exists():
        killed.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return synthetic_rollout(args, rollout_id, data_source)


def test_a_chain_of_three_jobs_trains_the_weights_of_one_run(experiment, alone, tmp_path):
    """The second job restarts after rollout 2. With a new 110 minutes from there, it would train rollout 4 too."""
    (held_out := tmp_path / "held_out.jsonl").write_text(json.dumps({"prompt": "abc", "answer": "cba"}))
    functions = f"--rollout-function-path {__name__}.generate_rollout --data-source-path {__name__}.CustomSource"
    run = experiment(COLOCATED, functions, f"--eval-interval 2 --eval-prompt-data words {held_out}")
    options = f"--stop-by {JOB_S // 60}m --recovery-save-interval 0 --no-low-memory-logprobs"
    script = SCRIPT.format(log=str(run.run / "events.jsonl"), script=str(run._command[3]))
    run._command[3] = tmp_path / "train.py"
    run._command[3].write_text(script)
    for _ in range(3):
        earlier = len(run.events())
        run.launch(options, STOPPED)
        assert sum(map(seconds_of, run.events()[earlier:])) < JOB_S
        assert "--stop-by" not in run.plan().get("Changes", "")
    endings = [(event["outcome"], event["cause"] == DEADLINE, event["saved"]) for event in run.events("launch_ended")]
    assert endings == [("stopped", True, 1), ("restarting", False, 2), ("stopped", True, 3), ("stopped", True, 5)]
    began = [(event["rollout_id"], event["evaluation"]) for event in run.events("generation_began")]
    assert [rollout for rollout, is_evaluation in began if is_evaluation] == [0, 1, 3], "the restart evaluates nothing"
    assert max(began) == (5, False)
    run.check_nothing_is_lost(5)
    got, expected = weights(run.saves, 5), weights(alone(), 5)
    assert expected
    torch.testing.assert_close({name: got[name] for name in expected}, expected, rtol=0, atol=0)
