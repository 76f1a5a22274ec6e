"""The members of `OpenRollouts` that earlier releases had."""

from types import SimpleNamespace

import pytest

from trainer_hooks.ahead import OpenRollouts
from trainer_hooks.compat.open_samples import migrate_open_rollouts


def test_the_released_lengths_are_those_that_were_stored():
    groups = [[[SimpleNamespace(index=first), SimpleNamespace(index=first + 1)]] for first in (0, 2)]
    lengths = [[[3, 1], [5, 1]], [[0, 2]]]
    rollouts = OpenRollouts.__new__(OpenRollouts)
    vars(rollouts).update(migrate_open_rollouts(dict(groups=groups, lengths=lengths, sizes=[2, 1, 1], limit=8)))
    with pytest.warns(DeprecationWarning):
        assert rollouts.lengths == lengths
