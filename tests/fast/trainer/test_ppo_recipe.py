"""The PPO recipe of the manual gives the trainer valid options, and evaluates on sums that it does not train."""

import importlib
import json
import re
from pathlib import Path

import pytest

from trainer_hooks.trainer.options import parse_args


@pytest.fixture
def recipe(monkeypatch, tmp_path):
    monkeypatch.syspath_prepend(Path(__file__).parents[3] / "docs/recipes")
    monkeypatch.chdir(tmp_path)
    return importlib.import_module("sums_ppo")


def test_options_ask_for_a_critic_packing_and_context_parallelism(recipe, tmp_path):
    files = [str(word) for pair in recipe.write_sums().items() for word in pair]
    args = parse_args(["--hf-checkpoint", str(tmp_path), *recipe.LEARNS.split(), *files])
    assert (args.use_critic, args.qkv_format, args.context_parallel_size) == (True, "thd", 2)


def test_held_out_sums_are_not_trained_in_either_order(recipe):
    pairs = {}
    for option, path in recipe.write_sums().items():
        rows = [json.loads(line) for line in path.read_text().splitlines()]
        terms = [sorted(map(int, re.findall(r"\d+", row["input"]))) for row in rows]
        assert [str(sum(pair)) for pair in terms] == [row["label"] for row in rows]
        pairs[option] = set(map(tuple, terms))
    assert len(pairs["--eval-prompt-data"]) == 256
    assert len(pairs["--prompt-data"] - pairs["--eval-prompt-data"]) == 40 * 41 // 2 - 256
