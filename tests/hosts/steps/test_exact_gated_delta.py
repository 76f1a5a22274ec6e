"""--true-on-policy with slime's own layers for Qwen3.5 and Qwen3-Next, whose fla is a fake in plain torch."""

import json
from collections import Counter

import numpy as np
import pytest
import torch
from delta_job import delta_options, replace_by_delta
from framework_runs import LIMIT_S
from interpreted_kernels import servers_python
from test_true_on_policy import (
    CP2,
    EP2,
    TP2,
    assert_exact,
    assert_no_difference_is_reported,
    gpus,
    launch,
    record,
    with_transformer_engine,
)

from tests.chaos.testbed.job import make_job
from tests.chaos.testbed.no_gpu import FRAMEWORK

pytestmark = [
    pytest.mark.only("slime"),
    pytest.mark.timeout(LIMIT_S + 60),
    pytest.mark.transformer_engine,
]


@pytest.fixture(scope="module", autouse=True)
def _interpreted_servers():
    with servers_python("disturbed_engine") as python, pytest.MonkeyPatch.context() as patch:
        patch.setattr("launched.PYTHON", python)
        yield


def run_exactly(directory, monkeypatch, family, options, **sizes):
    """Train two rollouts in bfloat16, and require equal logprobs before and after the weight update between them."""
    monkeypatch.setenv("TESTBED_BFLOAT16", "1")
    options = f"--true-on-policy {delta_options(FRAMEWORK, family)} {options}"
    differences, metric = launch(
        directory, options, rollouts=2, prepare=lambda job: replace_by_delta(job / "hf", family, **sizes)
    )
    print(f"{int(differences.count_nonzero())} of {len(differences)} logprobs differ")
    assert_exact(differences, metric, rollouts=2)
    assert_no_difference_is_reported(directory, rollouts=2)


@pytest.mark.slow
def test_dense_qwen3_5_with_rejected_drafts_preemption_and_snapshots(tmp_path, monkeypatch):
    """The prompts exceed a block of 64 tokens, and repeat themselves, so that n-grams are found."""
    prompts, disturbances = tmp_path / "long.jsonl", tmp_path / "disturbances.jsonl"
    text = "abcdefghijklmnopqrstuvwxyz0123456789 " * 2
    prompts.write_text("".join(json.dumps({"prompt": text[i : i + 65], "answer": ""}) + "\n" for i in range(4)))
    monkeypatch.setenv("DISTURBANCES", str(disturbances))
    options = f"{gpus(1, 1)} --prompt-data {prompts} --rollout-max-response-len 8 --sglang-speculative-algorithm NGRAM"
    options += " --n-samples-per-prompt 2 --global-batch-size 2 --micro-batch-size 2"  # The interpreter is slow.
    run_exactly(tmp_path, monkeypatch, "qwen3_5", options, linear_num_key_heads=1, linear_num_value_heads=2)
    seen = sum((Counter(json.loads(line)) for line in disturbances.read_text().splitlines()), Counter())
    print(f"after the weight update: {dict(seen)}")
    assert set(seen) == {"preempted", "snapshots", "rejected"}


@pytest.mark.parametrize(
    ("family", "options", "kv_heads"),
    [
        pytest.param("qwen3_5_moe", f"{gpus(2, 1)} {TP2} {EP2}", 1, id="moe-tp2-above-the-kv-heads-from-tp1"),
        pytest.param("qwen3_next", f"{gpus(2, 2)} {CP2}", 1, id="next-cp2-from-tp2", marks=pytest.mark.slow),
    ],
)
def test_layouts_that_differ_between_the_two_sides(tmp_path, monkeypatch, family, options, kv_heads):
    run_exactly(tmp_path, monkeypatch, family, options, num_key_value_heads=kv_heads)


def short_job(directory, family):
    """Write a model of `family` and one recorded rollout of two steps, and return their options."""
    replace_by_delta(make_job(directory, rollouts=1) / "hf", family)
    recorded = torch.load(directory / "0.pt")
    for sample in recorded["samples"]:  # The interpreter takes tens of milliseconds per token.
        sample.update(tokens=sample["tokens"][:7], response_length=4, rollout_log_probs=sample["rollout_log_probs"][:4])
    torch.save(recorded | {"samples": recorded["samples"][:8]}, directory / "0.pt")
    # With one step, slime would compute no old logprobs.
    sizes = "--make-vocab-size-divisible-by 2 --rollout-batch-size 2 --global-batch-size 4"
    return f"{delta_options(FRAMEWORK, family)} {sizes}"


@pytest.mark.slow
@pytest.mark.parametrize("options", [TP2, "--tensor-model-parallel-size 2"], ids=["sequence-parallel", "plain"])
def test_replicated_weights_stay_equal_on_tp_ranks_that_round_differently(tmp_path, options):
    """In float32, where a gradient's last bit reaches the weights at once. Without the option, the copies diverge."""
    options += f" {short_job(tmp_path, 'qwen3_5')}"

    def unequal_replicas(exact):
        first, second = (rank["weights"] for rank in record(tmp_path, options, 2, exact, with_transformer_engine))
        replicated = [name for name in first if "linear_attn" in name or "norm" in name]
        return [name for name in replicated if not np.array_equal(first[name], second[name])]

    assert unequal_replicas(exact=False)
    assert not unequal_replicas(exact=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "options", "ranks"),
    [("qwen3_5", CP2, 2), ("qwen3_5_moe", "", 1), ("qwen3_next", f"{TP2} {EP2}", 2)],
)
def test_the_option_changes_logprobs_and_gradients_only_by_rounding(tmp_path, family, options, ranks):
    """In float32. The framework's own layers are the reference."""
    options += f" {short_job(tmp_path, family)}"
    exact, plain = (record(tmp_path, options, ranks, flag, with_transformer_engine) for flag in (True, False))
    pairs = list(zip(exact, plain, strict=True))
    logprobs, expected = (
        np.concatenate([row for found in side for _, row in sorted(found["log_probs"].items())])
        for side in (exact, plain)
    )
    errors = {
        (rank, name): np.linalg.norm(ours["gradients"][name] - gradient) / np.linalg.norm(gradient)
        for rank, (ours, theirs) in enumerate(pairs)
        for name, gradient in theirs["gradients"].items()
        if gradient.any() or ours["gradients"][name].any()
    }
    print(
        f"logprobs within {abs(logprobs - expected).max():.1e}, {len(errors)} gradients within {max(errors.values()):.1e}"
    )
    assert 0 < abs(logprobs - expected).max() < 1e-4
    assert any("A_log" in name for _, name in errors) and all(error < 1e-4 for error in errors.values())
