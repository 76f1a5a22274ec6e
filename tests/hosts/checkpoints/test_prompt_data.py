"""A resume with other data, in the framework's own data source. That source alone says which prompts must come next."""

import json
import os
from argparse import Namespace
from types import SimpleNamespace

import pyarrow
import pyarrow.parquet
import pytest
import torch
from framework_modules import data_source_module, framework_module

from megatron_rollout.config.flags import ConfigError
from tests.chaos.testbed.no_gpu import FRAMEWORK, IS_MILES
from trainer_hooks.frameworks.checkpoints.directories import position_file
from trainer_hooks.frameworks.checkpoints.restart_state import RestartState
from trainer_hooks.frameworks.rollouts.prompt_data import PromptCheck, check_prompt_data
from trainer_hooks.frameworks.seam.adapter import installed_adapter, use_adapter

pytestmark = pytest.mark.contract
ROWS = [{"prompt": "a" * (i + 1), "answer": str(i), "metadata": {"x": i, "y": 0}, "note": ""} for i in range(12)]
UNSET = """tool_key multimodal_keys rollout_max_prompt_len apply_chat_template_kwargs dump_details load_debug_rollout_data
    on_data_change chat_template_path multimodal_token_space_processing shared_media_dir inline_media"""


class Tokenizer:
    """It has one token per character, and a chat template that shows the date."""

    day = "Monday"

    def __call__(self, texts, **_):
        return {"input_ids": texts}

    def apply_chat_template(self, messages, **_):
        return f"{self.day}:{messages[0]['content']}"


def lines(rows, end="\n"):
    return "".join(json.dumps(row) + end for row in rows)


class Launch:
    """The launcher's check and the rollout manager's source, in a launch that begins with the rollout `first`."""

    def __init__(self, first=1, **options):
        self.args = args = Namespace(**dict.fromkeys(UNSET.split()))
        vars(args).update(prompt_data="data.jsonl", input_key="prompt", label_key="answer", metadata_key="metadata")
        vars(args).update(rollout_shuffle=True, rollout_seed=1, n_samples_per_prompt=2, apply_chat_template=True)
        vars(args).update(hf_checkpoint="model", rollout_global_dataset=True, num_rollout=9, load="run", save="run")
        vars(args).update(options, data_source_path=f"{data_source_module().__name__}.RolloutDataSource")
        start = SimpleNamespace(first_rollout=first, positions=None, sources={}, is_finished=False)
        self.announced = check_prompt_data(args, start)
        self.check = PromptCheck(args)
        with self.check.reading():
            self.source = data_source_module().RolloutDataSource(args)
        self.check.compare(self.source)
        if first:
            self.check.load(self.source, lambda: self.source.load(self._place(args.load, first - 1)))

    def _place(self, directory, rollout):
        return position_file(directory, rollout).parent if IS_MILES else rollout

    def save(self, rollout):
        self.source.save(self._place(self.args.save, rollout))

    def draw(self, count=5):
        return [(group[0].index, group[0].label) for group in self.source.get_samples(count)]


@pytest.fixture
def data(tmp_path, monkeypatch):
    """Return the file of a run that has saved its position after five prompts. `data.rest` are its next ones."""
    monkeypatch.chdir(tmp_path)
    use_adapter(installed_adapter(FRAMEWORK))
    monkeypatch.setattr(data_source_module(), "load_tokenizer", lambda *_, **__: Tokenizer())
    monkeypatch.setattr(data_source_module(), "load_processor", lambda *_, **__: None)
    if IS_MILES:
        template = framework_module("utils.data").chat_template_utils
        monkeypatch.setattr(
            template, "apply_chat_template", lambda chat, tokenizer, **_: tokenizer.apply_chat_template(chat)
        )
    (file := tmp_path / "data.jsonl").write_text(lines(ROWS))
    launch = Launch(0)
    launch.draw()
    launch.save(0)
    return SimpleNamespace(file=file, rest=launch.draw())


def test_the_same_rows_pass_however_they_are_stored(data, monkeypatch):
    monkeypatch.setattr(Tokenizer, "day", "Friday")
    reordered = [dict(reversed((row | {"metadata": {"y": 0, "x": row["metadata"]["x"]}}).items())) for row in ROWS]
    renamed = [{"q": row["prompt"], "answer": row["answer"], "metadata": row["metadata"]} for row in ROWS]
    for text, options in (
        (lines(ROWS), {}),
        ("\ufeff" + lines(reordered, "\r\n") + "\r\n", {}),
        (lines(renamed).rstrip(), {"input_key": "q"}),
        (lines([ROWS[3], *ROWS, ROWS[0]]), {"prompt_data": "data.jsonl@[1:13]"}),
        (lines(ROWS), {"rollout_max_prompt_len": 19, "on_data_change": "start-anew"}),
        ("", {"prompt_data": "moved.parquet"}),
    ):
        data.file.write_bytes(text.encode())
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(ROWS), "moved.parquet")
        launch = Launch(**options)
        assert launch.announced is not None and not launch.announced and not launch.check.change
        assert launch.draw() == data.rest


def test_the_launcher_parses_no_file_whose_bytes_are_the_same(data, monkeypatch):
    reads, read_file = [], framework_module("utils.data").read_file
    monkeypatch.setattr(framework_module("utils.data"), "read_file", lambda path: reads.append(path) or read_file(path))
    data.file.rename("moved.jsonl")
    assert Launch(prompt_data="moved.jsonl").draw() == data.rest and reads == ["moved.jsonl"]


@pytest.mark.parametrize(
    ("rows", "options", "message"),
    [
        (ROWS[1:], {}, r"the number of prompts was 12 \(now 11\), the digest"),
        (ROWS[::-1], {}, "checkpoint: the digest of their rows was"),
        ([ROWS[0] | {"answer": "x"}, *ROWS[1:]], {}, "checkpoint: the digest of their rows was"),
        (ROWS, {"prompt_data": "data.jsonl@[:10]"}, r"was 12 \(now 10\)"),
        (ROWS, {"rollout_max_prompt_len": 18}, r"was 12 \(now 11\)\. "),
        (ROWS, {"rollout_seed": 2}, r"--rollout-seed was 1 \(now 2\)"),
        (ROWS, {"rollout_shuffle": False}, r"--rollout-shuffle was True \(now False\)"),
    ],
)
def test_other_prompts_are_refused(data, rows, options, message):
    data.file.write_text(lines(rows))
    with pytest.raises(ConfigError, match=f"{message}.*--on-data-change keep-position.*--on-data-change start-anew"):
        Launch(**options)


def test_the_option_acts_once_and_no_restart_or_branch_is_refused(data, monkeypatch):
    data.file.write_text(lines(ROWS[1:]))
    labels = [label for _, label in Launch(0, save="new", load=None).draw(10)]
    from_the_first, from_the_position = (list(zip(range(10, 20, 2), labels[n : n + 5], strict=True)) for n in (0, 5))
    assert Launch(on_data_change="keep-position").draw() == from_the_position
    assert (branch := Launch(save="branch")).check.change and branch.draw() == from_the_position
    with monkeypatch.context() as restart:
        restart.setattr(os, "environ", os.environ | RestartState(is_restart=True).variables())
        assert (restarted := Launch()).check.change and restarted.draw() == from_the_position

    assert (anew := Launch(on_data_change="start-anew")).announced.starts_anew and anew.draw() == from_the_first
    anew.save(1)
    assert Launch(2, on_data_change="start-anew").draw() == Launch(2).draw() == anew.draw()


def test_a_position_without_a_digest_passes_and_keeps_the_rows_that_the_framework_reads(data):
    data.file.write_bytes(("\ufeff" + lines(ROWS)).encode())
    launch = Launch(0, save="new", load=None)
    alone = launch.source = data_source_module().RolloutDataSource(launch.args)
    launch.args.save = "run"
    launch.draw(3)
    launch.save(0)
    assert len(alone.dataset) == 11 and torch.load(position_file("run", 0), weights_only=False)["metadata"] == {}
    resumed = Launch()
    assert resumed.announced is None and resumed.draw(3) == launch.draw(3)
    resumed.save(1)
    assert Launch(2).draw(3) == launch.draw(3)
