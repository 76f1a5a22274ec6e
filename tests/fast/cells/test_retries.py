"""What the attempts at a batch conclude, with drawn faults of cells and of shares."""

import random

import pytest

from trainer_hooks.cells.retries import Decision, Outcome, Retries

ERRORS = Outcome.RAISED, Outcome.OUT_OF_MEMORY, Outcome.NOT_FINITE


def attempts(cells, outcome, *, bad_cells=(), bad_shares=(), retries=None):
    """Repeat an attempt until it is decided. Return the decision, the number of attempts and the record."""
    retries = retries or Retries()
    others = Outcome.FINISHED if outcome is Outcome.NOT_FINITE else Outcome.STOPPED
    for count in range(1, 10):
        retries.begin(1, range(cells))
        failing = [cell in bad_cells or retries.share_of(cell) in bad_shares for cell in range(cells)]
        decision = retries.decide({cell: outcome if fails else others for cell, fails in enumerate(failing)})
        if decision != Decision():
            return decision, count, retries
    raise AssertionError("nothing was decided")


def some_of(cells, rng):
    return sorted(rng.sample(range(cells), rng.randint(1, cells - 1)))


@pytest.mark.parametrize("outcome", ERRORS)
def test_errors_that_stay_with_their_cells_never_end_the_run(outcome):
    rng = random.Random(0)
    for cells in [2, 3, 4, 8] * 25:
        bad = some_of(cells, rng)
        decision, count, _ = attempts(cells, outcome, bad_cells=bad)
        assert (decision.replace, decision.bad_shares, decision.needs_restart, count) == (bad, (), False, 3)
        assert set(decision.proved) <= set(bad) and bool(decision.proved) == (outcome is Outcome.NOT_FINITE)


def test_samples_that_give_nan_prove_no_gpu_faulty():
    rng = random.Random(0)
    for cells in [2, 3, 4, 8] * 25:
        assert not attempts(cells, Outcome.NOT_FINITE, bad_shares=some_of(cells, rng))[0].proved


@pytest.mark.parametrize("outcome", ERRORS)
@pytest.mark.parametrize("cells", [2, 3, 8])
def test_a_share_is_named_once_it_has_failed_repeatedly_on_a_second_cell(cells, outcome):
    decision, count, retries = attempts(cells, outcome, bad_shares=[1])
    assert [retries.share_of(cell) for cell in decision.bad_shares] == [1] and not decision.replace and count == 4
    assert decision.needs_restart == (outcome is Outcome.OUT_OF_MEMORY), "new processes may have room for it"


def test_neighboring_shares_that_give_nan_cost_no_cell():
    decision, _, retries = attempts(4, Outcome.NOT_FINITE, bad_shares=[1, 2])
    assert {retries.share_of(cell) for cell in decision.bad_shares} == {1, 2} and not decision.replace


@pytest.mark.parametrize("outcome", ERRORS)
@pytest.mark.parametrize("cells", [1, 2, 5])
def test_the_run_restarts_if_every_cell_fails(cells, outcome):
    assert attempts(cells, outcome, bad_cells=range(cells))[:2] == (Decision(needs_restart=True), 3)


def test_a_cell_that_has_worked_in_an_earlier_attempt_is_replaced_too():
    retries = Retries()
    retries.begin(1, [0, 1])
    assert retries.decide({0: Outcome.RAISED, 1: Outcome.FINISHED}) == Decision() and retries.rotation == 0
    assert attempts(2, Outcome.RAISED, bad_cells=[1], retries=retries)[0].replace == [1]


@pytest.mark.parametrize("passing", ERRORS)
def test_a_broken_cell_does_not_convict_a_share_that_has_met_a_passing_fault_elsewhere(passing):
    retries = Retries()
    retries.begin(1, [0, 1])
    for _ in range(2):
        assert retries.decide({0: Outcome.NOT_FINITE, 1: passing}) == Decision()
    decision = retries.decide({0: Outcome.NOT_FINITE, 1: Outcome.FINISHED})
    assert (decision.replace, decision.bad_shares) == ([0], ())
    assert decision.proved == ([] if passing is Outcome.NOT_FINITE else [0])


def test_two_kinds_of_failure_on_one_share_are_not_one_error():
    retries = Retries()
    retries.begin(1, [0, 1])
    for _ in range(2):
        assert retries.decide({0: Outcome.FINISHED, 1: Outcome.OUT_OF_MEMORY}) == Decision()
    for _ in range(2):
        assert retries.decide({0: Outcome.NOT_FINITE, 1: Outcome.FINISHED}) == Decision()
    assert retries.decide({0: Outcome.NOT_FINITE, 1: Outcome.FINISHED}) == Decision(replace=[0], proved=[0])


def test_a_cell_that_has_met_two_bad_shares_of_different_kinds_is_not_replaced():
    retries = Retries()
    retries.begin(1, [0, 1])
    assert retries.decide({0: Outcome.FINISHED, 1: Outcome.NOT_FINITE}) == Decision()
    decision, _, _ = attempts(2, Outcome.RAISED, bad_shares=[0], retries=retries)
    assert decision == Decision(bad_shares=[1])


def test_a_replacement_that_fails_is_taken_out_at_once_and_stays_out():
    retries = Retries()
    retries.note_replacement(1)
    assert retries.left_out == set()
    decision, count, _ = attempts(3, Outcome.OUT_OF_MEMORY, bad_cells=[1], retries=retries)
    assert (decision.replace, count) == ([1], 1)
    retries.note_replacement(1)
    assert retries.left_out == {1}


def test_another_quorum_gets_the_shares_in_order():
    _, _, retries = attempts(3, Outcome.RAISED, bad_cells=[1])
    assert retries.share_of(0) == 1
    retries.begin(2, [0, 2])
    assert [retries.share_of(cell) for cell in (0, 2)] == [0, 1]


def test_nan_that_does_not_repeat_makes_a_cell_unreliable_and_proves_nothing():
    retries = Retries()
    retries.begin(1, [0, 1])
    for _ in range(10):
        assert retries.decide({0: Outcome.NOT_FINITE, 1: Outcome.FINISHED}) == Decision()
        assert retries.note_commit([]) == {0}
    assert retries.rotation == 0


def test_nan_that_the_trainer_tolerates_is_doubted_only_until_it_follows_its_share():
    retries = Retries()
    retries.begin(1, [0, 1])
    assert retries.doubts([0, 1]) == []
    for _ in range(2):
        assert retries.doubts([0]) == [0]
        retries.decide({0: Outcome.NOT_FINITE, 1: Outcome.FINISHED})
    assert retries.doubts([1]) == [] and retries.doubts([0]) == [0]
    assert retries.note_commit([1]) == set()
