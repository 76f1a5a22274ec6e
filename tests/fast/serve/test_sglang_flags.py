"""The server ignores SGLang's tuning flags and rejects those that would change the samples."""

import pytest
from chat_model import EOS, chat_tokenizer

from megatron_rollout.config import ConfigError
from megatron_rollout.serve.args import make_settings, make_spec, option_problems, parse

TUNING = """disable-decode-cuda-graph disable-prefill-cuda-graph attention-data-parallel-size attn-dp-size
    flashinfer-allreduce-fusion-backend decode-attention-backend enable-torch-compile enable-mixed-chunk hicache-ratio"""
SEMANTIC = "quantization enable-watermark preferred-sampling-params disaggregation-mode lora-paths ssl-keyfile"


@pytest.mark.parametrize("flag", TUNING.split())
def test_tuning_flags_of_sglang_1_0_1_are_ignored_with_a_warning(flag, caplog):
    assert option_problems({flag: None}) == []
    assert f"{flag} has no effect" in caplog.text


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
    ],
)
def test_a_misspelled_flag_or_one_of_vllm_gets_a_suggestion(flag, remedy):
    (problem,) = option_problems({flag: None})
    assert problem.endswith(remedy)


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
