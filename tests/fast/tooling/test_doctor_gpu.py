"""`doctor --gpu` on the simulated GPU: it passes sound servers, rejects planted faults, and finds the flag that helps."""

import argparse
import functools
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from chat_model import chat_tokenizer
from ci_faults import CI_FAULTS, with_fault
from safetensors.torch import load_file, save_file
from tiny_models import make_model

import megatron_rollout
from trainer_hooks.doctor import cli
from trainer_hooks.doctor.comparison import judge
from trainer_hooks.doctor.server import NotChecked

SMALL = "--context-length 256 --max-running-requests 4 --chunked-prefill-size 64 --rollout-kv-cache-gb 0.01"
#: A file, a piece of it and its replacement, further flags, a check that has to fail, and the end of the verdict.
FAULTS = {
    "the offloaded cache is not copied back": (
        ("engine/cache/kv_cache.py", "        self._copy_back()\n", ""),
        "--colocate --base-gpu-id 3 --enable-lora",
        "sleep",
        "No check fails with --rollout-kv-mode recompute.",
    ),
    "the prefix cache outlives an update": (
        ("refit/order.py", "if not (cache_may_stay and", "if not (True or"),
        "",
        "weight update",
        "No check fails with --disable-radix-cache.",
    ),
    "positions overflow in a kernel": (
        ("kernels/kv_append.py", "tl.load(POSITIONS + token) * HALF", "tl.load(POSITIONS + token) % 128 * HALF"),
        "--no-rollout-drafts",
        "prefix hit",
        "No check fails with --rollout-attention-backend torch.",
    ),
    "a Python value is baked into a graph": (
        ("engine/speculation/runner.py", "=self._lagging,", "=torch.full_like(self._lagging, self._described[1]),"),
        "--rollout-drafts",
        "drafts",
        "No check fails with --speculative-num-draft-tokens 1.",
    ),
    "a kernel does not compile": (
        ("kernels/kv_append.py", "tl.load(POSITIONS + token)", "tl.lode(POSITIONS + token)"),
        "",
        "start",
        "No check fails with --rollout-attention-backend torch.",
    ),
}


def doctor(checkpoint, flags, tmp_path, fault=None):
    """Return the exit status, the level of each check and the verdict."""
    environment = with_fault(fault, tmp_path)
    command = [sys.executable, "-m", "trainer_hooks", "doctor", "--gpu", "--hf-checkpoint", str(checkpoint)]
    done = subprocess.run(
        [*command, *SMALL.split(), *flags.split()], env=environment, stdout=subprocess.PIPE, text=True, timeout=900
    )
    print(done.stdout)
    levels = {name: level for level, name in re.findall(r"^(ok|warning|error) +(.+?)  ", done.stdout, re.MULTILINE)}
    return done.returncode, levels, done.stdout.splitlines()[-2]


@pytest.mark.slow
@pytest.mark.parametrize("name", FAULTS)
def test_a_planted_fault_is_rejected_and_the_flag_that_avoids_it_is_found(tmp_path, name):
    fault, flags, failing, remedy = FAULTS[name]
    status, levels, verdict = doctor(make_model("qwen3", tmp_path / "model"), flags, tmp_path, fault)
    assert (status, levels[failing]) == (1, "error")
    assert verdict.startswith("FAILED") and remedy in verdict
    if failing in ("sleep", "weight update"):
        assert {name for name, level in levels.items() if level != "ok"} == {failing}


#: Runs the checks once, without looking for a flag that helps.
ONCE = """
import sys, pathlib
from trainer_hooks.doctor import gpu
log, *flags = sys.argv[1:]
print([one.subject for one in gpu.examine(flags, *gpu._settings(flags), pathlib.Path(log), {}) if one.level != "ok"])
"""
STRAY = "engine/runner.py", "torch.cuda.mem_get_info()[0]", "torch.cuda.mem_get_info(0)[0]"
OTHER_SEED = "engine/runner.py", "sample.params, sample.seed,", "sample.params, sample.seed + 1,"
NO_MEMORY = "engine/start_check.py", "torch.cuda.mem_get_info()[0]", "0"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "flags", "failing"),
    [
        pytest.param(CI_FAULTS["one random number"].change, "", "start", id="counter"),
        pytest.param(NO_MEMORY, "--speculative-by-default", "default drafts", id="memory"),
        pytest.param(CI_FAULTS["top-p without the temperature"].change, "", "start", id="nucleus"),
        pytest.param(OTHER_SEED, "", "draws", id="seed"),
        # This batch merges two parts at a time. In a larger one, the long request would hardly get a third part.
        pytest.param(
            CI_FAULTS["a merge without rescaling"].change,
            "--context-length 2048 --max-running-requests 20",
            "long context",
            id="merge",
        ),
        pytest.param(CI_FAULTS["graphs without the adapter"].change, "--enable-lora", "adapter", id="lora"),
        pytest.param(CI_FAULTS["the queries' norm for keys"].change, "", "batch of 1", id="key-norm"),
        pytest.param(STRAY, "--tp-size 2 --base-gpu-id 4", "GPUs", id="stray"),
    ],
)
def test_each_check_notices_its_fault(tmp_path, fault, flags, failing):
    checkpoint = make_model("qwen3", tmp_path / "model", max_position_embeddings=2048)
    if failing == "long context":  # As in a trained model, a few keys must get most of the attention.
        weights = load_file(path := checkpoint / "model.safetensors")
        save_file({name: weight * (4 if "q_norm" in name else 1) for name, weight in weights.items()}, path)
    command = [sys.executable, "-c", ONCE, tmp_path / "log", "--model-path", checkpoint, *SMALL.split(), *flags.split()]
    found = subprocess.check_output(command, env=with_fault(fault, tmp_path), text=True, timeout=280)
    print(found)
    assert repr(failing) in found
    assert failing not in ("draws", "adapter", "GPUs") or found.strip() in (repr([failing]), repr(["draws", "nuclei"]))


#: For each kind of output, a fault that only its own check can notice.
WRONG_OUTPUTS = {
    "prompt logprobs": ("engine/runner.py", "hidden[start - cached : end - cached]", "hidden[: end - start].flip(0)"),
    "top logprobs": ("engine/sampler/sampler.py", "torch.cat(values).view(", "(torch.cat(values) - 1).view("),
    "nuclei": ("engine/sampler/draws.py", ".add_(within[:, None])", ""),
    "routed experts": ("engine/runner.py", ".index_select(1, layers)", ".index_select(1, layers).flip(0)"),
    "grammar": ("engine/grammar/constraints.py", "by_id[key].advance(tokens[row])", "pass"),
}


@pytest.mark.parametrize("kind", WRONG_OUTPUTS)
def test_the_fault_of_each_kind_of_output_can_be_planted(kind):
    file, old, _ = WRONG_OUTPUTS[kind]
    assert old in (Path(megatron_rollout.__file__).parent / file).read_text()


@pytest.mark.slow
@pytest.mark.parametrize("faulty", [False, True])
def test_each_kind_of_output_is_asked_for_and_judged(tmp_path, faulty):
    checkpoint = make_model("qwen3_moe", tmp_path / "model", vocab=272)
    chat_tokenizer().save_pretrained(checkpoint)
    first, *others = WRONG_OUTPUTS.values()
    environment = with_fault(first if faulty else None, tmp_path)
    for file, old, new in others if faulty else ():
        source = tmp_path / "planted/megatron_rollout" / file
        source.write_text(source.read_text().replace(old, new))
    flags = [*SMALL.split(), "--enable-return-routed-experts", "--enable-score-centering"]
    command = [sys.executable, "-c", ONCE, tmp_path / "log", "--model-path", checkpoint, *flags]
    found = subprocess.check_output(command, env=environment, text=True, timeout=280)
    assert found.strip() == repr(list(WRONG_OUTPUTS) if faulty else [])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "flags"),
    [
        ("qwen3_5_moe_text", "--colocate --rollout-drafts --enable-return-top-p-token-ids"),
        ("qwen3_moe", "--rollout-num-gpus-per-engine 2 --base-gpu-id 4 --sglang-enable-lora"),
        ("fp8", "--sglang-kv-cache-dtype fp8_e4m3"),
    ],
)
def test_a_sound_server_passes(tmp_path, family, flags):
    if family == "fp8":
        from fp8_support import make_checkpoints

        checkpoint = make_checkpoints("qwen3", tmp_path) / "fp8"
    else:
        checkpoint = make_model(family, tmp_path / "model")
    status, levels, verdict = doctor(checkpoint, flags, tmp_path)
    assert (status, len(levels), set(levels.values())) == (0, 15 + ("lora" in flags), {"ok"})
    assert "drafts" in levels
    assert re.fullmatch(r"PASSED. Tokens per second by batch size: 1: \d+, 4: \d+.", verdict)


def heavy_tailed(rng):
    return 0.03 * rng.standard_t(2.5, 512)


def with_rare_flips(rng):
    """In a shallow MoE model, only a few tokens of a check get other experts, and then differ by far more."""
    return rng.normal(0, 0.01, 512) + 2 * (rng.random(512) < 3 / 512)


@pytest.mark.parametrize("errors", [heavy_tailed, with_rare_flips])
def test_equal_rounding_errors_raise_no_alarm(errors):
    draw = functools.partial(errors, np.random.default_rng(0))
    assert all(judge(draw(), np.zeros(512), draw)[0] for _ in range(2000))


@pytest.mark.parametrize(("tokens", "error"), [(slice(None), 0.2), (slice(0, 512, 128), 10), (slice(9), np.nan)])
def test_a_small_error_in_all_tokens_or_one_wrong_token_per_response_is_rejected(tokens, error):
    draw = functools.partial(heavy_tailed, np.random.default_rng(0))
    engine = draw()
    engine[tokens] += error
    assert not judge(engine, np.zeros(512), draw)[0]


def test_no_check_passes_for_lack_of_a_tolerance():
    assert judge([0] * 9, [0] * 9, lambda: [0] * 9) == (False, "a weight update has changed no logprob")
    with pytest.raises(NotChecked, match=r"rounding alone changes this model's logprobs by 0\.50"):
        judge([1] * 9, [0] * 9, lambda: [0.5] * 9)


def test_the_server_gets_the_runs_flags_but_not_its_address_or_secrets():
    args = argparse.Namespace(hf_checkpoint="m", rollout_num_gpus_per_engine=2, colocate=False)
    given = "--sglang-api-key secret --sglang-mem-fraction-static 0.7 --host=0.0.0.0 --await-weights --deterministic"
    found = " ".join(cli.server_flags(args, given.split()))
    assert found == "--model-path m --tp-size 2 --speculative-by-default --mem-fraction-static 0.7 --deterministic"


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("--gpu", "--gpu needs --hf-checkpoint"),
        ("--deterministic", "server flags need --gpu"),
        ("--gpu --hf-checkpoint m --rollout-python /absent/python", "No such file or directory; give the servers'"),
    ],
)
def test_a_wrong_command_line_gets_one_error(words, text, capsys):
    with pytest.raises(SystemExit):
        cli.main(words.split())
    assert text in capsys.readouterr().err


def test_without_a_gpu_it_does_not_check_the_cpu_instead(monkeypatch, capsys):
    from trainer_hooks.doctor import gpu

    monkeypatch.setattr(gpu.device, "on_gpu", lambda: False)
    assert gpu.main(["--model-path", "m"]) == 1
    assert "no GPU is usable" in capsys.readouterr().err
