"""NeMo RL's GRPO set-up and loop call `MegatronGeneration`. Needs $NEMO_RL_PYTHON, and $NEMO_RL: a checkout of v0.8.0."""

import json
import os
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="module")
def results(python_of, checkpoint, tmp_path_factory):
    assert "NEMO_RL" in os.environ, "set NEMO_RL to a checkout of NVIDIA-NeMo/RL"
    output = tmp_path_factory.mktemp("nemo_rl")
    root = Path(__file__).parents[2]
    paths = os.pathsep.join(
        map(str, [root / "plugins", root, root / "tests/clients/no_telemetry", os.environ["NEMO_RL"]])
    )
    variables = {"PYTHONPATH": paths, "RAY_ENABLE_AUTO_CONNECT": "0", "HF_HUB_OFFLINE": "1"}
    script = Path(__file__).with_name("nemo_rl_grpo.py")
    command = [python_of("NEMO_RL_PYTHON"), script, os.environ["NEMO_RL"], checkpoint, output]
    subprocess.run(command, env=os.environ | variables, check=True, timeout=800)
    found = json.loads((output / "results.json").read_text())
    print(json.dumps(found))
    return found


def test_a_recipe_is_refused_only_for_fp8_or_nemotron_omni(results):
    recipes = results["recipes"]
    assert len(recipes) == 23
    for name, found in recipes.items():
        if "mxfp8" in name:
            assert found == ["fp8_cfg"]
        elif "omni" in name:
            assert found == ["image_dynamic_resolution", "megatron_inference_wrapper"]
        else:
            assert list(map(type, found)) == [int, int], name
    assert recipes["grpo-llama3.2-1b-instruct-1n8g-megatron_generation"] == [1, 8]
    assert recipes["grpo-nanov3-30BA3B-2n8g-megatron_generation-colocated-reshard-async-gym"] == [4, 4]
    assert recipes["grpo-nanov3-30BA3B-2n8g-megatron_generation-noncolocated-async-gym"] == [4, 2]


def test_the_table_leaves_out_only_options_that_change_the_numbers(results):
    refused = """allow_stale_multimodal_embeddings bad_words fp32_lm_head fp4_cfg fp8_cfg hf_config_overrides
        image_dynamic_resolution megatron_inference_wrapper model_overrides moe_router_group_topk moe_router_num_groups peft
        quant_cfg reward_model_cfg router_replay te_precision_config_file video_maintain_aspect_ratio video_num_frames
        video_target_num_patches video_temporal_patch_size vision_model_type"""
    assert results["unlisted"] == refused.split()


@pytest.mark.parametrize(
    ("name", "cells", "truncates"),
    [("dedicated", 2, True), ("colocated", 1, True), ("collective", 1, True), ("nccl_reshard", 1, False)],
)
def test_each_step_has_an_importance_ratio_of_one(results, name, cells, truncates):
    run = results[name]
    assert [step["samples"] for step in run["steps"]] == [8, 8, 8]
    assert max(step["longest"] for step in run["steps"]) == 24, "an episode has reached the context length"
    for step in run["steps"]:
        assert step["tokens"] > 16 and step["ratio_error"] < 1e-4 and step["with_next_weights"] > 1e-2
        assert (step["without_truncation"] > 1e-2) == truncates
    assert len(set(run["urls"])) == cells and run["batch"] == "BatchedDataDict"


def test_addresses_are_reserved_in_its_cluster(results):
    assert len(set(results["dedicated"]["reserved"])) == 2
