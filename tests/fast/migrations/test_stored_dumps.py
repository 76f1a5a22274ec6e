"""`compare` reads the settings in the dumps of earlier releases, which `tests/hosts/support/write_stored_run.py` records."""

import tarfile
from pathlib import Path

import pytest

from trainer_hooks.compare.dumps import find_dumps, read_settings

STORED = Path(__file__).parents[2] / "hosts/stored"


@pytest.mark.parametrize("release", ["1898d3d", "348bd976"])
def test_the_settings_of_a_dump_are_read(tmp_path, release):
    with tarfile.open(STORED / f"{release}-dump.tar.xz") as tar:
        tar.extractall(tmp_path, filter="data")
    (dump,) = find_dumps([tmp_path])
    settings = read_settings(dump)
    assert (settings.backend, settings.seconds) == ("sglang", 12.5)
    expected = {
        "--rollout-num-gpus-per-engine": ["4"],
        "--rollout-temperature": ["0.8"],
        "--router-policy": ["manual"],
        "--sglang-enable-dp-attention": [],
    }
    assert {name: settings.options[name] for name in expected} == expected
