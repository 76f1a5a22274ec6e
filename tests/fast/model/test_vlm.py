"""The language model of a VLM generates, and saving preserves the vision encoder's weights."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from dist_utils import RankPool


def _case(rank: int, world: int, checkpoint: str, directory: str) -> dict[str, Any]:
    """Compare a language model alone and inside a VLM checkpoint, in generation and after saving."""
    import json

    import torch
    from megatron_ranks import build_rank, drain
    from refit_payloads import _payload
    from safetensors.torch import load_file, save_file

    from megatron_rollout.model.checkpoint import HFReader
    from megatron_rollout.model.weights import save_hf
    from megatron_rollout.types import GenerationRequest, SamplingParams

    def answer(rollout: Any) -> tuple[int, ...]:
        rollout.engine.add(GenerationRequest("a", (5, 6, 7), SamplingParams(temperature=0.0, max_new_tokens=8)))
        return tuple(drain(rollout.engine)["a"].output_ids)

    text = load_file(f"{checkpoint}/model.safetensors")
    apart = dict(text)
    config = json.loads((Path(checkpoint) / "config.json").read_text())
    for layer in range(2 if "num_experts" in config else 0):  # These VLMs fuse a layer's experts into one tensor.
        at = f"model.layers.{layer}.mlp.experts"
        experts = [[text.pop(f"{at}.{i}.{x}_proj.weight") for x in ("gate", "up", "down")] for i in range(8)]
        text[f"{at}.gate_up_proj"] = torch.stack([torch.cat(expert[:2]) for expert in experts])
        text[f"{at}.down_proj"] = torch.stack([expert[2] for expert in experts])
    kind = config["model_type"].removesuffix("_text")
    kind = {"deepseek_v3": "kimi_k25"}.get(kind, kind)

    def seeing(text: dict[str, Any]) -> dict[str, Any]:
        if kind == "kimi_k25":
            named = {f"language_model.{name}": tensor for name, tensor in text.items()}
            return named | {"vision_tower.patch_embed.weight": torch.ones(3, 2)}
        named = {name.replace("model.", "model.language_model.", 1): tensor for name, tensor in text.items()}
        return named | {"model.visual.patch_embed.weight": torch.ones(3, 2)}

    tensors, apart = seeing(text), seeing(apart)
    whole, saved = Path(directory) / "whole", Path(directory) / "saved"
    whole.mkdir()
    save_file(tensors, whole / "model.safetensors")
    (whole / "config.json").write_text(json.dumps({"model_type": kind, "text_config": config, "vision_config": {}}))

    rollout = build_rank(checkpoint)
    if kind != "kimi_k25":  # The frameworks always use the VLM weight names for Qwen3.5.
        rollout.do_check_weights("reset_tensors")
        rollout.do_update_weights_from_tensor([_payload(list(apart.items()))], weight_version=1)
    alone, rollout = answer(rollout), build_rank(str(whole))
    save_hf(rollout, saved, source=whole)
    read = HFReader(saved)
    changed = [n for n, t in apart.items() if n not in read or not torch.equal(read(n, 0, 0, len(t)), t)]
    answers = {answer(rollout)}
    # The frameworks send one tensor per expert, and their bridges send fused ones. slime uses text-only names for Kimi.
    for version, sent in enumerate((tensors, apart, text, None), 1):
        rollout.do_check_weights("reset_tensors")
        if sent is None:
            rollout.do_update_weights_from_disk(str(whole), weight_version=version)
        else:
            rollout.do_update_weights_from_tensor([_payload(list(sent.items()))], weight_version=version)
        answers.add(answer(rollout))
    return {"same": answers == {alone}, "changed": changed}


@pytest.mark.e2e
@pytest.mark.parametrize("family", ["qwen3_5_text", "qwen3_5_moe_text", "deepseek_v3"])
def test_a_vlm_generates_text_and_keeps_its_vision_weights(
    one_rank: RankPool, checkpoints: dict[str, Path], tmp_path: Path, family: str
) -> None:
    (result,) = one_rank.run(_case, str(checkpoints[family]), str(tmp_path))
    assert result == {"same": True, "changed": []}
