"""Record the open samples that a release saves, for `test_open_samples.py`.

Copy this file and `fake_rollouts.py` into a checkout of the release, and run it in each framework's environment:

    python tests/hosts/support/write_open_samples.py tests/hosts/stored/RELEASE-FRAMEWORK.tar.xz
"""

import sys
import tarfile
import tempfile
from pathlib import Path

from environment import use_testbed

use_testbed()

import pytest  # noqa: E402

from tests.chaos.testbed import no_gpu  # noqa: E402, F401

import fake_rollouts  # noqa: E402  # isort: skip
from fake_rollouts import AHEAD, FILTERED, PARTIAL, Run  # noqa: E402  # isort: skip
from tests.chaos.testbed.job import make_job  # noqa: E402  # isort: skip

MODES = {"ahead": AHEAD, "filtered": FILTERED, "partial": PARTIAL}


def run_until_groups_are_set_aside(run):
    """Return the first rollout after which some slow groups wait and others are on their second attempt."""
    for number in range(40):
        run.rollout(number)
        rollouts = run.source.rollouts
        late = [group for group in rollouts.groups[0] if group[0].index in rollouts.late]
        if {any(sample.response_length for sample in group) for group in late} == {False, True}:
            return number
    raise SystemExit("no groups were set aside")


def main(archive):
    root = Path(tempfile.mkdtemp())
    job = make_job(root / "job", rollouts=0)
    with tarfile.open(archive, "w:xz") as tar, pytest.MonkeyPatch.context() as monkeypatch:
        for name, more in MODES.items():
            (root / name).mkdir()
            Run(job, root / name, monkeypatch, more).rollouts(2)
            for file in (root / name).glob("rollout/*_1.*"):
                tar.add(file, file.relative_to(root))
        (root / "set_aside").mkdir()
        monkeypatch.setattr(fake_rollouts, "response_of", fake_rollouts.long_tailed)
        run = Run(job, root / "set_aside", monkeypatch, f"{FILTERED} --num-rollout 50")
        if hasattr(run.source.rollouts, "late"):  # Only 24cfd57 set slow groups aside.
            for file in (root / "set_aside").glob(f"rollout/*_{run_until_groups_are_set_aside(run)}.*"):
                tar.add(file, file.relative_to(root))


if __name__ == "__main__":
    main(sys.argv[1])
