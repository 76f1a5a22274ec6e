"""A seeded random load of conversations for models with recurrent layers, which transformers then checks token by token.

The CPU and GPU suites share it. The load has real draft tokens, prefix hits, preemption, aborts, sleep, and weight updates
between two tokens of a response.
"""

import contextlib
import random
from collections import Counter
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist
from drafts import ModelWithHead
from engine_scenarios import gpu_like_engine
from safetensors.torch import load_file, save_file
from tiny_models import load_reference, make_model

from megatron_rollout.types import GenerationRequest, SamplingParams

BLOCK, CONTEXT, CONVERSATIONS = 16, 128, 5
#: The write interval of every kind of recurrent layer divides this number.
WINDOW = 8
#: A small vocabulary and high temperatures with Gumbel noise make the draft tokens of a random model often right.
VOCABULARY = 12
TEMPERATURES = 1.0, 2.0, 6.0


def write_model(family, algorithm, directory):
    """Write a checkpoint whose states fade slowly, so that a wrong state shows for many tokens."""
    if algorithm == "mtp":
        path = ModelWithHead(family, directory, vocab=VOCABULARY).path
    else:
        path = make_model(family, directory, vocab=VOCABULARY)
    tensors = {name: tensor.clone() for name, tensor in load_file(path / "model.safetensors").items()}
    tensors |= {name: torch.linspace(-4, 0, len(tensor)) for name, tensor in tensors.items() if name.endswith("A_log")}
    (path / "model.safetensors").unlink()  # transformers may still map the old file.
    save_file(tensors, path / "model.safetensors")
    return str(path)


def _head_scale(version):
    """Return the factor of the output layer. An update changes nothing else, so the cached states suit all versions."""
    return 1.0 if version % 2 == 0 else -0.5


def _planted(fault):
    """Return a context in which the engine has a fault, or none."""
    from megatron_rollout.engine.cache.context import PagedContext
    from megatron_rollout.engine.cache.state_writes import RingSize

    size_of, add_states = RingSize.of, PagedContext._add_states

    def with_late_snapshots(context, snapshots, batch):
        add_states(context, snapshots, batch)
        boundaries = batch.stored[:, 2]
        boundaries[:] = np.where(boundaries > 0, batch.cached, 0)

    if fault == "snapshot":  # A snapshot includes the draft tokens that were accepted beyond its block boundary.
        return mock.patch.object(PagedContext, "_add_states", with_late_snapshots)
    if fault == "ring":  # The ring lacks room for the draft tokens of the step in flight.
        return mock.patch.object(RingSize, "of", lambda *args: size_of(*args)._replace(updates=args[0].write_interval))
    if fault == "convolution":  # Later draft tokens overwrite inputs that a snapshot needs.
        return mock.patch.object(RingSize, "of", lambda *args: size_of(*args)._replace(inputs=7))
    assert fault is None
    return contextlib.nullcontext()


def run_load(rank, world, checkpoint, options, seed, turns, fault=None):
    """Run `turns` requests. Return each with its output, the counts of events, and the offsets of prefix hits.

    An offset is the number of tokens, modulo the window, from a prompt's end to a snapshot that its response has saved.
    """
    settings = dict(
        block_size_tokens=BLOCK, max_sequence_length=CONTEXT, max_tokens=48, max_requests=6, num_cuda_graphs=2
    )
    settings |= dict(speculative_adaptive=False, sampling_noise="gumbel", kv_cache_management_mode="offload")
    with _planted(fault):
        engine = gpu_like_engine(checkpoint, tp=world, **dict(blocks=48, snapshots=12) | settings | options)
        return _drive(engine, random.Random(seed), turns)


def _drive(engine, rng, turns):
    if engine.config.draft_tokens:
        chooser, lengths = engine.context.draft_length, random.Random(0)
        choose = chooser.choose
        chooser.choose = lambda *load: min(choose(*load), lengths.choice((0, 1, 2, 8, 8, 8, 8)))
    seen, running, results, offsets, started = Counter(), {}, [], set(), 0

    def start_turn(previous=None):
        nonlocal started
        text = previous.prompt_ids + previous.output_ids if previous else ()
        if len(text) > CONTEXT - 50:
            text, previous = (), None
        # A response's first state write follows from its prompt's length, which is chosen for an offset without a hit.
        offset = rng.choice(sorted(set(range(WINDOW)) - offsets) or range(WINDOW))
        text += tuple(rng.choices(range(VOCABULARY), k=1 + (-offset - len(text) - 1) % WINDOW))
        # Many responses end beside a block boundary, where draft tokens may or may not have saved a snapshot.
        beside_a_boundary = BLOCK + -len(text) % BLOCK + rng.randint(-3, 2)
        length = rng.choice((rng.randint(1, 30), beside_a_boundary))
        stops = (rng.randrange(VOCABULARY),) if rng.random() < 0.2 else ()
        sampling = SamplingParams(
            max_new_tokens=length, temperature=rng.choice(TEMPERATURES), seed=rng.randrange(2**63), stop_token_ids=stops
        )
        engine.add(request := GenerationRequest(str(started), text, sampling))
        running[request.request_id] = request, len(previous.prompt_ids) if previous else None
        started += 1

    def receive(outputs):
        if dist.get_world_size() > 1:  # With attention DP, only the first rank has every group's tokens.
            dist.broadcast_object_list(message := [outputs])
            (outputs,) = message
        for output in outputs:
            request, previous_prompt = running.pop(output.request_id)
            results.append((request, output))
            if previous_prompt is not None and output.cached_tokens > previous_prompt:
                offsets.add((output.cached_tokens - previous_prompt) % WINDOW)
            if started < turns:
                start_turn(output)

    for _ in range(CONVERSATIONS):
        start_turn()
    for action in rng.choices(["step", "sleep", "update", "abort", "preemption"], [150, 1, 6, 2, 2], k=100 * turns):
        if not running:
            break
        seen[action] += 1
        if action == "step":
            receive(engine.step().finished)
        elif action == "abort":
            receive(engine.abort([rng.choice(list(running))]))
        elif action == "preemption":
            engine.scheduler.preempt(engine.scheduler.resident[:1])
        else:
            engine.suspend(keep_memory=action == "update", in_place=True)
            if action == "update":
                engine.model.output_layer.weight.data *= _head_scale(engine.version + 1) / _head_scale(engine.version)
                engine.set_version(engine.version + 1)
            engine.resume()
    assert not running, "the engine has stalled"
    counts = engine.counters.drafts
    seen["full cache"] = engine.counters.preemptions
    seen.update(accepted=counts.accepted, rejected=counts.proposed - counts.accepted)
    return results, seen, offsets


def _splitmix(state, index):
    with np.errstate(over="ignore"):
        x = np.asarray(state, np.uint64) + np.asarray(index, np.uint64) * np.uint64(0x9E3779B97F4A7C15)
        x = (x ^ x >> np.uint64(30)) * np.uint64(0xBF58476D1CE4E5B9)
        x = (x ^ x >> np.uint64(27)) * np.uint64(0x94D049BB133111EB)
    return x ^ x >> np.uint64(31)


def _gumbel_noise(seed, positions, vocabulary):
    """Return the sampler's noise [positions, vocabulary] in float64, without the engine's code."""
    bits = _splitmix(_splitmix(seed, positions)[:, None], np.arange(vocabulary))
    return -np.log(-np.log1p(-((bits >> np.uint64(24)).astype(float) + 0.5) / 2**40))


@torch.no_grad()
def compare_with_transformers(checkpoint, results, tolerance=1e-4):
    """Return the largest error of each output whose logprobs or tokens are wrong, by request id."""
    reference, wrong = load_reference(checkpoint), {}
    for request, output in results:
        if not (tokens := output.output_ids):
            assert output.finish_reason == "abort"
            continue
        prompt, index = request.prompt_ids, np.arange(len(tokens))
        logits = reference(torch.tensor([prompt + tokens])).logits[0, len(prompt) - 1 : -1].double()
        versions = [max(version for start, version in output.weight_versions if start <= i) for i in index]
        scales = torch.tensor([_head_scale(version) for version in versions])[:, None]
        expected = (logits * scales / request.sampling.temperature).log_softmax(-1).numpy()
        noisy = expected + _gumbel_noise(request.sampling.seed, len(prompt) + index, expected.shape[1])
        errors = abs(expected[index, tokens] - output.logprobs), noisy.max(1) - noisy[index, tokens]
        if not np.max(errors) <= tolerance:
            wrong[request.request_id] = np.max(errors)
    return wrong
