"""Prompts come from folders and globs, and their keys may be nested."""

import csv
import gzip
import json
from pathlib import Path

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


def test_an_empty_table_adds_no_prompts(shards):
    (shards / "b.csv").write_text("\n")
    assert prompts(shards) == ["a1", "a2", "c1"]


def test_a_file_whose_name_looks_like_a_glob_is_that_file(shards):
    (shards / "[a].jsonl").write_text('{"input": "own"}')
    assert prompts(shards / "[a].jsonl") == ["own"]


def test_an_error_names_the_file_and_its_line(shards):
    (shards / "a.jsonl").write_text('{"input": "a1"}\n{"input": ""}\n')
    with pytest.raises(ValueError, match="a.jsonl, line 2"):
        prompts(shards)


def test_the_prompts_of_each_file_are_counted_after_the_slice(shards):
    counts = PromptData(f"{shards}@[1:4]", input_key="input").counts
    assert [(Path(file).name, count) for file, count in counts.items()] == [
        ("a.jsonl", 1),
        ("b.csv", 2),
        ("c.jsonl.gz", 0),
    ]


@pytest.mark.parametrize(
    ("key", "label"), [("A.b.TEXT", "x"), ("a.list.1.text", "z"), ("a.Twice", 2), ("a.TWICE", None), ("a.list.2", None)]
)
def test_nested_keys_match_in_any_case_and_index_lists(tmp_path, key, label):
    nested = {"b": {"Text": "x"}, "list": [{"text": "y"}, {"text": "z"}], "twice": 1, "Twice": 2}
    (path := tmp_path / "rows.jsonl").write_text(json.dumps({"input": "q", "a": nested}))
    if label is None:
        with pytest.raises(ValueError, match="no key .* it has a.Twice, a.b, a.list, a.twice"):
            PromptData(path, input_key="input", label_key=key)
    else:
        assert PromptData(path, input_key="input", label_key=key).prompts[0].label == label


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
