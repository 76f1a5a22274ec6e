"""Each of SGLang's environment variables is followed, gets a warning that says what differs, or changes only its speed."""

from pathlib import Path

import pytest

from megatron_rollout.config.flags import ConfigError
from megatron_rollout.serve.args import make_settings, make_spec, parse
from megatron_rollout.serve.sglang_variables import Variables, read_variables

#: The names in `environ.py` of SGLang 0.5.17, without their prefix.
DECLARED = Path(__file__).with_name("sglang_variables.txt").read_text().split()
#: What slime and Miles give every engine.
OF_THE_FRAMEWORKS = {
    "SGLANG_JIT_DEEPGEMM_PRECOMPILE": "false",
    "SGL_DISABLE_TP_MEMORY_INBALANCE_CHECK": "true",
    "SGLANG_MEMORY_SAVER_CUDA_GRAPH": "true",
    "SGLANG_BATCH_INVARIANT_OPS_ENABLE_MM_FALLBACK_VARIANT": "true",
    "SGLANG_ENABLE_HEALTH_ENDPOINT_GENERATION": "false",
    "SGLANG_ENABLE_STRICT_MEM_CHECK_DURING_IDLE": "false",
}


def test_every_variable_of_sglang_has_a_class(caplog):
    read_variables({f"SGLANG_{name}": "1" for name in DECLARED})
    assert len(DECLARED) > 500
    assert [message for message in caplog.messages if "has no effect on Megatron rollouts: " not in message] == []


def test_the_frameworks_own_variables_and_those_of_other_programs_cause_no_warning(caplog):
    others = {"PATH": "/bin", "SGLANGUAGE": "x", "SGLANG_HOST_IP": "127.0.0.1"}
    assert read_variables(OF_THE_FRAMEWORKS | others) == Variables()
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("name", "value", "warning"),
    [
        ("SGLANG_REQ_RUNNING_TIMEOUT", "0.5", "no request is aborted for its age"),
        ("SGLANG_OF_A_LATER_RELEASE", "0", "do not know these variables"),
        ("SGLANG_HEALTH_CHECK_TIMEOUT", "soon", "must be a positive number of seconds, got 'soon'"),
        ("SGLANG_HEALTH_CHECK_TIMEOUT", "nan", "must be a positive number of seconds"),
    ],
)
def test_a_variable_that_is_not_followed_gets_one_warning(name, value, warning, caplog):
    assert read_variables({name: value}) == Variables()
    (message,) = caplog.messages
    assert name in message and warning in message


def test_a_health_check_waits_as_long_as_the_watchdog_unless_its_variable_is_set(checkpoints, monkeypatch):
    argv = ["--model-path", str(checkpoints["qwen3"])]
    assert make_settings(parse(argv)).health_timeout_s == 330
    assert make_settings(parse([*argv, "--watchdog-timeout", "900"])).health_timeout_s == 900
    monkeypatch.setenv("SGLANG_HEALTH_CHECK_TIMEOUT", "120")
    assert make_settings(parse(argv)).health_timeout_s == 120


def test_the_limit_of_new_tokens_reaches_the_server(checkpoints, monkeypatch):
    argv = ["--model-path", str(checkpoints["qwen3"])]
    for text, limit in (("5", 5), ("0", None), ("-1", None), ("", None)):
        monkeypatch.setenv("SGLANG_MAX_NEW_TOKENS_LIMIT", text)
        assert make_settings(parse(argv)).max_new_tokens == limit
    with pytest.raises(ConfigError, match="SGLANG_MAX_NEW_TOKENS_LIMIT=4k: give a number"):
        read_variables({"SGLANG_MAX_NEW_TOKENS_LIMIT": "4k"})


@pytest.mark.parametrize(
    "name", ["MAX_THINK_TOKENS", "DEFAULT_THINKING", "ENABLE_DETERMINISTIC_INFERENCE", "IMAGE_MAX_PIXELS"]
)
def test_a_variable_that_would_change_the_samples_is_refused(checkpoints, monkeypatch, name):
    argv = ["--model-path", str(checkpoints["qwen3"])]
    monkeypatch.setenv(f"SGLANG_{name}", "0")
    parse(argv)
    monkeypatch.setenv(f"SGLANG_{name}", "1")
    with pytest.raises(ConfigError, match=f"SGLANG_{name} has no effect.*; unset it"):
        parse(argv)


def test_original_logprobs_give_way_to_true_on_policy(checkpoints, monkeypatch, caplog):
    argv = ["--model-path", str(checkpoints["qwen3"])]
    monkeypatch.setenv("SGLANG_RETURN_ORIGINAL_LOGPROB", "True")
    assert make_spec(parse(argv)).engine.logprobs_mode == "raw_logprobs"
    assert make_spec(parse([*argv, "--true-on-policy"])).engine.logprobs_mode == "processed_logprobs"
    assert "has no effect with --true-on-policy" in caplog.text
