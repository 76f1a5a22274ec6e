"""Miles converts Nemotron's weights through megatron-bridge, and a server that receives them matches transformers.

It needs the environment of `make_env.sh` beside this file. Megatron's model is built and converted, but never run.
"""

import os
import runpy
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from environment import ROOT
from framework_runs import PLAIN_PYTHON

from tests.chaos.testbed.train_host import outside

pytestmark = [pytest.mark.slow, pytest.mark.transformer_engine]
SUPPORT = ROOT / "tests/fast/support"
#: Latent experts as in Super and Ultra, plain ones as in Nano 30B, and a dense model as Nano 4B.
MODELS = {
    "latent": dict(hybrid_override_pattern="ME*E"),
    "plain": dict(hybrid_override_pattern="ME*E", moe_latent_size=None),
    "dense": dict(hybrid_override_pattern="M-*-", moe_latent_size=None),
}


class _GatedNorm(torch.nn.Module):
    """Holds the weight of mamba_ssm's norm. That package needs a GPU, and Megatron's layer cannot be built without it."""

    def __init__(self, size, *, device, dtype, **_):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(size, dtype=dtype))


def _converted(checkpoint, vocab_size):
    """Load a checkpoint into Megatron as Miles does, and return the buckets of Miles' weight update."""
    import miles
    from megatron.bridge import AutoBridge
    from miles.backends.megatron_utils.named_weights import named_params_and_buffers
    from miles.backends.megatron_utils.update_weight import hf_weight_iterator as iterators

    runpy.run_path(Path(next(iter(miles.__path__))).with_name("miles_plugins") / "megatron_bridge/nemotron_h.py")
    bridge = AutoBridge.from_hf_pretrained(checkpoint)
    assert type(bridge._model_bridge).__name__ == "MilesNemotronHBridge"
    provider = bridge.to_megatron_provider(load_weights=False)
    provider.gradient_accumulation_fusion = provider.moe_permute_fusion = provider.moe_shared_expert_overlap = False
    provider.perform_initialization = False
    provider.finalize()
    model = provider.provide_distributed_model(wrap_with_ddp=False, use_cpu_initialization=True)
    bridge.load_hf_weights(model)
    args = SimpleNamespace(
        hf_checkpoint=checkpoint,
        megatron_to_hf_mode="bridge",
        ref_load=None,
        custom_model_provider_path=None,
        update_weight_buffer_size=50_000,
        backend=SimpleNamespace(vocab_size=vocab_size, q_lora_rank=None),
    )
    placement = iterators.WeightUpdatePlacement(gather_pp=True)
    iterator = iterators.get_hf_weight_iterator(
        args, model, required_placement=placement, model_name="nemotronhconfig", quantization_config=None
    )
    weights = dict(named_params_and_buffers(args, model, convert_to_global_name=False))
    buckets = iterator.iter_hf_weights(weights)
    return [[(name, tensor.detach().clone()) for name, tensor in bucket] for bucket in buckets]


@pytest.fixture
def megatron():
    """Provide a world of one rank, in which mamba_ssm seems to be installed."""
    from megatron.core import parallel_state
    from megatron.core.ssm import mamba_mixer
    from megatron.core.tensor_parallel import model_parallel_cuda_manual_seed

    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    parallel_state.initialize_model_parallel()
    model_parallel_cuda_manual_seed(0)
    of_miles = SimpleNamespace(pp=SimpleNamespace(rank=0, size=1, group=torch.distributed.group.WORLD))
    with (
        mock.patch.multiple(mamba_mixer, HAVE_MAMBA_SSM=True, ExtendedRMSNorm=_GatedNorm),
        mock.patch("miles.backends.training_utils.parallel._parallel_state", of_miles),
    ):
        yield
    parallel_state.destroy_model_parallel()
    torch.distributed.destroy_process_group()


def test_a_server_matches_transformers_after_an_update_from_miles(megatron, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path, str(SUPPORT)])
    from tiny_models import VOCAB, make_model

    for name, changes in MODELS.items():
        for seed, version in enumerate(("old", "new")):
            make_model("nemotron_h", tmp_path / name / version, seed=seed, **changes)
        with mock.patch.dict(os.environ):  # Megatron's model sets variables that no other process should inherit.
            buckets = _converted(str(tmp_path / name / "new"), VOCAB)
        assert len(buckets) > 1
        torch.save(buckets, tmp_path / name / "update.pt")
    command = [PLAIN_PYTHON, SUPPORT / "stored_update.py", *(tmp_path / name for name in MODELS)]
    paths = {"PYTHONPATH": f"{ROOT}:{ROOT / 'plugins'}"}
    done = subprocess.run(command, env=outside() | paths, stdout=subprocess.PIPE, text=True, check=True, timeout=280)
    differences = [list(map(float, line.split())) for line in done.stdout.splitlines()[-len(MODELS) :]]
    assert len(differences) == len(MODELS) and all(before > 0.1 and after < 1e-4 for before, after in differences)
