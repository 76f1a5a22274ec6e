"""An engine starts only with sampling kernels that agree with torch, and keeps default drafts only if they fit."""

import pytest
import torch
from engine_support import add_all, finish, prompts
from mutated_kernels import plant_in_source

from megatron_rollout.engine import start_check
from megatron_rollout.engine.start_check import DROPPED, LACKS_MEMORY, samples_like_torch
from megatron_rollout.types import SamplingParams

SMALL = dict(max_requests=8, num_cuda_graphs=1, buffer_size_gb=0.1)
DRAFTS = dict(speculative_algorithm="ngram", sampling_noise="gumbel")
DEFAULT = dict(**DRAFTS, draft_defaults=tuple(DRAFTS), speculative_adaptive=False)
#: The settings of engines, by who has asked for their drafts.
ENGINES = {
    "default": DEFAULT,
    "asked": DEFAULT | dict(draft_defaults=()),
    "uniform": dict(speculative_algorithm="ngram", speculative_adaptive=False),
    "plain": {},
}
#: By kernel: its module, a piece of it and the replacement.
FAULTS = {
    "bound": ("sampling", "return (158 * 0.693147181 + 0.001)", "return (150 * 0.693147181)"),
    "reduce": ("sampling", "(AHEAD + row)\n    if NOISY", "(AHEAD + row) * 0\n    if NOISY"),
    "draw": ("sampling", "x += tl.where(greedy,", "x += 0.9 * tl.where(greedy,"),
    "counter": ("sampling", "tl.store(DRAW + slot, drawn + 1)", "tl.store(DRAW + slot, drawn)"),
    "chunk": ("sampling", "tl.where(chunks < chosen, weight, 0.0)", "tl.where(chunks <= chosen, weight, 0.0)"),
    "top-k": ("top_k_top_p", "tl.load(TOP_K + slot)", "(tl.load(TOP_K + slot) * 2)"),
    "top-p": ("top_k_top_p", "needed = tl.ceil(", "needed = tl.floor("),
    "locate": ("verification", "(tl.load(COUNTS + slot) - 1) *", "(tl.load(COUNTS + request) - 1) *"),
    "accept": ("verification", "tl.min(tl.where(right, DRAFTS, draft), 0)", "tl.sum(right.to(tl.int32), 0)"),
    "accept-counter": ("verification", "drawn + accepted + 1)", "drawn + 1)"),
}
#: The vocabulary sizes of the supported families' published checkpoints.
VOCABULARIES = [
    32000, 32768, 49152, 100278, 102400, 128256, 129280, 131072, 151552, 151680, 151936, 152064, 154880, 163840, 200064,
    201088, 248320, 262144,
]  # fmt: skip


def samples(engine):
    add_all(
        engine, prompts(3, 8000), lambda i: SamplingParams(max_new_tokens=12, ignore_eos=True, temperature=i, seed=i)
    )
    return {name: (output.output_ids, output.logprobs) for name, output in finish(engine).items()}


@pytest.mark.parametrize(
    "settings",
    [{}, dict(max_requests=1, speculative_num_steps=1), dict(max_sequence_length=60, speculative_num_steps=8)],
    ids=["usual", "one-request", "one-block"],
)
def test_sound_kernels_keep_the_drafts_and_the_check_changes_no_sample(make_rank, monkeypatch, caplog, settings):
    engine = make_rank("small-cpu", **SMALL | DEFAULT | settings).engine
    monkeypatch.setattr("megatron_rollout.engine.engine.require_sound_kernels", lambda runner: None)
    unchecked = make_rank("small-cpu", **SMALL | DEFAULT | settings).engine
    assert engine.config.draft_tokens and DROPPED not in caplog.text
    if "max_sequence_length" not in settings:
        assert samples(engine) == samples(unchecked) and engine.counters.drafts.proposed


@pytest.mark.parametrize("gumbel", [False, True], ids=["uniform", "gumbel"])
@pytest.mark.parametrize("vocab_size", VOCABULARIES)
def test_sound_kernels_pass_at_real_vocabulary_sizes(world, vocab_size, gumbel):
    assert samples_like_torch(vocab_size, torch.bfloat16, gumbel, bound_noise=True, drafts=True)
    assert not gumbel or samples_like_torch(vocab_size, torch.bfloat16, gumbel, bound_noise=False, drafts=False)


@pytest.mark.parametrize(
    ("kernel", "engine", "remedy"),
    [
        *((kernel, "default", "DRAFT") for kernel in ("bound", "draw", "locate", "accept", "accept-counter")),
        *((kernel, "default", "SAMPLING") for kernel in ("reduce", "counter")),
        ("accept-counter", "asked", "DRAFT"),
        ("chunk", "uniform", "SAMPLING"),
        ("counter", "plain", "SAMPLING"),
        ("chunk", "plain", "SAMPLING"),
        ("top-k", "default", "SAMPLING"),
        ("top-p", "plain", "SAMPLING"),
    ],
)
def test_a_kernel_fault_ends_the_start_and_its_remedy_gives_sound_tokens(
    make_rank, monkeypatch, tmp_path, kernel, engine, remedy
):
    settings, variable = SMALL | ENGINES[engine], f"MEGATRON_ROLLOUT_{remedy}_KERNELS"
    with monkeypatch.context() as environment:  # With uniform noise, torch's rounding can select other tokens.
        environment.setenv(variable, "0")
        expected = samples(make_rank("small-cpu", **settings).engine)
    plant_in_source(monkeypatch, tmp_path, *FAULTS[kernel])
    with pytest.raises(RuntimeError, match=f"kernels differ from torch on this GPU.*set {variable}=0"):
        make_rank("small-cpu", **settings)
    monkeypatch.setenv(variable, "0")
    assert samples(make_rank("small-cpu", **settings).engine) == expected


def test_the_engine_that_replaces_default_drafts_is_checked(make_rank, monkeypatch, tmp_path):
    plant_in_source(monkeypatch, tmp_path, *FAULTS["chunk"])  # Only the plain engine inverts the CDF.
    monkeypatch.setattr(start_check, "sampling_bytes", lambda *_: 2**60)
    with pytest.raises(RuntimeError, match="MEGATRON_ROLLOUT_SAMPLING_KERNELS=0"):
        make_rank("small-cpu", **SMALL | DEFAULT)


def test_with_too_little_memory_the_samples_are_those_of_a_plain_engine(make_rank, monkeypatch, caplog):
    expected = samples(make_rank("small-cpu", **SMALL).engine)
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda *_: (2**20, 2**37))
    engine = make_rank("small-cpu", **SMALL | DEFAULT).engine
    assert caplog.text.count(DROPPED) == 1 and "too little memory left for speculative decoding" in caplog.text
    assert samples(engine) == expected and not engine.counters.drafts.steps and engine.drafts_off_reason == LACKS_MEMORY
    asked_for = make_rank("small-cpu", **SMALL | DEFAULT | dict(draft_defaults=("sampling_noise",))).engine
    assert asked_for.config.draft_tokens and asked_for.sampler.gumbel
