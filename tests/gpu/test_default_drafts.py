"""An engine keeps drafts that nobody has asked for only if their kernels equal torch and there is memory for them."""

import importlib.util
import sys
from pathlib import Path

import pytest
import torch
from engine_support import add_all, finish, prompts

from megatron_rollout.engine.speculation.start_check import DROPPED
from megatron_rollout.types import SamplingParams

SMALL = dict(max_requests=8, num_cuda_graphs=1, buffer_size_gb=0.1)
DRAFTS = dict(speculative_algorithm="ngram", sampling_noise="gumbel")
DEFAULT = dict(**DRAFTS, draft_defaults=tuple(DRAFTS), speculative_adaptive=False)
#: By kernel: its module, a piece of it and the replacement, and the part that the warning names.
FAULTS = {
    "bound": ("sampling", "return (158 * 0.693147181 + 0.001)", "return (150 * 0.693147181)", "sampling"),
    "reduce": ("sampling", "(AHEAD + row)\n    if NOISY", "(AHEAD + row) * 0\n    if NOISY", "sampling"),
    "draw": ("sampling", "x += tl.where(greedy,", "x += 0.9 * tl.where(greedy,", "sampling"),
    "counter": ("sampling", "tl.store(DRAW + slot, drawn + 1)", "tl.store(DRAW + slot, drawn)", "sampling"),
    "locate": ("verification", "(tl.load(COUNTS + slot) - 1) *", "(tl.load(COUNTS + request) - 1) *", "verification"),
    "accept": ("verification", "tl.min(tl.where(right, DRAFTS, draft), 0)", "tl.sum(right.to(tl.int32), 0)", "verification"),
    "accept-counter": ("verification", "drawn + accepted + 1)", "drawn + 1)", "verification"),
}  # fmt: skip


def samples(engine):
    add_all(
        engine, prompts(3, 8000), lambda i: SamplingParams(max_new_tokens=12, ignore_eos=True, temperature=i, seed=i)
    )
    return {name: (output.output_ids, output.logprobs) for name, output in finish(engine).items()}


def plant(monkeypatch, directory, module, old, new):
    name = f"megatron_rollout.kernels.{module}"
    source = Path(importlib.import_module(name).__file__).read_text()
    assert source.count(old) == 1
    (path := directory / f"{module}.py").write_text(source.replace(old, new))
    spec = importlib.util.spec_from_file_location(name, path)
    monkeypatch.setitem(sys.modules, name, importlib.util.module_from_spec(spec))
    spec.loader.exec_module(sys.modules[name])


@pytest.mark.parametrize(
    "settings",
    [{}, dict(max_requests=1, speculative_num_steps=1), dict(max_sequence_length=60, speculative_num_steps=8)],
    ids=["usual", "one-request", "one-block"],
)
def test_sound_kernels_keep_the_drafts_and_the_check_changes_no_sample(make_rank, caplog, settings):
    engine = make_rank("small-cpu", **SMALL | DEFAULT | settings).engine
    unchecked = make_rank("small-cpu", **SMALL | DEFAULT | settings | dict(draft_defaults=())).engine
    assert engine.config.draft_tokens and DROPPED not in caplog.text
    if "max_sequence_length" not in settings:
        assert samples(engine) == samples(unchecked) and engine.draft_counts.proposed


@pytest.mark.parametrize("kernel", FAULTS)
def test_a_fault_in_each_kernel_is_noticed(make_rank, monkeypatch, tmp_path, caplog, kernel):
    *change, part = FAULTS[kernel]
    plant(monkeypatch, tmp_path, *change)
    engine = make_rank("small-cpu", **SMALL | DEFAULT).engine
    assert (engine.config.draft_tokens, engine.sampler.gumbel) == (0, False)
    assert caplog.text.count(DROPPED) == 1 and f"its {part} kernels differ" in caplog.text


def test_with_too_little_memory_the_samples_are_those_of_a_plain_engine(make_rank, monkeypatch, caplog):
    expected = samples(make_rank("small-cpu", **SMALL).engine)
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda *_: (2**20, 2**37))
    engine = make_rank("small-cpu", **SMALL | DEFAULT).engine
    assert caplog.text.count(DROPPED) == 1 and "too little memory left for drafts" in caplog.text
    assert samples(engine) == expected and not engine.draft_counts.steps
    asked_for = make_rank("small-cpu", **SMALL | DEFAULT | dict(draft_defaults=("sampling_noise",))).engine
    assert asked_for.config.draft_tokens and asked_for.sampler.gumbel
