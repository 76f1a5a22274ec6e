"""A refusal of cells leads to a layout that is accepted, and the plan estimates that layout's memory."""

import itertools
import re
from argparse import Namespace

import pytest
import torch
import transformers

from trainer_hooks.frameworks.launcher.memory_estimate import describe_memory
from trainer_hooks.frameworks.options.args import trainer_cell_problems

#: The stock script of Qwen3-30B-A3B.
MOE = dict(
    num_trainer_cells=2, actor_num_nodes=1, actor_num_gpus_per_node=8, load=None, save=None, hf_checkpoint="",
    tensor_model_parallel_size=4, expert_model_parallel_size=8, expert_tensor_parallel_size=1, colocate=True,
    rollout_num_gpus_per_engine=8, sglang_ep_size=8, optimizer_cpu_offload=True, offload_train=True, use_kl_loss=True,
    num_layers=48, hidden_size=2048, ffn_hidden_size=6144, num_attention_heads=32, group_query_attention=True,
    num_query_groups=4, kv_channels=128, num_experts=128, moe_ffn_hidden_size=768, moe_layer_freq=[1] * 48,
    vocab_size=151936, untie_embeddings_and_output_weights=True,
)  # fmt: skip


def test_a_refusal_has_the_factors_and_the_remedies():
    (problem,) = trainer_cell_problems(Namespace(**MOE))
    assert problem.endswith(
        "do not make 2 cells of a multiple of 8 GPUs, which follows from TP 4 x CP 1 x PP 1 = 4 and EP 8 x expert TP 1 x "
        "PP 1 = 8 and a colocated server's size = 8. Use 16 GPUs, or --expert-model-parallel-size 4 with "
        "--rollout-num-gpus-per-engine 4 with --sglang-ep-size 4, or --num-trainer-cells 1"
    )


def test_every_remedy_is_accepted(monkeypatch):
    monkeypatch.setattr(
        "trainer_hooks.frameworks.options.args.add_launcher_arguments", lambda parser: parser
    )  # It is slow.
    choices = dict(
        num_trainer_cells=(2, 3, 4),
        actor_num_gpus_per_node=(8, 24),
        tensor_model_parallel_size=(1, 4),
        pipeline_model_parallel_size=(1, 3),
        expert_model_parallel_size=(1, 8),
        expert_tensor_parallel_size=(1, None),
        colocate=(False, True),
    )
    followed = 0
    for values in itertools.product(*choices.values()):
        layout = MOE | dict(zip(choices, values, strict=True))
        for problem in trainer_cell_problems(Namespace(**layout)):
            for remedy in problem.rpartition(". Use ")[2].split(", or "):
                flags = re.findall(r"--(\S+) (\d+)", re.sub(r"(\d+) GPUs", r"--actor-num-gpus-per-node \1", remedy))
                changes = {flag.replace("-", "_"): int(value) for flag, value in flags}
                assert trainer_cell_problems(Namespace(**layout | changes)) == [], (problem, remedy)
                followed += 1
    assert followed > 200


def test_the_estimate_grows_with_the_cells():
    assert describe_memory(Namespace(**MOE | {"expert_model_parallel_size": 4})) == (
        "about 46 GB per GPU and 1,221 GB of host memory per node for the actor, without activations and servers. "
        "One cell would need 46 and 733 GB"
    )


#: Megatron's options for the default config of each family in transformers.
FAMILIES = {
    "llama": dict(num_layers=32, hidden_size=4096, ffn_hidden_size=11008, num_attention_heads=32, vocab_size=32000),
    "deepseek_v3": dict(
        num_layers=61, hidden_size=7168, ffn_hidden_size=18432, num_attention_heads=128, vocab_size=129280,
        multi_latent_attention=True, q_lora_rank=1536, kv_lora_rank=512, qk_head_dim=128, qk_pos_emb_head_dim=64,
        v_head_dim=128, num_experts=256, moe_ffn_hidden_size=2048, moe_shared_expert_intermediate_size=2048,
        moe_layer_freq=[0] * 3 + [1] * 58,
    ),
}  # fmt: skip


@pytest.mark.parametrize("family", FAMILIES)
def test_one_gpu_needs_18_bytes_for_each_parameter_that_transformers_counts(family):
    with torch.device("meta"):
        model = transformers.AutoModelForCausalLM.from_config(transformers.AutoConfig.for_model(family))
    layout = dict(num_trainer_cells=1, actor_num_nodes=1, actor_num_gpus_per_node=1, hf_checkpoint="")
    text = describe_memory(Namespace(**layout, **FAMILIES[family], untie_embeddings_and_output_weights=True))
    assert int(text.split()[1].replace(",", "")) == pytest.approx(18 * model.num_parameters() / 1e9, rel=0.01)
