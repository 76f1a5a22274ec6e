"""Run NeMo RL 0.8.0's `setup` and `grpo_train` with our `MegatronGeneration`: nemo_rl_grpo.py CHECKOUT MODEL OUTPUT

The configuration, clusters, batches, weight synchronizer and rollout loop are NeMo RL's. Its policy needs Megatron Bridge
and GPUs, so `Policy` stands in for it. Ray counts GPUs that do not exist, and everything runs on the CPU.
"""

import json
import re
import socket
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
from nemo_rl.algorithms.logits_sampling_utils import apply_top_k_top_p
from nemo_rl.distributed.batched_data_dict import BatchedDataDict
from nemo_rl.distributed.virtual_cluster import RayVirtualCluster
from nemo_rl.environments.interfaces import EnvironmentReturn
from nemo_rl.models.generation import configure_generation_config
from nemo_rl.models.generation.megatron.config import MCoreGenerationConfig, MCoreGenerationSpecificArgs
from nemo_rl.models.policy import MegatronConfig, PolicyConfig
from nemo_rl.utils.config import load_config, parse_hydra_overrides, register_omegaconf_resolvers
from omegaconf import OmegaConf
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy
from transformers import AutoModelForCausalLM, AutoTokenizer

from megatron_rollout import MegatronGeneration
from megatron_rollout.config.flags import ConfigError
from megatron_rollout.config.rollout import rollout_spec
from megatron_rollout.nemo_rl import refit_group
from megatron_rollout.nemo_rl.options import OPTIONS
from megatron_rollout.nemo_rl.setup import config_of, rollout_config
from megatron_rollout.rank.worker import RolloutWorker
from megatron_rollout.runtime.placement import start_ray

EXAMPLES = CHECKOUT / "examples"
#: A training step multiplies every weight by this.
GROWTH = 1.25
#: The number of dedicated cells, and the overrides of `policy.generation`. Together, they use every weight transport.
RUNS = {
    "dedicated": (2, "top_k=5 top_p=0.9 temperature=0.7 mcore_generation_config.refit_backend=gloo"),
    "colocated": (0, "top_k=3"),
    "collective": (1, "top_p=0.9 refit_transport=null mcore_generation_config.refit_backend=null"),
    "nccl_reshard": (1, "refit_transport=nccl_reshard mcore_generation_config.refit_backend=null"),
}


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
    """Each step records the importance ratio of transformers, with the trainer's weights and NeMo RL's top-k and top-p."""

    def __init__(self, cluster, config, **_):
        place = PlacementGroupSchedulingStrategy(cluster.get_placement_groups()[0], 0)
        self.worker = ray.remote(num_cpus=1, max_concurrency=8)(Trainer).options(scheduling_strategy=place).remote()
        self.worker_group = SimpleNamespace(workers=[self.worker])
        own = config_of(self, config)
        ray.get(self.worker.load.remote(rollout_spec(own, str(MODEL)), own.colocate))
        self.reference = AutoModelForCausalLM.from_pretrained(MODEL).requires_grad_(False)
        self.cfg, self.version = config, 0
        self.steps = []

    def _nothing(self, *_, **__):
        pass

    print_node_ip_and_gpu_id = offload_before_refit = offload_after_refit = _nothing
    prepare_for_lp_inference = prepare_for_training = sync_params_before_refit = prepare_refit_info = _nothing

    def init_collective(self, ip, port, world_size, refit_backend=None, **_):
        return [self.worker.join.remote(ip, port, world_size, refit_backend)]

    def init_nccl_reshard_comm_group(self, pp_ips, pp_ports, sub_world_size, **_):
        return self.init_collective(pp_ips[0], pp_ports[0], sub_world_size)

    def prepare_nccl_reshard_refit_info(self, *_, **__):
        return {"per_layer_params": {}}

    def swap_weights_via_reshard(self, **_):
        self.version += 1
        return [self.worker.send.remote(self.version)]

    init_collective_mcore_generation = init_collective
    broadcast_weights_for_collective = nccl_reshard_refit = swap_weights_via_reshard

    def logprobs(self, ids, truncate=True):
        sampling = self.cfg["generation"]
        logits = self.reference(ids).logits[:, :-1] / sampling["temperature"]
        if truncate:
            logits, _ = apply_top_k_top_p(logits, sampling["top_k"], sampling["top_p"])
        return torch.nn.functional.pad(logits.log_softmax(-1).gather(-1, ids[:, 1:, None])[..., 0], (1, 0))

    def get_logprobs(self, data, timer=None):
        return BatchedDataDict(logprobs=self.logprobs(data["input_ids"]).nan_to_num(neginf=0))

    def train(self, data, loss_fn, timer=None):
        def ratio_error(truncate=True):
            ratio = (self.logprobs(data["input_ids"], truncate) - data["generation_logprobs"]).exp()
            return float((ratio - 1)[data["token_mask"].bool()].abs().max())

        tokens = int(data["token_mask"].sum())
        step = {"samples": data.size, "tokens": tokens, "longest": int(data["input_lengths"].max())}
        step |= {"ratio_error": ratio_error(), "without_truncation": ratio_error(truncate=False)}
        for weight in self.reference.parameters():
            weight.mul_(GROWTH)
        ray.get(self.worker.step.remote(GROWTH))
        self.steps.append(step | {"with_next_weights": ratio_error()})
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


def recipes():
    """Translate every example for this backend. Return the TP size and the number of its cells, or the refused keys."""
    found = {}
    for path in sorted(EXAMPLES.rglob("*.yaml")):
        if not re.search(r"""backend: ["']?megatron|megatron_generation""", path.read_text()):
            continue  # Loading all of them would take long.
        config = load_config(path)
        policy = OmegaConf.to_container(config.policy, resolve=True)
        if policy["generation"]["backend"] != "megatron":
            continue
        placed = policy["generation"]["colocated"]
        nodes = config.cluster if placed["enabled"] else placed["resources"]
        cluster = RayVirtualCluster([nodes["gpus_per_node"]] * (nodes["num_nodes"] or 1))
        try:
            if "async_rl" in config:  # Only the single controller has this section, and makes this call.
                MegatronGeneration.validate_settings({"policy": policy, "async_rl": config.async_rl})
            own = rollout_config(policy, device="cuda", world_size=cluster.world_size())
        except ConfigError as error:
            found[path.stem] = [problem.split()[0].rpartition(".")[2] for problem in error.problems]
        else:
            assert len(MegatronGeneration.frontend_ranks(cluster, policy)) == own.num_cells
            found[path.stem] = [own.layout.tensor_model_parallel_size, own.num_cells]
    return found


def unlisted_options():
    """Return the options that NeMo RL declares and that we refuse when they are enabled."""
    declared = PolicyConfig, MCoreGenerationConfig, MegatronConfig, MCoreGenerationSpecificArgs
    sections = zip(declared, OPTIONS.values(), strict=True)
    return sorted({key for section, listed in sections for key in section.__annotations__ if key not in listed})


def loopback_address(*_, **__):
    """Find a free port. NeMo RL's own search listens on every interface."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()


def train(cells, options):
    options += f""" max_new_tokens=12 colocated.enabled={not cells} colocated.resources.gpus_per_node={cells}
        mcore_generation_config.buffer_size_gb=0.02 mcore_generation_config.expose_http_server=true"""
    overrides = f"""policy.model_name={MODEL} policy.precision=float32 policy.max_total_sequence_length=24
        cluster.gpus_per_node={1 + cells} grpo.max_num_steps=3 grpo.num_prompts_per_step=2
        grpo.num_generations_per_prompt=4 grpo.max_rollout_turns=2 grpo.val_period=2 grpo.val_batch_size=2
        grpo.max_val_samples=2 loss_fn.reference_policy_kl_penalty=0 data.num_workers=0 logger.wandb_enabled=false
        logger.tensorboard_enabled=false logger.monitor_gpus=false logger.log_dir={OUTPUT}/logs
        checkpointing.checkpoint_dir={OUTPUT}/checkpoints ++telemetry.enabled=false""".split()
    overrides += [f"policy.generation.{option}" for option in options.split()]
    recipe = load_config(EXAMPLES / "configs/recipes/llm/grpo-llama3.2-1b-instruct-1n8g-megatron_generation.yaml")
    config = grpo.MasterConfig(**OmegaConf.to_container(parse_hydra_overrides(recipe, overrides), resolve=True))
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
    if cells:
        found["reserved"] = MegatronGeneration.reserve_http_server_addresses(clusters[1], config.policy)[0]
    for cluster in clusters:
        cluster.shutdown()
    return found


register_omegaconf_resolvers()
results = {"recipes": recipes(), "unlisted": unlisted_options()}
start_ray(num_cpus=4, num_gpus=4, object_store_memory=100 * 2**20)
try:
    with (
        patch.object(grpo, "MegatronGeneration", MegatronGeneration),
        patch.object(RayVirtualCluster, "get_available_address_and_port", loopback_address),
        patch.object(grpo, "check_nccl_reshard_refit_support"),  # It refuses float32.
        patch("ray.init", side_effect=AssertionError("NeMo RL must not start Ray")),
        patch("nemo_rl.utils.memory_tracker.memory_summary"),  # It would ask any Ray cluster on this machine.
    ):
        for name, run in RUNS.items():
            results[name] = train(*run)
finally:
    (OUTPUT / "results.json").write_text(json.dumps(results))
    ray.shutdown()
