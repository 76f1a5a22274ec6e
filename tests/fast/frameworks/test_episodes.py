"""The first samples of a framework's rollout are stored for the dashboard, and nothing about them can end the run."""

import json
import math
from argparse import Namespace
from types import SimpleNamespace

from trainer_hooks.frameworks.rollouts.episodes import record_episodes
from trainer_hooks.frameworks.seam.settings import Settings


def _args(directory):
    Settings(args := Namespace()).dashboard_samples_dir = directory
    return args


def _sample(index, reward):
    messages = [{"role": "user", "content": "hi"}]
    fields = dict(index=index, prompt=messages, response="a", label=None, reward=reward, response_length=1)
    status = SimpleNamespace(value="completed")
    return SimpleNamespace(**fields, status=status, weight_versions=["3", "3", "4"], get_reward_value=lambda _: reward)


def test_the_first_samples_of_nested_groups_are_stored(tmp_path):
    rewards = [0, 0.5, None, math.nan, {"score": 1}] * 60
    groups = [[_sample(index, reward)] for index, reward in enumerate(rewards)]
    record_episodes(_args(tmp_path / "samples"), 7, groups)
    lines = [json.loads(line) for line in (tmp_path / "samples/7.jsonl").read_text().splitlines()]
    assert [line["index"] for line in lines] == list(range(256))
    assert [line["reward"] for line in lines[:5]] == [0, 0.5, None, None, None]
    assert "'content': 'hi'" in lines[0]["prompt"] and lines[0]["versions"] == ["3", "4"]


def test_a_node_without_the_directory_only_warns(tmp_path, caplog):
    record_episodes(_args(tmp_path / "run/samples"), 7, [_sample(0, 1)])
    assert "cannot be written" in caplog.text and not any(tmp_path.iterdir())
