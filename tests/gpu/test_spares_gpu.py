"""Warm spares hold no GPU memory, and a new server copies its weights over NCCL."""

import subprocess
import sys

import fake_framework
import pytest
from spare_servers import check_takeover_and_copy

from trainer_hooks.frameworks.seam.adapter import use_adapter


def test_the_imports_of_a_spare_create_no_cuda_context():
    code = """import torch
from megatron_rollout.runtime.device import holds_gpu_memory
from trainer_hooks.trainer.step.worker import TrainerWorker
TrainerWorker.stand_by()
assert not holds_gpu_memory()
torch.zeros(1, device="cuda")
assert holds_gpu_memory()"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=300)


@pytest.mark.gpus(2)
@pytest.mark.timeout(900)
def test_a_spare_becomes_a_server_and_copies_the_weights_of_another(tmp_path):
    use_adapter(fake_framework.EITHER)
    check_takeover_and_copy(tmp_path, hidden=256, heads=4, kv_heads=2, head_dim=64, ffn=512)
