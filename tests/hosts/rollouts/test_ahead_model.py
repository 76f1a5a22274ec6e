"""What K = 2 gains in the model of `bench_ahead.py`. Its clock is virtual, so nothing here depends on the machine."""

import json
from argparse import Namespace

import pytest

pytestmark = [pytest.mark.only("slime"), pytest.mark.timeout(600)]


@pytest.mark.parametrize(
    ("name", "lowest", "warns"),
    [
        ("plain", 1.4, False),
        ("filter, 80% pass", 1.0, False),
        ("filter, 60% pass", 1.2, False),
        ("filter, 40% pass", 1.2, False),
        ("filter, loops", 1.2, False),
        ("agents, 80% pass", 0.99, True),
        ("surplus without a filter", 0.8, True),
    ],
)
def test_a_run_gains_or_says_why_not(dense, monkeypatch, name, lowest, warns):
    from benchmarks.ahead import bench_ahead as bench
    from benchmarks.ahead import modelled

    for module in (modelled.sglang_rollout, modelled.data_source):
        monkeypatch.setattr(module, "load_tokenizer", lambda *_, **__: modelled.Bytes())
        monkeypatch.setattr(module, "load_processor", lambda *_, **__: None)
    (dense / "many.jsonl").write_text("\n".join(json.dumps({"prompt": f"q{i:05d}", "answer": ""}) for i in range(2500)))
    case = Namespace(**bench.COSTS | bench.LENGTHS | bench.MODEL | bench.CASES[name] | {"seed": 1})
    case.rollouts = min(case.rollouts, 24)
    alone, ahead = (modelled.run(dense, case, limit) for limit in (0, 2))
    train_s = alone["generate_s"] / 3
    assert 4 * train_s / (ahead["generate_s"] + train_s) >= lowest and bool(ahead["warning"]) == warns
    assert ahead["mean_length"] > 0.99 * alone["mean_length"]  # Short groups are preferred no more than by slime alone.
    assert case.agents or (ahead["length_ratio"] >= 0.95 and ahead.get("loop_ratio", 1) >= 0.85)
