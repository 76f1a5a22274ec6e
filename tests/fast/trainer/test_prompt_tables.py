"""CSV and TSV prompts give the same records however a spreadsheet saved them, and ambiguous ones are rejected."""

import csv
import io
import json
import random

import pytest

from trainer_hooks.trainer.data import PromptData
from trainer_hooks.trainer.prompt_files import read_records
from trainer_hooks.trainer.prompt_values import Columns

KEYS = ["prompt", "answer"]
PIECES = ["What is", "1,5", "a; b", '"quoted"', "x\ty", "two\nlines", "007", "größe", "€", "a|b", "#"]


def read(tmp_path, data, keys=KEYS, name="prompts.csv"):
    (path := tmp_path / name).write_bytes(data if isinstance(data, bytes) else data.encode())
    return [[record[key] for key in keys] for *_, record in read_records(path, "--prompt-data", Columns(keys))]


@pytest.mark.parametrize("seed", range(100))
def test_the_records_do_not_depend_on_how_the_table_was_saved(tmp_path, seed):
    rng = random.Random(seed)
    keys = KEYS[: rng.choice([1, 2, 2, 2])]
    rows = [[" ".join(rng.sample(PIECES, rng.randint(1, 3))) for _ in keys] for _ in range(5)]
    delimiter = rng.choice(",;\t")
    table = [[rng.choice([str, str.upper, " {} ".format])(key) for key in keys], *rows]
    if len(keys) > 1:
        before, after = ([""] * rng.randrange(2) for _ in range(2))
        table = [[*before, *row, *after] for row in table]
    table.insert(rng.randint(1, len(table)), [""] * len(table[0]))
    titles = [["Prompts, March"], []] * rng.randrange(2)
    text = io.StringIO()
    text.write(f"sep={delimiter}\n" * rng.randrange(2))
    quoting = rng.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
    csv.writer(text, delimiter=delimiter, quoting=quoting, lineterminator="\n").writerows(titles + table)
    saved = text.getvalue().replace("\n", rng.choice(["\n", "\r\n", "\r"]))
    encoding = rng.choice(["utf-8", "utf-8-sig", "utf-16", "utf-32"])
    assert read(tmp_path, saved.encode(encoding), keys, rng.choice(["a.csv", "a.TSV", "a.txt"])) == rows


def test_unquoted_tsv_typed_spaces_and_json_under_another_name(tmp_path):
    assert read(tmp_path, 'prompt\tanswer\n"Hi" means?\t5" nail\n') == [['"Hi" means?', '5" nail']]
    assert read(tmp_path, 'prompt, answer\n"a, b", 2\n') == [["a, b", "2"]]
    assert read(tmp_path, '{"prompt": "a", "answer": 2}\n') == [["a", 2]]


@pytest.mark.parametrize("write", [json.dumps, repr])
def test_a_cell_may_hold_a_conversation(tmp_path, write):
    messages = [{"role": "user", "content": "it's 1 + 1"}]
    text = io.StringIO()
    csv.writer(text).writerows([KEYS, [write(messages), "[{}]"], ["[{1}] is a list", "2"]])
    assert read(tmp_path, text.getvalue()) == [[messages, "[{}]"], ["[{1}] is a list", "2"]]


def test_the_trainer_gets_labels_and_metadata(tmp_path):
    (path := tmp_path / "a.csv").write_text('Prompt;Answer;metadata\na;007;"{""level"": 2}"\nb;1;\n')
    prompts = PromptData(f"{path}@[0:2]", input_key="prompt", label_key="answer").prompts
    assert [(one.prompt, one.label, one.metadata) for one in prompts] == [("a", "007", {"level": 2}), ("b", "1", {})]


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ("question,solution\na,1\n", r"no header row names the columns \['prompt', 'answer'\] .*question,solution"),
        ("prompt,answer\na,1\nb, c,2\n", "line 3: more cells than the 2 columns"),
        ("prompt,answer\na,1\n2 rows\n", "line 3: the column 'answer' is empty"),
        ('prompt,answer\n"a,1\nb,2\n', "line 2: a quoted value does not end"),
        ("prompt,answer,answer\na,1,2\n", "line 1: two columns are called 'answer'"),
    ],
)
def test_an_ambiguous_table_is_rejected_with_the_cause(tmp_path, data, message):
    with pytest.raises(ValueError, match=message):
        read(tmp_path, data)


@pytest.mark.parametrize(("label", "encoding"), [("pięć", "cp1250"), ("fünf", "cp1252"), ("пять", "cp1251")])
def test_another_encoding_is_not_guessed(tmp_path, label, encoding):
    """Read as Windows-1252, the Polish label would be "piêæ"."""
    table = f"prompt;answer\nIle to dwa plus trzy?;{label}\n"
    with pytest.raises(ValueError, match='not UTF-8 text at .* save it as UTF-8 \\("CSV UTF-8" in a spreadsheet'):
        read(tmp_path, table.encode(encoding))
    assert read(tmp_path, table.encode("utf-8-sig")) == [["Ile to dwa plus trzy?", label]]
