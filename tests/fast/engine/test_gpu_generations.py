"""The choice of attention kernels and their tilings on each generation of GPUs."""

from types import SimpleNamespace
from unittest import mock

from megatron_ranks import use_layout

from megatron_rollout.config.engine import EngineConfig


def _choices(rank, world):
    use_layout()
    import torch

    from megatron_rollout.engine import backends as choice
    from megatron_rollout.engine import forward_fused  # noqa: F401  (It is imported before the mocks apply.)
    from megatron_rollout.kernels.planned_attention import _tilings

    backends = {}
    for major in (8, 9, 10, 12):
        with (
            mock.patch.multiple(choice, on_gpu=lambda: True, runs_triton=lambda: True),
            mock.patch("megatron.core.transformer.attention.HAVE_FA4", True),
            mock.patch("torch.cuda.get_device_capability", return_value=(major, 0)),
            mock.patch("importlib.util.find_spec"),
        ):
            backends[major] = choice.choose_forward(EngineConfig(), SimpleNamespace(latent=None, indexer=None)).name
    return backends, [_tilings(128, torch.bfloat16, 228 * 1024, major)[0].occupancy for major in (9, 10)]


def test_blackwell_gets_kernels_that_run_there(one_rank):
    ((backends, occupancies),) = one_rank.run(_choices)
    assert backends == {8: "triton", 9: "flash+decode", 10: "flash+decode", 12: "triton"}
    assert occupancies == [3, 2]
