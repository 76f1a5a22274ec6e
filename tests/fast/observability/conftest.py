"""Give the tests of `megatron-rollout report` a directory with the logs of a successful trial (docs/trial.md)."""

import pytest
from written_trials import write_trial


@pytest.fixture
def trial(tmp_path, monkeypatch):
    return write_trial(tmp_path, monkeypatch)
