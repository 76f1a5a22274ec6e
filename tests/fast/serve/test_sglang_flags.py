"""The server ignores SGLang's tuning flags and rejects those that would change the samples."""

import pytest

from megatron_rollout.serve.args import option_problems

TUNING = """disable-decode-cuda-graph disable-prefill-cuda-graph attention-data-parallel-size attn-dp-size
    flashinfer-allreduce-fusion-backend decode-attention-backend enable-torch-compile enable-mixed-chunk hicache-ratio"""
SEMANTIC = "quantization enable-watermark preferred-sampling-params disaggregation-mode lora-paths ssl-keyfile"
SEMANTIC += " tokenizer-path"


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
        ("tokenizer-path", "leave it out"),
    ],
)
def test_a_misspelled_flag_or_one_of_vllm_gets_a_suggestion(flag, remedy):
    (problem,) = option_problems({flag: None})
    assert problem.endswith(remedy)
