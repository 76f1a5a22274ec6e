"""Scoring takes bounded device memory, and a prompt that still does not fit fails alone."""

import contextlib
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import on_simulated_gpu
import pytest
import torch
from dist_utils import wait_for
from megatron_ranks import build_rank, drain
from rank_server import rank_server
from tiny_models import load_reference, logprobs, make_model

from megatron_rollout.types import GenerationRequest, PromptScoring, SamplingParams

PROMPT = [3 + 7 * i % 100 for i in range(100)]
_patches = contextlib.ExitStack()


def _leave_little_memory(rank, world):
    """The last rank has room for the logits of 32 tokens."""
    logsumexp, empty = torch.Tensor.logsumexp, torch.empty

    def limited_logsumexp(self, *args, **options):
        if len(self) > 32:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return logsumexp(self, *args, **options)

    def limited_empty(*size, **options):
        if options.get("dtype") == torch.uint8 and isinstance(size[0], int) and size[0] > 32 * 128 * 12:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return empty(*size, **options)

    if rank == world - 1:
        _patches.enter_context(mock.patch.object(torch.Tensor, "logsumexp", limited_logsumexp))
        _patches.enter_context(mock.patch.object(torch, "empty", limited_empty))


def _restore_memory(rank, world):
    _patches.close()


def _generate(http, ids, new=0, start=0):
    sampling = dict(max_new_tokens=new, ignore_eos=True)
    body = dict(input_ids=ids, sampling_params=sampling, return_logprob=True, logprob_start_len=start)
    return http.post("/generate", json=body)


@pytest.mark.parametrize(
    ("ranks", "options"),
    [
        pytest.param("one_rank", dict(max_tokens=512, async_scheduling=False), id="in one step"),
        pytest.param("one_rank", dict(max_tokens=64, async_scheduling=True), id="in chunks"),
        pytest.param("two_ranks", dict(max_tokens=64, async_scheduling=True), id="tp"),
        pytest.param("two_ranks", dict(max_tokens=64, pp=2), id="pp"),
    ],
)
@pytest.mark.e2e
def test_a_prompt_that_does_not_fit_fails_alone(request, checkpoints, ranks, options):
    pool, model = request.getfixturevalue(ranks), load_reference(checkpoints["llama"])
    with rank_server(pool, checkpoints["llama"], **options) as http, ThreadPoolExecutor() as threads:
        pool.run(_leave_little_memory)
        try:
            http.post("/pause_generation")
            calls = []
            for arguments in (PROMPT[:9], 20, -1), (PROMPT[5:15],), (PROMPT,), (PROMPT[7:17], 3):
                calls.append(threads.submit(_generate, http, *arguments))
                wait_for(lambda: http.get("/get_load").json()[0]["num_reqs"] == len(calls))
            http.post("/continue_generation")
            decoded, before, large, after = (call.result() for call in calls)
            reference = http.post("/reference_logprobs", json=dict(input_ids=PROMPT))
        finally:
            pool.run(_restore_memory)
        for failed in large, reference:
            assert failed.status_code == 500 and "too little free memory to score" in failed.text
        new = decoded.json()["output_ids"]
        found = [entry[0] for entry in decoded.json()["meta_info"]["output_token_logprobs"]]
        assert len(new) == 20 and found == pytest.approx(logprobs(model, PROMPT[:9], new), abs=1e-4)
        for reply, ids in (before, PROMPT[5:15]), (after, PROMPT[7:17]), (_generate(http, PROMPT), PROMPT):
            found = [entry[0] for entry in reply.json()["meta_info"]["input_token_logprobs"][1:]]
            assert found == pytest.approx(logprobs(model, ids[:1], ids[1:]), abs=1e-4)
        assert http.get("/health").status_code == 200
        assert http.get("/get_load").json()[0]["num_tokens"] == 0


def _in_chunks(rank, world, checkpoint, sequence_parallel):
    engine = build_rank(checkpoint, tp=world, sequence_parallel=sequence_parallel, max_tokens=8, max_requests=4).engine
    mlp = engine.model.decoder.layers[-1].mlp
    engine.add(GenerationRequest("one", tuple(PROMPT[:37]), SamplingParams(max_new_tokens=0, prompt_logprobs=True)))
    with mock.patch.object(mlp, "_experts", wraps=mlp._experts) as experts:
        found = drain(engine)["one"].prompt_logprobs
    return found, max(len(call.args[0]) for call in experts.call_args_list)


@pytest.mark.e2e
@pytest.mark.parametrize("sequence_parallel", [False, True])
def test_the_experts_get_one_chunk_at_a_time(two_ranks, checkpoints, sequence_parallel):
    (found, largest), _ = two_ranks.run(_in_chunks, str(checkpoints["deepseek_v3"]), sequence_parallel)
    assert largest == 8
    expected = logprobs(load_reference(checkpoints["deepseek_v3"]), PROMPT[:1], PROMPT[1:37])
    assert found[1:] == pytest.approx(expected, abs=1e-4)


VOCAB, SLICE_BYTES = 8192, 1 << 22


def _on_the_gpu(rank, world, checkpoint):
    """Return the peak memory of some requests, and the warnings of a start without room for scoring."""
    from megatron_rollout.engine import runner
    from megatron_rollout.engine.sampler import memory

    sizes = dict(max_requests=8, max_tokens=256, max_sequence_length=256, block_size_tokens=64, cuda_graph_impl="none")
    scorings = {
        "own tokens": PromptScoring(),
        "top": PromptScoring(top_k=VOCAB),
        "chosen": PromptScoring(token_ids=(tuple(range(VOCAB)),)),
    }
    cases = {
        name: SamplingParams(max_new_tokens=0, prompt_logprobs=True, prompt_scoring=scoring)
        for name, scoring in scorings.items()
    }
    cases["plain"] = SamplingParams(max_new_tokens=1)
    peaks = {}
    with mock.patch.object(memory, "_SLICE_BYTES", SLICE_BYTES):
        engine = build_rank(checkpoint, dtype="bfloat16", **sizes).engine
        for name, sampling in cases.items():
            engine.drop_prefix_cache()
            before = torch.cuda.memory_allocated()
            torch.cuda.reset_peak_memory_stats()
            engine.add(GenerationRequest(name, tuple(2 * PROMPT), sampling))
            assert drain(engine)[name].finish_reason == "length"
            peaks[name] = torch.cuda.max_memory_allocated() - before
    with (
        mock.patch.object(torch.Tensor, "logsumexp", side_effect=torch.OutOfMemoryError),
        mock.patch.object(runner.logger, "warning") as warning,
    ):
        engine.runner.warm_up()
    return peaks, [call.args[0] for call in warning.call_args_list]


@pytest.mark.e2e
def test_scoring_takes_one_slice_whatever_it_asks_for_and_the_start_tries_that(tmp_path):
    checkpoint = make_model("qwen3", tmp_path, vocab=VOCAB, layers=1)
    ((peaks, warnings),) = on_simulated_gpu.run_ranks(_on_the_gpu, 1, str(checkpoint))
    assert peaks["plain"] < peaks["own tokens"] <= max(peaks.values()) <= SLICE_BYTES, peaks
    assert any("too little memory left to score prompts" in warning for warning in warnings)
