"""Prompt files as pandas, pyarrow, `csv` and people write them load as the same samples, or are refused with the cause."""

import csv
import gzip
import json
import lzma
import random
import subprocess
import sys

import numpy as np
import pandas
import pyarrow
import pyarrow.parquet
import pytest

from trainer_hooks.trainer.data import PromptData

ROW = '{"prompt": "What is 3 + 4?", "answer": "7"}\n'
SEVEN = ("What is 3 + 4?", "7", {})
NUMPY_CHAT = (
    "prompt,answer\n\"[{'content': 'Be brief.', 'role': 'system'}\n {'content': '3 + 4?', 'role': 'user'}]\",7\n"
)
INCH_MARKS = 'prompt\tanswer\n"Call me Ishmael is from?\tMoby Dick\n2 + 2?\t4\nHow many cm are 12"\t30\n3 + 3?\t6\n'
PIECES = ["What is", "1,5", "a; b", '"quoted"', '"', "it's", "x\ty", "two\nlines", "007", "größe", "猫", "a|b", "\\n"]
PIECES += ["} {", "array([1], dtype=object)", "nan", "None", "[{1}]", "one\r\ntwo\nthree", " ", "\u2028"]


class Spelling:
    """A tokenizer whose chat template spells out all that it gets."""

    chat_template = "tools"

    def apply_chat_template(self, messages, *, tools=None, **_):
        return json.dumps([messages, tools], sort_keys=True)


def load(path, **options):
    data = PromptData(path, input_key="prompt", label_key="answer", **options)
    return [(one.prompt, one.label, one.metadata) for one in data.prompts]


def saved(tmp_path, name, data):
    (path := tmp_path / name).write_bytes(data if isinstance(data, bytes) else data.encode())
    return path


def random_table(rng):
    def text():
        return "".join(rng.sample(PIECES, rng.randint(0, 3))) + rng.choice(["?", '"', "7,"])

    def chat():
        roles = rng.choice([["user"], ["system", "user"], ["user", "assistant", "user"]])
        return [{"role": role, "content": text()} for role in roles]

    columns = {"prompt": rng.choice([text, chat]), "answer": text}
    more = {
        "metadata": lambda: {
            "level": rng.randrange(9),
            "tags": [text() for _ in range(rng.randrange(9))],
            "hard": True,
        },
        "tools": lambda: [{"name": text(), "sizes": [1, 2], "arguments": [{"name": text()}] * 2}] * rng.randint(1, 3),
        "tests": text,
    }
    columns |= {name: make for name, make in more.items() if rng.random() < 0.5}
    return [{name: make() for name, make in columns.items()} for _ in range(rng.randint(1, 6))]


def write_table(rng, rows, stem):
    """Save `rows` with a random writer, format, encoding and compression, and return the path."""
    spell = rng.choice([str, str.capitalize])
    rows = [{name if name == "tests" else spell(name): value for name, value in row.items()} for row in rows]
    # A frame that came from Parquet or from `datasets` holds NumPy arrays instead of lists.
    frame = rng.choice([pandas.DataFrame(rows), pyarrow.Table.from_pylist(rows).to_pandas()])
    frame.index = rng.sample(range(100), len(frame))
    suffix = rng.choice(["csv", "csv", "tsv", "tsv", "jsonl", "json", "parquet"])
    path = stem.with_suffix(f".{suffix}")
    delimiter = "\t" if suffix == "tsv" else rng.choice(",;")
    encoding = rng.choice(["utf-8", "utf-8", "utf-8-sig", "utf-16"])
    quoting = rng.choice([csv.QUOTE_MINIMAL, csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
    with_pandas = rng.random() < 0.6
    if suffix == "parquet" and with_pandas:
        frame.to_parquet(path)
    elif suffix == "parquet":
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), path, row_group_size=2)
    elif suffix.startswith("json"):
        layout = dict(lines=True) if suffix == "jsonl" else dict(indent=rng.choice([0, 2]))
        path.write_bytes(frame.to_json(orient="records", force_ascii=with_pandas, **layout).encode(encoding))
    elif with_pandas:
        frame.to_csv(path, sep=delimiter, index=rng.random() < 0.5, encoding=encoding, quoting=quoting)
    else:
        cell = rng.choice([json.dumps, repr])
        with open(path, "w", newline="", encoding=encoding) as file:
            cells = [[value if isinstance(value, str) else cell(value) for value in row.values()] for row in rows]
            csv.writer(file, delimiter=delimiter, quoting=quoting).writerows([list(rows[0]), *cells])
    if rng.random() < 0.25:
        return saved(path.parent, f"{path.name}.gz", gzip.compress(path.read_bytes()))
    return path


@pytest.mark.e2e
def test_a_table_loads_as_the_same_samples_in_every_format(tmp_path):
    refused = 0
    for seed in range(400):
        rng = random.Random(seed)
        rows = random_table(rng)
        path = write_table(rng, rows, tmp_path / str(seed))
        expected = []
        for row in rows:
            chat = row["prompt"] if isinstance(row["prompt"], list) else [{"role": "user", "content": row["prompt"]}]
            metadata = row.get("metadata", {}) | {name: row[name] for name in ("tools", "tests") if name in row}
            expected.append((json.dumps([chat, row.get("tools")], sort_keys=True), row["answer"], metadata))
        start = rng.randrange(-len(rows), len(rows))
        stop = rng.choice([None, start % len(rows) + 1])
        try:
            assert load(path, tokenizer=Spelling()) == expected, path.name
            assert load(f"{path}@[{start}:{stop or ''}]", tokenizer=Spelling()) == expected[start:stop], path.name
        except ValueError as error:
            assert ".tsv" in path.name and "either a value with tabs, or plain text" in str(error)
            refused += 1
    print(f"{refused} of 400 files were refused as ambiguous")
    assert refused <= 4


READ = {
    "powershell.jsonl": (ROW.encode("utf-16"), [SEVEN]),
    "download.jsonl.gz": (gzip.compress(ROW.encode()), [SEVEN]),
    "joined.jsonl": (ROW.encode("utf-8-sig") * 2, [SEVEN] * 2),
    "indented.jsonl": (json.dumps(json.loads(ROW), indent=2) * 2, [SEVEN] * 2),
    "falsy_labels.jsonl": (
        '{"prompt": "a", "answer": 0}\n{"prompt": "b", "answer": []}',
        [("a", 0, {}), ("b", [], {})],
    ),
    "pandas_metadata.csv": (
        "prompt,answer,metadata\na,1,\"{'level': np.int64(3), 'x': nan}\"\n",
        [("a", "1", {"level": 3, "x": None})],
    ),
    "capitals.csv": (
        'Prompt,Answer,Metadata,Tools\na,1,"{""level"": 3}","[{""type"": ""function""}]"\n',
        [("a", "1", {"level": 3, "tools": [{"type": "function"}]})],
    ),
    "further.csv": ("prompt,answer,tests\na,1,assert f(1)\n", [("a", "1", {"tests": "assert f(1)"})]),
    "metadata_wins.jsonl": ('{"prompt": "a", "answer": 1, "id": 1, "metadata": {"id": 2}}', [("a", 1, {"id": 2})]),
    "named_tool.csv": ("prompt,answer,tools\na,1,calculator\n", [("a", "1", {"tools": "calculator"})]),
    "unquoted.tsv": ('prompt\tanswer\n"To be"\ta\nSay "hi"\tb\n', [('"To be"', "a", {}), ('Say "hi"', "b", {})]),
    "about_a_chat.csv": (
        "prompt,answer\n[{'role': 'user'}] means what?,1\n",
        [("[{'role': 'user'}] means what?", "1", {})],
    ),
}


@pytest.mark.parametrize("name", READ)
def test_ordinary_files_are_read(tmp_path, name):
    data, expected = READ[name]
    assert load(saved(tmp_path, name, data)) == expected


REFUSED = {
    "null.jsonl": (ROW + '{"prompt": "b", "answer": null}', "line 2: the column 'answer' is empty"),
    "nan.jsonl": (ROW + '{"prompt": "b", "answer": NaN}', "line 2: the column 'answer' is empty"),
    "blank.json": ('[{"prompt": "b", "answer": ""}]', "item 1: the column 'answer' is empty"),
    "twice.jsonl": ('{"prompt": "b", "Answer": 1, "ANSWER": 2}', "line 1: two columns are called 'answer'"),
    "inch_marks.tsv": (INCH_MARKS, 'the " before .Call me.* begins either a value with tabs, or plain text'),
    "ragged.tsv": (INCH_MARKS.replace("\t6", "\t6\t"), "either a value with tabs, or plain text"),
    "workbook.csv": (b"PK\x03\x04\x14\x00\x06\x00\x08\x00\xa4", "Workbooks, .* cannot be read"),
    "no_template.csv": (NUMPY_CHAT, "line 2: .* a conversation needs --apply-chat-template"),
    "cut_chat.csv": (
        "prompt,answer\n\"[{'role': 'user', 'content': 'What i...\",7\n",
        "line 2: .* messages, but is cut off",
    ),
    "sharegpt.csv": ("prompt,answer\n\"[{'from': 'human', 'value': 'Hi'}]\",7\n", "line 2: 'prompt' must be a string"),
    "elided.csv": (f'prompt,answer,metadata\na,7,"{dict(a=np.arange(2000))}"\n', r"line 2: 'metadata' .* \.\.\."),
    "wrapped.json": (
        json.dumps({"data": [json.loads(ROW)]}, indent=1),
        "only object, which has data; .* one object per row",
    ),
    "by_column.json": (pandas.DataFrame([json.loads(ROW)] * 2).to_json(), "only object, .* one object per row"),
    "pointer.parquet": ("version https://git-lfs.github.com/spec/v1\noid sha256:abc\nsize 12\n", "git-lfs"),
    "cut.jsonl.gz": (gzip.compress(ROW.encode())[:-9], "the gzip file is damaged or incomplete"),
    "western.jsonl": ('{"prompt": "Größe?", "answer": 1}'.encode("cp1252"), r"not UTF-8 text at b'.xf6.xdfe.*save it"),
    "cut_utf16.jsonl": (ROW.encode("utf-16")[:-1], "not UTF-16.* text"),
    "prompts.jsonl.xz": (lzma.compress(ROW.encode()), "archives other than gzip cannot be read"),
    "digits.jsonl": ('{"prompt": "a", "answer": ' + "9" * 5000 + "}", "line 1: not valid JSON: Exceeds the limit"),
    "table.dat": ("prompt,answer\na,1\n", "line 1: .* must end in .csv or .tsv"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_other_files_are_refused_with_the_cause(tmp_path, name):
    data, cause = REFUSED[name]
    with pytest.raises(ValueError, match=f"^--prompt-data .*{name}.*{cause}"):
        load(saved(tmp_path, name, data))


def test_two_further_columns_of_one_name_are_refused_if_they_are_read(tmp_path):
    path = saved(tmp_path, "twice.csv", "prompt,answer,x,x\na,1,2,3\n")
    with pytest.raises(ValueError, match="line 1: two columns are called 'x'; rename one"):
        load(path)
    assert len(PromptData(path, input_key="prompt", label_key="answer", metadata_columns=()).prompts) == 1


def test_further_columns_can_be_chosen_and_do_not_affect_a_resume(tmp_path):
    path = tmp_path / "prompts.parquet"
    columns = {"prompt": ["a"], "answer": ["1"], "Tests": ["t"], "source": ["s"], "image": [b"\x89PNG"]}
    pyarrow.parquet.write_table(pyarrow.table(columns), path)
    assert load(path) == [("a", "1", {"Tests": "t", "source": "s"})]
    assert load(path, metadata_columns=["tests"]) == [("a", "1", {"tests": "t"})]
    with pytest.raises(ValueError, match=r"no record has the column 'test' \(--metadata-columns\)"):
        load(path, metadata_columns=["test"])
    with pytest.raises(ValueError, match="no key 'label' .* it has Tests, answer, image, prompt, source"):
        PromptData(path, input_key="prompt", label_key="label", metadata_columns=[])
    every, none = (PromptData(path, input_key="prompt", metadata_columns=chosen) for chosen in (None, []))
    assert every.state_dict()["content"] == none.state_dict()["content"]


#: Files that 31bfec3 misread or should have refused, with the fingerprint that it stored for each.
MISREAD = {
    "chat.csv": (NUMPY_CHAT, "7902d4723ac4c569"),
    "capitals.csv": (READ["capitals.csv"][0], "5febdcbfa2785444"),
    "inch_marks.tsv": (INCH_MARKS, "a258af6b0e2b7c6d"),
    "unquoted.tsv": (READ["unquoted.tsv"][0], "a04412d71d4168a1"),
    "null.jsonl": (REFUSED["null.jsonl"][0], "790f8fd7ee1b61c6"),
    "line_breaks.csv": ('prompt,answer\n"a\r\nb",1\n', "23cec4ce951e4110"),
}


@pytest.mark.parametrize("name", MISREAD)
def test_a_run_of_an_earlier_release_keeps_its_prompts(tmp_path, name):
    data, fingerprint = MISREAD[name]
    read = PromptData(saved(tmp_path, name, data), input_key="prompt", label_key="answer", legacy_reading=True)
    assert read.state_dict()["content"] == fingerprint


_LIMITED = """
import resource, sys
resource.setrlimit(resource.RLIMIT_AS, (2 << 30, 2 << 30))
from trainer_hooks.trainer.data import PromptData
for part, columns in (("@[0:100]", None), ("@[-100:]", None), ("", [])):
    data = PromptData(sys.argv[1] + part, input_key="prompt", label_key="answer", metadata_columns=columns)
    print(len(data.prompts), data.prompts[-1].label)
print(next(int(line.split()[1]) >> 10 for line in open("/proc/self/status") if line.startswith("VmHWM")))
"""


@pytest.mark.e2e
def test_parquet_with_a_gigabyte_in_another_column_loads_under_a_limit_of_two(tmp_path):
    rows = 25_000
    traces = pyarrow.chunked_array([pyarrow.array(["step " * 8000] * 1000)] * 25)
    table = pyarrow.table({"prompt": ["a"] * rows, "answer": range(rows), "solution": traces})
    pyarrow.parquet.write_table(table, tmp_path / "traces.parquet", compression="zstd", use_dictionary=False)
    assert table.nbytes > 1e9 and pyarrow.parquet.ParquetFile(tmp_path / "traces.parquet").num_row_groups == 1
    *read, peak_mb = subprocess.check_output(
        [sys.executable, "-c", _LIMITED, tmp_path / "traces.parquet"], text=True
    ).splitlines()
    print(f"peak memory: {peak_mb} MB")
    assert read == ["100 99", "100 24999", "25000 24999"] and int(peak_mb) < 500
