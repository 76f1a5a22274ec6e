"""Randomized engine workloads, checked against each request run alone. The CPU and GPU suites share them."""

import itertools
import random
from collections import Counter
from dataclasses import replace
from unittest import mock

import numpy as np
import torch
from megatron_ranks import build_rank, drain

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.types import GenerationRequest, SamplingParams

BLOCK = EngineConfig().block_size_tokens
#: The size of a batch moves a float32 score of the sparse-attention indexer by a few 1e-7 of the query's best score.
_NEAR_TIE = 1e-5
_DRAFT_SIZES = {"speculative_algorithm", "speculative_num_steps", "max_requests", "max_tokens"}


def gpu_like_engine(checkpoint, blocks, tp=1, pp=1, snapshots=3, **options):
    """Build a float32 engine with a GPU's block size, asynchronous scheduling, a real context and `blocks` KV blocks.

    Like a real server, it has slots for recurrent states beyond those of its requests, although so small a cache would not.
    """
    from megatron_rollout.engine.cache import cache_size
    from megatron_rollout.engine.cache.cache_size import _selection_bytes, kv_bytes_per_token, ring_bytes, state_bytes
    from megatron_rollout.model.hf_config import read_architecture

    architecture, layout = (
        read_architecture(checkpoint),
        dict(tp=tp // options.get("attention_dp", 1), pp=pp, dtype="float32"),
    )
    options = dict(max_sequence_length=40960, block_size_tokens=BLOCK, async_scheduling=True, max_requests=8) | options
    size = (
        (blocks + 1)
        * options["block_size_tokens"]
        * kv_bytes_per_token(architecture, **layout, mtp=options.get("speculative_algorithm") == "mtp")
    )
    sizes = EngineConfig.for_device("cpu", **{key: options[key] for key in options.keys() & _DRAFT_SIZES})
    size += (options["max_requests"] + 1) * ring_bytes(architecture, sizes, tp=layout["tp"], pp=pp)
    snapshots *= options.get("enable_prefix_caching", not options.get("deterministic"))
    size += (options["max_requests"] + 1 + snapshots) * state_bytes(architecture, **layout)
    if architecture.indexer:
        options["return_indexer_topk"] = True
        step = EngineConfig(max_requests=1, max_tokens=options.get("max_tokens"), return_indexer_topk=True)
        size += _selection_bytes(architecture, step)
    options |= dict(buffer_size_gb=size / 2**30, return_routed_experts=architecture.experts is not None)
    with mock.patch.object(cache_size, "_snapshots", return_value=snapshots):
        return build_rank(checkpoint, tp=tp, pp=pp, **options).engine


def run_alone(engine, request):
    engine.drop_prefix_cache()
    engine.add(request)
    return drain(engine)[request.request_id]


def _only_answer(reference, request):
    """Run a request alone. Return None if rounding could make this rank's indexers select other keys in another batch."""
    from megatron_rollout.engine.attention import sparse

    select_keys, near_ties = sparse.select_keys, []

    def watched(queries, weights, keys, positions, top_k):
        by_head = torch.einsum("sqhw,skw->sqhk", queries.double(), keys.double()).relu()
        scores = (weights[..., None] * by_head).sum(2)
        is_later = torch.arange(keys.shape[1], device=keys.device) > positions[..., None]
        best = scores.masked_fill(is_later, -torch.inf).topk(top_k + 1).values
        near_ties.append((best[..., -2] - best[..., -1] < _NEAR_TIE * best[..., 0].abs()).any())
        return select_keys(queries, weights, keys, positions, top_k)

    with mock.patch.object(sparse, "select_keys", watched):
        output = run_alone(reference, request)
    return None if any(near_ties) else output


def _requests(rng, reference, count):
    """Return (request, expected output) pairs whose prompts, ends and stops lie on and beside block boundaries."""
    pairs = []
    for number in range(4 * count):
        prompt = ()
        if pairs and rng.random() < 0.6:  # Add another sample of a group, or the next turn of a conversation.
            earlier = rng.choice(pairs[-4:])[1]
            prompt = (earlier.prompt_ids + earlier.output_ids * rng.randrange(2))[: 3 * BLOCK]
        if not prompt or rng.random() < 0.5:
            length = rng.randint(1, 3) * BLOCK + rng.choice((-9, -5, -2, -1, 0, 1)) if rng.random() < 0.9 else 1
            prompt += tuple(rng.choices(range(120), k=max(0, length - len(prompt))))
        boundary = -len(prompt) % BLOCK + 1  # A response of this length has just filled a block.
        boundary = boundary if boundary < 20 else rng.randint(1, 20)
        extra = rng.choice(({}, {}, {"top_p": 0.9}, {"frequency_penalty": 0.5}, {"temperature": 0.0}))
        extra = extra | {"top_logprobs": 2} if number % 5 == 0 else extra
        sampling = SamplingParams(max_new_tokens=max(1, boundary + rng.choice((-1, 0, 1, 8, 16))), seed=number, **extra)
        request = GenerationRequest(str(number), prompt, sampling)
        if (expected := _only_answer(reference, request)) is None:
            continue
        if len(expected.output_ids) > boundary and rng.random() < 0.4:
            request = replace(request, sampling=replace(sampling, stop_token_ids=(expected.output_ids[boundary - 1],)))
        pairs.append((request, expected))
        if len(pairs) == count:
            return pairs
    raise AssertionError(f"only {len(pairs)} of {4 * count} requests are free of near ties in the indexer's scores")


def _expert_sets(engine, record):
    """Sort the experts of each token and layer. Their order means nothing, and rounding decides it if two scores tie."""
    return np.sort(np.frombuffer(record, np.int32).reshape(-1, engine.architecture.experts.top_k)).tobytes()


def _check(engine, request, output, expected, tolerance):
    whole, count = expected.output_ids, len(output.output_ids)
    assert output.output_ids == whole[:count], f"tokens of request {request.request_id}"
    if output.finish_reason != "abort":
        stops = [i + 1 for i, token in enumerate(whole) if token in request.sampling.stop_token_ids]
        assert (count, output.finish_reason) == ((stops[0], "stop") if stops else (len(whole), "length"))
    for found, alone in zip(output.logprobs, expected.logprobs[:count], strict=True):
        assert abs(found - alone) <= tolerance, (found, alone)
    for found, alone in zip(output.top_logprobs, expected.top_logprobs[len(request.output_ids) : count], strict=True):
        assert abs(found[0][1] - alone[0][1]) <= tolerance, (found, alone)
    for name in ("routed_experts", "indexer_topk"):
        if (record := getattr(expected, name)) and count > len(request.output_ids):
            per_token = len(record) // (len(request.prompt_ids) + len(whole) - 1)
            assert getattr(output, name) is not None, f"no {name}"
            found, alone = getattr(output, name), record[: per_token * (len(request.prompt_ids) + count - 1)]
            if name == "routed_experts":
                found, alone = _expert_sets(engine, found), _expert_sets(engine, alone)
            assert found == alone, name


def live(engine, reference, seed, count=24, tolerance=1e-5, answers=None):
    """Drive `engine` with random arrivals, aborts, pauses and updates. Return how often each thing happened.

    `answers` is a dict that receives each request's expected output before the engine starts.
    """
    rng, seen = random.Random(seed), Counter()
    pairs = _requests(rng, reference, count)
    expected = {request.request_id: output for request, output in pairs}
    if answers is not None:
        answers.update(expected)
    arriving, running, streamed = [request for request, _ in pairs], {}, {}
    engine.drop_prefix_cache()
    free = engine.context.kv_block_allocator.pool_avail

    def receive(outputs):
        for output in outputs:
            request, tokens = running.pop(output.request_id), streamed.pop(output.request_id)
            _check(engine, request, output, expected[output.request_id], tolerance)
            assert tokens == output.output_ids[: len(tokens)] and len(tokens) >= len(output.output_ids) - 1
            seen.update({output.finish_reason: 1, "prefix hit": output.cached_tokens > 0})
            if output.finish_reason == "abort":
                kept = {name: getattr(output, name) for name in ("output_ids", "logprobs", "weight_versions")}
                arriving.append(replace(request, **kept))

    weights = dict(step=70, arrive=14, abort=5, retract=1, update=2, sleep=1)
    for action in rng.choices(list(weights), list(weights.values()), k=20_000):
        if not (arriving or engine.has_work):
            break
        seen[action] += action != "abort"
        if action == "step":
            result = engine.step()
            for delta in result.deltas:
                streamed[delta.request_id] += delta.output_ids
            receive(result.finished)
        elif action == "arrive":
            for _ in range(min(len(arriving), rng.randint(1, 3))):
                request = arriving.pop(0)
                engine.check(request)
                engine.add(request, streams=True)
                running[request.request_id], streamed[request.request_id] = request, request.output_ids
        elif action == "retract":
            engine.retract()
        elif action in ("update", "sleep"):
            engine.suspend(keep_memory=action == "update")
            engine.drop_prefix_cache()
            engine.set_version(engine.version + 1)
        if action in ("abort", "retract", "sleep") and running:
            receive(engine.abort([rng.choice(list(running))]))
        engine.resume()
    assert not (arriving or running), "the engine has stalled"
    engine.drop_prefix_cache()
    assert engine.context.kv_block_allocator.pool_avail == free, "blocks have leaked"
    if (pool := engine.context.snapshots) is not None:
        assert len(set(pool._free)) == len(pool._free) == engine.config.max_requests + engine.size.snapshots
    return seen


def watch_states(engine):
    """Check that no request of a step writes a state that another uses. Return a counter of what a full pool has caused."""
    context, pool, seen = engine.context, engine.context.snapshots, Counter()
    take_batch, add_request, has_state_for = context.take_batch, context.add_request, context.has_state_for

    def checked_batch():
        batch = take_batch()
        rows = [(source, {target}) for source, target, *_ in batch.states.tolist()]
        for row in np.flatnonzero(
            batch.states[:, 3] | batch.stored[:, 2]
        ):  # These prefills and responses save snapshots.
            rows[row][1].add(int(batch.states[row, 2]))
        for (source, written), (_, others) in itertools.permutations(rows, 2):
            assert not {source, *written} & others, batch.states
        return batch

    def counted_request(request, **chunk):
        is_full = not pool._free and request.request_id not in context.state_slots
        add_request(request, **chunk)
        source, slot, *_ = context._prefill_states[-1]
        seen.update({"arrival at a full pool": is_full, "snapshot taken over": is_full and source == slot})

    def counted_wait(request):
        seen["wait for a slot"] += not has_state_for(request)
        return has_state_for(request)

    context.take_batch, context.add_request, context.has_state_for = checked_batch, counted_request, counted_wait
    return seen


def fill_a_step(engine, reference, seed, excess):
    """Send prompts that together exceed the token budget of a step by `excess`, and check those at its two ends."""
    rng, total, requests = random.Random(seed), engine.config.max_tokens + excess, []
    while total:
        prompt = tuple(rng.choices(range(120), k=min(total, rng.randint(400, 500))))
        requests.append(GenerationRequest(str(total), prompt, SamplingParams(max_new_tokens=3, seed=total)))
        engine.add(requests[-1])
        total -= len(prompt)
    outputs = drain(engine)
    for request in (requests[0], requests[-1]):
        _check(engine, request, outputs[request.request_id], run_alone(reference, request), 1e-5)
    return len(outputs) == len(requests)
