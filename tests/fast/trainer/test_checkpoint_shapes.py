"""The weight check of `--load` accepts what the ranks of the same model save, and rejects another model."""

from argparse import Namespace

import pytest
import torch
from tiny_models import FAMILIES, MIXTURES
from training_support import _trainer

from trainer_hooks.trainer.checkpoint_files import _check_weights


def _save(rank, world, checkpoint, directory, options):
    torch.save((None, {"model": _trainer(checkpoint, **options).state()["model"]}), directory / f"{rank}.pt")


@pytest.mark.e2e
@pytest.mark.parametrize(("tp", "pp"), [(2, 1), (1, 2)])
@pytest.mark.parametrize(
    ("family", "role"),
    [
        *((family, "actor") for family in sorted({*FAMILIES, *MIXTURES, "glm4", "qwen3_5_text"})),
        ("qwen3-tied", "critic"),
    ],
)
def test_saved_shards_fit_only_their_own_model(two_ranks, checkpoints, tmp_path, family, role, tp, pp):
    def check(model):
        layout = {"tensor_model_parallel_size": tp, "pipeline_model_parallel_size": pp}
        layout |= {f"critic_{name}": size for name, size in layout.items()}
        args = Namespace(hf_checkpoint=str(checkpoints[model]), critic_load=None, from_rollout=None, **layout)
        _check_weights(args, tmp_path, ["0.pt", "1.pt"], critic=role == "critic")

    two_ranks.run(_save, str(checkpoints[family]), tmp_path, dict(tp=tp, pp=pp, role=role))
    check(family)
    with pytest.raises(ValueError, match="was saved with"):
        check("qwen2" if family == "llama" else "llama")
