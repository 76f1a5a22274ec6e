"""`--enable-fp32-lm-head` gives the logprobs of transformers' output layer in float32."""

import pytest
from float32_head import errors, model_with_large_logits

from megatron_rollout.serve.args import make_spec, parse

pytestmark = pytest.mark.e2e


def _errors(rank, world, path, options):
    return errors(path, **options)


@pytest.mark.parametrize(
    ("family", "options"), [("qwen3", dict(tp=2, adapter=True)), ("qwen3", dict(pp=2)), ("gemma4_text", dict(tp=2))]
)
def test_the_logits_are_not_rounded(two_ranks, tmp_path, family, options):
    path = model_with_large_logits(family, tmp_path)
    assert make_spec(parse(["--model-path", path, "--enable-fp32-lm-head"])).engine.fp32_lm_head
    assert max(map(max, two_ranks.run(_errors, path, options))) < 0.05
