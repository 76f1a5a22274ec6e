"""Servers of slime and Miles draft unasked, and their samples have the same distribution."""

import argparse
from collections import Counter
from dataclasses import replace

import pytest
import torch
from drafts import ModelWithHead
from megatron_ranks import drain, use_layout
from tiny_models import load_reference

from megatron_rollout.engine.cache.cache_size import cache_size
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.serve.args import make_spec, parse
from megatron_rollout.types import GenerationRequest, SamplingParams
from trainer_hooks.frameworks.options.args import add_launcher_arguments
from trainer_hooks.frameworks.servers.command import server_command
from trainer_hooks.frameworks.servers.drafts import OUR_DRAFTS, log_acceptance

PLAIN, NGRAM = (None, "uniform"), ("ngram", "gumbel")


def launched(checkpoint, options="", sglang_flags=""):
    """Return a script's options as the launcher leaves them, and the settings of its servers."""
    args = add_launcher_arguments(argparse.ArgumentParser()).parse_args(options.split())
    args.hf_checkpoint = str(checkpoint)
    command = server_command(args)
    words = command[command.index("megatron_rollout.serve") + 1 :]
    return args, make_spec(parse(["--model-path", str(checkpoint), *words, *sglang_flags.split()]))


def drafting(spec):
    return spec.engine.speculative_algorithm, spec.engine.sampling_noise


@pytest.fixture(scope="module")
def with_head(tmp_path_factory):
    return ModelWithHead("mimo", tmp_path_factory.mktemp("mtp")).path


@pytest.mark.parametrize(
    ("family", "options", "expected"),
    [
        ("qwen3", "", NGRAM),
        ("qwen3", "--true-on-policy", NGRAM),
        ("qwen3", "--rollout-sampling-noise uniform", ("ngram", "uniform")),
        ("qwen3", "--deterministic", PLAIN),
        ("qwen3", "--no-rollout-drafts", PLAIN),
        ("qwen3", "--rollout-drafts --no-rollout-drafts", PLAIN),
        ("qwen3_moe", "", NGRAM),
        ("qwen3_moe", "--no-rollout-drafts", PLAIN),
        ("qwen3_5_text", "", NGRAM),
        ("qwen3_5_text", "--no-rollout-drafts", PLAIN),
    ],
)
def test_the_default_applies_in_silence_and_the_framework_logs_what_drafts(
    checkpoints, caplog, family, options, expected
):
    args, spec = launched(checkpoints[family], options)
    assert drafting(spec) == expected and "specul" not in caplog.text and "draft" not in caplog.text
    log_acceptance(args)
    assert vars(args).get("sglang_speculative_algorithm") == (expected[0] and OUR_DRAFTS)


@pytest.mark.parametrize(
    ("options", "flags", "expected"),
    [
        ("", "--speculative-algorithm EAGLE", ("mtp", "gumbel")),
        ("--no-rollout-drafts", "--speculative-algorithm EAGLE", ("mtp", "uniform")),
        ("", "--speculative-algorithm EAGLE --enable-deterministic-inference", ("mtp", "uniform")),
        ("", "--speculative-algorithm EAGLE3", NGRAM),
        ("", "--speculative-algorithm EAGLE --speculative-num-draft-tokens 1", PLAIN),
        ("", "--enable-deterministic-inference", PLAIN),
    ],
)
def test_sglangs_flags_keep_their_meaning(with_head, options, flags, expected):
    assert drafting(launched(with_head, options, flags)[1]) == expected


@pytest.mark.parametrize("flags", ["", "--speculative-algorithm EAGLE", "--speculative-num-steps 2"])
def test_without_the_default_a_server_is_the_standalone_one(with_head, flags):
    alone = make_spec(parse(["--model-path", str(with_head), "--rollout-kv-mode", "recompute", *flags.split()]))
    assert launched(with_head, "--no-rollout-drafts", flags)[1] == alone
    assert launched(with_head, "", flags)[1].engine.without_draft_defaults() == alone.engine


def test_a_cache_of_exactly_the_context_still_holds_a_whole_request(checkpoints):
    _, spec = launched(checkpoints["qwen3"], "", "--context-length 128 --max-total-tokens 128")
    blocks = cache_size(read_architecture(spec.hf_checkpoint), spec.engine).blocks
    assert blocks * spec.engine.block_size_tokens - spec.engine.lookahead >= 128


PROMPT, LENGTH, TOP_K, TEMPERATURE = (5, 6, 7), 4, 3, 3.0
#: The first token, a later one, the last one, and the whole answer.
PARTS = slice(0, 1), slice(1, 2), slice(LENGTH - 1, LENGTH), slice(0, LENGTH)


def _answers(rank, world, spec, count, bias=0.0):
    """Return `count` answers and the tokens per step. `bias` favors the likeliest token, but only after a draft."""
    use_layout()
    from megatron_rollout.rank.rollout_rank import RolloutRank

    engine = RolloutRank(replace(spec, engine=replace(spec.engine, speculative_adaptive=False))).engine
    sample = engine.sampler.sample

    def sample_with_bias(logits, slots, chains=None, masks=None):
        if chains is not None:
            logits = logits.scatter_add(
                1, logits.argmax(1, keepdim=True), bias * TEMPERATURE * chains.ahead[:, None].sign()
            )
        return sample(logits, slots, chains, masks)

    if bias:
        engine.sampler.sample = sample_with_bias
    for seed in range(count):
        sampling = SamplingParams(
            max_new_tokens=LENGTH, top_k=TOP_K, temperature=TEMPERATURE, ignore_eos=True, seed=seed
        )
        engine.add(GenerationRequest(str(seed), PROMPT, sampling))
    return [output.output_ids for output in drain(engine).values()], engine.counters.drafts.tokens_per_step


@torch.no_grad()
def chances_in_transformers(checkpoint):
    """Return the probability of each possible answer."""
    model, chances = load_reference(checkpoint), {(): 1.0}
    for _ in range(LENGTH):
        top = model(torch.tensor([PROMPT + answer for answer in chances])).logits[:, -1].topk(TOP_K)
        rows = zip(chances.items(), top.indices.tolist(), (top.values / TEMPERATURE).softmax(1).tolist(), strict=True)
        chances = {(*answer, t): chance * p for (answer, chance), ts, ps in rows for t, p in zip(ts, ps, strict=True)}
    return chances


def p_values(answers, chances):
    """Return those of Pearson's test for each of `PARTS`."""
    assert set(answers) <= set(chances)
    found = []
    for part in PARTS:
        seen, expected = Counter(answer[part] for answer in answers), Counter()
        for answer, chance in chances.items():
            expected[answer[part]] += chance * len(answers)
        statistic = sum((seen[value] - count) ** 2 / count for value, count in expected.items())
        found.append(torch.special.gammaincc(*torch.tensor([(len(expected) - 1) / 2, statistic / 2])).item())
    print(found)
    return found


@pytest.mark.parametrize(
    "count", [pytest.param(2000, marks=pytest.mark.e2e), pytest.param(20000, marks=pytest.mark.slow)]
)
def test_first_and_later_tokens_have_the_distribution_of_a_server_without_drafts(one_rank, checkpoints, count):
    flags, chances = "--max-running-requests 250 --context-length 32", chances_in_transformers(checkpoints["qwen3"])
    plain, default = (launched(checkpoints["qwen3"], options, flags)[1] for options in ("--no-rollout-drafts", ""))
    least = 0.01 / (2 * len(PARTS))  # Right samplers fail for one seed in a hundred.
    ((answers, tokens_per_step),) = one_rank.run(_answers, default, count)
    assert tokens_per_step > 1.3 and min(p_values(answers, chances)) > least
    ((answers, _),) = one_rank.run(_answers, plain, count)
    assert min(p_values(answers, chances)) > least
    ((answers, _),) = one_rank.run(_answers, default, 2000, 0.7)
    assert min(p_values(answers, chances)) < least
