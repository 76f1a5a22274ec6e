"""Every Python example of the manual runs as it is written."""

import os
import re
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
import torch

from megatron_rollout.model.families import Family
from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint

ROOT = Path(__file__).parents[3]


def examples(page):
    return [textwrap.dedent(code) for code in re.findall(r"(?s)```python\n(.*?)```", (ROOT / page).read_text())]


def test_every_example_has_a_test():
    pages = [str(page.relative_to(ROOT)) for page in (ROOT / "README.md", *(ROOT / "docs").rglob("*.md"))]
    # tests/fast/images/test_image_server.py runs the example of the HTTP API, which needs a vision model.
    names = [
        "design/contributing",
        *(f"reference/{name}" for name in ("generation", "http_api", "patches")),
    ]
    tested = [f"docs/{name}.md" for name in names]
    assert sorted(page for page in pages for _ in examples(page)) == tested


def test_the_model_family():
    (line,) = examples("docs/design/contributing.md")
    assert eval(f"{{{line}}}", {"Family": Family})["ernie4_5"].interleaved_rope


def test_the_patch(monkeypatch, capsys, tmp_path):
    monkeypatch.setattr(torch, "save", torch.save)  # This undoes the patch afterwards.
    exec(*examples("docs/reference/patches.md"), {})
    torch.save([1], tmp_path / "file")
    assert "saving" in capsys.readouterr().out and torch.load(tmp_path / "file") == [1]


@pytest.mark.e2e
def test_the_python_api(tmp_path):
    """A tiny model stands in the Hub's cache under the example's name."""
    (program,) = examples("docs/reference/generation.md")
    repository = tmp_path / f"models--{re.search('model = .(.*).', program)[1].replace('/', '--')}"
    (repository / "refs").mkdir(parents=True)
    (repository / "refs/main").write_text("abc")
    characters = "".join(sorted(set("The capital of France is One, two,")))
    make_checkpoint(repository / "snapshots/abc", characters=characters, kind="llama", tied=False)
    environment = os.environ | {"HF_HUB_CACHE": str(tmp_path), "HF_HUB_OFFLINE": "1"}
    done = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0 and "Traceback" not in done.stderr, done.stderr
    assert re.fullmatch("The capital of France is.+\nOne, two,.+\n", done.stdout)
