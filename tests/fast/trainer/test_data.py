"""Test prompt files: loading, error messages and exact resumption."""

from __future__ import annotations

import json
from collections import Counter
from datetime import datetime
from pathlib import Path
from typing import Any

import pyarrow.parquet
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tokenizers import Tokenizer
from tokenizers.decoders import Fuse
from tokenizers.models import WordLevel
from transformers import PreTrainedTokenizerFast

from trainer_hooks.trainer.data import PromptData, Sample, on_day, response_text
from trainer_hooks.trainer.prompt_files import split_slice


@pytest.fixture
def write(tmp_path: Path) -> Any:
    def _write(*lines: Any, name: str = "prompts.jsonl") -> Path:
        path = tmp_path / name
        path.write_bytes(
            b"\n".join(line if isinstance(line, bytes) else json.dumps(line).encode() for line in lines) + b"\n"
        )
        return path

    return _write


def numbered(n: int) -> list[dict[str, Any]]:
    return [{"input": f"prompt {i}", "label": i} for i in range(n)]


def test_keys_blank_lines_and_metadata(write: Any) -> None:
    path = write(
        b"\xef\xbb\xbf" + json.dumps({"q": "één", "a": 3, "extra": {"level": [1]}, "note": "n"}).encode(),
        b"",
        {"q": "two", "a": 0, "extra": None},
    )
    data = PromptData(path, input_key="q", label_key="a", metadata_key="extra", n_samples_per_prompt=2)
    samples = data.next_batch(2)
    assert [(s.prompt, s.label, s.group_index, s.index) for s in samples] == [
        ("één", 3, 0, 0),
        ("één", 3, 0, 1),
        ("two", 0, 1, 2),
        ("two", 0, 1, 3),
    ]
    assert samples[0].metadata == {"level": [1], "note": "n"} and samples[2].metadata == {}
    samples[0].metadata["level"].append(2)
    assert samples[1].metadata == data.all()[0].metadata == {"level": [1], "note": "n"}, (
        "samples of a prompt share nothing"
    )


BAD_LINES = {
    "not json": (b'{"input": "x"', "line 2", "not valid JSON"),
    "no object": (["x"], "line 2", "a JSON object is needed, got list"),
    "no prompt": ({"text": "x", "label": 1}, "line 2", "no key 'input' (--input-key); it has label, text"),
    "no label": ({"input": "x"}, "line 2", "no key 'label' (--label-key); it has input"),
    "nothing": ({}, "line 2", "it has none"),
    "number": ({"input": 5, "label": 1}, "line 2", "'input' must be a string, got int"),
    "empty": ({"input": "", "label": 1}, "line 2", "'input' is empty"),
    "conversation": (
        {"input": [{"role": "user", "content": "x"}], "label": 1},
        "line 2",
        "got list; a conversation needs --apply-chat-template",
    ),
    "too deep": (b'{"input": ' + b"[" * 100_000 + b"]" * 100_000 + b"}", "line 2", "not valid JSON"),
    "metadata": (
        {"input": "x", "label": 1, "metadata": "y"},
        "line 2",
        "'metadata' (--metadata-key) must be an object",
    ),
}


@pytest.mark.parametrize("name", BAD_LINES)
def test_bad_lines_are_named(write: Any, name: str) -> None:
    line, *expected = BAD_LINES[name]
    path = write({"input": "fine", "label": 0}, line)
    with pytest.raises(ValueError) as error:
        PromptData(path, input_key="input", label_key="label", option="--eval-prompt-data")
    message = str(error.value)
    assert message.startswith(f"--eval-prompt-data {path}, ") and "\n" not in message
    assert all(part in message for part in expected), message


def test_files_that_cannot_be_read_are_named(tmp_path: Path, write: Any) -> None:
    with pytest.raises(FileNotFoundError, match=r"^--prompt-data .*missing\.jsonl: No such file"):
        PromptData(tmp_path / "missing.jsonl", input_key="input")
    with pytest.raises(IsADirectoryError, match="^--prompt-data"):
        PromptData(tmp_path, input_key="input")
    with pytest.raises(ValueError, match="the file has no prompts"):
        PromptData(write(b"", b"  "), input_key="input")


@pytest.mark.parametrize(
    ("content", "problem"),
    [(b"PAR1\x15\x04", "not a readable Parquet file"), (b'[{"input":\n', "not valid JSON.* line 3")],
)
def test_damaged_files_are_named(write: Any, content: bytes, problem: str) -> None:
    with pytest.raises(ValueError, match=f"^--prompt-data .*: {problem}"):
        PromptData(write(content), input_key="input")


def write_as(unit, records, path):
    """Write the file format whose records are called `unit`."""
    if unit == "row":
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(records), path)
    else:
        path.write_text(json.dumps(records, indent=1) if unit == "item" else "\n".join(map(json.dumps, records)))
    return path


@pytest.mark.parametrize("unit", ["line", "item", "row"])
@pytest.mark.parametrize("column", [json.dumps, lambda value: value], ids=["string", "nested"])
def test_all_formats_give_the_same_prompts_tools_and_metadata(tmp_path, unit, column):
    tools = [{"type": "function", "function": {"name": "add"}}]
    messages = [{"role": "user", "content": "hi"}]
    records = [{"input": messages, "tools": column(tools), "metadata": column({"level": 2})}, {"input": messages}]
    template = tokenizer("{% for t in tools or [] %}{{ t.function.name }}:{% endfor %}{{ messages[0].content }}")
    data = PromptData(write_as(unit, records, tmp_path / "data"), input_key="input", tokenizer=template)
    assert [(p.prompt, p.metadata) for p in data.prompts] == [("add:hi", {"level": 2, "tools": tools}), ("hi", {})]


def test_parquet_dates_become_strings(tmp_path):
    path = write_as("row", [{"input": "x", "metadata": {"at": datetime(2024, 1, 2)}}], tmp_path / "data")
    assert PromptData(path, input_key="input").prompts[0].metadata == {"at": "2024-01-02 00:00:00"}


@pytest.mark.parametrize("unit", ["line", "item", "row"])
@pytest.mark.parametrize(
    ("prompt", "problem"),
    [(None, "is empty"), ([{"role": "user", "text": "1+1?"}], "needs a 'content'")],
    ids=["D1-null-prompt", "D2-no-content"],
)
def test_a_record_without_text_is_an_error_with_its_number(tmp_path, unit, prompt, problem):
    records = [{"prompt": [{"role": "user", "content": "fine"}]}, {"prompt": prompt}]
    with pytest.raises(ValueError, match=f"{unit} 2: .*{problem}"):
        PromptData(write_as(unit, records, tmp_path / "data"), input_key="prompt", tokenizer=Templated())


def test_a_path_suffix_selects_a_slice_of_the_prompts(write: Any) -> None:
    path = write(*numbered(5))
    assert split_slice("a@b.jsonl") == ("a@b.jsonl", slice(None))
    for text, expected in {"[1:3]": [1, 2], "[:2]": [0, 1], "[-1:]": [4], "[:]": [0, 1, 2, 3, 4]}.items():
        data = PromptData(f"{path}@{text}", input_key="input", label_key="label")
        assert [s.label for s in data.all()] == expected
    with pytest.raises(ValueError, match="the file has no prompts"):
        PromptData(f"{path}@[9:]", input_key="input")


# -- chat templates -------------------------------------------------------------------------------------------------


class Templated:
    """A fake tokenizer with the interface of transformers' `apply_chat_template`."""

    chat_template = "any"

    def apply_chat_template(
        self, messages: list[dict[str, str]], *, tokenize: bool, add_generation_prompt: bool
    ) -> str:
        from jinja2 import TemplateError

        assert not tokenize and add_generation_prompt
        if messages[0]["role"] == "tool":
            raise TemplateError("a conversation begins with a user")
        return "".join(f"<{m['role']}>{m['content']}" for m in messages) + "<assistant>"


def tokenizer(chat_template: str) -> Any:
    """Return a real transformers tokenizer with this chat template."""
    words = Tokenizer(WordLevel({"?": 0}, unk_token="?"))
    return PreTrainedTokenizerFast(tokenizer_object=words, chat_template=chat_template)


def test_prompts_are_rendered_with_the_chat_template(write: Any) -> None:
    path = write({"input": "plain"}, {"input": [{"role": "system", "content": "s"}, {"role": "user", "content": "u"}]})
    data = PromptData(path, input_key="input", tokenizer=Templated())
    assert [p.prompt for p in data.prompts] == ["<user>plain<assistant>", "<system>s<user>u<assistant>"]


def test_content_parts_are_handled_as_on_the_server(write: Any) -> None:
    parts = [{"type": "text", "text": "a"}, {"type": "text", "text": "b"}]
    path = write({"input": [{"role": "user", "content": parts}]})
    data = PromptData(path, input_key="input", tokenizer=Templated())
    assert [p.prompt for p in data.prompts] == ["<user>ab<assistant>"]


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ([{"role": "user", "content": [{"type": "image_url"}]}], "image_url parts are not supported"),
        ([{"role": "tool", "content": "x"}], "a conversation begins with a user"),
        ([{"content": "x"}], "list of messages with a 'role'"),
        ([], "list of messages with a 'role'"),
        (["x"], "if it holds the whole table"),
    ],
)
def test_conversations_that_the_template_rejects(write: Any, value: Any, expected: str) -> None:
    with pytest.raises(ValueError, match=f"^--prompt-data .*, line 1: .*{expected}"):
        PromptData(write({"input": value}), input_key="input", tokenizer=Templated())


def test_chat_template_kwargs_reach_the_template(write: Any) -> None:
    path = write({"input": "hi"})
    thinks = tokenizer(
        "{% if enable_thinking is not defined or enable_thinking %}<think>{% endif %}{{ messages[0].content }}"
    )
    assert PromptData(path, input_key="input", tokenizer=thinks).prompts[0].prompt == "<think>hi"
    silent = PromptData(path, input_key="input", tokenizer=thinks, template_kwargs={"enable_thinking": False})
    assert silent.prompts[0].prompt == "hi"


def test_invalid_tools_are_rejected_by_name(write: Any) -> None:
    with pytest.raises(ValueError, match="^--prompt-data .*, line 1: 'tools' .* must be a list of objects"):
        PromptData(write({"input": "hi", "tools": "add"}), input_key="input", tokenizer=Templated())


def test_a_missing_chat_template_is_rejected(write: Any) -> None:
    with pytest.raises(ValueError, match="^--apply-chat-template: .* no chat template"):
        PromptData(write({"input": "x"}), input_key="input", tokenizer=object())


def test_a_run_resumed_on_another_day_gets_the_same_prompts(write: Any) -> None:
    """Llama 3.2's template writes today's date into every prompt."""
    written = """{{ strftime_now("%d %b %Y") }} {{ strftime_now( '%A' ) }}: {{ messages[0].content }}"""
    first = datetime(2024, 7, 26)

    def read(day: datetime) -> PromptData:
        dated = tokenizer(on_day(written, day))
        return PromptData(write({"input": "hi"}), input_key="input", tokenizer=dated, day=day)

    state = read(first).state_dict()
    read(datetime(2024, 7, 27)).load_state_dict(state)
    resumed = read(datetime.fromisoformat(state["day"]))
    assert resumed.prompts[0].prompt == "26 Jul 2024 Friday: hi"


def test_a_response_keeps_its_spaces() -> None:
    """Llama 3's tokenizer_config.json asks for a clean-up that turns "x != y" into "x!= y"."""
    words = Tokenizer(WordLevel({"x": 0, " !=": 1, " y": 2, "?": 3}, unk_token="?"))
    words.decoder = Fuse()
    llama = PreTrainedTokenizerFast(tokenizer_object=words, clean_up_tokenization_spaces=True)
    assert response_text(llama, [0, 1, 2]) == "x != y"


# -- epochs and positions -------------------------------------------------------------------------------------------


def labels(samples: list[Sample]) -> list[int]:
    return [s.label for s in samples]


def test_unshuffled_epochs_follow_the_file(write: Any) -> None:
    data = PromptData(write(*numbered(3)), input_key="input", label_key="label")
    assert labels(data.next_batch(7)) == [0, 1, 2, 0, 1, 2, 0]


def test_shuffled_epochs_differ_and_repeat(write: Any) -> None:
    path = write(*numbered(20))
    read = dict(input_key="input", label_key="label", shuffle=True)
    first = PromptData(path, seed=1, **read)  # type: ignore[arg-type]
    epochs = [labels(first.next_batch(20)) for _ in range(3)]
    assert all(sorted(epoch) == list(range(20)) for epoch in epochs)
    assert epochs[0] != epochs[1] != epochs[2] != epochs[0]
    again = PromptData(path, seed=1, **read)  # type: ignore[arg-type]
    assert [labels(again.next_batch(20)) for _ in range(3)] == epochs
    assert labels(PromptData(path, seed=2, **read).next_batch(20)) != epochs[0]  # type: ignore[arg-type]


@settings(max_examples=60, deadline=None)
@given(
    prompts=st.integers(1, 9),
    before=st.lists(st.integers(0, 13), max_size=5),
    after=st.lists(st.integers(0, 13), min_size=1, max_size=4),
    group=st.integers(1, 3),
    shuffle=st.booleans(),
)
def test_a_restored_position_continues_exactly(
    tmp_path_factory: pytest.TempPathFactory,
    prompts: int,
    before: list[int],
    after: list[int],
    group: int,
    shuffle: bool,
) -> None:
    path = tmp_path_factory.mktemp("data") / "prompts.jsonl"
    path.write_text("\n".join(json.dumps(record) for record in numbered(prompts)))

    def fresh() -> PromptData:
        return PromptData(
            path, input_key="input", label_key="label", n_samples_per_prompt=group, shuffle=shuffle, seed=7
        )

    uninterrupted, resumed = fresh(), fresh()
    seen = [sample for n in before for sample in uninterrupted.next_batch(n)]
    state = json.loads(json.dumps(uninterrupted.state_dict()))
    resumed.load_state_dict(state)
    for n in after:
        expected, got = uninterrupted.next_batch(n), resumed.next_batch(n)
        assert expected == got and len(got) == n * group
        seen += got
    assert [s.index for s in seen] == list(range(len(seen)))
    assert [s.group_index for s in seen] == [i // group for i in range(len(seen))]
    counts = Counter(s.label for s in seen)
    assert max(counts.values(), default=0) - min((counts[i] for i in range(prompts)), default=0) <= group


def test_other_data_needs_a_choice_between_its_position_and_its_first_prompt(write: Any) -> None:
    def resumed(*records: Any, **options: Any) -> tuple[Any, list[tuple[int, int]]]:
        data = PromptData(write(*records, name="moved.jsonl"), input_key="input", label_key="label", **options)
        return data.load_state_dict(state), [(sample.index, sample.label) for sample in data.next_batch(2)]

    first = PromptData(write(*numbered(3)), input_key="input", label_key="label", seed=1)
    first.next_batch(5)
    state = first.state_dict()
    same = [b'\xef\xbb\xbf{"label": 0, "input": "prompt 0"}\r', *numbered(3)[1:], b""]
    change, drawn = resumed(*same, seed=2, on_change="start-anew")
    assert not change and drawn == [(5, 2), (6, 0)]
    assert resumed(*numbered(4), on_change="keep-position")[1] == [(5, 2), (6, 3)]
    assert resumed(*numbered(1), on_change="keep-position")[1] == [(5, 0), (6, 0)]
    assert resumed(*numbered(4), on_change="start-anew")[1] == [(5, 0), (6, 1)]
    for change, message in (
        (resumed(*numbered(4), shuffle=True)[0], r"prompts was 3 \(now 4\).*shuffle was False \(now True\)"),
        (resumed(*numbered(3)[::-1])[0], "checkpoint: the digest of their rows was "),
    ):
        with pytest.raises(ValueError, match=f"{message}.*--on-data-change"):
            change.require_choice("moved.jsonl")


# -- the sample type ------------------------------------------------------------------------------------------------


def test_sample_dict_round_trip_keeps_custom_fields() -> None:
    sample = Sample(index=3, prompt="p", tokens=[1, 2, 3], response_length=2, status=Sample.Status.TRUNCATED)
    sample.curriculum = "hard"  # type: ignore[attr-defined]
    copy = Sample.from_dict(json.loads(json.dumps(sample.to_dict())))
    assert copy == sample and copy.curriculum == "hard"  # type: ignore[attr-defined]
    assert Sample.from_dict({"spec_info": {"spec_verify_ct": 1}}).spec_info == {"spec_verify_ct": 1}  # type: ignore[attr-defined]
    with pytest.raises(ValueError, match="lost"):
        Sample.from_dict({"status": "lost"})
