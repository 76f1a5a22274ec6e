"""The generated tables of example scripts agree with today's code, as far as that can be checked without the frameworks."""

from pathlib import Path

import pytest

REFERENCE = Path(__file__).parents[3] / "docs/reference"
STALE = "generate the table again with tests/hosts/support/scripts.py"


def accepted_scripts(framework):
    """Return the rows of the table of accepted scripts, each as a dict by column."""
    section = (REFERENCE / f"scripts_{framework}.md").read_text().split("\n## ")[1]
    header, _, *rows = ([cell.strip() for cell in line.split("|")] for line in section.splitlines() if line[:1] == "|")
    return [dict(zip(header, row, strict=True)) for row in rows]


@pytest.mark.parametrize("framework", ["slime", "miles"])
def test_every_model_gets_speculative_decoding(framework):
    rows = accepted_scripts(framework)
    assert sum(row["Speculative decoding"] == "n-grams" for row in rows) > 20
    assert [row["Script"] for row in rows if row["Speculative decoding"] == "none"] == [], STALE


@pytest.mark.parametrize("framework", ["slime", "miles"])
def test_scripts_with_a_megatron_teacher_can_train_in_cells(framework):
    rows = [row for row in accepted_scripts(framework) if "opd-megatron" in row["Script"] or "phase2" in row["Script"]]
    assert len(rows) == {"slime": 1, "miles": 3}[framework]
    assert all(row["Most cells"].isdigit() for row in rows), STALE
