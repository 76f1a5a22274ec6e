"""The framework's example scripts behind our launcher."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from framework_modules import framework_module
from script_plans import plan_of
from scripts import INT4, alone, examples, page, submitted

from megatron_rollout.refit.tensors import dequantize_all
from tests.chaos.testbed.no_gpu import FRAMEWORK
from trainer_hooks.frameworks.adapter import installed_adapter

ROOT = Path(framework_module("utils").__path__[0]).parents[1]
STARTER = {
    "slime": ["examples/geo3k_vlm_multi_turn/run_geo3k_vlm_multi_turn.py"],
    "miles": [
        "scripts/run_qwen3_4b.py",
        *["train"] * (installed_adapter("miles").release != "Miles v0.1.0"),
        "--num-nodes",
        "2",
    ],
}[FRAMEWORK]


def test_launch_script_submits_our_launcher_and_options(tmp_path: Path) -> None:
    path, *words = STARTER
    ours = ["--rollout-backend", "megatron", "--num-trainer-cells", "2"]
    command = alone(submitted, ROOT / path, [*words, "--", *ours], ROOT, tmp_path)
    assert command[:3] == ["python3", "-m", f"trainer_hooks.{FRAMEWORK}"] and command[3].endswith("train.py")
    assert "--hf-checkpoint" in command and " ".join(ours) in " ".join(command)


def test_int4_weights_from_the_trainer_are_dequantized(monkeypatch: pytest.MonkeyPatch) -> None:
    """Everything but the rounding kernel, which needs a GPU, is the framework's own code."""
    host = framework_module("backends.megatron_utils.megatron_to_hf.processors.quantizer_compressed_tensors")

    def rounded(
        weight: torch.Tensor, block: tuple[int, int], _: bool
    ) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        groups = weight.unflatten(1, (-1, block[1]))
        scale = groups.abs().amax(-1) / 7
        return (groups / scale[..., None]).round().flatten(1), scale, torch.zeros_like(scale)

    monkeypatch.setattr(host, "fake_int4_quant_cuda", SimpleNamespace(fake_int4_quant_cuda=rounded))
    expert, norm = torch.randn(24, 256).bfloat16(), torch.randn(24).bfloat16()
    name = "model.layers.1.mlp.experts.0.up_proj.weight"
    sent = host.quantize_params_compressed_tensors([(name, expert), ("model.norm.weight", norm)], INT4)
    assert [end for end, _ in sent] == [f"{name}_packed", f"{name}_scale", f"{name}_shape", "model.norm.weight"]
    read = dict(dequantize_all(sent))
    numbers, scale, _ = rounded(expert, (1, 128), True)
    assert torch.equal(read[name], (numbers.float() * scale.float().repeat_interleave(128, 1)).bfloat16())
    assert torch.equal(read["model.norm.weight"], norm) and len(read) == 2


@pytest.mark.only("slime-v0.4.0", "miles-v0.2.1")
@pytest.mark.timeout(1200)
def test_script_table_is_up_to_date() -> None:
    written = Path(__file__).parents[2] / f"docs/reference/scripts_{FRAMEWORK}.md"
    assert written.read_text() == page(list(examples(ROOT))), "tests/hosts/support/scripts.py writes it anew"


@pytest.mark.slow
@pytest.mark.only("slime", "miles-v0.1.0")
@pytest.mark.timeout(1800)
def test_every_script_that_one_cell_accepts_gets_a_plan() -> None:
    """The table of scripts says how many cells each allows."""
    plans = {plan.script: plan for plan in examples(ROOT, plan_of)}
    assert sum(bool(plan.rows) for plan in plans.values()) > 40
    assert [plan for plan in plans.values() if plan.refusal and "--num-trainer-cells cannot" not in plan.refusal] == []
    assert [plan for plan in plans.values() if plan.error and plan.is_parsed_alone] == []
    assert all(plan.rows["Saves"].startswith("to DIR/checkpoints") for plan in plans.values() if plan.trains)
