"""The generated tables of example scripts agree with today's code, as far as that can be checked without the frameworks."""

from pathlib import Path

import pytest
from tiny_models import make_config

from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.serve.speculation_flags import drafts_by_default

REFERENCE = Path(__file__).parents[3] / "docs/reference"
STALE = "generate the table again with tests/hosts/support/scripts.py"
#: The tiny model with the same kinds of layers, for the model types that have none of their own.
SAME_LAYERS = {
    **dict.fromkeys(("joyai_llm_flash", "kimi_k2", "kimi_k25"), "deepseek_v3"),
    **{name: f"{name}_text" for name in ("gemma4", "qwen3_5", "qwen3_5_moe")},
    "mimo": "qwen2",
    "qwen3_vl": "qwen3",
}


def accepted_scripts(framework):
    """Return the rows of the table of accepted scripts, each as a dict by column."""
    section = (REFERENCE / f"scripts_{framework}.md").read_text().split("\n## ")[1]
    header, _, *rows = ([cell.strip() for cell in line.split("|")] for line in section.splitlines() if line[:1] == "|")
    return [dict(zip(header, row, strict=True)) for row in rows]


@pytest.mark.parametrize("framework", ["slime", "miles"])
def test_the_column_of_speculative_decoding_shows_each_models_default(framework, tmp_path):
    column = "Speculative decoding"
    rows = [row for row in accepted_scripts(framework) if row[column] in ("n-grams", "none")]
    assert len(rows) > 25
    for model_type in {row["Model type"] for row in rows}:
        make_config(SAME_LAYERS.get(model_type, model_type)).save_pretrained(tmp_path / model_type)
        default = "n-grams" if drafts_by_default(read_architecture(tmp_path / model_type)) else "none"
        assert [row["Script"] for row in rows if row["Model type"] == model_type and row[column] != default] == [], (
            STALE
        )


@pytest.mark.parametrize("framework", ["slime", "miles"])
def test_scripts_with_a_megatron_teacher_can_train_in_cells(framework):
    rows = [row for row in accepted_scripts(framework) if "opd-megatron" in row["Script"] or "phase2" in row["Script"]]
    assert len(rows) == {"slime": 1, "miles": 3}[framework]
    assert all(row["Most cells"].isdigit() for row in rows), STALE
