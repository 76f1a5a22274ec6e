"""A run whose prompt file is edited between two launches, and the records that those launches leave."""

import json

import pytest
from experiment import experiments
from framework_runs import LIMIT_S

from tests.chaos.testbed.job import ANSWERS, PROMPTS, make_job
from tests.chaos.testbed.no_gpu import FRAMEWORK, IS_MILES
from trainer_hooks.runs.launch_record import read_launches

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2 * LIMIT_S)]


def test_edited_prompts_are_refused_and_then_start_anew(tmp_path):
    script = "--rollout-function-path listed_prompts.generate_rollout --debug-train-only --rollout-shuffle"
    script += " --wandb-key my-secret"
    with experiments(make_job(tmp_path / "job", rollouts=2), script) as experiment:
        run = experiment(tmp_path / "experiment")
        file, drawn = run.folder / "prompts.jsonl", run.folder / "drawn"
        run.launch("--num-rollout 1")
        assert run.log.read_text().count(f"are in {run.run}/launches/001.json") == 2
        first_draw = json.loads(drawn.read_text())
        file.write_text(file.read_text().replace('"prompt": "', '"prompt": "a'))
        run.launch("--num-rollout 2", status=2)
        assert "has changed since the checkpoint: the digest of their rows" in run.log.read_text()
        run.launch(f"--num-rollout 2 {'--rollout-data-reset-on-load' if IS_MILES else '--on-data-change start-anew'}")

    assert json.loads(drawn.read_text()) == [[index + PROMPTS * ANSWERS, f"a{text}"] for index, text in first_draw]
    assert "The data has changed, and starts anew" in run.plan()["Changes"]
    assert [(event["starts_anew"], event["intended"]) for event in run.events("data_changed")] == [(True, True)]
    run.check_nothing_is_lost(1)
    first, second = read_launches(run.run)
    assert first.data["prompts"] == second.data["prompts"] and first.data["content"] != second.data["content"]
    assert f"-m trainer_hooks.{FRAMEWORK} --run-dir {run.run} --num-rollout 2" in second.command
    assert (first.options["--num-rollout"], second.options["--num-rollout"]) == ("1", "2")
    assert "\n".join(second.plan) in run.log.read_text() and "my-secret" not in repr((first, second))
