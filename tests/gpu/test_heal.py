"""A heal over NCCL stays within the training peak, and the healed rank continues bitwise like its source."""

from contextlib import closing
from types import SimpleNamespace

import pytest
import torch
from cells_processes import heal
from gpu_ranks import GPUS, rank_pool
from refit_ranks import on_both
from training_support import _batch, _trainer

from megatron_rollout.runtime.device import device
from trainer_hooks.cells.memory import measure_rank
from trainer_hooks.cells.ranks.checksums import checksums, fingerprint
from trainer_hooks.cells.ranks.collectives import CrossCellGroup, StoreServer
from trainer_hooks.cells.ranks.state import live_optimizer_state, load_optimizer_state
from trainer_hooks.cells.ranks.state_transfer import receive_state, send_state
from trainer_hooks.cells.supervision.health import CellTimeouts
from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint

pytestmark = pytest.mark.timeout(600)


def _train_and_heal(checkpoint, store, cell):
    from trainer_hooks.trainer.step.driver import OptimizerSpec

    optimizer = OptimizerSpec(lr=1e-3, use_distributed_optimizer=True)
    trainer = _trainer(checkpoint, dtype="bfloat16", optimizer=optimizer, micro_batch_size=8)
    estimate = measure_rank([trainer.ddp], trainer.optimizer).gpu.total()
    for _ in range(2 - cell):  # The receiver already has optimizer state, which is the worst case for memory.
        trainer.forward_backward(_batch(4, per_token=False))
        trainer.step()
    found = {"estimate": estimate, "training": torch.cuda.max_memory_allocated()}
    found["resident"] = torch.cuda.memory_allocated()
    if GPUS:
        torch.cuda.reset_peak_memory_stats()
    with closing(CrossCellGroup("heal", device=device(), timeouts=CellTimeouts(configure_s=200))) as group:
        group.configure(store, 1, cell, 2)
        state = trainer.state(live=True)
        if cell == 0:
            send_state(group, 1, state)
        else:
            receive_state(group, 0, trainer.load_state, into=state, read_back=lambda: trainer.state(live=True))
    found["heal"] = torch.cuda.max_memory_allocated()
    for gradient in trainer.gradients():
        gradient.fill_(0.01)
    trainer.step()
    return found | {"weights": fingerprint(trainer.model.parameters())}


def _source(rank, world, checkpoint, store):
    return _train_and_heal(checkpoint, store, 0)


def _receiver(rank, world, checkpoint, store):
    return _train_and_heal(checkpoint, store, 1)


@pytest.mark.gpus(2)
def test_a_heal_needs_no_second_copy_of_the_state(tmp_path):
    with rank_pool(1) as first, rank_pool(1, last_gpus=True) as second, closing(StoreServer()) as store:
        characters = "".join(map(chr, range(0x100, 0x180)))
        checkpoint = make_checkpoint(tmp_path / "model", characters=characters, hidden=1024, ffn=2048)
        (source,), (receiver,) = on_both(first, _source, second, _receiver, str(checkpoint), store.address)
    print("bytes:", source, receiver)
    assert source["weights"] == receiver["weights"]
    for rank in (source, receiver):
        assert rank["heal"] <= 1.05 * rank["training"]
        assert rank["heal"] <= rank["resident"] + 2 * CrossCellGroup.piece_bytes
        assert rank["estimate"] == pytest.approx(rank["resident"], abs=80 << 20)  # cuBLAS has two 32 MiB workspaces.


def test_an_offloaded_optimizer_continues_bitwise():
    from megatron.core.optimizer.cpu_offloading import HybridDeviceOptimizer

    def build():
        weights = [torch.randn(1000, device="cuda").bfloat16() for _ in range(4)]
        classes = dict(cpu_optimizer_cls=torch.optim.AdamW, gpu_optimizer_cls=torch.optim.AdamW)
        optimizer = HybridDeviceOptimizer(weights, offload_fraction=0.5, param_update_in_fp32=True, lr=0.1, **classes)
        return SimpleNamespace(optimizer=optimizer, weights=weights)

    def step(part):
        for weight in part.weights:
            weight.grad = weight.sin()
        # megatron-core casts the gradients that stay on the GPU on this stream, and then uses them without waiting for it.
        part.optimizer._d2h_stream = torch.cuda.current_stream()
        part.optimizer.step()
        torch.cuda.synchronize()
        return fingerprint(part.weights)

    source, healed = build(), build()
    assert step(source) != step(source)
    heal(source, healed, live_optimizer_state, load_optimizer_state)
    assert [step(healed), step(healed)] == [step(source), step(source)]


def test_checksums_do_not_depend_on_the_device():
    data = torch.randn(100_003).bfloat16()
    on_gpu, on_cpu = checksums([data.cuda()[1:], data[1:].clone()])
    assert on_gpu == on_cpu
