"""The README's commands start, stop, resume, show, export and branch a run of the framework's real launch script.

SGLang is the real one. `trial_shell.py` shrinks the model, and replaces the scripts' cluster commands.
"""

import re
import time
from pathlib import Path

import httpx
import pytest
import torch
from experiment import weights
from framework_runs import LIMIT_S, wait_until
from safetensors.torch import load_file
from trial_shell import CHECKOUT, shell

from tests.chaos.testbed.no_gpu import FRAMEWORK
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events
from trainer_hooks.runs.folders import TRACKER, tracked

README = (Path(__file__).parents[3] / "README.md").read_text()
TRAIN, STOP, RESUME, STATUS, VIEW, EXPORT = re.search(r"(?s)```bash\n(bash scripts/.*?)```", README)[1].splitlines()
STOPPED = 130
#: A launch keeps these seconds before its deadline for its exit.
EXIT_S = 60
pytestmark = [
    pytest.mark.installed,
    pytest.mark.slow,
    pytest.mark.timeout(2 * LIMIT_S),
]


class User:
    """Follows the README, with a temporary directory in the place of /shared."""

    def __init__(self, terminal, directory):
        self._terminal, self._directory = terminal, directory
        self._scripts = []
        for tracker in terminal.root.rglob(TRACKER):  # The script has not run yet.
            tracker.unlink()

    def _placed(self, text, name):
        return text.replace("/shared", str(self._directory)).replace("NAME", name)

    def types(self, command, name):
        """Return a context manager with the process of a README's command, and the file of its output."""
        log = self._directory / f"{len(list(self._directory.glob('*.log')))}.log"
        return self._terminal.run(self._placed(command, name), self._scripts, log), log

    def runs(self, command, name):
        running, log = self.types(command, name)
        with running as process:
            assert process.wait(LIMIT_S) == 0, log.read_text()[-4000:]

    def _launch_command(self, command, name, options):
        if FRAMEWORK == "miles":
            helpers = CHECKOUT / "miles/utils/external_utils"
            script = "scripts/run_qwen3_dense.py"
            self._scripts = [
                CHECKOUT / script,
                helpers / "ray_job.py",
                helpers / "command_utils/ray_backend/backend.py",
            ]
            return re.search("`(python3 -m trainer_hooks.miles .*) SCRIPT`", README)[1] + f" {options} {script}"
        script = command.split()[1]
        ((old, new),) = re.findall(r"(?m)^-(   .*)\n\+(.*)", README)
        text = (CHECKOUT / script).read_text()
        assert text.count(old) == 1
        self._scripts = [self._terminal.checkout / script, CHECKOUT / "scripts/models/qwen3-4B.sh"]
        self._scripts[0].write_text(
            text.replace(old, self._placed(new.replace("train.py", f"{options} train.py"), name))
        )
        return command

    def events(self, name):
        path = self._directory / "runs" / name / "events.jsonl"
        return read_events(path) if path.exists() else []

    def trained(self, name):
        return [event["rollout_id"] for event in self.events(name) if event.kind == "accepted"]

    def _last_checkpoint(self, name):
        assert tracked(self._directory / "runs" / name / "checkpoints") == self.trained(name)[-1]
        assert audit(self.events(name)).problems == []
        return self.trained(name)[-1]

    def trains_and_stops(self, command, name, options="", rollouts=2):
        """Train at least so many rollouts, stop the run, and return the rollout of its checkpoint."""
        running, log = self.types(self._launch_command(command, name, options), name)
        with running as process:
            wait_until(lambda: len(self.trained(name)) >= rollouts, process, log, time.monotonic() + LIMIT_S)
            self.runs(STOP, name)
            assert process.wait(LIMIT_S) == STOPPED, log.read_text()[-4000:]
        return self._last_checkpoint(name)

    def trains_for(self, seconds, command, name):
        """Let a deadline end the launch, and return the rollout of its checkpoint."""
        running, log = self.types(self._launch_command(command, name, f"--stop-by {seconds:.0f}s"), name)
        with running as process:
            assert process.wait(LIMIT_S) == STOPPED, log.read_text()[-4000:]
        assert self.events(name)[-1]["cause"] == "--stop-by"
        return self._last_checkpoint(name)


def test_a_start_a_stop_a_deadline_the_dashboard_an_export_and_a_branch_with_two_cells(tmp_path):
    with shell(tmp_path) as terminal:
        user, began = User(terminal, tmp_path), time.monotonic()
        stopped = user.trains_and_stops(TRAIN, "first")
        last = user.trains_for(EXIT_S + 1.5 * (time.monotonic() - began), RESUME, "first")
        assert last > stopped and user.trained("first") == list(range(last + 1))

        running, log = user.types(VIEW, "first")
        with running as view:
            wait_until(lambda: "http://" in log.read_text(), view, log, time.monotonic() + LIMIT_S)
            url, _, token = re.search(r"http://\S+", log.read_text())[0].partition("#")
            headers = {"Authorization": f"Bearer {token}".strip()}
            with httpx.Client(base_url=url, headers=headers, trust_env=False, timeout=60) as page:
                assert "<title>" in page.get("").text and "stopped" in page.get("summary/0").text

        running, log = user.types(STATUS, "first")
        with running as status:
            assert status.wait(LIMIT_S) == 75 and "stopped" in log.read_text()

        user.runs(EXPORT, "first")
        (file,) = tmp_path.glob("models/first/*.safetensors")
        exported, saved = load_file(file)["lm_head.weight"], weights(tmp_path / "runs/first/checkpoints", last)
        assert torch.equal(exported.float(), saved["output_layer.weight"][: len(exported)])

        origin = re.search(r"`(--from \S+)`", README)[1].replace("OTHER:39", f"first:{last}")
        kill = f"--enable-fault-injection --inject-fault before_vote:SIGKILL:trainer:1@{last + 2}"
        end = user.trains_and_stops(TRAIN, "branch", f"{origin} --num-trainer-cells 2 {kill}", rollouts=3)
        assert [event["cell"] for event in user.events("branch") if event.kind == "cell_dead"] == [1]
        assert user.trained("branch")[-(end - last) :] == list(range(last + 1, end + 1))
        assert user.trained("first") == list(range(last + 1))
