"""The launcher corrects or refuses the wrong results that Miles' main has corrected since v0.2.1, and its router's."""

import json
import sys
from argparse import Namespace
from types import SimpleNamespace

import pytest
import torch
from framework_modules import framework_module
from scripts import alone

from megatron_rollout.config.flags import ConfigError
from tests.chaos.testbed.job import options
from tests.chaos.testbed.train_host import live_options
from trainer_hooks.frameworks.launcher.launch import install
from trainer_hooks.frameworks.seam.adapter import installed_adapter

pytestmark = pytest.mark.only("miles")
DISTILLS = "--use-opd --opd-type sglang --opd-log-prob-top-k 4 --opd-top-k-strategy only-teacher"
CENTERS = "--loss-type score_centering --rollout-top-logprobs-num 4 --use-miles-router"
DELTAS = "--update-weight-transfer-mode disk-delta --update-weight-disk-dir /d --update-weight-local-checkpoint-dir /l"


@pytest.fixture(scope="module", autouse=True)
def imported_once():
    for name in ("utils.arguments", "backends.megatron_utils.model", "ray.placement_group"):
        framework_module(name)


def parsed(job, more):
    """Return the configuration that Miles' script gets from the launcher, with SGLang's servers and no cells."""
    sys.argv = [
        "train.py",
        *options(job, *live_options(job), "--num-gpus-per-node", "4", *more.split(), generates=True),
    ]
    install(installed_adapter("miles"))
    try:
        return framework_module("utils.arguments").parse_args()
    except SystemExit as end:  # The pool would wait forever for a process that exits.
        raise ValueError(f"the parser has exited with {end}") from None


def router_or_refusal(job, more):
    try:
        return parsed(job, more).router.value
    except ConfigError as error:
        return str(error)


@pytest.mark.parametrize(
    ("more", "expected"),
    [
        (f"{DISTILLS} --opd-topk-per-position", "miles"),
        (DISTILLS, "sglang"),
        ("--rollout-top-p 0.9 --rollout-top-k 8", "miles"),
        ("--rollout-top-logprobs-num 4", "miles"),
    ],
)
def test_a_run_gets_a_router_that_forwards_its_fields(dense, more, expected):
    assert alone(router_or_refusal, dense, more) == expected


def test_a_router_that_the_user_has_chosen_is_refused_and_not_replaced(dense):
    refusal = alone(router_or_refusal, dense, "--rollout-top-logprobs-num 4 --router sglang")
    assert "drops the request field return_flat_raw_output_top_logprobs; leave out --router," in refusal


@pytest.mark.parametrize(
    ("more", "overrides", "refusal"),
    [
        (DELTAS, {"speculative_algorithm": "DFLASH", "speculative_draft_model_path": "/draft"}, "into the draft model"),
        (DELTAS, {"speculative_algorithm": "NGRAM"}, ""),
        (CENTERS, {"speculative_algorithm": "DFLASH", "speculative_accept_threshold_acc": 0.5}, "#5596"),
        (CENTERS, {"speculative_algorithm": "DFLASH"}, ""),
    ],
)
def test_the_speculation_of_a_server_group_is_checked(dense, tmp_path, more, overrides, refusal):
    group = {"worker_type": "regular", "num_gpus": 1, "overrides": overrides}
    (file := tmp_path / "servers.yaml").write_text(
        json.dumps({"sglang": [{"name": "actor", "server_groups": [group]}]})
    )
    result = alone(router_or_refusal, dense, f"{more} --sglang-config {file} --rollout-num-gpus 1")
    assert refusal in result if refusal else result in ("miles", "sglang")


def refusals_of_rollouts(job):
    """Log four rollouts as Miles' executor does, and return each one's refusal and whether Miles would cut it by rows."""
    config = parsed(job, "--custom-generate-function-path miles.rollout.generate_hub.single_turn.generate")
    conversion, make_sample = (
        framework_module("ray.rollout.train_data_conversion"),
        framework_module("utils.types").Sample,
    )
    hook = config.custom_rollout_log_function_path
    hook_options = framework_module("utils.args.custom_view").compute_custom_function_config(config, hook)
    results, images = [], {"pixel_values": torch.ones(1)}
    for episodes, inputs in (
        ([*range(8), 7], None),
        ([*range(8)], images),
        ([*range(8), 7], images),
        ([0, 1] * 4, None),
    ):
        samples = [make_sample(rollout_id=episode, reward=0.0, multimodal_train_inputs=inputs) for episode in episodes]
        data = {"rollout_ids": episodes} | ({"multimodal_train_inputs": [inputs]} if inputs else {})
        trainer = SimpleNamespace(supports_precomputed_schedule=True)
        is_split = len(set(episodes)) < len(episodes) and not conversion.can_precompute_dp_schedule(
            config, data, trainer
        )
        try:
            framework_module("utils.function_registry").load_function(hook)(0, hook_options, samples, {}, 1.0)
            results.append((is_split, False))
        except ConfigError as error:
            results.append((is_split, "#5705" in str(error)))
    return results


def test_a_rollout_is_refused_exactly_if_miles_would_split_its_episodes(dense):
    assert alone(refusals_of_rollouts, dense) == [(False, False), (False, False), (True, True), (True, True)]


def run_init_hook(config):
    """Call the init hook as Miles' train actor does."""
    trainer = framework_module("utils.args.trainer_utils").compute_trainer_config(
        config, config.raw_megatron.trainers[0]
    )
    hook = config.custom_megatron_init_path
    hook_options = framework_module("utils.args.custom_view").compute_custom_function_config(trainer, hook)
    framework_module("utils.function_registry").load_function(hook)(hook_options)


def tokens_under_image_rows(job):
    """Return the tokens that each of two CP ranks would replace by an image's features."""
    run_init_hook(parsed(job, "--allgather-cp --context-parallel-size 2 --actor-num-gpus-per-node 2"))
    parallel, data = (framework_module(f"backends.training_utils.{name}") for name in ("parallel", "data.rollout"))
    scatter = framework_module("backends.training_utils.data.context_parallel").scatter_cp_rows
    rollout = {
        "tokens": [torch.arange(10, 16), torch.arange(20, 26)],
        "total_lengths": [6, 6],
        "response_lengths": [2, 2],
        "loss_masks": [torch.ones(2, dtype=torch.int)] * 2,
        "multimodal_train_inputs": [{"mm_image_positions": torch.tensor([row])} for row in (1, 3)],
    }
    replaced = []
    for rank in range(2):
        parallel._parallel_state = Namespace(cp=Namespace(rank=rank, size=2), tp=Namespace(size=1))
        iterator = data.DataIterator(rollout, 2)
        batch = framework_module("backends.megatron_utils.model").get_batch(iterator, [*rollout], 1, allgather_cp=True)
        rows = batch["multimodal_train_inputs"]["mm_image_positions"]
        marked = scatter(torch.zeros(6, 1, 1), torch.ones(2, 1), rows, sp_rank=0)
        replaced.append(batch["tokens"][0, marked.flatten().bool()].tolist())
    return replaced


def test_each_cp_rank_gets_the_features_of_its_own_image_tokens(dense):
    assert alone(tokens_under_image_rows, dense) == [[11], [23]]


def adapters_in_the_norm(job):
    """Return the parameters of the experts' adapters that Megatron's gradient norm counts on each of two EP ranks."""
    from megatron.core import parallel_state
    from megatron.core.transformer.module import param_is_not_shared

    layout = "--expert-model-parallel-size 2 --actor-num-gpus-per-node 2"
    run_init_hook(parsed(job, f"{layout} --lora-rank 2 --target-modules o_proj --megatron-to-hf-mode raw"))
    modules = framework_module("backends.megatron_utils.lora.native.modules.moe")
    context = SimpleNamespace(tp_rank=0, lora=SimpleNamespace(rank=2, a_init_method="kaiming", seed=0))
    sizes = dict(
        reference=torch.zeros(()), context=context, num_local_experts=2, moe_intermediate=4, width=4, is_ep=True
    )
    counted = []
    for rank in range(2):
        parallel_state.get_expert_model_parallel_rank = lambda rank=rank: rank
        first = modules.LoRAGroupedFC1(hf_prefix="", hf_leaves=("gate", "up"), **sizes)
        second = modules.LoRAGroupedFC2(hf_prefix="", hf_leaf="down", **sizes)
        parameters = (*first.named_parameters(), *second.named_parameters())
        counted.append({name for name, parameter in parameters if param_is_not_shared(parameter)})
    return counted


def test_the_gradient_norm_counts_an_adapter_that_all_ep_ranks_hold_once(experts):
    per_expert = {"w1_B", "w3_B", "w2_A"}
    assert alone(adapters_in_the_norm, experts) == [per_expert | {"w1_A", "w3_A", "w2_B"}, per_expert]
