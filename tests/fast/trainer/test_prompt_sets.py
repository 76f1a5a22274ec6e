"""The built-in trainer says which prompt files it has read, and compares their prompts by content."""

import json
import shlex
from pathlib import Path

import pytest

from trainer_hooks.trainer import __main__ as entry
from trainer_hooks.trainer import loop
from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint

pytestmark = pytest.mark.e2e


def write(path, first, end, wrap=str, prompt="{}+1="):
    path.parent.mkdir(parents=True, exist_ok=True)
    rows = ({"input": prompt.format(i), "label": wrap(str(i + 1))} for i in range(first, end))
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    root = tmp_path_factory.mktemp("prompt_sets")
    make_checkpoint(root / "model", characters="0123456789+= ")
    for name, (first, end) in {
        "a/train.jsonl": (0, 20), "a/aime24.jsonl": (20, 25),
        "b/train/0000.jsonl": (0, 20), "b/test/0000.jsonl": (20, 25),
        "c/unit_test_generation.jsonl": (0, 20), "c/math.jsonl": (20, 25),
        "d/0.jsonl": (0, 20), "d/1.ndjson": (20, 40), "d/2.jsonl": (0, 0),
        "e/train.jsonl": (0, 20), "e/train.json": (0, 20),
        **{f"many/{i:02d}.jsonl": (i, i + 1) for i in range(30)},
    }.items():  # fmt: skip
        write(root / name, first, end)
    write(root / "spaced.jsonl", 18, 23, prompt=" {}+1= ")
    write(root / "nested.jsonl", 0, 20, lambda value: {"text": value})
    write(root / "listed.jsonl", 0, 20, lambda value: [{"text": value}])
    return root


@pytest.fixture
def start(inputs, tmp_path, monkeypatch, capsys, caplog):
    """Return a function that runs a command up to the start of Ray, and returns (status, printed lines, warnings)."""
    monkeypatch.chdir(inputs)
    monkeypatch.setattr(loop, "run", lambda job, _keeps_ray: job.open.close() or 0)
    monkeypatch.setattr("signal.signal", lambda *_: None)

    def run(data):
        options = f"--output-dir {tmp_path} --hf-checkpoint model --label-key label --rm-type exact_match"
        try:
            status = entry.main(shlex.split(f"{options} --prompt-data {data}"))
        except SystemExit as stopped:
            status = stopped.code
        warnings = [record.getMessage() for record in caplog.records if record.name.startswith("trainer_hooks")]
        return status, capsys.readouterr().err.splitlines(), warnings

    return run


@pytest.mark.parametrize(
    ("data", "part"),
    [
        (
            "a --eval-prompt-data a/aime24.jsonl",
            "5 of 5 held-out prompts are also in --prompt-data, such as '20+1=' in a/aime24.jsonl.",
        ),
        ("'b/*/*.jsonl' --eval-prompt-data b/test", "5 of 5 held-out prompts are also in --prompt-data"),
        ("a/train.jsonl --eval-prompt-data spaced.jsonl", "2 of 5 held-out prompts are also in --prompt-data"),
        (
            "a/train.jsonl --eval-prompt-data b/test --warmup-data a --warmup-steps 1",
            "5 of 5 held-out prompts are also in --warmup-data",
        ),
    ],
)
def test_held_out_prompts_among_the_trained_ones_are_refused_unless_the_run_is_under_way(
    start, monkeypatch, data, part
):
    status, lines, warnings = start(data)
    assert status == 2 and part in lines[-1] and not warnings, lines
    monkeypatch.setattr("trainer_hooks.trainer.setup.goes_on", lambda args: True)
    status, _, warnings = start(data)
    assert status == 0 and len(warnings) == 1 and part in warnings[0], warnings


@pytest.mark.parametrize(
    ("data", "part"),
    [
        ("e", "20 of 40 prompts repeat an earlier one, such as '0+1=' in e/train.json and again in e/train.jsonl."),
        ("listed.jsonl", "Give --label-key one of label.0.text."),
    ],
)
def test_one_warning(start, data, part):
    status, _, warnings = start(data)
    assert status == 0 and len(warnings) == 1 and part in warnings[0], warnings


@pytest.mark.parametrize(
    "data",
    [
        "c",
        "a@[5:] --eval-prompt-data a/aime24.jsonl",
        "a --eval-prompt-data a/aime24.jsonl --num-rollout 0",
        "nested.jsonl --label-key Label.Text",
        "listed.jsonl --label-key label.0.text",
    ],
)
def test_no_warning(start, data):
    status, _, warnings = start(data)
    assert (status, warnings) == (0, [])


def test_the_files_that_were_read_and_skipped_are_printed(start):
    status, lines, _ = start("d --eval-prompt-data a/aime24.jsonl")
    assert status == 0 and [line for line in lines if not line.startswith(("  (", "still waiting"))] == [
        "--prompt-data d: 20 prompts",
        "  20 from d/0.jsonl",
        "  0 from d/2.jsonl",
        "  skipped d/1.ndjson",
        "--eval-prompt-data a/aime24.jsonl: 5 prompts",
    ]


def test_a_long_list_of_files_is_cut_off_but_keeps_the_empty_ones(start):
    Path("many/99.jsonl").touch()
    _, lines, _ = start("many")
    assert "  and 20 more such files" in lines and "  0 from many/99.jsonl" in lines


@pytest.mark.parametrize(
    ("data", "part"),
    [
        ("b", "--prompt-data b has only b/test/, b/train/, but a folder stands for its own .jsonl"),
        ("a/aime24.jsonl a/train.jsonl", "a/train.jsonl; an option takes one path, so put a glob in quotes"),
        ("listed.jsonl --label-key label.text", "no key 'label.text' (--label-key); it has label.0"),
    ],
)
def test_one_error(start, data, part):
    status, lines, _ = start(data)
    errors = [line for line in lines if line.startswith("error: ")]
    assert status == 2 and len(errors) == 1 and part in errors[0], errors
