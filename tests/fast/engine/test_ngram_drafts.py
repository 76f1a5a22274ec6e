"""The n-gram drafter's own drafts, at timed lengths, change no sample. Its table shares, forgets and predicts."""

import random
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from engine_scenarios import gpu_like_engine, run_alone

from megatron_rollout.engine.sampler.sampler import RequestSampler
from megatron_rollout.engine.speculation import suffix_table
from megatron_rollout.engine.speculation.ngram import Groups
from megatron_rollout.engine.speculation.suffix_table import SUFFIX, SuffixTable
from megatron_rollout.types import GenerationRequest, SamplingParams
from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint

SAMPLERS = [{}, {}, {"temperature": 0.7}, {"temperature": 0.0}, {"top_p": 0.8}, {"frequency_penalty": 0.2}]


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory):
    return str(make_checkpoint(tmp_path_factory.mktemp("letters"), characters="abcdefghijklm", max_positions=256))


def _set_weights(engine, version):
    """Give each version its own distribution, which depends on the text."""
    generator = torch.Generator().manual_seed(version)
    engine.suspend(keep_memory=True)
    if engine.model.post_process:
        engine.model.decoder.final_layernorm.weight.data.copy_(3 * torch.randn(64, generator=generator))
    engine.drop_prefix_cache()
    engine.set_version(version)
    engine.resume()


def _check(reference, request, output):
    """Generate each version's tokens again, alone and without drafts."""
    starts = [start for start, _ in output.weight_versions[1:]]
    for (start, version), end in zip(output.weight_versions, [*starts, None], strict=True):
        _set_weights(reference, version)
        sampling = replace(request.sampling, max_new_tokens=end or request.sampling.max_new_tokens)
        kept = dict(output_ids=output.output_ids[:start], logprobs=output.logprobs[:start])
        expected = run_alone(reference, replace(request, sampling=sampling, **kept))
        assert output.output_ids[:end] == expected.output_ids
        assert output.logprobs[:end] == pytest.approx(expected.logprobs, abs=1e-4)
    assert (output.finish_reason, output.matched_stop) == (expected.finish_reason, expected.matched_stop)


def _pad_as_in_graphs(runner):
    """Replace each CUDA graph of drafting by a call with the arguments that it would have been captured with."""
    from megatron_rollout.engine.cuda_graphs import CudaGraphs

    class Calls(CudaGraphs):
        def __bool__(self):
            return True

        def capture(self, key, run):
            run()
            self[key] = SimpleNamespace(replay=run)

    forward, relocate = runner.forward, runner.forward.relocate

    def relocate_by_length(locations):  # The torch attention needs what the kernels read from `visible`.
        relocate(locations)
        forward.inputs["lengths"][: forward.batch.decoding] = locations[2, : forward.batch.decoding, -1]

    runner.graphs, forward.decodes_by_length, forward.relocate = Calls(), False, relocate_by_length
    forward.load(dummy := runner._dummy(prefill=False), 1)
    runner.sampler.register(runner.config.max_requests, SamplingParams(), seed=0, drawn=0)
    runner.sampler.sample(torch.zeros(1, 16), [runner.config.max_requests])
    runner._capture_drafting(dummy)
    assert len(runner.graphs) == 3 + 3


def _lives(rank, world, checkpoint, seeds, layout, padded):
    from transformers import AutoTokenizer

    shared = dict(tokenizer=AutoTokenizer.from_pretrained(checkpoint), max_sequence_length=256, block_size_tokens=16)
    shared |= dict(sampling_noise="gumbel", kv_cache_management_mode="recompute", **layout)
    reference = gpu_like_engine(checkpoint, 16, async_scheduling=False, **shared)
    engine = gpu_like_engine(checkpoint, 24, speculative_algorithm="ngram", max_tokens=64, **shared)
    now, own, policy, seen = [0.0], random.Random(rank), engine.context.draft_length, Counter()
    policy._clock = lambda: now[0]
    if padded:
        _pad_as_in_graphs(engine.runner)
    for seed in seeds:
        rng, waiting, running, done = random.Random(seed), [], {}, []
        prompts = [tuple(rng.choices(range(3, 16), k=rng.randint(1, 40))) for _ in range(3)]
        for number in range(16):
            stop = tuple("".join(rng.choices("abcdefghijklm", k=2)) for _ in range(rng.choice((0, 6))))
            params = SamplingParams(max_new_tokens=24, seed=rng.getrandbits(63), stop=stop, ignore_eos=True)
            waiting.append(GenerationRequest(str(number), rng.choice(prompts), replace(params, **rng.choice(SAMPLERS))))
        requests = {request.request_id: request for request in waiting}
        _set_weights(engine, engine.version + 1)
        while waiting or engine.has_work:
            while waiting and len(running) < 6:
                engine.add(running.setdefault(waiting[-1].request_id, waiting.pop()))
            now[0] += own.uniform(1, 1.3)  # Each rank has other times.
            outputs = list(engine.step().finished)
            seen[f"{engine.context._drafts} drafts"] += 1
            if rng.random() < 0.05:
                _set_weights(engine, engine.version + 1)
            if running and rng.random() < 0.05:
                outputs += engine.abort([rng.choice(sorted(running))])
            for output in outputs:
                request = running.pop(output.request_id)
                if output.finish_reason == "abort":
                    kept = {name: getattr(output, name) for name in ("output_ids", "logprobs", "weight_versions")}
                    waiting.append(replace(request, **kept))
                else:
                    done.append(output)
                seen.update({output.finish_reason: 1, "two versions": len(output.weight_versions) > 1})
        for output in done:
            _check(reference, requests[output.request_id], output)
    return +seen, engine.counters.drafts


@pytest.mark.parametrize(
    ("pool", "layout", "seeds"),
    [
        pytest.param("one_rank", {}, [0], marks=pytest.mark.e2e),
        pytest.param("two_ranks", dict(tp=2), [1], marks=pytest.mark.e2e),
        pytest.param("two_ranks", dict(pp=2), [8, 9], marks=pytest.mark.slow),
    ],
)
def test_real_drafts_change_no_sample_through_stop_strings_and_weight_updates(request, checkpoint, pool, layout, seeds):
    run = request.getfixturevalue(pool).run
    (seen, drafts), *others = run(_lives, checkpoint, seeds, layout, False)
    if not layout:
        others += run(_lives, checkpoint, seeds, layout, True)
    assert all(other == (seen, drafts) for other in others)
    assert set(seen) >= {"stop", "length", "abort", "two versions", "0 drafts", "1 drafts"}
    assert drafts.proposed / 10 < drafts.accepted < drafts.proposed


def test_later_turns_find_their_group_and_other_questions_do_not():
    rng, groups = random.Random(0), Groups()
    system = rng.choices(range(50_000), k=500)
    assert not groups.find(system[:1])[1]  # A health check must not become the group of everything.
    prompts = [system + rng.choices(range(50_000), k=rng.randint(9, 60)) for _ in range(20)]
    found = [groups.find(prompt) for prompt in prompts]
    assert len(set(found)) == 20 and not any(known for _, known in found)
    for prompt, (group, _) in zip(prompts, found, strict=True):
        turn = prompt[: len(prompt) - rng.randrange(9)] + rng.choices(range(50_000), k=100)
        assert groups.find(prompt) == groups.find(turn) == (group, True)


@pytest.fixture
def small_tables(monkeypatch):
    monkeypatch.setattr(suffix_table, "_RECORDS", 256)
    monkeypatch.setattr(suffix_table, "_BUCKET_BITS", 16)


def _write(table, group, text):
    """Let slot 0 sample `text`, in steps of up to four tokens, beside a row of padding that names the same slot."""
    table.start(torch.tensor([0]), [(group, *[0] * SUFFIX)])
    for start in range(0, len(text), 3):
        piece = text[start : start + 3]
        tokens = torch.tensor([piece + [999] * (4 - len(piece)), [998] * 4])[..., None]
        table.learn(torch.tensor([0, 0]), torch.tensor([len(piece), 0]), tokens, torch.zeros(2, 4, 1))


def _guess(table, group, suffix):
    table.start(torch.tensor([1]), [(group, *([0] * SUFFIX + suffix)[-SUFFIX:])])
    return table.draft(torch.tensor([1]), 3, None)[0].tolist()


def test_answers_are_shared_but_prompts_are_not_and_old_records_expire(small_tables):
    table = SuffixTable(2, 1)
    _write(table, 1, [1, 2, 3, 4, 5, 6, 7])
    assert _guess(table, 2, [2, 3]) == [4, 5, 6]
    _write(table, 2, [1, 2, 3, 14, 15, 16, 17])
    assert [_guess(table, group, [2, 3]) for group in (1, 2)] == [[4, 5, 6], [14, 15, 16]]
    table.index([(3, [0] * SUFFIX + [21, 22, 23, 24])])
    assert _guess(table, 3, [21]) == [22, 23, 24] != _guess(table, 1, [21])
    _write(table, 4, list(range(100, 356)))
    assert _guess(table, 1, [2, 3])[0] != 4 and _guess(table, 1, [100]) == [101, 102, 103]


def test_one_record_of_a_distribution_predicts_every_seed_and_temperature(small_tables):
    n, logits = 64, torch.tensor([0.5, -1.0, 0.25, 0.0, 1.0, -0.5])
    sampler, table = RequestSampler(6, torch.device("cpu"), gumbel=True), SuffixTable(n, 6)
    slots = torch.arange(n)
    for token in range(6):
        table.start(slots[:1], [(1, *[token] * SUFFIX)])
        table.learn(slots[:1], torch.tensor([1]), torch.arange(6).view(1, 1, 6), logits.roll(token).view(1, 1, 6))
    for slot in range(n):
        sampler.register(slot, SamplingParams(temperature=slot % 4 / 2), seed=slot, drawn=slot)
    rows = torch.stack([logits.roll(token) for token in range(6)])
    sampled = [sampler.sample(rows[slots % 6], slots.tolist())[0]]
    table.start(slots, [(2, *[9] * (SUFFIX - 1), token) for token in sampled[0].tolist()])
    drafts = table.draft(slots, 3, sampler.coming_noise(slots, 3))
    for _ in range(3):
        sampled.append(sampler.sample(rows[sampled[-1]], slots.tolist())[0])
    assert torch.equal(drafts, torch.stack(sampled[1:], 1))
