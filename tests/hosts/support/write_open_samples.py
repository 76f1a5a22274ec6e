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

from trainer_hooks.chaos.testbed import no_gpu  # noqa: E402, F401

from fake_rollouts import AHEAD, FILTERED, PARTIAL, Run  # noqa: E402  # isort: skip
from trainer_hooks.chaos.testbed.job import make_job  # noqa: E402  # isort: skip

MODES = {"ahead": AHEAD, "filtered": FILTERED, "partial": PARTIAL}


def main(archive):
    root = Path(tempfile.mkdtemp())
    job = make_job(root / "job", rollouts=0)
    with tarfile.open(archive, "w:xz") as tar, pytest.MonkeyPatch.context() as monkeypatch:
        for name, more in MODES.items():
            (root / name).mkdir()
            Run(job, root / name, monkeypatch, more).rollouts(2)
            for file in (root / name).glob("rollout/*_1.*"):
                tar.add(file, file.relative_to(root))


if __name__ == "__main__":
    main(sys.argv[1])
