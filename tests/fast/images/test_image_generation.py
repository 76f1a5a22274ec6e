"""`MegatronGeneration` with a processor, on real rollout cells."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
import torch
from dist_utils import wait_for
from generation_support import WAIT_S, actor, batch, config, local_ray
from tiny_vlms import END, PAD, START, TAG, Reference, make_vlm, picture
from transformers.image_utils import load_image

from megatron_rollout.model.vision.encoder import model_inputs
from megatron_rollout.nemo_rl import MegatronGeneration
from megatron_rollout.types import SamplingParams


@pytest.mark.slow
def test_images_survive_a_dead_cell_and_are_captured(tmp_path):
    reference, uris = Reference(make_vlm("qwen3_vl", tmp_path)), [picture(32, 24, seed) for seed in range(8)]
    data = batch([[1, START, *[PAD] * 12, END]] * 8, images=[load_image(uri) for uri in uris])
    options = dict(cluster=actor, hf_checkpoint=str(tmp_path), processor=reference.processor, keep_partial=True)
    with local_ray(num_cpus=3), ThreadPoolExecutor(1) as thread:
        sampling = SamplingParams(max_new_tokens=200, ignore_eos=True, seed=1)
        generation = MegatronGeneration(config(num_rollout_cells=2), sampling=sampling, **options)
        try:
            survivor, victim = (url.removesuffix("/v1") for url in generation.dp_openai_server_base_urls)
            running = thread.submit(generation.generate, data)
            wait_for(lambda: "running_requests 0.0" not in httpx.get(f"{victim}/metrics", trust_env=False).text)
            os.kill(generation.cells[1].pids[0], signal.SIGKILL)
            output = running.result(WAIT_S)
            assert output["gen_leader_worker_idx"] == [0] * 8
            for ids, logprobs, uri in zip(
                output["output_ids"].tolist(), output["logprobs"].tolist(), uris, strict=True
            ):
                assert reference.difference(ids, [uri], logprobs[-200:]) < 1e-4

            generation.setup_token_capture(capture_media=True)
            body = dict(text=TAG * 2, image_data=uris[:2], sampling_params=dict(max_new_tokens=2))
            httpx.post(f"{survivor}/generate", json=body, trust_env=False, timeout=WAIT_S).raise_for_status()
            (captured,) = generation.captured_tokens()
            torch.testing.assert_close(model_inputs(captured.images), dict(reference.inputs(uris[:2])))
        finally:
            generation.shutdown()
