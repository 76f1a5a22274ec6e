"""The FP8 KV cache: its error is small, does not depend on the weights' magnitudes, and is the same after sleep."""

import shutil

import numpy as np
import pytest
from megatron_ranks import build_rank, drain
from safetensors.torch import load_file, save_file
from tiny_models import load_reference, logprobs, random_prompts

from megatron_rollout.types import GenerationRequest, SamplingParams

#: Multiplying the first tensor and dividing the second changes what is cached, but not the model's function.
_PAIRS = {"qwen3": [("v_proj", "o_proj"), ("q_norm", "k_norm")], "deepseek_v3": [("kv_a_layernorm", "kv_b_proj")]}


def _rescaled(checkpoint, directory, pairs):
    shutil.copytree(checkpoint, directory)
    tensors = load_file(checkpoint / "model.safetensors")
    for larger, smaller in pairs:
        tensors[f"model.layers.0.self_attn.{larger}.weight"] *= 2**14
        tensors[f"model.layers.0.self_attn.{smaller}.weight"] /= 2**14
    save_file(tensors, directory / "model.safetensors", {"format": "pt"})
    return directory


def _before_and_after(rank, world, checkpoint, update):
    from megatron_rollout.model.weights import load_hf

    rank = build_rank(checkpoint, kv_cache_dtype="fp8_e4m3", kv_cache_management_mode="offload", max_tokens=30)
    engine, results = rank.engine, []
    for sleeps in (False, True):
        for seed, prompt in enumerate(random_prompts(3, shortest=20)):
            engine.add(GenerationRequest(str(seed), tuple(prompt), SamplingParams(max_new_tokens=12, seed=seed)))
        for _ in range(6 * sleeps):
            engine.step()
        engine.suspend()
        engine.resume()
        results.append(list(drain(engine).values()))
        engine.suspend()
        load_hf(rank.model, rank.weight_map, update)
        engine.resume()
    return *results, engine.runner.cache.nbytes / 2**30


@pytest.mark.parametrize("family", _PAIRS)
def test_an_update_far_beyond_the_range_of_fp8_and_a_sleep_change_nothing(one_rank, checkpoints, tmp_path, family):
    update = _rescaled(checkpoints[family], tmp_path / "update", _PAIRS[family])
    [(before, after, gb)] = one_rank.run(_before_and_after, str(checkpoints[family]), str(update))
    assert [(o.output_ids, o.logprobs) for o in before] == [(o.output_ids, o.logprobs) for o in after]
    assert gb == pytest.approx(0.02, rel=0.002)
    model = load_reference(checkpoints[family])
    errors = [np.subtract(o.logprobs, logprobs(model, o.prompt_ids, o.output_ids)) for o in before]
    assert 1e-3 < np.abs(errors).mean() < 0.15  # The large weights of tiny models magnify rounding.
