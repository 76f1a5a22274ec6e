"""A program that assembles an engine from the released classes gets the tokens of today's engine."""

import pytest


def _generate(rank, world, checkpoint, logprobs):
    import torch
    from megatron_ranks import build_rank, drain

    rollout = build_rank(checkpoint)
    from megatron.core.inference.model_inference_wrappers.gpt.gpt_inference_wrapper import GPTInferenceWrapper
    from megatron.core.inference.sampling_params import SamplingParams as EngineSampling

    from megatron_rollout.engine import dynamic_engine as released
    from megatron_rollout.engine import paged_attention
    from megatron_rollout.engine.sampling import RequestSampler
    from megatron_rollout.types import GenerationRequest, SamplingParams

    paged_attention.install("torch")
    options = released.inference_config(rollout.spec.engine, graphs=False, groups=rollout.groups)
    context = released.Context(rollout.architecture, rollout.model.config, options)
    controller = released.Controller(GPTInferenceWrapper(rollout.model, context), released.Detokenizer())
    controller._sampling, params = RequestSampler(128, torch.device("cpu")), SamplingParams(max_new_tokens=6, seed=5)
    controller._sampling.register(0, params, 5, 3)  # Today's engine skips one random number per prompt token.
    engine = released.BatchEngine(controller, context)
    engine.add_request(
        0, [3, 1, 4], EngineSampling(num_tokens_to_generate=6, return_log_probs=logprobs, skip_prompt_log_probs=True)
    )
    [record] = [record for _ in range(6) for record in engine.step_modern()["finished_requests"]]
    if context.enable_prefix_caching:
        context.forget_prefixes()
    rollout.engine.add(GenerationRequest("", (3, 1, 4), params))
    return record[-1].generated_tokens, list(drain(rollout.engine)[""].output_ids)


@pytest.mark.parametrize(("family", "logprobs"), [("qwen3", True), ("qwen3", False), ("qwen3_5_text", True)])
def test_the_released_classes_still_generate(one_rank, checkpoints, family, logprobs):
    [(released, current)] = one_rank.run(_generate, str(checkpoints[family]), logprobs)
    assert released == current and len(current) == 6
