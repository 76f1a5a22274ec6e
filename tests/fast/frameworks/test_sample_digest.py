"""Saved samples are continued unless an option that shapes them has changed."""

from argparse import Namespace

import pytest

from trainer_hooks.samples.sample_digest import changed_options, sample_digest

#: The defaults of options that Miles has had since v0.1.0.
GAINED = dict(use_opd=False, opd_log_prob_top_k=0, opd_top_k_strategy="only-student", rollout_sample_hook_path=[])
TOP_K = GAINED | dict(opd_log_prob_top_k=4)


@pytest.mark.parametrize(
    ("saved", "own", "flags"),
    [
        ({}, GAINED, []),
        ({}, GAINED | dict(use_opd=True), ["--use-opd"]),
        (dict(use_opd=True), GAINED, ["--use-opd"]),
        (GAINED, TOP_K, ["--opd-log-prob-top-k"]),
        (TOP_K, GAINED, ["--opd-log-prob-top-k"]),
        (TOP_K, TOP_K | dict(opd_top_k_strategy="union"), ["--opd-top-k-strategy"]),
    ],
)
def test_an_option_that_an_upgrade_adds_is_no_change_while_it_is_off(saved, own, flags):
    assert changed_options(sample_digest(Namespace(**saved)), sample_digest(Namespace(**own))) == flags


@pytest.mark.parametrize("is_on", [False, True])
def test_samples_from_before_score_centering_lack_its_top_logprobs(is_on):
    saved = sample_digest(Namespace())
    del saved["use_score_centering"]
    own = sample_digest(Namespace(use_score_centering=is_on, score_centering_top_k=8))
    assert changed_options(saved, own) == ["--use-score-centering"] * is_on
