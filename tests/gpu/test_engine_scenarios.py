"""The generation kernels and CUDA graphs under random arrivals, aborts, preemptions and pauses, and at real lengths."""

import conversation_scenarios
import numpy as np
import pytest
import torch
from engine_scenarios import gpu_like_engine, live, watch_states
from engine_support import add_all, finish, full_precision_logits, plain_logits, prompts
from generation_kernels import check_top_k_top_p
from tiny_models import make_model

from megatron_rollout.types import SamplingParams


@pytest.mark.parametrize("family", ["qwen3", "glm4_moe_lite", "qwen3_5_text"])
def test_requests_equal_the_torch_path_run_alone(world, tmp_path, family):
    checkpoint = str(make_model(family, tmp_path))
    reference = gpu_like_engine(checkpoint, 16, attention_backend="torch", async_scheduling=False)
    pool = dict(max_requests=4, snapshots=1) if reference.architecture.recurrent else {}  # It must fill up.
    engine = gpu_like_engine(checkpoint, 9, max_tokens=100, kv_cache_management_mode="offload", **pool)
    of_states = watch_states(engine) if engine.architecture.recurrent else None
    seen = live(engine, reference, seed=0, tolerance=2e-4)
    assert of_states is None or of_states["arrival at a full pool"]
    assert seen["prefix hit"] and seen["abort"] and seen["sleep"]


def test_returning_conversations_equal_the_torch_path_run_alone(world, tmp_path):
    checkpoint = str(make_model("qwen3", tmp_path))
    reference = gpu_like_engine(checkpoint, 16, attention_backend="torch", async_scheduling=False)
    engine = gpu_like_engine(checkpoint, 14, max_tokens=256, max_hold_steps=30, num_cuda_graphs=2)
    conversations = conversation_scenarios.scripts(reference, seed=0)
    seen = conversation_scenarios.converse(engine, conversations, seed=0, tolerance=2e-4)
    assert set(seen) >= conversation_scenarios.EVENTS


@pytest.mark.parametrize("drafts", [None, "ngram"])
def test_extreme_sampling_values_give_finite_logprobs(make_rank, drafts):
    extremes = [
        dict(temperature=1e308, min_new_tokens=2**64, top_p=0.5, min_p=5e-324),
        dict(temperature=1e308, top_k=2**64, top_logprobs=2, prompt_logprobs=True),
        dict(temperature=1e-6, repetition_penalty=5e-324, seed=2**70),
        dict(temperature=1e-6, repetition_penalty=1e308, stop_token_ids=[2**64], min_new_tokens=2),
        dict(top_p=5e-324, top_k=5, top_p_first=True, return_nucleus=True),
        dict(top_p=1e-11, return_nucleus=True),
    ]
    engine = make_rank("small-cpu", speculative_algorithm=drafts, num_cuda_graphs=1).engine
    add_all(
        engine, [[1, 2, 3]] * len(extremes), lambda i: SamplingParams(max_new_tokens=4, ignore_eos=True, **extremes[i])
    )
    outputs = finish(engine)
    assert len(outputs) == len(extremes)
    assert all(len(output.logprobs) == 4 and np.isfinite(output.logprobs).all() for output in outputs.values())


@pytest.mark.parametrize("model", ["0.5b", "mixture", "latent", "delta"])
def test_long_shared_prompts_are_as_accurate_as_the_plain_forward(make_rank, long_prompts, model):
    """The steps include prefills above the largest graph, cascade attention, a preemption and a refit."""
    texts, settings = long_prompts
    rank = make_rank(model, **settings)
    rank.do_randomize_weights(1, seed=3)
    add_all(rank.engine, texts, lambda i: SamplingParams(max_new_tokens=70, ignore_eos=True, seed=i, top_p=0.9))
    for _ in range(30):
        rank.engine.step()
    rank.engine.retract()
    outputs = list(finish(rank.engine).values())
    assert sum(output.cached_tokens > 0.8 * len(output.prompt_ids) for output in outputs) == 6
    ours, rounding = [], []
    for output, exact in zip(outputs, full_precision_logits(rank, outputs), strict=True):
        ids = torch.tensor(output.output_ids, device="cuda")[:, None]
        exact, plain = (logits.log_softmax(-1).gather(1, ids)[:, 0] for logits in (exact, plain_logits(rank, output)))
        ours.append(exact - torch.tensor(output.logprobs, device="cuda"))
        rounding.append(exact - plain)
    assert torch.cat(ours).abs().mean() <= 1.25 * torch.cat(rounding).abs().mean()


def test_top_k_and_top_p_without_a_sort():
    check_top_k_top_p("cuda", 151_936)


def test_the_nucleus_holds_the_token_and_renormalizes_its_logprob(make_rank):
    rank = make_rank("mixture")
    sampling = SamplingParams(max_new_tokens=6, ignore_eos=True, top_k=5, top_logprobs=5, return_nucleus=True)
    add_all(rank.engine, prompts(4, 8000), lambda i: sampling)
    for o in finish(rank.engine).values():
        for token, logprob, ids, within, top in zip(
            o.output_ids, o.logprobs, o.nucleus, o.nucleus_logprobs, o.top_logprobs, strict=True
        ):
            assert len(ids) == 20 and token in memoryview(ids).cast("i")
            assert within == pytest.approx(logprob - torch.tensor([p for _, p in top]).logsumexp(0).item(), abs=1e-4)


@pytest.mark.parametrize("drafts", [None, "ngram"])
def test_a_request_can_have_its_logprobs_within_the_nucleus(make_rank, drafts):
    engine = make_rank("small-cpu", speculative_algorithm=drafts, num_cuda_graphs=1).engine
    shared = dict(max_new_tokens=8, ignore_eos=True, temperature=0.7, top_k=3, top_logprobs=3)
    add_all(engine, [[1, 2, 3] * 3] * 4, lambda i: SamplingParams(**shared, seed=i, logprobs_in_nucleus=i % 2 == 1))
    outputs = finish(engine)
    for i, name in enumerate(sorted(outputs)):
        o = outputs[name]
        for token, logprob, top in zip(o.output_ids, o.logprobs, o.top_logprobs, strict=True):
            values = torch.tensor([value for _, value in top])
            whole = dict(top).get(token, values[-1].item())  # A tie for the last place may go to another token.
            assert logprob == pytest.approx(whole - i % 2 * values.logsumexp(0).item(), abs=1e-4)


@pytest.mark.real_gpu("a CUDA library", "flash-linear-attention")
def test_chunked_and_recurrent_gated_deltanet_agree(make_rank):
    """Slow decay makes the states matter. The prefills start from nothing and from a snapshot, and two save one."""
    from megatron_rollout.engine.attention.plan import plan_chunked
    from megatron_rollout.kernels.gated_delta import gated_delta, has_chunked_kernels

    assert has_chunked_kernels(), "install the fla extra"
    rank = make_rank("delta", cuda_graph_impl="none", std=0.5)
    layer, cache = rank.model.decoder.layers[0].self_attention, rank.engine.runner.cache.recurrent[0]
    layer.A_log.data.fill_(-5)
    requests = np.array(
        [[0, 1, 0, 0, 0, 0], [1, 2100, -1, 1, 5, 2048], [2101, 2051, 4, 2, 0, 0], [4152, 2048, 3, 3, 6, 2048]]
    )
    chunked, rest = plan_chunked(requests)
    plan = dict(
        state_requests=requests, request_count=[4], token_rows=np.arange(4).repeat(requests[:, 1]), after_chunks=rest
    )
    plan |= dict(decode_count=[0], ring_rows=[[slot, 0, 0, 0, 0] for slot in range(4)])
    plan = {name: torch.tensor(array).int().cuda().flatten() for name, array in plan.items()}
    x, results = torch.randn(6200, len(layer.in_proj.weight)).bfloat16().cuda(), []
    for parts in (chunked, ()):
        torch.manual_seed(0)
        history, states = (torch.randn_like(tensor[:7]) for tensor in cache)
        ring, eps = rank.engine.runner.cache.rings[0], layer.config.layernorm_epsilon
        out = gated_delta(layer, x, history, states, plan, 4, parts, ring=ring, eps=eps)
        results.append([out.float(), *states])
    assert len(chunked) == 3
    for found, expected in zip(*results, strict=True):
        assert (found - expected).norm() < 0.02 * expected.norm()
