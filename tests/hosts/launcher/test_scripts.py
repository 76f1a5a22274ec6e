"""The framework's example scripts behind our launcher."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from framework_modules import framework_module
from script_models import INT4
from script_plans import plan_of
from script_tables import MISTAKES
from scripts import alone, examples, import_framework, page, submitted

from megatron_rollout.refit.tensors import dequantize_all
from tests.chaos.testbed.no_gpu import FRAMEWORK, IS_MILES

ROOT = Path(framework_module("utils").__path__[0]).parents[1]
STARTER = {
    "slime": ["examples/geo3k_vlm_multi_turn/run_geo3k_vlm_multi_turn.py"],
    "miles": ["scripts/run_qwen3_4b.py", "train", "--hardware", "H100", "--num-nodes", "2"],
}[FRAMEWORK]


def test_launch_script_submits_our_launcher_and_options(tmp_path: Path) -> None:
    path, *words = STARTER
    ours = ["--rollout-backend", "megatron", "--num-trainer-cells", "2"]
    command = alone(submitted, ROOT / path, [*words, "--", *ours], ROOT, tmp_path)
    assert command[:3] == ["python3", "-m", f"trainer_hooks.{FRAMEWORK}"] and command[3:7] == ours
    assert command[7].endswith("train.py") and "--hf-checkpoint" in command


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
    tensor = torch.tensor  # Miles puts the shape on the GPU.
    monkeypatch.setattr(torch, "tensor", lambda data, dtype=None, device=None: tensor(data, dtype=dtype))
    expert, norm = torch.randn(24, 256).bfloat16(), torch.randn(24).bfloat16()
    name = "model.layers.1.mlp.experts.0.up_proj.weight"
    packed = [{name.removesuffix(".weight")}] if IS_MILES else []  # Miles is told which weights the checkpoint packs.
    sent = host.quantize_params_compressed_tensors([(name, expert), ("model.norm.weight", norm)], INT4, *packed)
    assert [end for end, _ in sent] == [f"{name}_packed", f"{name}_scale", f"{name}_shape", "model.norm.weight"]
    read = dict(dequantize_all(sent))
    numbers, scale, _ = rounded(expert, (1, 128), True)
    assert torch.equal(read[name], (numbers.float() * scale.float().repeat_interleave(128, 1)).bfloat16())
    assert torch.equal(read["model.norm.weight"], norm) and len(read) == 2


@pytest.mark.only("slime-v0.4.0", "miles")
@pytest.mark.timeout(1200)
def test_script_table_is_up_to_date() -> None:
    written = Path(__file__).parents[3] / f"docs/reference/scripts_{FRAMEWORK}.md"
    assert written.read_text() == page(list(examples(ROOT))), "tests/hosts/support/scripts.py writes it anew"


@pytest.mark.slow
@pytest.mark.only("slime")
@pytest.mark.timeout(1800)
def test_every_script_that_one_cell_accepts_gets_a_plan() -> None:
    """The table of scripts says how many cells each allows."""
    plans = {plan.script: plan for plan in examples(ROOT, plan_of)}
    assert sum(bool(plan.rows) for plan in plans.values()) > 40
    assert [plan for plan in plans.values() if plan.refusal and "--run-dir cannot" not in plan.refusal] == []
    assert [plan for plan in plans.values() if plan.error and plan.is_parsed_alone] == []
    assert all(plan.rows["Saves"].startswith("to DIR/checkpoints") for plan in plans.values() if plan.trains)


@pytest.mark.slow
@pytest.mark.only("miles")
@pytest.mark.timeout(1800)
def test_miles_recorded_megatron_scripts_get_a_plan() -> None:
    plans = {Path(plan.script).name: plan for plan in examples(ROOT, plan_of)}
    fsdp = [name for name, plan in plans.items() if "--train-backend fsdp" in plan.refusal]
    others = {name: plan.refusal or plan.error for name, plan in plans.items() if not plan.rows and name not in fsdp}
    assert others.keys() == {"run_inkling.py", "run_kimi_k3.py"}, others
    assert "must divide the 4 GPUs of the trainer" in others["run_inkling.py"]  # Its one server has 16.
    assert "store Adam state" in others["run_kimi_k3.py"]  # Miles cannot save an adapter that SGD trains.
    assert (len(plans), len(fsdp)) == (89, 5)
    assert all(plan.rows["Saves"].startswith("to DIR/checkpoints") for plan in plans.values() if plan.trains)
    assert plans["run_qwen3_dense.py"].trains
    assert [name for name, plan in plans.items() if "has not read" in plan.rows.get("Lean steps", "")] == []
    assert "omits the old-logprob pass" in plans["run_qwen3_8_next.py"].rows["Lean steps"]


@pytest.mark.only("miles")
def test_miles_ppo_example_gets_a_plan() -> None:
    """Miles has recorded no command of this script."""
    import_framework()
    plan = alone(plan_of, ROOT / "examples/ppo/run_qwen3_4b_ppo.py", [], ROOT)
    assert plan.trains and "DIR/checkpoints_critic" in plan.rows["Saves"], plan


#: Parts of the paths of Miles' scripts whose GPUs hold two replicas of the model, each with whole colocated servers.
WITH_ROOM = """
    multi_task.sh run-qwen2.5-0.5B-gsm8k.sh search-r1/ strands_qwen3_8b.sh run_geo3k_vlm.sh run_geo3k_vlm_sft.sh
    run-qwen3-4b-fp8.sh run-qwen3-4b-mis.sh run-qwen2.5-0.5B-megatron-lora.sh run-qwen3-4B-megatron-lora.sh
    run-qwen3-4b-megatron-lora-result.sh run_gemma_4_31b.py run_glm5_3_flash.py run_mimo_v2_6_flash.py
    run_nemotron_3_nano.py run_qwen3_dense.py run_qwen3_sft.py
"""


@pytest.mark.only("miles")
@pytest.mark.timeout(600)
def test_miles_scripts_with_room_for_two_cells_plan_them_with_no_other_change() -> None:
    plans = list(examples(ROOT, partial(plan_of, cells=2), WITH_ROOM.split()))
    assert [plan for plan in plans if "in 2 trainer cells" not in plan.rows.get("Trains", "")] == []
    assert len(plans) >= 14 and "scripts/run_qwen3_dense.py" in [plan.script for plan in plans]


@pytest.mark.only("miles")
@pytest.mark.parametrize("script", MISTAKES)
def test_miles_alone_rejects_the_scripts_that_the_table_corrects(script: str, monkeypatch: pytest.MonkeyPatch) -> None:
    flag = MISTAKES[script]
    monkeypatch.delitem(MISTAKES, script)
    (plan,) = examples(ROOT, plan_of, [script])
    assert not plan.is_parsed_alone and (flag in plan.error or "Dynamic batch size is not supported" in plan.error)
