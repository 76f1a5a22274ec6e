"""The launcher's command ends a mistake with one line and status 2, as the built-in trainer does."""

import argparse
import subprocess
import sys
import types
from unittest.mock import Mock

import pytest
from fake_framework import SLIME, faked, table

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.launcher import launch as launcher
from trainer_hooks.frameworks.launcher.usage import answer
from trainer_hooks.frameworks.seam.targets import Target


@pytest.fixture
def launch(tmp_path, monkeypatch):
    """Return a function that launches a script whose framework ignores unknown options, or if `strict` rejects them."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text("from fake_host import parse_args\nparse_args()\n")
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(sys, "argv", ["launcher"])
    monkeypatch.setattr(sys, "orig_argv", ["python", "-m", "trainer_hooks.fake"])
    monkeypatch.setattr(launcher, "exit_if_driver", Mock())  # It would end pytest if an earlier test has started Ray.
    monkeypatch.setattr(launcher, "trainer_cell_problems", lambda args: [])
    monkeypatch.setattr("trainer_hooks.frameworks.restart.launches._cell_runs", [])
    monkeypatch.setattr("trainer_hooks.frameworks.driver.run.Run.current", None)

    def run(options, strict=False):
        def parse_args(add_custom_arguments=None):
            parser = add_custom_arguments(argparse.ArgumentParser())
            return parser.parse_args() if strict else parser.parse_known_args()[0]

        monkeypatch.setitem(sys.modules, "fake_host", module := types.ModuleType("fake_host"))
        module.parse_args = parse_args
        targets = table(parse_args=Target("fake_host", "parse_args"))
        framework = faked(SLIME, package="fake", targets=targets, parsers=lambda: None if strict else [])
        if not answer("fake", words := ["train.py", *options.split()]):
            launcher.launch(framework, words)

    return run


@pytest.mark.parametrize("strict", [False, True], ids=["as slime", "as Miles"])
@pytest.mark.parametrize(
    ("options", "part"),
    [
        ("--num-trainer-cell_s=2", "; did you mean --num-trainer-cells?"),
        ("--nothing-like-it", "; --help lists the options"),
        ("--rollout-backend megatorn", "invalid choice: 'megatorn'"),
        ("--num-trainer-cells 2 --output-dir train.py/run", "cannot be written: Not a directory; choose a writable"),
    ],
)
def test_a_mistake_gets_one_line(launch, capsys, options, part, strict):
    with pytest.raises(SystemExit) as ended:
        launch(options, strict)
    (line,) = capsys.readouterr().err.splitlines()
    assert ended.value.code == 2 and line.startswith("error: ") and part in line


def test_a_program_that_calls_the_launcher_gets_the_exception(launch, monkeypatch):
    monkeypatch.setattr(sys, "orig_argv", ["python", "program.py"])
    with pytest.raises(ConfigError, match="does not know --nothing-like-it"):
        launch("--nothing-like-it")


@pytest.mark.parametrize(("command", "exits"), [("-m trainer_hooks.fake", 1), ("program.py", 0)])
def test_only_the_command_ends_its_process_after_the_script(launch, tmp_path, monkeypatch, command, exits):
    monkeypatch.setattr(sys, "orig_argv", ["python", *command.split()])
    (tmp_path / "train.py").write_text("")
    launch("")
    assert launcher.exit_if_driver.call_count == exits


def test_help_shows_ten_options_and_says_where_the_rest_are(launch, capsys):
    launch("--lr 1 --help")
    text = capsys.readouterr().out
    options = [line.split()[0] for line in text.splitlines() if line.startswith("  --")]
    assert len(options) == 10 and options[:3] == ["--run-dir", "--from", "--dry-run"]
    assert "docs/reference/options.md" in text and "--help-all" in text
    with pytest.raises(SystemExit):
        launch("--help-all")
    assert "--max-run-restarts" in capsys.readouterr().out


@pytest.mark.parametrize("framework", ["slime", "miles"])
def test_help_imports_neither_torch_nor_ray(framework):
    command = [sys.executable, "-X", "importtime", "-m", f"trainer_hooks.{framework}", "--help"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True)
    assert "--run-dir" in done.stdout and not {"torch", "ray"} & set(done.stderr.split())
