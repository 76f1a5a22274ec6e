"""The launcher's corrections of slime and its Megatron give the right value. They run on slime's main too."""

import asyncio
import copy
import importlib
import re
import statistics
import sys
from argparse import Namespace
from pathlib import Path
from types import SimpleNamespace

import megatron.core
import pytest
import torch
from cells import cells_of, rollout_data, train_in_cells
from framework_modules import framework_module
from moe_job import make_moe_job
from one_step import batch_of, started
from safetensors.torch import load_file, save_file
from scripts import alone
from slow_writes import differing, slow_writer
from worlds import Harness, call, distance, train, weights

from tests.chaos.testbed.job import make_job, options
from trainer_hooks.frameworks.launcher.launch import install
from trainer_hooks.frameworks.options.args import add_launcher_arguments
from trainer_hooks.frameworks.options.inherited_faults import handle_inherited_faults
from trainer_hooks.frameworks.seam.adapter import installed_adapter
from trainer_hooks.frameworks.slime.rollouts.aborted_episodes import retry_aborted_episodes
from trainer_hooks.frameworks.slime.rollouts.rewards import normalize_by_prompt

pytestmark = pytest.mark.only("slime")


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    """The job has four prompts with four answers each."""
    return make_job(tmp_path_factory.mktemp("faults"), rollouts=1)


@pytest.fixture(scope="module")
def host_args(job):
    return Harness(job, add=add_launcher_arguments).args


def sample(reward, prompt=None, episode=None, index=None):
    return framework_module("utils.types").Sample(reward=reward, group_index=prompt, rollout_id=episode, index=index)


def advantages(args, samples, prepare=handle_inherited_faults):
    prepare(args := copy.deepcopy(args))
    return framework_module("data.batch_builder").BatchBuilder(args)._post_process_rewards(samples)[1]


def standardized(*rewards):
    return [(reward - statistics.mean(rewards)) / (statistics.stdev(rewards) + 1e-6) for reward in rewards]


def advantages_in_launch(argv):
    """Two prompts are always solved, one never, and one half of the time. The last episode has two segments."""
    sys.argv = ["train.py", *argv]
    install(installed_adapter("slime"))
    args = framework_module("utils.arguments").parse_args()
    samples = [sample([1.0, 1.0, 0.0, row % 2][row // 4], row // 4, row, row) for row in (*range(16), 15)]
    return framework_module("data.batch_builder").BatchBuilder(args).convert(samples)["rewards"]


@pytest.mark.contract
@pytest.mark.parametrize("more", ["", "--num-trainer-cells 2 --output-dir {}"])
def test_an_episode_with_two_segments_changes_no_advantage(job, tmp_path, more):
    argv, mixed = options(job, *more.format(tmp_path).split(), gpus=2), standardized(0, 1, 0, 1)
    assert alone(advantages_in_launch, argv) == pytest.approx([0] * 12 + mixed + mixed[-1:])


@pytest.mark.contract
def test_segments_with_different_rewards_count_each(host_args):
    """The first prompt's first episode is as in slime's `multi_agent` example. The last prompt has one episode."""
    rows = [(0.8, 0, 0), (1.0, 1, 4), (0.0, 0, 0), (1.2, 0, 1), (0.5, 2, 8), (1.2, 0, 1), (0.0, 1, 5), (0.5, 2, 8)]
    first, second = standardized(0.8, 0.0, 1.2), standardized(1.0, 0.0)
    right = [first[0], second[0], first[1], first[2], 0, first[2], second[1], 0]
    assert advantages(host_args, [sample(*row) for row in rows]) == pytest.approx(right)


@pytest.mark.parametrize("estimator", ["grpo", "gspo", "cispo", "reinforce_plus_plus_baseline", "ppo"])
@pytest.mark.parametrize("size", [1, 3, 8, 100])
def test_a_regular_batch_gets_the_bits_of_slime_alone(host_args, estimator, size):
    changes = {"advantage_estimator": estimator, "n_samples_per_prompt": size, "grpo_std_normalization": size > 1}
    args = Namespace(**vars(host_args) | changes)
    rewards = [0.1] * size + torch.randn(3 * size, generator=torch.Generator().manual_seed(0)).tolist()
    samples = [sample(reward, row // size, index=row) for row, reward in enumerate(rewards)]
    right = advantages(args, samples, prepare=lambda args: None)
    assert advantages(args, samples) == right
    # slime's tau-bench example gives no group_index, and one index to all answers of a prompt.
    assert advantages(args, [sample(reward, index=row // size) for row, reward in enumerate(rewards)]) == right


def test_without_group_indices_only_complete_groups_are_normalized(host_args):
    samples = [sample(float(row % 2), episode=row) for row in (*range(16), 15)]
    mixed = standardized(0, 1, 0, 1)
    assert normalize_by_prompt(host_args, samples)[1] == pytest.approx(4 * mixed + mixed[-1:])
    with pytest.raises(ValueError, match="15 episodes instead of 16.*copy group_index"):
        normalize_by_prompt(host_args, samples[1:])


def doubled(args, samples):
    return [sample.reward for sample in samples], [2 * sample.reward for sample in samples]


def test_the_scripts_own_post_processing_stays(host_args):
    args = Namespace(**vars(host_args) | {"custom_reward_post_process_path": f"{__name__}.doubled"})
    assert advantages(args, [sample(1.0, 0, 0), sample(1.0, 0, 0), sample(3.0, 0, 1)]) == [2.0, 2.0, 6.0]


def fates_of_groups():
    """Run slime's asynchronous worker's step on three groups, and return what it trains and what it takes back."""
    module, states = framework_module("rollout.fully_async_rollout"), framework_module("utils.types").Sample.Status

    async def generate(args, group, **_):
        for prompt in group:
            prompt.response, prompt.status = "generated", states.COMPLETED
        episodes = [[prompt, copy.copy(prompt)] for prompt in group]
        last = episodes[-1][-1]
        last.status = states.COMPLETED if last.label == "finished" else states.ABORTED
        last.remove_sample = last.label == "failed"
        return episodes

    module.generate_and_rm_group = generate
    retry_aborted_episodes()
    trained, returned = [], []
    worker = SimpleNamespace(
        data_buffer=SimpleNamespace(add_samples=returned.extend), output_queue=SimpleNamespace(put=trained.append)
    )
    for label in ("finished", "cut off", "failed"):
        group = [sample(None, index=index) for index in range(2)]
        group[-1].label = label
        episodes = asyncio.run(module.generate_and_rm_group(None, group, evaluation=False))
        module.AsyncRolloutWorker._make_done_cb(worker, label)(SimpleNamespace(result=lambda result=episodes: result))
    return [label for label, _ in trained], [
        [(prompt.label, prompt.response) for prompt in group] for group in returned
    ]


@pytest.mark.only("slime-v0.4.0")
def test_an_episode_whose_segment_was_aborted_is_generated_again():
    assert alone(fates_of_groups) == (["finished", "failed"], [[(None, ""), ("cut off", "")]])


def test_router_biases_of_a_hugging_face_model_keep_their_float32_values(tmp_path, monkeypatch):
    monkeypatch.setenv("TESTBED_BFLOAT16", "1")
    file = make_moe_job(tmp_path, rollouts=1) / "hf/model.safetensors"
    tensors, bias = load_file(file), 5 + torch.arange(8) / 1000  # In bfloat16, all of these are 5.
    routers = [name.removesuffix("weight") for name in tensors if name.endswith("mlp.gate.weight")]
    save_file(tensors | {f"{router}e_score_correction_bias": bias.clone() for router in routers}, file)
    biased = "--moe-router-score-function sigmoid --moe-router-enable-expert-bias --moe-router-bias-update-rate 0"
    with started(tmp_path, biased, prepare=handle_inherited_faults) as host:
        call(host.worlds, "train", 0, batch_of(host))
        loaded = [tensor.tolist() for name, tensor in weights(host.worlds)[0].items() if name.endswith("expert_bias")]
    assert routers and loaded == [bias.tolist()] * len(routers)


def attach_losses(args):
    """Attach a loss to each layer through every autograd function that Megatron's source has for that."""
    from megatron.core.transformer.transformer_layer import TransformerLayer

    root, forward = Path(megatron.core.__file__).parent, TransformerLayer.forward
    scalers = [
        getattr(
            importlib.import_module(".".join(("megatron.core", *file.relative_to(root).with_suffix("").parts))), name
        )
        for file in root.rglob("*.py")
        for name in re.findall(r"^class (\w+AutoScaler)\b", file.read_text(), re.MULTILINE)
    ]
    assert len(scalers) >= 3

    def set_scales(scale):
        for scaler in scalers:
            scaler.set_loss_scale(scale)

    def with_losses(layer, *given, **named):
        layer.config.experimental_attention_variant_loss_scale_func = set_scales
        hidden, context = forward(layer, *given, **named)
        for column, scaler in enumerate(scalers):
            hidden = scaler.apply(hidden, 10 * hidden[..., column].square().mean())
        return hidden, context

    TransformerLayer.forward = with_losses


def test_cells_weight_every_loss_that_a_layer_can_attach(job, tmp_path):
    more = "--custom-megatron-init-path", f"{__name__}.attach_losses", "--data-pad-size-multiplier", "1"
    with Harness(job, *more) as host:
        start, one_rank = train(host, 1, 1)
    run = train_in_cells(job, tmp_path, *more, cells=3, rollouts=1)
    assert distance(start, one_rank) > 1e-3 and distance(one_rank, run.weights[0]) < 1e-5


def test_a_reshardable_checkpoint_with_padded_buckets_holds_the_optimizer(job, tmp_path, monkeypatch):
    monkeypatch.setenv("TESTBED_BFLOAT16", "1")  # In float32, the master weights would be views of the weights.
    (gate := tmp_path / "gate").touch()
    more = "--dist-ckpt-optim-fully-reshardable", "--overlap-grad-reduce", "--ddp-bucket-size", "3000"
    layout = {"cells": 1, "actor": slow_writer(gate), "prepare": handle_inherited_faults}
    saved = str(tmp_path / "saved")
    with cells_of(job, tmp_path / "first", *more, "--save", saved, "--save-interval", "1", **layout) as (group,):
        group.async_train(0, rollout_data(group, 0))
        group.save_model(0, force_sync=True)
        at_save = group._one("optimizer_copy")
    with cells_of(job, tmp_path / "second", *more, "--load", saved, **layout) as (group,):
        assert differing(at_save, group._one("optimizer_copy")) == []
