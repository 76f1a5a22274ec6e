"""What a rank reports in its vote, and how a cell abandons a lost step early."""

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

from trainer_hooks.cells.ranks import early_stop
from trainer_hooks.cells.ranks import rank as rank_module
from trainer_hooks.cells.ranks.collectives import GroupError
from trainer_hooks.cells.ranks.early_stop import EarlyStop
from trainer_hooks.cells.ranks.rank import CellRank
from trainer_hooks.cells.supervision.health import CellTimeouts


def make_rank(model, **watch):
    rank = CellRank()
    rank.join_cells("actor", 0, 0, CellTimeouts(attempt_s=60), host="127.0.0.1")
    rank.configure("unused:1", 1, 0, 1)
    rank.watch_model(model, **watch)
    return rank


def test_a_vote_describes_this_ranks_own_step(monkeypatch):
    clock, model = [0.0], torch.nn.Linear(2, 2).requires_grad_(False)
    monkeypatch.setattr(rank_module, "time", SimpleNamespace(monotonic=lambda: clock[0]))
    rank = make_rank(model)

    def all_reduce_with_a_slow_and_faulty_peer(tensors):
        clock[0] += 100
        tensors[0].fill_(torch.nan)

    rank.cells = SimpleNamespace(world=2, all_reduce=all_reduce_with_a_slow_and_faulty_peer)

    def work():
        for step, value in enumerate([torch.nan, 1.0, -torch.inf]):
            clock[0] += step + 1
            model.bias += step == 2
            gradients = [torch.ones(3), torch.tensor([0.0, value])]
            rank.check_own_gradients(gradients)
            rank.sum_over_cells(gradients)
            rank.commit((0, step))

    with ThreadPoolExecutor() as threads:
        threads.submit(rank.attempt, 1, work)
        votes = [rank.next_vote(1, decision) for decision in (None, True, True, True)][:3]
    assert [(vote.nonfinite, vote.compute_s) for vote in votes] == [(True, 1), (False, 2), (True, 3)]
    assert votes[0].fingerprint == votes[1].fingerprint != votes[2].fingerprint


def _abort_during_micro_batches(index, world, checkpoint, tp, pp):
    from training_support import _batch, _trainer, _whole_gradient

    trainer, data = _trainer(checkpoint, tp=tp, pp=pp, micro_batch_size=1), _batch(12, per_token=False)
    trainer.forward_backward(data)
    expected, started = _whole_gradient(trainer), []
    rank = make_rank(trainer.ddp, lockstep=True)

    def before_forward(module, inputs):
        started.append(1)
        if len(started) == (3 - index if pp > 1 else 2 if tp > 1 else 2 + index):  # Ranks can be at different passes.
            rank.abort_cross_cell("a cell died", 1)

    trainer.ddp.register_forward_pre_hook(before_forward)
    with pytest.raises(GroupError, match="a cell died"):
        rank.attempt(100 * pp + 10 * tp, lambda: trainer.forward_backward(data))
    stopped_after = len(started)
    rank.configure("unused:1", 2, 0, 1)
    rank.attempt(100 * pp + 10 * tp + 1, lambda: trainer.forward_backward(data))
    return stopped_after, torch.equal(_whole_gradient(trainer), expected)


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("tp", "pp", "passes"), [(1, 1, [3, 3]), (2, 1, [2, 2]), (1, 2, [3, 2])], ids=["DP", "TP", "PP"]
)
def test_a_cell_stops_at_the_next_micro_batch_and_can_redo_the_step(two_ranks, checkpoints, tp, pp, passes):
    found = two_ranks.run(_abort_during_micro_batches, str(checkpoints["qwen3"]), tp, pp)
    assert found == [(count, True) for count in passes]


def test_no_rank_stops_if_one_hears_of_the_failure_too_late(monkeypatch):
    monkeypatch.setattr(early_stop, "_AGREE_S", 0.02)
    store = dist.HashStore()
    for rank in range(2):
        stop = EarlyStop(lambda: store, rank, 2, timeout_s=1)
        stop.propose()
        assert not any(stop.should_stop() for _ in range(4))


def _norm_with_ring_order(rank, world, order):
    from megatron.core.optimizer import clip_grads
    from megatron_ranks import use_layout

    from megatron_rollout.patches.grad_norm import use_ordered_grad_norm

    def all_reduce(tensor, **options):
        """Add the squared norms 1 and 1 of two more ranks, in `order`."""
        parts = [tensor.clone(), torch.zeros_like(tensor), torch.zeros_like(tensor)]
        for peer in (1, 2):
            parts[peer].view(-1)[peer % tensor.numel()] = 1.0
        tensor.copy_(sum(parts[index] for index in order))

    use_layout()
    use_ordered_grad_norm()
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(dist, "all_reduce", all_reduce)
        patches.setattr(dist, "get_world_size", lambda group: 3)
        return float(clip_grads.get_grad_norm_fp32([torch.tensor([4096.0])]))


def test_the_gradient_norm_does_not_depend_on_the_ring_order(one_rank):
    assert one_rank.run(_norm_with_ring_order, (0, 1, 2)) == one_rank.run(_norm_with_ring_order, (1, 2, 0))
