"""The manual's recipe for leaving the plugin. It needs its own Ray node, because a failed slime keeps its GPUs."""

import re
from pathlib import Path

import pytest
from experiment import SYNTHETIC
from framework_runs import LIMIT_S

from trainer_hooks.runs.folders import tracked

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2 * LIMIT_S)]


def test_after_leaving_the_plugin_the_script_resumes_itself_and_a_new_run_continues_it(experiment):
    recipe = (Path(__file__).parents[3] / "docs/checkpoints.md").read_text().partition("### Leave the plugin")[2]
    run, back = (experiment(SYNTHETIC, "--debug-train-only --num-rollout 4") for _ in range(2))
    leave, come_back = (re.search(rf"`(--{flag} DIR[^`]+)`", recipe)[1] for flag in ("load", "from"))
    (run.folder / "raise-1").touch()
    run.launch("", status=1)
    (run.folder / "raise-1").rename(run.folder / "raise-3")
    options = f"--save {run.folder}/scripts-own --save-interval 1 {leave.replace('DIR', str(run.run))}"
    run.launch_alone(options, status=1)  # `generate_rollout` fails for the prompts of another rollout.
    assert tracked(run.saves) == 2, f"the script's next start would go back\n{run.log.read_text()[-4000:]}"
    back.launch(come_back.replace("DIR", str(run.run)))
    assert [event["rollout_id"] for event in back.events("accepted")] == [3]
