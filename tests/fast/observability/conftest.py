"""The fixture that the tests of the reports share."""

import pytest
from written_trials import write_trial


@pytest.fixture
def trial(tmp_path, monkeypatch):
    return write_trial(tmp_path, monkeypatch)
