"""Prompts come from folders and globs, and their keys may be nested."""

import csv
import gzip
import json

import pyarrow.parquet
import pytest

from trainer_hooks.trainer.data import PromptData


def prompts(path):
    return [one.prompt for one in PromptData(path, input_key="input").prompts]


@pytest.fixture
def shards(tmp_path):
    (tmp_path / "b.csv").write_text("input\nb1\nb2\n")
    (tmp_path / "a.jsonl").write_text('{"input": "a1"}\n{"input": "a2"}\n')
    (tmp_path / "c.jsonl.gz").write_bytes(gzip.compress(b'{"input": "c1"}'))
    (tmp_path / "sub").mkdir()
    for other in ("README.md", ".hidden.json", "_meta.json", "sub/d.jsonl"):
        (tmp_path / other).write_text('{"input": "other"}')
    return tmp_path


@pytest.mark.parametrize(
    ("suffix", "expected"),
    [("", "a1 a2 b1 b2 c1"), ("@[1:3]", "a2 b1"), ("@[-2:]", "b2 c1"), ("/*.jsonl*", "a1 a2 c1"), ("/**/d*", "other")],
)
def test_files_are_joined_in_the_order_of_their_names(shards, caplog, suffix, expected):
    assert prompts(f"{shards}{suffix}") == expected.split() and not caplog.messages


def test_a_file_whose_name_looks_like_a_glob_is_that_file(shards):
    (shards / "[a].jsonl").write_text('{"input": "own"}')
    assert prompts(shards / "[a].jsonl") == ["own"]


def test_an_error_names_the_file_and_its_line(shards):
    (shards / "a.jsonl").write_text('{"input": "a1"}\n{"input": ""}\n')
    with pytest.raises(ValueError, match="a.jsonl, line 2"):
        prompts(shards)


def test_a_held_out_split_among_the_files_gets_a_warning(shards, caplog):
    (shards / "test-00000.jsonl").write_text('{"input": "t"}')
    assert prompts(shards)[-1] == "t" and "mixes held-out files" in caplog.text


@pytest.mark.parametrize("name", ["rows.jsonl", "rows.parquet", "rows.csv"])
@pytest.mark.parametrize("flat", [False, True])
def test_dotted_keys(tmp_path, name, flat):
    row = {"task": {"text": {"en": "1+1="}}, "reward_model": {"ground_truth": "007"}, "extra": {"info": {"a": 1}}}
    if flat:  # A column that has the whole name wins.
        row |= {"reward_model.ground_truth": "flat"}
    path = tmp_path / name
    if path.suffix == ".parquet":
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist([row] * 2), path)
    elif path.suffix == ".csv":
        with open(path, "w", newline="") as file:
            csv.writer(file).writerows([row, row.values(), row.values()])
    else:
        path.write_text(f"{json.dumps(row)}\n" * 2)
    keys = dict(input_key="task.text.en", label_key="reward_model.ground_truth", metadata_key="extra.info")
    first, _ = PromptData(path, **keys, metadata_columns=()).prompts
    assert (first.prompt, first.label, first.metadata) == ("1+1=", "flat" if flat else "007", {"a": 1})
