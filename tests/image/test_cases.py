"""Every case of `cases.py` survives its kill or stop, and trains the gradients of the framework alone."""

import pytest


def test_run(case, outcomes):
    outcome = outcomes[case].result()
    if outcome.not_run:
        pytest.skip(outcome.not_run)
    if outcome.problems:  # They were printed in full when the case ended.
        pytest.fail(outcome.problems[0].splitlines()[0], pytrace=False)
