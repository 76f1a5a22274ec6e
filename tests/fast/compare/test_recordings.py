"""`compare` reads the dumps of slime and Miles and the built-in trainer's samples, and runs no code from them."""

import collections
import enum
import json
import os
from argparse import Namespace

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from trainer_hooks.compare import inert_pickle
from trainer_hooks.compare.dumps import RunSettings
from trainer_hooks.compare.recording import read_recording
from trainer_hooks.events.stored_samples import store_samples
from trainer_hooks.trainer import spill
from trainer_hooks.trainer.data import Sample
from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint

SAMPLE = dict(group_index=0, tokens=[5, 6, 7, 8, 9, 10, 11], response_length=5, loss_mask=[1, 1, 0, 1, 0])


class Color(enum.Enum):
    RED = 1


class MakesDirectory:
    class Nested:
        pass

    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return os.mkdir, (str(self.path),)


def dump(directory, *samples):
    torch.save({"rollout_id": 0, "samples": list(samples)}, directory / "0.pt")
    return directory / "0.pt"


def test_each_run_of_the_loss_mask_is_a_turn(tmp_path):
    logprobs = [-0.5, -1.0, 0.0, -2.0, 0.0]
    cache = {"cached_tokens": 3, "total_prompt_tokens": 7}
    samples = [
        SAMPLE | {"rollout_log_probs": logprobs, "prefix_cache_info": cache},
        SAMPLE | {"group_index": 1, "loss_mask": None, "multimodal_inputs": {"images": None, "videos": []}},
        SAMPLE | {"loss_mask": [0, 0, 0, 1, 1]},  # A partial rollout has masked what an earlier one generated.
        SAMPLE | {"loss_mask": [0] * 5, "remove_sample": True},
        SAMPLE | {"response_length": 0},
        SAMPLE | {"loss_mask": [0] * 5, "rollout_log_probs": [0.0] * 5},  # It was masked for being truncated.
    ]
    recording = read_recording(dump(tmp_path, *samples))
    turns = [[episode.turns for episode in group] for group in recording.groups]
    assert turns == [[[(2, 4), (5, 6)], [(5, 7)], [(2, 7)], [(2, 7)]], [[(2, 7)]]]
    assert recording.groups[0][-1].logprobs is None, "those of a masked answer may be placeholders"
    first = recording.episodes[0]
    assert first.tokens.tolist() == SAMPLE["tokens"]
    np.testing.assert_equal(first.logprobs, [np.nan, np.nan, -0.5, -1.0, np.nan, -2.0, np.nan])
    assert (recording.cached_tokens, recording.prompt_tokens) == (3, 7)


def traced(*spans):
    """Return a sample with slime's trace of these (name, start, end)."""
    events = [dict(type="span_start", name=name, ts=1e9 + start) for name, start, _ in spans]
    events += [dict(type="span_end", name=name, ts=1e9 + end) for name, _, end in spans]
    return SAMPLE | {"loss_mask": None, "trace": {"events": sorted(events, key=lambda event: event["ts"])}}


GROUP, REQUEST = "generate_and_rm_group", "sglang_generate"


@pytest.mark.parametrize(
    ("samples", "saved", "expected"),
    [
        ([traced((GROUP, 0, 50), (REQUEST, 1, 4), (REQUEST, 30, 34), ("reward_model", 34, 50))], {}, (51, 7, 7)),
        ([traced((REQUEST, 0, 3), (REQUEST, 9, 12)), traced((REQUEST, 1, 5), (REQUEST, 20, 21))], {}, (51, 6, 9)),
        ([traced((GROUP, 0, 9), (REQUEST, 0, 5)), traced((GROUP, 0, 9), (REQUEST, 5, 9))], None, (9, 9, 9)),
        ([traced((GROUP, 0, 9), (REQUEST, 0, 9), (GROUP, 100, 103), (REQUEST, 100, 103))], None, (3, 3, 3)),
        ([traced((REQUEST, 0, 5)), traced((REQUEST, 20, 24))], {"dropped_groups": 1}, (51, 9, 24)),
        ([traced((GROUP, 2, 9))], None, (7, 0, 7)),
        ([traced((REQUEST, 0, 5)) | {"loss_mask": SAMPLE["loss_mask"]}], {}, (51, 0, 51)),
        ([SAMPLE | {"non_generation_time": 20.0}, SAMPLE], {}, (51, 0, 51)),
        ([SAMPLE], {"may_wait": False}, (51, 51, 51)),
        ([SAMPLE], None, None),
    ],
    ids=[
        "tools and rewards",
        "conversations that take turns",
        "a queue",
        "a partial rollout",
        "a filter",
        "no traced request",
        "a turn without a trace",
        "an agent of Miles",
        "Miles without waits",
        "nothing",
    ],
)
def test_the_time_of_generation_lies_within_what_the_dump_shows(tmp_path, samples, saved, expected):
    settings = (
        None
        if saved is None
        else RunSettings(**dict(options={}, backend="sglang", seconds=51, dropped_groups=0) | saved)
    )
    time = read_recording(dump(tmp_path, *samples), settings=settings).time
    assert (time and (time.whole_s, time.least_s, time.most_s)) == expected


def test_objects_that_the_replay_does_not_need_are_never_created(tmp_path):
    metadata = {
        "code": [MakesDirectory(tmp_path / "made"), MakesDirectory.Nested()],
        "others": [Color.RED, collections.OrderedDict(a=1), collections.deque([1]), {1}, b"\xff", Namespace(a=1)],
    }
    arrays = {"rollout_routed_experts": np.ones((9000, 2), np.int32), "rollout_top_p_token_ids": torch.ones(3)}
    path = dump(tmp_path, SAMPLE | arrays | {"metadata": metadata})
    recording = read_recording(path)
    assert recording.has_nuclei and recording.episodes[0].generated == 3
    assert not (tmp_path / "made").exists()
    read_recording(path, trusted=True)
    assert (tmp_path / "made").exists()


def test_tokens_in_a_tensor_need_trust(tmp_path):
    path = dump(tmp_path, SAMPLE | {"tokens": torch.tensor(SAMPLE["tokens"])})
    with pytest.raises(ValueError, match="sample 0: .*would run torch._utils._rebuild_tensor_v2.*--trust-dump"):
        read_recording(path)
    assert read_recording(path, trusted=True).episodes[0].tokens.tolist() == SAMPLE["tokens"]


@settings(max_examples=25)
@given(st.lists(st.sampled_from([1, 63, 64, 1000, 1001, 2050, 30_000]), max_size=4), st.integers(0, 2**32))
def test_the_numbers_are_those_that_torch_loads(tmp_path_factory, lengths, seed):
    rng = np.random.default_rng(seed)
    ints = [rng.integers(-rng.choice([0, 9]), rng.choice([2, 300, 2**17, 2**40]), n).tolist() for n in lengths]
    floats = [rng.normal(size=n).astype(np.float32).tolist() for n in lengths]
    path = tmp_path_factory.mktemp("dump") / "0.pt"
    torch.save([*ints, "é" * 50_000, *floats, *ints, (1, 2.5, "K")], path, pickle_protocol=2 + 2 * (seed % 2))
    *lists, last = inert_pickle.load(path)
    assert lists.pop(len(ints)) == "é" * (inert_pickle.LONGEST_TEXT // 2) and last == (1, 2.5, "K")
    assert [np.hstack(one).tolist() for one in lists] == [*ints, *floats, *ints]


@pytest.mark.parametrize(
    ("samples", "message"),
    [
        ([], "it has no samples"),
        ([SAMPLE | {"response_length": 0}], "none of its 1 samples has generated tokens"),
        ([SAMPLE, SAMPLE | {"multimodal_inputs": {"images": [Color.RED]}}], "sample 1: it has images"),
        ([SAMPLE | {"multimodal_train_inputs": {"pixel_values": torch.ones(2)}}], "it has images"),
        ([SAMPLE | {"loss_mask": [1]}], "1 entries for 5 response tokens"),
        ([SAMPLE | {"tokens": [1, 2]}], "its 2 `tokens` are not the ids"),
        ([SAMPLE | {"tokens": ["a"] * 7}], "sample 0"),
        ([7], "no list of `samples`"),
    ],
)
def test_a_dump_that_cannot_be_replayed_is_named_with_the_reason(tmp_path, samples, message):
    with pytest.raises(ValueError, match=rf"0\.pt: .*{message}"):
        read_recording(dump(tmp_path, *samples))


def test_a_damaged_or_missing_file_is_named(tmp_path):
    path = dump(tmp_path, SAMPLE)
    whole = path.read_bytes()
    for content, message in ((b"", "no samples"), (whole[:300], "not a complete"), (b"text", "not a complete")):
        path.write_bytes(content)
        with pytest.raises(ValueError, match=rf"0\.pt: .*{message}"):
            read_recording(path)
    with pytest.raises(ValueError, match=r"1\.pt: No such file"):
        read_recording(tmp_path / "1.pt")


def test_the_built_in_trainers_spill_is_read(tmp_path):
    samples = [
        Sample(group_index=i // 2, tokens=[4, 5, 6 + i], response_length=1, rollout_log_probs=[-1.0]) for i in range(4)
    ]
    spill.Spill(tmp_path, Namespace(**dict.fromkeys(spill._OPTIONS))).write(3, samples)
    recording = read_recording(tmp_path / "rollout-0000003.jsonl")
    assert [[episode.tokens[-1] for episode in group] for group in recording.groups] == [[6, 7], [8, 9]]


@pytest.mark.e2e
def test_the_built_in_trainers_samples_are_tokenized_and_grouped_by_prompt(tmp_path):
    model = make_checkpoint(tmp_path / "model", characters="abc")
    texts = [("ab", "c", 2), ("ab", "cca", 3), ("b", "a", 1)]
    store_samples(tmp_path, 0, [dict(prompt=prompt, response=text, length=length) for prompt, text, length in texts])
    with pytest.raises(ValueError, match="give --hf-checkpoint"):
        read_recording(tmp_path / "0.jsonl")
    recording = read_recording(tmp_path / "0.jsonl", checkpoint=str(model))
    assert [[episode.turns for episode in group] for group in recording.groups] == [[[(2, 4)], [(2, 5)]], [[(1, 2)]]]
    assert recording.episodes[0].tokens[-1] == json.loads((model / "config.json").read_text())["eos_token_id"]
