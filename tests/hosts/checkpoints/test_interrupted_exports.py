"""The framework's --save-hf appears only when it is complete, and a later launch repeats an interrupted one."""

import pytest
import torch
from experiment import SYNTHETIC, experiments, weights
from framework_runs import LIMIT_S
from gates import GATES, closed

from megatron_rollout.model.checkpoint import HFReader
from tests.chaos.testbed.job import make_job
from trainer_hooks.arguments import run_point
from trainer_hooks.export.cli import export

pytestmark = [pytest.mark.slow, pytest.mark.timeout(LIMIT_S)]
SCRIPT = f"{SYNTHETIC} {GATES} --debug-train-only --num-rollout 2 --save-interval 1 --update-weight-buffer-size 20000"


def launch_and_kill_in_export(run, more, folder):
    with run.launched(more), closed(run, "export") as wait:
        wait().kill()
        assert not folder.exists() and len(list(folder.parent.glob(".*.partial/*.safetensors"))) == 1
    assert not list(folder.parent.glob(".*.partial"))


def test_a_restart_repeats_the_export_of_a_run_and_of_an_evaluation(tmp_path):
    with experiments(make_job(tmp_path / "job"), f"{SCRIPT} --save-hf hf/{{rollout_id}}") as experiment:
        run, calm = experiment(tmp_path / "killed"), experiment(tmp_path / "calm")
        launch_and_kill_in_export(run, "", run.run / "hf/0")
        run.check_nothing_is_lost(1)
        evaluated = tmp_path / "evaluated/1"
        launch_and_kill_in_export(run, f"--num-rollout 0 --save-hf {evaluated.parent}/{{rollout_id}}", evaluated)
        calm.launch("")
    torch.testing.assert_close(weights(run.saves, 1), weights(calm.saves, 1), rtol=0, atol=0)
    for number, (rollout, folder) in enumerate([(0, run.run / "hf/0"), (1, run.run / "hf/1"), (1, evaluated)]):
        export(run_point(f"{calm.run}:{rollout}"), converted := tmp_path / f"converted-{number}")
        expected, got = HFReader(converted), HFReader(folder)
        assert expected.files and all(torch.equal(expected.whole(name), got.whole(name)) for name in expected.files)
