"""A heal receives in place, carries all training state, and is verified by checksums."""

from types import SimpleNamespace

import pytest
import torch
from cells_processes import BothEnds, heal
from hypothesis import given, settings
from hypothesis import strategies as st

from trainer_hooks.cells.ranks.checksums import checksums, fingerprint
from trainer_hooks.cells.ranks.collectives import GroupError
from trainer_hooks.cells.ranks.state import (
    live_optimizer_state,
    load_model_state,
    load_optimizer_state,
    model_state,
    named_tensors,
    replicated_weights,
)


@given(st.integers(1, 70_000), st.integers(0, 8), st.integers(0, 1 << 30))
@settings(max_examples=50)
def test_a_checksum_ignores_alignment_and_detects_any_bit_flip(size, offset, bit):
    view = torch.randint(256, (offset + size,), dtype=torch.uint8, generator=torch.Generator().manual_seed(bit))[
        offset:
    ]
    flipped = view.clone()
    flipped[bit // 8 % size] ^= 1 << bit % 8
    original, aligned, changed = checksums([view, view.clone(), flipped])
    assert original == aligned != changed


def test_a_fingerprint_depends_on_the_order():
    a, b = torch.zeros(8192), torch.ones(8192)
    assert fingerprint([a, b]) != fingerprint([b, a])
    assert fingerprint([torch.cat([a, b])]) != fingerprint([torch.cat([b, a])])


def test_only_tensors_with_the_same_layout_are_overwritten():
    theirs, ours, same = torch.arange(8.0), torch.zeros(8), torch.zeros(3)
    source = {"same": torch.ones(3), "a": theirs[:4], "b": theirs[4:], "new": torch.ones(2)}
    target = {"same": same, "a": ours[4:], "b": ours[:4]}
    heal(source, target, dict, dict.update)
    assert target["same"].data_ptr() == same.data_ptr() and not ours.any()
    assert all(torch.equal(target[name], source[name]) for name in source)


@pytest.mark.parametrize(("message", "error"), [(3, "metadata was corrupted"), (4, "1 of 1 tensors .* /weight")])
def test_corruption_in_transit_fails_the_heal(message, error):
    class Corrupting(BothEnds):
        count = 0

        def receive(self, tensor, peer):
            super().receive(tensor, peer)
            self.count += peer == 0
            if peer == 0 and self.count == message:
                tensor[-1] ^= 1

    with pytest.raises(GroupError, match=error):
        heal({"weight": torch.ones(9)}, {"weight": torch.zeros(9)}, dict, dict.update, Corrupting())


def test_a_lossy_load_fails_the_heal():
    source, target = {"bias": torch.tensor([0.1234])}, {"bias": torch.zeros(1).bfloat16()}
    with pytest.raises(GroupError, match="checksum.*/bias"):
        heal(source, target, dict, lambda own, state: own["bias"].copy_(state["bias"]))


def test_a_router_bias_is_not_rounded_before_the_first_forward_pass():
    source, target = torch.nn.Module(), torch.nn.Module()
    source.register_buffer("expert_bias", torch.tensor([0.1234]))
    target.register_buffer("expert_bias", torch.zeros(1).bfloat16())
    assert fingerprint(replicated_weights(source)) != fingerprint(replicated_weights(target))
    heal(source, target, model_state, load_model_state)
    assert target.expert_bias.item() == source.expert_bias.item()


def _heal_fp16_optimizer(rank, world):
    from megatron.core.optimizer.grad_scaler import DynamicGradScaler
    from megatron_ranks import use_layout

    use_layout()

    def build():
        scaler = DynamicGradScaler(1024.0, 1.0, 2.0, 0.5, growth_interval=2, hysteresis=1)
        return SimpleNamespace(optimizer=torch.optim.Adam([torch.zeros(2)]), grad_scaler=scaler)

    source, target = build(), build()
    for overflow in (True, True, False):
        source.grad_scaler.update(overflow)
    heal(source, target, live_optimizer_state, load_optimizer_state)
    healed = target.grad_scaler.scale.item()
    target.grad_scaler.update(False)
    return healed, target.grad_scaler.scale.item()


def test_the_fp16_loss_scaler_is_carried(one_rank):
    assert one_rank.run(_heal_fp16_optimizer) == [(256.0, 512.0)]


def _heal_trainer(rank, world, checkpoint, distributed, source_steps, target_steps):
    from training_support import _batch, _trainer

    from trainer_hooks.cells.memory import measure_rank
    from trainer_hooks.trainer.step.driver import OptimizerSpec

    def step(trainer):
        trainer.forward_backward(_batch(4, per_token=False))
        trainer.step()
        return trainer.checksums()

    def addresses(state):
        return {path: tensor.data_ptr() for path, tensor in named_tensors([state["model"], state["optimizer"]])}

    def load(trainer, state):
        before, received = addresses(trainer.state(live=True)), addresses(state)
        trainer.load_state(state)
        assert addresses(trainer.state(live=True)) == received, "loading made a copy"
        assert all(before.get(path, address) == address for path, address in received.items()), "not received in place"

    spec = OptimizerSpec(lr=1e-3, lr_decay_style="linear", lr_decay_steps=20, use_distributed_optimizer=distributed)
    source, target = (_trainer(checkpoint, optimizer=spec, dtype="bfloat16", micro_batch_size=4) for _ in range(2))
    for trainer in [source] * source_steps + [target] * target_steps:
        step(trainer)
    heal(source, target, lambda trainer: trainer.state(live=True), load)
    assert [step(target), step(target)] == [step(source), step(source)]
    usage, parameters = (
        measure_rank([source.ddp], source.optimizer).cpu,
        sum(p.numel() for p in source.ddp.parameters()),
    )
    return usage.fixed / parameters, usage.sharded / parameters


@pytest.mark.e2e
@pytest.mark.parametrize("distributed", [False, True])
@pytest.mark.parametrize("steps", [(2, 0), (2, 1), (0, 1)], ids=["fresh", "resumed", "source without steps"])
def test_a_trainer_heals_in_place_and_continues_bitwise(one_rank, checkpoints, distributed, steps):
    (bytes_per_parameter,) = one_rank.run(_heal_trainer, str(checkpoints["qwen3"]), distributed, *steps)
    assert bytes_per_parameter == ((6, 12) if distributed else (18, 0))
