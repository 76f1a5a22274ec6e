"""Images with the generation kernels and CUDA graphs."""

import pytest
import torch
from image_scenarios import disturbed_rollout
from megatron_ranks import build_rank
from tiny_vlms import Reference, make_vlm

from megatron_rollout.config.engine import EngineConfig


@pytest.mark.parametrize(("kind", "dtype", "tolerance"), [("qwen3_5", "float32", 1e-3), ("qwen3_vl", "bfloat16", 0.25)])
def test_images_match_transformers_and_decode_under_graphs(world, tmp_path, monkeypatch, kind, dtype, tolerance):
    monkeypatch.setattr(torch.backends.cudnn, "allow_tf32", False)
    options = dict(max_sequence_length=256, max_tokens=48, block_size_tokens=EngineConfig().block_size_tokens)
    rank = build_rank(make_vlm(kind, tmp_path), dtype=dtype, cuda_graph_impl="local", async_scheduling=True, **options)
    replays, replay = [], torch.cuda.CUDAGraph.replay
    monkeypatch.setattr(torch.cuda.CUDAGraph, "replay", lambda graph: replays.append(replay(graph)))
    difference = disturbed_rollout(rank)
    print(f"largest logprob difference: {difference:.1e}, graph replays: {len(replays)}")
    assert difference < tolerance and len(replays) >= 20

    weights = Reference(tmp_path).model.state_dict()
    rank.vision.load_tensors(weights.items())  # The encoder is on the GPU now, and must still be writable.
    before = torch.cuda.memory_allocated()
    rank.vision.release()
    assert torch.cuda.memory_allocated() < before
