"""A heal copies the floating-point options that training has changed."""

from argparse import Namespace

import numpy as np

from trainer_hooks.frameworks.rank.changed_options import ChangedOptions


def rank(number):
    args = Namespace(rank=number, iteration=0, entropy_coef=0.0, kl_coef=0.1, bonus=0, target=None, on=False, lr=1e-6)
    return args, ChangedOptions(args)


def test_only_changed_floats_are_copied_as_plain_numbers():
    (source, changes), (replacement, loading) = rank(0), rank(1)
    vars(source).update(
        entropy_coef=np.float32(0.5), kl_coef=0, bonus=0.25, target=2.0, added=1.5, iteration=7, on=True
    )
    loading.load(changes.values())
    assert vars(replacement) == vars(source) | dict(rank=1, iteration=0, on=False)
    assert {type(value) for value in changes.values().values()} == {int, float}
    assert loading.values() == changes.values(), "the replacement passes them on in the next heal"


def test_a_stale_cell_loses_the_changes_that_the_source_lacks():
    (source, changes), (stale, loading) = rank(0), rank(0)
    vars(stale).update(entropy_coef=0.3, added=1.0)
    loading.load(changes.values())
    assert stale == source
