"""The benchmark on real text: its large model equals the small one, its window counts right, and its test can fail."""

import asyncio
import heapq
import itertools
import json
import random
import subprocess
import sys

import pytest
import torch
from transformers import AutoModelForCausalLM

from benchmarks import ROOT
from benchmarks.drafts import bench_real_text, inflated_model
from benchmarks.drafts.bench_real_text import Load, Sample
from benchmarks.drafts.inflated_model import Sizes
from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint


@pytest.fixture(scope="module", params=[True, False], ids=["tied", "untied"])
def small(tmp_path_factory, request):
    """Return a tiny Llama whose weights are large enough for every part to matter."""
    folder = make_checkpoint(tmp_path_factory.mktemp("random"), characters="abcde", kind="llama", tied=request.param)
    rng, shapes = torch.Generator().manual_seed(0), inflated_model.read_weights(folder)
    weights = {name: 0.2 * torch.randn(w.shape, generator=rng) + (w.dim() == 1) for name, w in shapes.items()}
    return inflated_model.write_model(folder, tmp_path_factory.mktemp("small"), weights)


def load(folder):
    return AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)


@torch.no_grad()
def test_the_inflated_model_has_the_small_models_logits(small, tmp_path):
    sizes = Sizes.of(inflated_model.read_config(small)).slightly_larger()
    large = load(inflated_model.inflate(small, tmp_path, sizes, torch.float32))
    ids = torch.randint(8, (2, 40), generator=torch.Generator().manual_seed(0))
    logits = large(ids).logits
    assert Sizes.of(large.config.to_dict()) == sizes and logits[..., 8:].max() < -100
    torch.testing.assert_close(logits[..., :8], load(small)(ids).logits, atol=1e-3, rtol=0)
    with pytest.raises(ValueError, match="does not fit"):
        inflated_model.inflate(small, tmp_path, sizes._replace(head_dim=24))


def test_a_packed_model_keeps_its_weights_within_the_rounding_of_int8(small, tmp_path):
    unpacked = inflated_model.read_weights(inflated_model.pack(small, tmp_path))
    torch.testing.assert_close(unpacked, inflated_model.read_weights(small), atol=0.005, rtol=0)
    assert (tmp_path / "model.safetensors").stat().st_size < 0.3 * (small / "model.safetensors").stat().st_size


@torch.no_grad()
def test_the_z_score_notices_a_wrong_temperature(small):
    model, rng = load(small), torch.Generator().manual_seed(0)

    def figures(temperature):
        ids, logprobs = torch.full((128, 1), 3), []
        for _ in range(24):
            logits = model(ids).logits[:, -1]
            tokens = torch.multinomial((logits / temperature).softmax(-1), 1, generator=rng)
            ids = torch.cat([ids, tokens], 1)
            logprobs.append((logits / 0.8).log_softmax(-1).gather(1, tokens))
        rows = zip(ids.tolist(), torch.cat(logprobs, 1).tolist(), itertools.cycle([24, 20]))
        samples = [Sample(row[:1], row[1 : 1 + length], told[:length], 1, 0.0) for row, told, length in rows]
        return bench_real_text.distribution_figures(model, samples, 0.8)

    right, too_cold = figures(0.8), figures(0.6)
    assert abs(right["z"]) < 3 and too_cold["z"] > 4
    assert right["logprob_diff"] < 1e-4 and right["scored"] == 128 * 22


def test_the_window_counts_the_speed_at_full_load():
    """A step of the fake server takes 10 ms plus 1 ms per request, so answers speed up when the load falls."""
    now, steps, running, rng = 0.0, 0, [], random.Random(0)

    async def generate(prompt, sampling):
        length, done = min(sampling["max_new_tokens"], rng.randint(20, 120)), asyncio.Event()
        heapq.heappush(running, (steps + length, id(done), done))
        await done.wait()
        return {"output_token_logprobs": [(-1.0, rng.randrange(99), None) for _ in range(length)]}

    async def serve():
        nonlocal now, steps
        hold = bench_real_text.hold_load(
            generate, itertools.repeat([1]), Load(40, 1.0), seconds=50.0, longest=100, clock=lambda: now
        )
        clients = asyncio.create_task(hold)
        while not clients.done():
            now, steps = now + 0.01 + 0.001 * len(running), steps + 1
            while running and running[0][0] <= steps:
                heapq.heappop(running)[2].set()
            await asyncio.sleep(0)
        return clients.result()

    samples = asyncio.run(serve())
    figures = bench_real_text.window_figures(samples, 50.0)
    assert figures["tokens_per_s"] == pytest.approx(40 / 0.05, rel=0.02) and figures["tokens_per_step"] == 1
    assert sum(sample.ended_at >= 50 for sample in samples) == 40  # No request is aborted, and none starts later.


@pytest.mark.slow
def test_the_quick_form_measures_and_scores_both_servers(tmp_path):
    command = [sys.executable, "-m", "benchmarks.drafts.bench_real_text", "--quick", "--output", tmp_path / "out.json"]
    subprocess.run(command, cwd=ROOT, check=True, timeout=280)
    result = json.loads((tmp_path / "out.json").read_text())
    assert result["drafts_gain"]["4 at 1.0"] > 0 and result["largest_z"] < 4
    assert all(run["4 at 1.0"]["logprob_diff"] < 0.01 for run in result["runs"].values())
