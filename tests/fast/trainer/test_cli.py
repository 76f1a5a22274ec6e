"""Invalid options produce one error line each and exit status 2, before anything starts."""

from __future__ import annotations

import json
import math
import subprocess
import sys
from pathlib import Path

import pytest

from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.model.weights import hf_shapes
from megatron_rollout.runtime.directories import lock
from megatron_rollout.sharding.split import forward_flops
from trainer_hooks.trainer.__main__ import main
from trainer_hooks.trainer.options import build_parser, parse_args, validate
from trainer_hooks.trainer.setup import add_dimensions, prepare, read_prompts, read_tokenizer, train_spec
from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint

BACKEND = ["--rollout-backend", "megatron"]


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_checkpoint(tmp_path_factory.mktemp("tiny"), characters="ab>")


@pytest.fixture(autouse=True)
def elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Change to a temporary directory, which receives any output of the run."""
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def prompts(tmp_path: Path) -> Path:
    path = tmp_path / "prompts.jsonl"
    path.write_text("".join(json.dumps({"input": "a>", "label": "a"}) + "\n" for _ in range(4)))
    return path


def refuse(capsys: pytest.CaptureFixture[str], *argv: str) -> list[str]:
    """Return the stderr lines of a run that must exit with status 2, without a traceback or starting Ray."""
    import ray

    try:
        status = main([*BACKEND, *argv])
    except SystemExit as stopped:
        status = stopped.code  # type: ignore[assignment]
    assert status == 2
    assert not ray.is_initialized()
    lines = [line for line in capsys.readouterr().err.splitlines() if not line.startswith("waiting for ")]
    assert all(line.startswith("error: ") for line in lines), lines
    return lines


def test_the_backend_is_megatron_unless_servers_are_named(capsys: pytest.CaptureFixture[str]) -> None:
    for options, backend in (([], "megatron"), (["--rollout-external-engine-addrs", "h:1"], "sglang")):
        validate(args := parse_args(options))
        assert args.rollout_backend == backend
    (line,) = refuse(capsys, "--rollout-backend", "sglang")
    assert "needs --rollout-external-engine-addrs" in line


@pytest.mark.parametrize(
    ("options", "metadata"),
    [
        ("--rm-type exact_match", {}),
        ("--custom-rm-path my.reward", {"tests": "f(1)", "source": "web"}),
        ("--custom-rm-path my.reward --metadata-columns tests", {"tests": "f(1)"}),
        ("--custom-rm-path my.reward --metadata-columns", {}),
    ],
)
def test_a_custom_reward_gets_the_further_columns(checkpoint: Path, options: str, metadata: dict[str, str]) -> None:
    Path("prompts.csv").write_text("input,tests,source\na>,f(1),web\n")
    args = parse_args(f"--hf-checkpoint {checkpoint} --prompt-data prompts.csv {options}".split())
    validate(args)
    add_dimensions(args)
    assert read_prompts(args, read_tokenizer(args))[0].next_batch(1)[0].metadata == metadata


@pytest.mark.parametrize("saved", [{}, {"legacy_reading": True}, {"legacy_reading": False}])
def test_only_a_run_that_began_in_an_earlier_release_keeps_empty_labels(
    checkpoint: Path, saved: dict[str, bool]
) -> None:
    Path("prompts.jsonl").write_text('{"input": "a>", "label": null}')
    Path("saved/rollout-0000000").mkdir(parents=True)
    state = dict(run="r", shards="", rollout_id=0, version=1, steps={}, files={}, data={"day": "2026-01-01", **saved})
    Path("saved/rollout-0000000/run.json").write_text(json.dumps(state))
    args = parse_args(
        f"--hf-checkpoint {checkpoint} --prompt-data prompts.jsonl --label-key label --load saved".split()
    )
    add_dimensions(args)
    if saved.get("legacy_reading", True):
        assert read_prompts(args, read_tokenizer(args))[0].state_dict()["legacy_reading"]
    else:
        with pytest.raises(ValueError, match="the column 'label' is empty"):
            read_prompts(args, read_tokenizer(args))


def test_an_unknown_option_is_named(capsys: pytest.CaptureFixture[str]) -> None:
    (line,) = refuse(capsys, "--no-such-option", "3")
    assert "--no-such-option" in line


def test_all_violations_are_reported_together(capsys: pytest.CaptureFixture[str]) -> None:
    lines = refuse(
        capsys,
        "--rollout-temperature",
        "-0.5",
        "--num-rollout",
        "-1",
        "--rollout-top-p",
        "1.5",
        "--use-dynamic-batch-size",
    )
    text = "\n".join(lines)
    for part in ("--rollout-temperature", "-0.5", "--num-rollout", "--rollout-top-p", "1.5", "--max-tokens-per-gpu"):
        assert part in text
    assert len(lines) == 4


def test_options_without_effect_are_reported_together(capsys: pytest.CaptureFixture[str]) -> None:
    options = "--input-key q --label-key a --reward-key score --rm-type exact_match --control-host ::1"
    lines = refuse(capsys, *options.split())
    named = [line.split()[1] for line in lines]
    assert sorted(named) == ["--control-host", "--input-key", "--label-key", "--reward-key"]
    validate(parse_args([*BACKEND, "--control-host", "::1", "--control-port", "0"]))
    (line,) = refuse(capsys, "--rm-type", "exact_match", "--custom-rm-path", "json.loads")
    assert "--rm-type exact_match" in line and "--custom-rm-path json.loads" in line


def test_a_missing_checkpoint_is_named(capsys: pytest.CaptureFixture[str], prompts: Path) -> None:
    (line,) = refuse(capsys, "--hf-checkpoint", "/nowhere", "--prompt-data", str(prompts))
    assert "--hf-checkpoint" in line and "/nowhere" in line


def test_an_unknown_model_type_is_named(capsys: pytest.CaptureFixture[str], prompts: Path, tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "mamba"}))
    (line,) = refuse(capsys, "--hf-checkpoint", str(tmp_path), "--prompt-data", str(prompts))
    assert "mamba" in line and "config.json" in line


def test_sparse_attention_is_rejected(checkpoints, capsys, prompts):
    (line,) = refuse(capsys, "--hf-checkpoint", str(checkpoints["deepseek_v32"]), "--prompt-data", str(prompts))
    assert "cannot train the sparse attention of deepseek_v32" in line


def test_nemotron_is_rejected(checkpoints, capsys, prompts):
    (line,) = refuse(capsys, "--hf-checkpoint", str(checkpoints["nemotron_h"]), "--prompt-data", str(prompts))
    assert "cannot train nemotron_h" in line


def test_a_layout_that_does_not_divide_the_model_is_rejected(
    checkpoints: dict[str, Path], capsys: pytest.CaptureFixture[str], prompts: Path
) -> None:
    (line,) = refuse(
        capsys,
        "--hf-checkpoint",
        str(checkpoints["qwen3"]),
        "--prompt-data",
        str(prompts),
        "--tensor-model-parallel-size",
        "3",
    )
    assert "--tensor-model-parallel-size 3" in line and "num_key_value_heads 2" in line


@pytest.mark.parametrize(
    ("content", "parts"),
    [
        ('{"input": "a>"}\n{"prompt": "b>"}\n', ("line 2", "'input'", "--input-key")),
        ('{"input": "a>"}\nnot json\n', ("line 2", "JSON")),
        ('{"input": 3}\n', ("line 1", "string")),
        ("\n", ("no prompt",)),
    ],
)
def test_a_bad_line_is_named(
    capsys: pytest.CaptureFixture[str], checkpoint: Path, tmp_path: Path, content: str, parts: tuple[str, ...]
) -> None:
    data = tmp_path / "data.jsonl"
    data.write_text(content)
    (line,) = refuse(capsys, "--hf-checkpoint", str(checkpoint), "--prompt-data", str(data), "--rm-type", "exact_match")
    for part in (*parts, "--prompt-data", "data.jsonl"):
        assert part in line


@pytest.mark.parametrize(
    ("reward", "part"),
    [
        (["--rm-type", "nonsense"], "nonsense"),
        (["--custom-rm-path", "no_such_module.reward"], "no_such_module"),
        (["--custom-rm-path", "json.no_such_function"], "no_such_function"),
        ([], "--custom-rm-path"),
    ],
)
def test_missing_reward_function_is_rejected(
    capsys: pytest.CaptureFixture[str], checkpoint: Path, prompts: Path, reward: list[str], part: str
) -> None:
    (line,) = refuse(capsys, "--hf-checkpoint", str(checkpoint), "--prompt-data", str(prompts), *reward)
    assert part in line


@pytest.mark.parametrize(
    ("options", "part"),
    [
        (["--rollout-data-parallel-size", "2"], "--num-rollout-cells"),
        (["--num-gpus-per-actor", "1.5"], "must be in (0, 1], got 1.5"),
        (["--true-on-policy"], "--true-on-policy needs a GPU"),
        (["--num-gpus-per-actor", "0.5"], "--colocate or --refit-transport disk"),
        (["--num-gpus-per-actor", "0.5", "--colocate", "--tensor-model-parallel-size", "2"], "here one has 2"),
        (["--rollout-context-parallel-size", "2"], "--rollout-context-parallel-size"),
        (["--expert-model-parallel-size", "2"], "--expert-model-parallel-size"),
        (
            ["--moe-aux-loss-coeff", "0.001"],
            "--moe-aux-loss-coeff 0.001: MoE routers are trained by the policy loss only; set it to 0",
        ),
        (["--colocate", "--num-trainer-cells", "2", "--num-rollout-cells", "3"], "--num-rollout-cells"),
        (["--colocate", "--context-parallel-size", "2"], "a trainer cell has 2 ranks, a server of TP 1 x PP 1"),
        (["--colocate", "--refit-transport", "disk"], "--refit-transport disk"),
    ],
)
def test_unsupported_layouts_are_rejected(capsys: pytest.CaptureFixture[str], options: list[str], part: str) -> None:
    (line,) = refuse(capsys, *options)
    assert part in line


@pytest.mark.parametrize(
    ("options", "part"),
    [
        ("--warmup-batch-size 0", "--warmup-batch-size"),
        ("--adam-beta1 2", "--adam-beta1"),
        ("--rollout-kv-cache-gb 0", "--rollout-kv-cache-gb"),
        ("--control-port 99999", "--control-port"),
        ("--seed -1", "--seed"),
        ("--max-tokens-per-gpu 100", "--use-dynamic-batch-size"),
        ("--control-host 0.0.0.0", "--control-host needs --control-port"),
        ("--max-cell-restarts 9", "--use-fault-tolerance"),
        ("--save-retain 9", "--save-interval"),
        ("--input-key question", "--input-key needs --prompt-data"),
        ("--reward-key score", "--reward-key needs --custom-rm-path"),
        ("--rm-timeout 60", "--rm-timeout needs --custom-rm-path"),
        ("--rm-timeout 0 --custom-rm-path my.judge", "--rm-timeout must be a finite number > 0"),
        ("--balance-by flops", "--balance-data"),
        ("--value-clip 1", "--advantage-estimator ppo"),
        ("--critic-lr 1", "--critic-lr"),
        ("--rollout-temperature nan", "--rollout-temperature must be a finite number >= 0, got nan"),
        ("--eps-clip -1", "--eps-clip must be a finite number >= 0, got -1.0"),
        ("--eps-clip-c 1", "--eps-clip-c must be > 1, got 1.0"),
        ("--use-tis --tis-clip 1 --tis-clip-low 2", "--tis-clip-low 2.0 is above --tis-clip 1.0"),
        ("--kl-coef 0.1", "--kl-coef: --advantage-estimator grpo takes --kl-loss-coef instead"),
        ("--gamma 1.5", "--gamma must be in [0, 1], got 1.5"),
        ("--n-samples-per-prompt 1", "there is nothing to learn; give 2 or more, or another"),
        ("--tensor-model-parallel-size 3", "--tensor-model-parallel-size"),
        ("--rollout-tensor-model-parallel-size 3", "--rollout-tensor-model-parallel-size"),
        ("--rollout-max-context-len 1000000", "--rollout-max-context-len"),
        ("--save-hf /proc/nowhere", "--save-hf"),
        ("--output-dir /proc/nowhere", "--output-dir"),
        ("--load .", "--load"),
        ("--enable-fault-injection --inject-fault before_vote:SIGKILL:trainer:7@1", "trainer:7@1"),
        ("--advantage-estimator ppo --critic-load /nowhere", "--critic-load"),
    ],
)
def test_conflicting_options_are_rejected_at_startup(
    capsys: pytest.CaptureFixture[str], options: str, part: str
) -> None:
    for line in refuse(capsys, *options.split()):
        assert part in line


@pytest.mark.parametrize("name", ["output-dir", "save", "load", "save-hf", "update-weight-disk-dir"])
def test_empty_directory_name_is_rejected(capsys: pytest.CaptureFixture[str], name: str) -> None:
    assert f"error: --{name} is empty: name a directory" in refuse(capsys, f"--{name}", "")


@pytest.mark.parametrize("name", ["output-dir", "save", "save-hf"])
def test_directory_in_use_by_another_run_is_rejected(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, name: str
) -> None:
    """This holds even before the other run has written any output."""
    (tmp_path / "taken").mkdir()
    with lock(tmp_path / "taken"):
        (line,) = refuse(capsys, f"--{name}", str(tmp_path / "taken"))
    assert f"--{name}: another run is writing {tmp_path / 'taken'}" in line


def test_save_hf_never_overwrites_files(capsys: pytest.CaptureFixture[str], checkpoint: Path, prompts: Path) -> None:
    before = {path: path.read_bytes() for path in checkpoint.iterdir()}
    (line,) = refuse(capsys, "--save-hf", str(checkpoint))
    assert f"--save-hf: {checkpoint} is neither empty nor written by a run: it contains config.json" in line
    own = ["--hf-checkpoint", str(checkpoint), "--prompt-data", str(prompts), "--save-hf", f"{checkpoint}/."]
    (line,) = refuse(capsys, *own)
    assert "is --hf-checkpoint, which it would replace" in line
    assert {path: path.read_bytes() for path in checkpoint.iterdir()} == before


@pytest.mark.parametrize(
    ("file", "content"), [("model.safetensors", ""), ("tokenizer.json", "{}"), ("config.json", "[]")]
)
def test_a_damaged_checkpoint_is_named(
    capsys: pytest.CaptureFixture[str], prompts: Path, tmp_path: Path, file: str, content: str
) -> None:
    damaged = make_checkpoint(tmp_path / "damaged", characters="ab>")
    (damaged / file).write_text(content)
    (line,) = refuse(
        capsys, "--hf-checkpoint", str(damaged), "--prompt-data", str(prompts), "--rm-type", "exact_match",
        "--output-dir", str(tmp_path / "out"),
    )  # fmt: skip
    assert "--hf-checkpoint" in line and str(damaged) in line


def test_a_checkpoint_of_other_prompts_is_rejected(
    capsys: pytest.CaptureFixture[str], checkpoint: Path, prompts: Path, tmp_path: Path
) -> None:
    (tmp_path / "saved" / "rollout-0000003").mkdir(parents=True)
    position = {"prompts": "7 prompts", "content": "0", "shuffle": False, "day": "2026-07-26"}
    state = {"shards": "TP 1, PP 1 and 1 ranks", "data": position | {"samples": 8, "groups": 4}}
    state |= {"run": "another", "rollout_id": 3, "version": 4, "steps": {}, "files": {}}
    (tmp_path / "saved" / "rollout-0000003" / "run.json").write_text(json.dumps(state))
    (line,) = refuse(
        capsys, "--hf-checkpoint", str(checkpoint), "--prompt-data", str(prompts), "--rm-type", "exact_match",
        "--output-dir", str(tmp_path / "out"), "--load", str(tmp_path / "saved"), "--save", str(tmp_path / "saved"),
    )  # fmt: skip
    assert "7" in line and str(prompts) in line and "--on-data-change" in line


def test_samples_of_an_earlier_run_are_kept_where_another_one_is_loaded(
    checkpoint: Path, prompts: Path, tmp_path: Path
) -> None:
    options = [*BACKEND, "--hf-checkpoint", str(checkpoint), "--prompt-data", str(prompts), "--rm-type", "exact_match"]
    options += ["--output-dir", str(tmp_path / "out")]
    job = prepare(parse_args(options))
    job.open.close()
    (tmp_path / "out" / "samples").mkdir()
    (tmp_path / "saved" / "rollout-0000003").mkdir(parents=True)
    state = {"shards": "TP 1, PP 1 and 1 ranks", "data": job.prompts.state_dict()}
    state |= {"run": "another", "rollout_id": 3, "version": 4, "steps": {}, "files": {}}
    (tmp_path / "saved" / "rollout-0000003" / "run.json").write_text(json.dumps(state))
    prepare(parse_args([*options, "--load", str(tmp_path / "saved")])).open.close()
    assert [path.name for path in (tmp_path / "out").glob("samples*")] == ["samples.1"]


def test_flops_are_counted_from_the_checkpoints_dimensions(checkpoint: Path) -> None:
    args = parse_args(["--hf-checkpoint", str(checkpoint), "--balance-data", "--balance-by", "flops"])
    add_dimensions(args)
    model = read_architecture(checkpoint)
    layers = {name: shape for name, shape in hf_shapes(model).items() if name != "model.embed_tokens.weight"}
    one, two = forward_flops(args, [1, 2])
    quadratic = (two - 2 * one) / 2
    assert one - quadratic > 2 * sum(map(math.prod, layers.values())) * 0.9
    assert quadratic == 2 * model.num_layers * model.num_heads * model.head_dim


@pytest.mark.parametrize(
    ("options", "part"),
    [
        ("--warmup-steps 3", "--warmup-steps needs --warmup-data"),
        ("--warmup-lr 1", "--warmup-lr needs --warmup-steps"),
        ("--eval-interval 3", "--eval-interval needs --eval-prompt-data"),
        ("--num-rollout 0", "--num-rollout 0 needs --eval-prompt-data"),
        ("--rm-type exact_match --rollout-max-context-len 1", "every prompt is longer than the context of 1 tokens"),
    ],
)
def test_defaults_specific_to_the_built_in_task(
    capsys: pytest.CaptureFixture[str], checkpoint: Path, prompts: Path, options: str, part: str
) -> None:
    data = ["--hf-checkpoint", str(checkpoint), "--prompt-data", str(prompts)]
    (line,) = refuse(capsys, *data, *options.split())
    assert part in line


def test_engine_options_are_rejected_for_external_servers(capsys: pytest.CaptureFixture[str]) -> None:
    options = "--rollout-backend sglang --rollout-external-engine-addrs h:1 --rollout-max-requests 4"
    lines = refuse(capsys, *options.split(), "--refit-transport", "broadcast")
    assert ["--rollout-max-requests" in lines[0], "--refit-transport broadcast" in lines[1]] == [True, True]


def test_warm_up_formats_prompts_like_rollouts(tmp_path: Path) -> None:
    """Both use the same chat template and arguments, for text and for conversations."""
    template = "{{ messages[0].content }}{% if short %}>{% else %}>>{% endif %}"
    model = make_checkpoint(tmp_path / "chat", characters="ab>", chat_template=template)
    text, messages = {"input": "a", "label": "b"}, {"input": [{"role": "user", "content": "a"}], "label": "b"}
    data = tmp_path / "chat.jsonl"
    data.write_text(json.dumps(text) + "\n" + json.dumps(messages) + "\n")
    options = [
        "--hf-checkpoint",
        str(model),
        "--prompt-data",
        str(data),
        "--label-key",
        "label",
        "--apply-chat-template",
    ]
    options += ["--warmup-data", str(data), "--warmup-steps", "1", "--apply-chat-template-kwargs", '{"short": true}']
    args = parse_args([*BACKEND, *options])
    add_dimensions(args)
    prompts, _, warmup = read_prompts(args, read_tokenizer(args))
    assert [p.prompt for p in prompts.prompts] == [p.prompt for p in warmup.prompts] == ["a>", "a>"]


def test_use_kl_loss_measures_kl_without_a_coefficient(checkpoint: Path) -> None:
    options = [*BACKEND, "--hf-checkpoint", str(checkpoint), "--num-steps-per-rollout", "1"]
    options += ["--rollout-max-context-len", "16"]
    assert not train_spec(parse_args(options)).with_reference
    assert train_spec(parse_args([*options, "--use-kl-loss"])).with_reference


def test_every_option_has_help_and_advanced_groups_come_last() -> None:
    groups = [group for group in build_parser()._action_groups if group._group_actions]
    advanced = [str(group.title).startswith("Advanced") for group in groups]
    assert advanced == sorted(advanced) and 0 < sum(advanced) < len(groups)
    for group in groups:
        for action in group._group_actions:
            assert action.help and len(action.help) < 120 and "\n" not in action.help, action.option_strings
    build_parser().format_help()


_INTERRUPTED = """
import importlib.abc, runpy, sys

class Finder(importlib.abc.MetaPathFinder):
    def find_spec(self, name, path, target=None):
        if name == "torch":
            raise KeyboardInterrupt

sys.meta_path.insert(0, Finder())
runpy.run_module("trainer_hooks.trainer", run_name="__main__")
"""


def test_ctrl_c_while_modules_are_imported() -> None:
    ended = subprocess.run([sys.executable, "-c", _INTERRUPTED], capture_output=True, text=True, timeout=120)
    assert (ended.returncode, ended.stderr) == (130, "interrupted; everything was ended\n")
