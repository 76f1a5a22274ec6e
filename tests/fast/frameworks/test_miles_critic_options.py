"""In miles-rl, a critic has its own GPUs, and would need the actor's logprobs for a KL penalty."""

from argparse import Namespace

import pytest

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.miles import options
from trainer_hooks.frameworks.restart import resize


def ppo(**changed):
    gpus = dict(
        actor_num_nodes=1, actor_num_gpus_per_node=4, critic_num_nodes=1, critic_num_gpus_per_node=4, world_size=4
    )
    rollouts = dict(rollout_num_gpus=1, rollout_num_gpus_per_engine=1, rollout_external=False, debug_train_only=False)
    others = dict(use_critic=True, kl_coef=0, colocate=False, offload_train=False, num_trainer_cells=2)
    return Namespace(**gpus | rollouts | others | changed)


@pytest.mark.parametrize("changed", [{"kl_coef": 0.1}, {"colocate": True}, {"critic_num_nodes": 2}])
def test_miles_rl_rejects_a_critic_that_cannot_train_first(changed, monkeypatch):
    monkeypatch.setattr(options, "is_package", lambda: True)
    options.check_trainer_cells(ppo())
    with pytest.raises(ConfigError, match="a critic in miles-rl"):
        options.check_trainer_cells(ppo(**changed))


@pytest.mark.parametrize(("is_package", "gpus"), [(True, [9, 5]), (False, [5, 3])])
def test_a_resumed_run_counts_the_critics_own_gpus(is_package, gpus, monkeypatch):
    monkeypatch.setattr(resize, "is_package", lambda: is_package)
    assert [size.gpus for size in resize.sizes(ppo())] == gpus
