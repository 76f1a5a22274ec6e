"""An exported model loads as it was trained, and an error while saving it reaches every rank."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch
from dist_utils import RankPool
from training_support import _batch, _trainer


def _full_disk_case(rank: int, world: int, checkpoint: str, directory: str) -> list[str]:
    from unittest import mock

    from megatron_ranks import build_rank

    from megatron_rollout.model import weights as module

    rollout = build_rank(checkpoint, pp=2)
    said = []

    def save(target: str) -> None:
        try:
            module.save_hf(rollout, target, source=checkpoint)
            said.append("saved")
        except (OSError, RuntimeError, ValueError) as error:
            said.append(f"{type(error).__name__}: {error}")

    with mock.patch.object(module, "save_file", side_effect=OSError("no space left") if rank else None):
        save(directory)
    save(checkpoint)  # This directory is neither empty nor written by `save_hf`.
    save(directory)
    return said


def test_checkpoint_write_error_reaches_all_ranks(
    two_ranks: RankPool, checkpoints: dict[str, Path], tmp_path: Path
) -> None:
    first, second = two_ranks.run(_full_disk_case, str(checkpoints["llama"]), str(tmp_path / "saved"))
    other = "OtherRankFailed: another rank of the cell failed: "
    assert first[0] == other + "OSError: no space left" and second[0] == "OSError: no space left"
    assert first[1].startswith("ValueError: ") and second[1] == other + first[1]
    assert first[2] == second[2] == "saved" and (tmp_path / "saved" / "model.safetensors.index.json").is_file()


def _train_and_export(rank, world, checkpoint, directory):
    trainer = _trainer(checkpoint, tp=world, temperature=1.0)
    data = _batch(5, per_token=True)
    trainer.forward_backward(data)
    trainer.step()
    trainer.save_hf(directory)
    return [list(map(int, tokens)) for tokens in data["tokens"]], [row.tolist() for row in trainer.logprobs(data)]


@pytest.mark.e2e
@pytest.mark.parametrize("key", ["dtype", "torch_dtype"])
def test_a_plain_load_of_a_bfloat16_model_trained_in_float32_gives_the_trainers_logprobs(
    two_ranks, checkpoints, tmp_path, key
):
    from transformers import AutoModelForCausalLM

    source = tmp_path / "source"
    AutoModelForCausalLM.from_pretrained(checkpoints["qwen2"], dtype=torch.bfloat16).save_pretrained(source)
    config = json.loads((source / "config.json").read_text())
    config[key] = config.pop("dtype")
    (source / "config.json").write_text(json.dumps(config))
    (samples, trained), _ = two_ranks.run(_train_and_export, str(source), str(tmp_path / "export"))
    model = AutoModelForCausalLM.from_pretrained(tmp_path / "export")
    assert any(trained)
    for tokens, expected in zip(map(torch.tensor, samples), trained, strict=True):
        logprobs = model(tokens[None]).logits[0, :-1].log_softmax(-1).gather(1, tokens[1:, None])[:, 0]
        assert logprobs[len(logprobs) - len(expected) :].tolist() == pytest.approx(expected, abs=1e-4)
