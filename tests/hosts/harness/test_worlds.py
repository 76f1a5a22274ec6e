"""Tests of the harness itself, which runs the framework's trainer without GPUs as the baseline for other tests."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from worlds import Harness, TrainActor, answers, distance, train

pytestmark = pytest.mark.only("slime")


@pytest.mark.parametrize("job", ["dense", "experts"])
def test_two_ranks_train_as_one_does(job: str, request: pytest.FixtureRequest) -> None:
    directory: Path = request.getfixturevalue(job)
    with Harness(directory) as host:
        start, one = train(host, 1)
        _, two = train(host, 2)
    assert distance(start, one) > 2e-3
    assert distance(one, two) < 1e-5


class Voter(TrainActor):
    def vote(self, question: str) -> object:
        if question == "die":
            os._exit(1)
        return self.ask_driver(question)


def test_harness_answers_once_every_rank_has_asked_or_died(dense: Path) -> None:
    with Harness(dense) as host:
        first, second, third = worlds = host.start(3, actor=Voter)
        for world, question in zip(worlds, ("yes", "die", "no"), strict=True):
            world.post("vote", question)
        found = answers(worlds, lambda asked, died: (asked, died))
        assert found[0] == found[2] == [({(0, 0): "yes", (2, 0): "no"}, {(1, 0)})]
        assert isinstance(found[1][0], ConnectionError)
        assert (first.alive, second.alive, third.alive) == (True, False, True)
