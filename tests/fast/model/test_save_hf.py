"""An error while saving a Hugging Face checkpoint reaches every rank."""

from __future__ import annotations

from pathlib import Path

from dist_utils import RankPool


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
