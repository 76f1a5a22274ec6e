"""The workloads of `bench_steps`: their rows' options, their downloads, and the weights of their ratios."""

import importlib
import json
import shlex
from types import SimpleNamespace

import pytest

from benchmarks import ROOT
from benchmarks.image import bench_steps
from benchmarks.image.jobs import Run
from benchmarks.image.sample_log import log_samples
from benchmarks.image.step_figures import headline, read_steps, summary
from trainer_hooks.events.log import Event
from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return make_checkpoint(tmp_path_factory.mktemp("steps") / "model", characters="abc")


def commands(tmp_path, *argv):
    args = bench_steps.parse(list(map(str, argv)))
    common = bench_steps.common_options(args, tmp_path)
    return {row: shlex.join(bench_steps.job_of(row, args, common).options) for row in args.engines}


def test_by_default_it_runs_the_scripts_model_and_prompts_in_seven_rows(model, tmp_path, monkeypatch):
    asked = []
    monkeypatch.setattr("huggingface_hub.snapshot_download", lambda name, **_: asked.append(name) or model)
    monkeypatch.setattr("huggingface_hub.hf_hub_download", lambda *file, repo_type: asked.append(file) or "/prompts")
    rows = commands(tmp_path)
    assert set(asked) == {("zhuzilin/dapo-math-17k", "dapo-math-17k.jsonl"), "Qwen/Qwen3-4B"}
    sizes = "--rollout-batch-size 4 --n-samples-per-prompt 8 --global-batch-size 32 --rollout-max-response-len 8192"
    assert all(sizes in row and "--rm-type deepscaler" in row and "custom-rm" not in row for row in rows.values())

    def having(option):
        return [name for name, row in rows.items() if option in row]

    assert having("--use-kl-loss") == ["sglang", "lean-all", "lean-sglang", "lean", "ours"]
    assert (
        having("--no-offload-train") == having("--recompute-num-layers 0") == ["lean-all", "sglang-tuned", "lean-tuned"]
    )
    assert having("--run-dir") == ["lean-all", "lean-sglang", "lean", "lean-tuned"]
    assert having("--rollout-backend megatron") == ["lean-all", "lean", "ours", "lean-tuned"]


@pytest.fixture
def downloads(model, monkeypatch):
    """The names of the models that are downloaded."""
    names = []
    monkeypatch.setattr("huggingface_hub.snapshot_download", lambda name, **_: names.append(name) or model)
    monkeypatch.setattr("huggingface_hub.hf_hub_download", lambda *_, **__: "/prompts")
    return names


@pytest.mark.parametrize(("gpus", "limit"), [(1, 32768), (8, 131072)])
def test_the_long_workload_has_score_centering_and_the_scripts_logits_per_gpu(downloads, tmp_path, gpus, limit):
    rows = commands(tmp_path, "--workload", "long", "--gpus", gpus)
    assert set(downloads) == {"Qwen/Qwen3-4B-Instruct-2507"} and list(rows) == ["sglang", "lean-sglang", "lean"]
    for row in rows.values():
        assert f"--rollout-max-response-len {limit} " in row and "--score-centering-top-k 128 " in row
        assert "--use-kl-loss" in row and ("--context-parallel-size 2" in row) == (gpus == 8)


def test_the_draft_row_needs_a_draft_model_of_its_policy(downloads, model, tmp_path, capsys):
    alone, drafted = commands(tmp_path, "--engines", "sglang", "lean-draft").values()
    assert set(downloads) == {"Qwen/Qwen3-4B", "deepseek-ai/dspark_qwen3_4b_block7"} and "speculative" not in alone
    assert (
        f"--sglang-speculative-draft-model-path {model} " in drafted and "DSPARK" in drafted and "--run-dir" in drafted
    )
    for argv, remedy in (("--workload=long", "pass --draft-model"), ("--quick", "leave out --quick")):
        with pytest.raises(SystemExit):
            bench_steps.parse([argv, "--engines", "lean-draft"])
        assert remedy in capsys.readouterr().err


def test_local_files_and_the_short_workload_download_nothing(model, tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.snapshot_download", None)
    monkeypatch.setattr("huggingface_hub.hf_hub_download", None)
    (prompts := tmp_path / "mine.jsonl").write_text(json.dumps({"prompt": "1 + 1", "label": "2"}))
    assert f"--prompt-data {prompts} " in commands(tmp_path, "--hf-checkpoint", model, "--prompt-data", prompts)["lean"]
    short = commands(tmp_path, "--hf-checkpoint", model, "--workload", "short")
    assert list(short) == ["sglang", "ours", "plain", "exact"] and "--use-kl-loss" not in short["ours"]
    assert "--global-batch-size 256" in short["ours"] and "--no-offload-train" in short["ours"]
    assert bench_steps.parse(["--model", "small"]).workload == "short"
    for name, problem in (("data/missing.jsonl", "no such file"), ("owner/name", "the download failed")):
        with pytest.raises(OSError, match=f"{problem}.*pass a local JSONL file"):
            commands(tmp_path, "--hf-checkpoint", model, "--prompt-data", name)


def run_of(*seconds):
    return summary([{"tokens": 100, "rollout_s": 1.0, "step_s": step_s} for step_s in (1000.0, *seconds)])


def test_a_complete_step_weighs_a_tenth_and_each_row_has_the_baseline_with_its_tuning():
    runs = {"sglang": run_of(10, 20, 30), "ours": run_of(10, 10, 20), "lean": run_of(4, 8, 56)}
    runs["lean-sglang"] = run_of(8, 16, 57)
    figures = headline(runs | {"sglang-tuned": run_of(10, 10, 10), "lean-tuned": run_of(4, 4, 14)})
    ratios = {name: ratio for name, ratio in figures.items() if name.endswith("step_ratio")}
    assert ratios == {
        "step_ratio": 1.5,
        "lean_step_ratio": 1.5,
        "lean_sglang_step_ratio": 1,
        "sglang_tuned_step_ratio": 2,
        "lean_tuned_step_ratio": 2,
    }
    assert "lean_tuned_step_ratio" not in headline(runs | {"lean-tuned": run_of(4, 4, 14)})


def test_the_share_without_an_advantage_counts_the_trainers_tokens(tmp_path, capsys):
    def sample(group, length, reward):
        sizes = dict(group_index=group, tokens=range(length), response_length=length - 5)
        return SimpleNamespace(**sizes, spec_info=SimpleNamespace(spec_verify_ct=0), get_reward_value=lambda _: reward)

    for step in range(2):
        log_samples(step, None, [sample(0, 10, 1), sample(0, 20, 1), sample(1, 30, 0), sample(1, 40, 1)])
        print(f"perf {step}: {{'perf/rollout_time': 1, 'perf/step_time': 2, 'perf/ref_log_probs_time': 0.5}}")
    (tmp_path / "workers.log").write_text(capsys.readouterr().out)
    figures = summary(read_steps(Run(tmp_path, 0, 1)))
    assert (figures["zero_advantage_share"], figures["reward"], figures["each_step"][1]["reference_s"]) == (
        0.3,
        0.75,
        0.5,
    )


@pytest.mark.parametrize(("with_reference", "skipped", "problems"), [([0, 3], 1, 0), (range(4), 1, 1), ([0, 3], 0, 1)])
def test_the_image_case_fails_if_nothing_is_omitted(tmp_path, monkeypatch, with_reference, skipped, problems):
    monkeypatch.syspath_prepend(ROOT / "tests/image")

    def run(name, steps):
        (tmp_path / name).mkdir()
        (tmp_path / name / "workers.log").write_text("".join(f"step {at}: {{'train/kl_loss': 0.0}}\n" for at in steps))
        return Run(tmp_path / name, 0, 1)

    events = [
        Event(at, 0.0, "committed", {"samples": ["a"], "skipped": ["b"] * skipped * (0 < at < 3)}) for at in range(4)
    ]
    outcome = SimpleNamespace(figures={}, problems=[])
    check = importlib.import_module("lean_checks").check_omissions
    check(outcome, run("cells", with_reference), run("alone", range(4)), events)
    assert len(outcome.problems) == problems
