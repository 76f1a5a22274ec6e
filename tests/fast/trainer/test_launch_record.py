"""The record that each launch leaves in its run's directory."""

import shlex
import sys

from trainer_hooks.runs.launch_record import print_record_path, read_launches, record_data, record_launch


def test_records_are_numbered_and_hold_no_credential(tmp_path, monkeypatch, capsys):
    command = (
        "python -m trainer_hooks.slime --wandb-key abc --input-key prompt --api-key=abc --rm-url http://me:abc@x/a"
    )
    monkeypatch.setattr(sys, "orig_argv", [*command.split(), "--train-env-vars", '{"HF_TOKEN": "abc d"}'])
    for lr in ("1", "2"):
        record_launch(tmp_path, ["Changes: --rm-url http://me:abc@x/a"], {"--lr": lr}, "slime v9", is_restart=lr == "2")
    record_data({"prompts": 3})
    print_record_path()
    assert capsys.readouterr().err.endswith(f" {tmp_path}/launches/002.json\n")
    first, second = read_launches(tmp_path)
    assert (first.number, first.is_restart, first.options, first.data) == (1, False, {"--lr": "1"}, {})
    assert (second.number, second.is_restart, second.options, second.data) == (2, True, {"--lr": "2"}, {"prompts": 3})
    assert "slime v9" in second.versions and second.plan == ["Changes: --rm-url http://(hidden)@x/a"]
    assert shlex.split(second.command)[3:7] == ["--wandb-key", "(hidden)", "--input-key", "prompt"]
    assert "abc" not in second.command


def test_a_damaged_or_unwritable_record_stops_nothing(tmp_path, capsys):
    record_launch(tmp_path, [], {})
    (tmp_path / "launches/999.json").write_text('{"number": 9')
    record_launch(tmp_path, [], {})
    assert [record.number for record in read_launches(tmp_path)] == [1, 1000]

    record_launch(tmp_path / "launches/001.json", [], {})
    record_data({"prompts": 3})
    print_record_path()
    assert "1000.json" not in capsys.readouterr().err and read_launches(tmp_path)[-1].data == {}
