"""Make the run that the manual's picture of slime shows, in DIRECTORY/slime-run: write_pictured_run.py DIRECTORY"""

import sys
from pathlib import Path

from environment import use_testbed

use_testbed()

from tests.chaos.testbed import no_gpu  # noqa: E402, F401

from framework_runs import LIMIT_S, PYTHON, running  # noqa: E402  # isort: skip

OPTIONS = f"""--num-rollout 8 --rollout-python {PYTHON} --num-trainer-cells 2 --on-cell-failure wait --enable-fault-injection
    --inject-fault before_vote:SIGKILL:trainer:1@2 --inject-fault generate:SIGKILL:rollout:0@5 --router-policy round_robin"""


def main(directory):
    with running(
        directory / "job", log := directory / "log", *OPTIONS.split(), "--run-dir", f"{directory}/slime-run"
    ) as run:
        assert run.wait(LIMIT_S) == 0, log.read_text()[-4000:]


if __name__ == "__main__":
    main(Path(sys.argv[1]))
