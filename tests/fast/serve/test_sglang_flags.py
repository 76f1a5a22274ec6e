"""The server ignores SGLang's tuning flags and rejects those that would change the samples."""

from unittest import mock

import pytest
from chat_model import EOS, chat_tokenizer

from megatron_rollout import __version__
from megatron_rollout.config.flags import ConfigError
from megatron_rollout.serve.args import make_settings, make_spec, option_problems, parse, tokens
from megatron_rollout.serve.ignored_flags import DIFFERENCES
from megatron_rollout.serve.supervisor import _checked_spec, start_rank

TUNING = """disable-cuda-graph-padding cuda-graph-max-bs-decode max-loaded-loras lora-eviction-policy
    flashinfer-allreduce-fusion-backend decode-attention-backend enable-torch-compile enable-mixed-chunk hicache-ratio
    enable-linear-replayssm enable-linear-replayssm-spec enable-gdn-replayssm-spec linear-replayssm-cache-len"""
SEMANTIC = "quantization enable-watermark preferred-sampling-params disaggregation-mode lora-paths ssl-keyfile"


@pytest.mark.parametrize("flag", TUNING.split())
def test_tuning_flags_of_sglang_1_0_1_are_ignored_with_a_warning(flag, caplog):
    assert option_problems({flag: None}) == []
    assert f"{flag} has no effect" in caplog.text


@pytest.mark.parametrize(
    ("flag", "difference"),
    [
        ("device", "CUDA_VISIBLE_DEVICES"),
        ("device-lora-eviction-policy", "rollouts\n"),
        ("speculative-accept-threshold-acc", "never changes the distribution"),
        ("hicache-ratio", "host memory"),
        ("dcp-size", "fewer tokens"),
    ],
)
def test_the_warning_says_what_differs_in_results_or_capacity(flag, difference, caplog):
    assert option_problems({flag: None}) == []
    assert difference in caplog.text


@pytest.mark.parametrize(("pattern", "text"), DIFFERENCES.items(), ids=list(DIFFERENCES))
def test_every_difference_belongs_to_ignored_flags(pattern, text, caplog):
    flags = pattern.replace("$", "").split("|")
    assert option_problems(dict.fromkeys(flags)) == []
    assert caplog.messages == [f"{flag} has no effect on Megatron rollouts: {text}" for flag in flags]


@pytest.mark.parametrize(
    ("text", "value"), [("4096", 4096), ("1k", 1000), ("25.6k", 25600), ("1M", 10**6), ("32Ki", 32768), ("1Mi", 2**20)]
)
def test_numbers_of_tokens_take_sglangs_suffixes(text, value):
    assert tokens(text) == value


@pytest.mark.parametrize("flag", ["--max-total-tokens", "--max-running-requests-cap", "--gpu-id-step"])
@pytest.mark.parametrize("value", ["0", "many"])
def test_a_limit_must_be_a_positive_number(checkpoints, flag, value):
    with pytest.raises(ConfigError, match=f"{flag}.*{value}"):
        parse(["--model-path", str(checkpoints["qwen3"]), flag, value])


def test_ranks_take_every_second_gpu_with_a_step_of_two(checkpoints, monkeypatch):
    args = parse(["--model-path", str(checkpoints["qwen3"]), "--tp=2", "--base-gpu-id=1", "--gpu-id-step=2"])
    process = mock.Mock()
    for index in range(2):
        start_rank(args, index, process)
    assert [call.args[0]["gpu"] for call in process.pipe.send.call_args_list] == [1, 3]
    monkeypatch.setattr("torch.cuda.device_count", lambda: 3)
    monkeypatch.setattr("torch.cuda.is_available", lambda: True)
    with pytest.raises(ConfigError, match="GPU 3 is not among the 3"):
        _checked_spec(args, 2)


@pytest.mark.parametrize(
    ("flag", "field", "value"),
    [
        ("--cuda-graph-backend-decode=disabled", "cuda_graph_impl", "none"),
        ("--cuda-graph-backend-decode=breakable", "cuda_graph_impl", "local"),
        ("--disable-prefill-cuda-graph", "use_cuda_graphs_for_non_decode_steps", False),
        # The frameworks derive these two from --colocate.
        ("--cuda-graph-backend-prefill=disabled", "use_cuda_graphs_for_non_decode_steps", True),
        ("--disable-piecewise-cuda-graph", "use_cuda_graphs_for_non_decode_steps", True),
    ],
)
def test_graphs_are_dropped_only_by_flags_that_no_framework_sets_unasked(checkpoints, flag, field, value):
    assert getattr(make_spec(parse(["--model-path", str(checkpoints["qwen3"]), flag])).engine, field) == value


@pytest.mark.parametrize("flag", ["cuda-graph-backend-prefill=disabled", "disable-piecewise-cuda-graph", "nccl-port=2"])
def test_a_standalone_server_warns_about_an_ignored_flag(checkpoints, flag, caplog):
    parse(["--model-path", str(checkpoints["qwen3"]), f"--{flag}"])
    (message,) = caplog.messages
    assert message.startswith(f"{flag.partition('=')[0]} has no effect on Megatron rollouts: ")


@pytest.mark.parametrize("value", ["0", "-1", "nan", "inf"])
def test_an_impossible_timeout_gets_a_warning_and_the_default(checkpoints, value, caplog):
    args = parse(["--model-path", str(checkpoints["qwen3"]), f"--watchdog-timeout={value}", f"--dist-timeout={value}"])
    assert (args.watchdog_timeout, args.dist_timeout) == (330, 1800)
    assert "--watchdog-timeout must be a finite number > 0" in caplog.text


@pytest.mark.parametrize("flag", SEMANTIC.split())
def test_flags_that_change_behavior_are_rejected(flag):
    (problem,) = option_problems({flag: None})
    assert problem.startswith(flag)


@pytest.mark.parametrize(
    ("flag", "remedy"),
    [
        ("prot", "did you mean --port?"),
        ("context-lenght", "did you mean --context-length?"),
        ("max-model-len", "did you mean --context-length?"),
        ("quantization", "leave it out"),
        ("rollout-of-a-later-release", f"upgrade this server from {__version__}"),
    ],
)
def test_a_misspelled_flag_or_one_of_vllm_gets_a_suggestion(flag, remedy):
    (problem,) = option_problems({flag: None})
    assert problem.endswith(remedy)


def test_a_flag_with_underscores_takes_effect(checkpoints, caplog):
    flags = "--tp_size 2 --true_on_policy --no_rollout_drafts --served_model_name=a_b --api-key c_d --log_level info"
    args = parse(["--model_path", str(checkpoints["qwen3"]), *flags.split()])
    assert (args.tp_size, args.true_on_policy, args.no_rollout_drafts) == (2, True, True)
    assert (args.served_model_name, args.api_key) == ("a_b", "c_d")
    assert "--tp_size is read as --tp-size" in caplog.text and "log-level has no effect" in caplog.text
    with pytest.raises(ValueError, match="did you mean --context-length"):
        parse(["--model-path", str(checkpoints["qwen3"]), "--max_model_len", "64"])


@pytest.mark.parametrize(
    ("flags", "problem"),
    [
        ("no-rollout-drafts", "'no-rollout-drafts' belongs to no flag; did you mean --no-rollout-drafts"),
        ("--enable-metrics true_on_policy", "'true_on_policy' belongs to no flag; did you mean --true-on-policy"),
        ("--seed=1 -tp", "'-tp' belongs to no flag; did you mean --tp"),
        ("--disable-radix-cache false", "'false' belongs to no flag; leave it out"),
        ("--port 0 1", "'1' belongs to no flag; leave it out"),
        ("--cuda-graph-bs 1 2 4 --chunked-prefill-size -1 --served-model-name model", ""),
    ],
)
def test_a_word_that_belongs_to_no_flag_is_refused(checkpoints, flags, problem):
    argv = ["--model-path", str(checkpoints["qwen3"]), *flags.split()]
    if problem:
        with pytest.raises(ValueError, match=problem):
            parse(argv)
    else:
        assert parse(argv).served_model_name == "model"


def _tokenizer_in_use(rank, world, argv):
    from megatron_ranks import use_layout

    from megatron_rollout.rank.rollout_rank import RolloutRank

    use_layout()
    engine = RolloutRank(make_spec(parse(argv))).engine
    return engine.tokenizer.encode("<think>"), engine.eos_token_ids


def test_another_tokenizer_and_another_name_take_effect(one_rank, checkpoints, tmp_path):
    argv = [
        "--model-path",
        str(checkpoints["qwen3"]),
        "--tokenizer-path",
        str(tmp_path),
        "--served-model-name",
        "policy",
    ]
    with pytest.raises(ConfigError, match="--tokenizer-path .* no tokenizer_config.json"):
        parse(argv)
    chat_tokenizer().save_pretrained(tmp_path)
    assert one_rank.run(_tokenizer_in_use, [*argv, "--rollout-kv-cache-gb", "0.01"]) == [([EOS + 1], (EOS,))]
    assert make_settings(parse(argv)).served_model_name == "policy"
