"""Steps of Miles' own train actors with adapters on experts."""

import importlib

import pytest
import torch
from lora_runs import distance, lora_options, make_model, saved_adapter
from one_step import StepActor, started
from test_lora_runs import pytestmark  # noqa: F401
from worlds import call

from trainer_hooks.cells.ranks.state import live_optimizer_state, model_state
from trainer_hooks.migrations.adapter_state import Position, join_shards

EXPERTS = "--moe-grouped-gemm --expert-tensor-parallel-size 1 --save-interval 1"


@pytest.fixture(autouse=True)
def import_the_bridge_once():
    importlib.import_module("megatron.bridge.training.config")


def test_adapters_on_experts_get_the_gradient_of_one_rank_with_tp_and_without_ep(tmp_path):
    """The compared step is the second, because A has no gradient while B is zero."""
    job = make_model(tmp_path / "job", experts=4, rollouts=2)
    options = f"{EXPERTS} --megatron-to-hf-mode bridge --target-modules gate_proj,up_proj,down_proj"
    first = f"--lora-adapter-path {tmp_path}/1/iter_0000000/adapter --tensor-model-parallel-size 2 --sequence-parallel"
    norms = []
    for ranks, more, rollouts in ((1, "", (0, 1)), (2, first, (1,))):
        with started(job, f"{options} --save {tmp_path}/{ranks} {more}", ranks, options=lora_options) as host:
            for rollout in rollouts:
                call(host.worlds, "metrics")
                call(host.worlds, "train", rollout, host.batch(rollout, dp_size=1))
                call(host.worlds, "save_model", rollout)
            (outcomes,) = call(host.worlds, "outcome")
            norms += [metrics["actor train/grad_norm"] for _, metrics in outcomes if "actor train/grad_norm" in metrics]
    before, expected = (saved_adapter(tmp_path / "1", rollout) for rollout in (0, 1))
    error = distance(saved_adapter(tmp_path / "2", 1), expected)
    print(f"the step is off by {error:.1e}, and the gradient norms are {norms}")
    assert all(".experts." in name for name in expected)
    assert error <= 1e-6 < distance(before, expected) / 100
    assert norms[1:] == pytest.approx(norms[:1], rel=1e-5)


class FormerSaver(StepActor):
    def save_as_before(self, directory):
        """Write what release 0.8.0 had in `trainer_state/`, and return the state that Miles itself gathers, by name."""
        from miles.backends.megatron_utils.lora.checkpoint import DistributedOptimizerMembers

        state = dict(model=list(map(model_state, self.model)), optimizer=live_optimizer_state(self.optimizer))
        torch.save(state | dict(scheduler={}, backups={}), directory / f"rank{torch.distributed.get_rank()}.pt")
        members = DistributedOptimizerMembers(self.adapter_slots, self.optimizer, self.model, precision_aware=False)
        names = {weight: name for name, weight in self._named_actor_weights()}
        weights, (gathered, _) = self.adapter_slots.slot_parameters(0), members._whole_state()
        return {names[weights[index]]: [tensor.numpy() for tensor in gathered[index].values()] for index in gathered}


def test_the_former_shards_of_two_ranks_with_ep_join_to_what_miles_gathers(tmp_path, monkeypatch):
    monkeypatch.setenv("TESTBED_BFLOAT16", "1")
    job = make_model(tmp_path / "job", experts=4, dtype="bfloat16", rollouts=2)
    more = f"{EXPERTS} --save {tmp_path}/saved --megatron-to-hf-mode bridge --target-modules all-linear"
    with started(job, f"{more} --expert-model-parallel-size 2", 2, actor=FormerSaver, options=lora_options) as host:
        for rollout in range(2):
            call(host.worlds, "train", rollout, host.batch(rollout, dp_size=2))
        (gathered,) = call(host.worlds, "save_as_before", tmp_path)
    for rank in range(2):
        joined = join_shards([tmp_path / "rank0.pt", tmp_path / "rank1.pt"], Position((0, 1), (0, 1), (rank, 2)))
        expected = {name: tuple(map(torch.tensor, arrays)) for name, arrays in (gathered[0] | gathered[rank]).items()}
        torch.testing.assert_close(joined.tensors, expected, rtol=0, atol=0)
        assert joined.steps == 2
