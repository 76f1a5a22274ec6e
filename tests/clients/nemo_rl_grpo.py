"""Run NeMo RL's own `setup` and `grpo_train` with our `MegatronGeneration`: nemo_rl_grpo.py CHECKOUT MODEL OUTPUT

The configuration, clusters, batches, weight synchronizer and rollout loop are NeMo RL's. Its policy needs Megatron Bridge
and GPUs, so `Policy` stands in for it. Ray counts GPUs that do not exist, and everything runs on the CPU.
"""

import json
import re
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock, patch

CHECKOUT, MODEL, OUTPUT = map(Path, sys.argv[1:])
sys.path.insert(0, str(CHECKOUT))
sys.modules |= {name: MagicMock() for name in ("mlflow", "swanlab", "wandb")}  # NeMo RL imports its loggers eagerly.

# ruff: noqa: E402
import ray
import torch
from nemo_rl.algorithms import grpo
from nemo_rl.distributed.batched_data_dict import BatchedDataDict
from nemo_rl.distributed.virtual_cluster import RayVirtualCluster
from nemo_rl.environments.interfaces import EnvironmentReturn
from nemo_rl.models.generation import configure_generation_config
from nemo_rl.utils.config import load_config, parse_hydra_overrides, register_omegaconf_resolvers
from omegaconf import OmegaConf
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy
from transformers import AutoModelForCausalLM, AutoTokenizer

from megatron_rollout import MegatronGeneration
from megatron_rollout.config.rollout import rollout_spec
from megatron_rollout.nemo_rl import refit_group
from megatron_rollout.nemo_rl.setup import config_of, rollout_config
from megatron_rollout.rank.worker import RolloutWorker
from megatron_rollout.runtime.placement import start_ray

RECIPES = CHECKOUT / "examples/configs/recipes/llm"
#: A training step multiplies every weight by this.
GROWTH = 1.25


class Trainer(RolloutWorker):
    """A rank with a Megatron model, which it sends to dedicated cells or shares with a colocated one."""

    def load(self, spec, colocated):
        from megatron_rollout.distributed import parallel
        from megatron_rollout.rank.rollout_rank import RolloutRank

        self.join_world(*self.serve_world_store(), rank=0, world_size=1)
        parallel.init_megatron(tp=1, pp=1, seed=1, timeout_s=60)
        self.part = RolloutRank(spec)
        if colocated:
            self.host_rollout(RolloutRank(spec, model=self.part.model), 0)

    def join(self, ip, port, world_size, backend):
        from megatron_rollout.distributed import parallel

        self.refit_store = parallel.serve_store(ip, 60, port)
        group = refit_group(ip, port, world_size=world_size, train_world_size=1, backend=backend, timeout_s=60)
        self.part.refit_member.join(group | {"rank": 0}, source=self.part)

    def send(self, version):
        self.part.refit_member.prepare(version)
        self.part.refit_member.move()

    def step(self, growth):
        for weight in self.part.model.parameters():
            weight.data.mul_(growth)


class Policy:
    """Each step records how far the rollout's logprobs are from those of transformers with the trainer's weights."""

    def __init__(self, cluster, config, **_):
        place = PlacementGroupSchedulingStrategy(cluster.get_placement_groups()[0], 0)
        self.worker = ray.remote(num_cpus=1, max_concurrency=8)(Trainer).options(scheduling_strategy=place).remote()
        self.worker_group = SimpleNamespace(workers=[self.worker])
        own = config_of(self, config)
        ray.get(self.worker.load.remote(rollout_spec(own, str(MODEL)), own.colocate))
        self.reference = AutoModelForCausalLM.from_pretrained(MODEL).requires_grad_(False)
        self.version = 0
        self.steps = []

    def _nothing(self, *_, **__):
        pass

    print_node_ip_and_gpu_id = offload_before_refit = offload_after_refit = _nothing
    prepare_for_lp_inference = prepare_for_training = _nothing

    def init_collective_mcore_generation(self, ip, port, world_size, rank_offset, refit_backend):
        return [self.worker.join.remote(ip, port, world_size, refit_backend)]

    def swap_weights_via_reshard(self, is_source):
        self.version += 1
        return [self.worker.send.remote(self.version)]

    def get_logprobs(self, data, timer=None):
        ids = data["input_ids"]
        logprobs = self.reference(ids).logits[:, :-1].log_softmax(-1).gather(-1, ids[:, 1:, None])[..., 0]
        return BatchedDataDict(logprobs=torch.nn.functional.pad(logprobs, (1, 0)))

    def train(self, data, loss_fn, timer=None):
        def difference():
            found = (self.get_logprobs(data)["logprobs"] - data["generation_logprobs"]).abs()
            return float(found[data["token_mask"].bool()].max())

        tokens = int(data["token_mask"].sum())
        step = {"samples": data.size, "tokens": tokens, "longest": int(data["input_lengths"].max())}
        step["difference"] = difference()
        for weight in self.reference.parameters():
            weight.mul_(GROWTH)
        ray.get(self.worker.step.remote(GROWTH))
        self.steps.append(step | {"difference_to_next_weights": difference()})
        metrics = {"global_valid_toks": [tokens], "gen_kl_error": [0.0], "token_mult_prob_error": [1.0]}
        return {"loss": torch.zeros(1), "grad_norm": torch.zeros(1), "all_mb_metrics": metrics}


class TwoTurns:
    """An environment that asks once more, and rewards the letter a."""

    def step(self, conversations, infos):
        return EnvironmentReturn(
            observations=[{"role": "environment", "content": "j"}] * len(infos),
            metadata=[{"turns": info["turns"] + 1} for info in infos],
            next_stop_strings=[["c"]] * len(infos),
            rewards=torch.tensor([float(messages[-1]["content"].count("a")) for messages in conversations]),
            terminateds=torch.tensor([info["turns"] > 0 for info in infos]),
            answers=None,
        )

    def shutdown(self):
        pass


def master_config(path, *overrides):
    config = parse_hydra_overrides(load_config(path), list(overrides)) if overrides else load_config(path)
    return grpo.MasterConfig(**OmegaConf.to_container(config, resolve=True))


def recipes():
    """Translate every recipe for this backend, and return the TP size and the number of its cells."""
    found = {}
    for path in sorted(RECIPES.glob("grpo-*.yaml")):
        if not re.search(r"""backend: ["']?megatron|megatron_generation""", path.read_text()):
            continue  # Loading all of them would take long.
        config = master_config(path)
        assert config.policy["generation"]["backend"] == "megatron"
        MegatronGeneration.validate_settings(config)
        placed = config.policy["generation"]["colocated"]
        nodes = config.cluster if placed["enabled"] else placed["resources"]
        cluster = RayVirtualCluster([nodes["gpus_per_node"]] * nodes["num_nodes"])
        own = rollout_config(config.policy, device="cuda", world_size=cluster.world_size())
        assert len(MegatronGeneration.frontend_ranks(cluster, config.policy)) == own.num_cells
        found[path.stem] = [own.layout.tensor_model_parallel_size, own.num_cells]
    return found


def train(colocated):
    engine = "policy.generation.mcore_generation_config"
    overrides = f"""policy.model_name={MODEL} policy.precision=float32 policy.max_total_sequence_length=24
        policy.generation.max_new_tokens=12 {engine}.buffer_size_gb=0.02 {engine}.refit_backend=gloo
        {engine}.expose_http_server=true policy.generation.colocated.enabled={colocated}
        policy.generation.colocated.resources.gpus_per_node=2 cluster.num_nodes=1
        cluster.gpus_per_node={1 if colocated else 3} grpo.max_num_steps=3 grpo.num_prompts_per_step=2
        grpo.num_generations_per_prompt=4 grpo.max_rollout_turns=2 grpo.val_period=2 grpo.val_batch_size=2
        grpo.max_val_samples=2 loss_fn.reference_policy_kl_penalty=0 data.num_workers=0 logger.wandb_enabled=false
        logger.tensorboard_enabled=false logger.monitor_gpus=false logger.log_dir={OUTPUT}/logs
        checkpointing.checkpoint_dir={OUTPUT}/checkpoints"""
    recipe = RECIPES / "grpo-llama3.2-1b-instruct-2n8g-megatron_generation-noncolocated.yaml"
    config = master_config(recipe, *overrides.split())
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    configure_generation_config(config.policy["generation"], tokenizer)
    prompts = []
    for index, text in enumerate(["ab", "cde", "f", "ghij", "ba", "abcdefghijabcdefg"]):
        ids = torch.tensor(tokenizer.encode(text, add_special_tokens=False))
        prompt = dict(message_log=[{"role": "user", "content": text, "token_ids": ids}], length=len(ids), idx=index)
        prompts.append(prompt | dict(extra_env_info={"turns": 0}, loss_multiplier=1.0, task_name="letters"))
    policy, generation, _, clusters, *rest = grpo.setup(config, tokenizer, prompts, prompts, policy_factory=Policy)
    batches, validation, *loop, _, _ = rest
    loss, *loop = loop
    environments = {"letters": ray.remote(num_cpus=0)(TwoTurns).remote()}
    grpo.grpo_train(policy, generation, batches, validation, tokenizer, loss, environments, environments, *loop)

    generation.prepare_for_generation()
    output = generation.generate(BatchedDataDict(input_ids=torch.tensor([[4, 5]]), input_lengths=torch.tensor([2])))
    found = {"steps": policy.steps, "urls": generation.dp_openai_server_base_urls, "batch": type(output).__name__}
    generation.shutdown()
    if not colocated:
        found["reserved"] = MegatronGeneration.reserve_http_server_addresses(clusters[1], config=config.policy)[0]
    for cluster in clusters:
        cluster.shutdown()
    return found


register_omegaconf_resolvers()
results = {"recipes": recipes()}
start_ray(num_cpus=4, num_gpus=4, object_store_memory=100 * 2**20)
try:
    with (
        patch.object(grpo, "MegatronGeneration", MegatronGeneration),
        patch("ray.init", side_effect=AssertionError("NeMo RL must not start Ray")),
        patch("nemo_rl.utils.memory_tracker.memory_summary"),  # It would ask any Ray cluster on this machine.
    ):
        results["dedicated"] = train(colocated=False)
        results["colocated"] = train(colocated=True)
finally:
    ray.shutdown()
    (OUTPUT / "results.json").write_text(json.dumps(results))
