"""The model, optimizer and learning rate schedule of one rank of the built-in trainer.

Losses are weighted by the global counts of the step. Gradients are then plain sums over micro-batches, ranks and cells,
so they do not depend on how the batch is split.

A critic is the policy's trunk with a scalar head. The head is added before DDP wraps the model, so it is trained,
reduced, healed and saved with the trunk.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import torch
from megatron.core.distributed import DistributedDataParallel, DistributedDataParallelConfig, finalize_model_grads
from megatron.core.models.gpt import GPTModel
from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer
from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler
from megatron.core.process_groups_config import ProcessGroupCollection
from megatron.core.transformer.module import Float16Module
from megatron.core.transformer.transformer_config import TransformerConfig

from megatron_rollout.model.build import build_model, transformer_config
from megatron_rollout.model.exact.agreement import compare_in_job
from megatron_rollout.model.exact.replicas import equalize_replica_gradients
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.model.layers.rope import rotate_packs_at_once
from megatron_rollout.model.weights import WeightMap, load_hf, save_hf
from megatron_rollout.refit.checksums import hf_checksums
from megatron_rollout.runtime.device import device
from trainer_hooks.cells.ranks.state import (
    live_optimizer_state,
    load_optimizer_state,
    load_random_states,
    optimizer_state,
    random_states,
)
from trainer_hooks.trainer.step.driver import OptimizerSpec, TrainSpec
from trainer_hooks.trainer.step.forward import forward_backward, forward_only
from trainer_hooks.trainer.step.microbatches import MicroBatch, micro_batches
from trainer_hooks.trainer.step.objectives import response_logprobs
from trainer_hooks.trainer.step.routing_replay import Shard

#: The standard deviation of a critic's initial values. The trunk ends in a norm, so this holds for any hidden size.
_INITIAL_STD = 0.1


class ValueHead(torch.nn.Module):
    """An output layer that maps hidden states [N, 1, H] to float32 values [N, 1, 1], replicated across TP ranks."""

    def __init__(self, config: TransformerConfig, seed: int) -> None:
        super().__init__()
        self.sequence_parallel = config.sequence_parallel  # If set, `MicroBatch.run` gathers the input.
        generator = torch.Generator().manual_seed(seed)  # Every rank of every cell gets the same head.
        std = _INITIAL_STD / math.sqrt(config.hidden_size)
        row = torch.empty(1, config.hidden_size).normal_(0.0, std, generator=generator)
        self.weight = torch.nn.Parameter(row.to(config.params_dtype))

    def forward(self, hidden: torch.Tensor, weight: torch.Tensor | None = None) -> tuple[torch.Tensor, None]:
        # A matmul's summation order would depend on the batch size.
        return (hidden.float() * self.weight.float()).sum(-1, keepdim=True), None


class TrainerRank:
    """One rank's policy and optional reference model, or its critic. The cell's process groups must exist."""

    def __init__(self, spec: TrainSpec) -> None:
        rotate_packs_at_once()
        self.spec = spec
        self.groups = ProcessGroupCollection.use_mpu_process_groups()
        self.architecture = read_architecture(spec.hf_checkpoint)
        if self.architecture.mamba is not None:
            raise ValueError(f"the built-in trainer cannot train {self.architecture.untrainable}; use Miles")
        if spec.role == "critic":  # A critic has no output embedding to tie.
            self.architecture = replace(self.architecture, tied_embeddings=False)
        self.dtype = getattr(torch, spec.dtype)
        config = transformer_config(
            self.architecture,
            tp=spec.tp,
            pp=spec.pp,
            cp=spec.cp,
            sequence_parallel=spec.sequence_parallel,
            dtype=self.dtype,
            calculate_per_token_loss=True,  # Disables scaling. The token weights normalize the loss.
        )
        #: Called after the backward passes, while the gradient buffers still hold only this rank's own gradients.
        self.before_reduce: Callable[[], None] = lambda: None
        # megatron-core deep-copies the config, which would copy the whole trainer through a bound method.
        config.finalize_model_grads_func = lambda model, num_tokens=None, **options: self._finalize(model, **options)
        self.model = self._build(config)
        if spec.true_on_policy and spec.role == "actor":
            from megatron_rollout.model.exact.probe import fingerprint

            compare_in_job("a trainer rank", fingerprint(self.architecture, self.dtype, tp=self.groups.tp.size()))
        self.weight_map = WeightMap.of(self.architecture, config, self.groups, value_head=spec.role == "critic")
        load_hf(self.model, self.weight_map, spec.hf_checkpoint)
        self.reference: torch.nn.Module | None = None
        if spec.with_reference:
            self.reference = self._build(config)
            self.reference.requires_grad_(False)
        wrapped: torch.nn.Module = Float16Module(config, self.model) if self.dtype == torch.bfloat16 else self.model
        self.ddp = DistributedDataParallel(
            config,
            DistributedDataParallelConfig(
                use_distributed_optimizer=spec.optimizer.use_distributed_optimizer,
                grad_reduce_in_fp32=True,
            ),
            wrapped,
        )
        self.use_optimizer(spec.optimizer)
        if self.reference is not None and spec.reference_checkpoint:
            load_hf(self.reference, self.weight_map, spec.reference_checkpoint)

    def _build(self, config: TransformerConfig) -> GPTModel:
        """Build this rank's model, without weights or DDP."""
        spec = self.spec
        policy = spec.role == "actor"
        model = build_model(
            self.architecture,
            config,
            max_sequence_length=spec.max_sequence_length,
            invariant=spec.true_on_policy and policy,
        )
        if model.post_process and not policy:
            model.output_layer = ValueHead(config, spec.seed).to(device())
        return model

    def use_optimizer(self, spec: OptimizerSpec) -> None:
        """Start a fresh optimizer and schedule, and copy the current policy into the reference model, if any."""
        config = OptimizerConfig(
            optimizer="adam",
            bf16=self.dtype == torch.bfloat16,
            params_dtype=self.dtype,
            **{name: value for name, value in vars(spec).items() if not name.startswith("lr_")},
        )
        self.optimizer = get_megatron_optimizer(config, [self.ddp])
        self.scheduler = OptimizerParamScheduler(  # Counts optimizer steps, starting at 0.
            self.optimizer,
            init_lr=0.0,
            max_lr=spec.lr,
            min_lr=min(spec.min_lr, spec.lr),
            lr_warmup_steps=spec.lr_warmup_steps,
            lr_decay_steps=max(spec.lr_decay_steps, spec.lr_warmup_steps + 1),
            lr_decay_style=spec.lr_decay_style,
            start_wd=spec.weight_decay,
            end_wd=spec.weight_decay,
            wd_incr_steps=1,
            wd_incr_style="constant",
        )
        if self.reference is not None:
            for reference_param, policy_param in zip(self.reference.parameters(), self.model.parameters(), strict=True):
                reference_param.copy_(policy_param.detach())

    def logprobs(self, shard: Shard, *, reference: bool = False) -> list[torch.Tensor]:
        """Return each response's logprobs [R] under the policy or the reference model, on the CPU.

        All ranks of the cell must call this, and each gets all samples in row order.
        """
        model = self.reference if reference else self.ddp
        if model is None:
            raise RuntimeError("reference logprobs were requested, but this trainer has no reference model")
        return forward_only(model, self.micro_batches(shard), lambda batch, logits: response_logprobs(batch, logits)[0])

    def values(self, shard: Shard) -> list[torch.Tensor]:
        """Return each response's float32 values [R], as `logprobs` does. Value t is that of the state before token t."""
        return forward_only(self.ddp, self.micro_batches(shard), lambda _, output: output.squeeze(-1))

    def forward_backward(self, shard: Shard, *, objective: str = "policy") -> dict[str, float]:
        """Accumulate the gradient of this cell's shard, and return the cell's additive metrics.

        Args:
            shard: Columns such as `tokens`, `loss_masks` and `advantages`. The per-token `weights` carry the global
                normalization. An empty shard runs one padding micro-batch with a zero gradient.
        """
        self.ddp.zero_grad_buffer()  # A failed attempt may have left partial sums.
        self.optimizer.zero_grad()
        self.ddp.train()
        return forward_backward(self.ddp, self.micro_batches(shard), objective)

    def _finalize(self, model: list[torch.nn.Module], **options: Any) -> None:
        """Reduce the gradients within the cell, without megatron-core's division by the token count."""
        self.before_reduce()
        finalize_model_grads(model, None, **options)

    def gradients(self) -> list[torch.Tensor]:
        """Return this rank's flat gradient buffers, for an in-place all-reduce across cells."""
        return [buffer.grad_data for buffer in (*self.ddp.buffers, *self.ddp.expert_parallel_buffers)]

    def step(self) -> dict[str, float]:
        """Apply the gradient, which the caller has checked to be finite, and return `grad_norm` and `lr`."""
        if self.spec.true_on_policy:
            equalize_replica_gradients([self.model], self.groups.tp)
        success, grad_norm, _ = self.optimizer.step()
        if not success:
            raise FloatingPointError("the optimizer found an overflow (NaN or infinite gradients), and took no step")
        self.scheduler.step(1)
        return {"grad_norm": float(grad_norm), "lr": self.learning_rate}

    def gradient_norm(self) -> float:
        """Return the gradient norm before clipping. All ranks of the cell must call this."""
        self.optimizer.prepare_grads()
        return float(self.optimizer.get_grad_norm())

    @property
    def learning_rate(self) -> float:
        return float(self.optimizer.param_groups[0]["lr"])

    def micro_batches(self, shard: Shard) -> list[MicroBatch]:
        """Split the cell's shard into this rank's micro-batches."""
        return micro_batches(shard, self.spec, self.groups, self.architecture.num_layers)

    def load_hf(self, directory: str) -> None:
        """Load a Hugging Face checkpoint and reset the optimizer. The value head is kept if the checkpoint has none."""
        load_hf(self.model, self.weight_map, directory)
        self.use_optimizer(self.spec.optimizer)

    def save_hf(self, directory: str) -> None:
        """Save the policy as a Hugging Face checkpoint. All ranks of the cell must call this."""
        save_hf(self, directory, source=self.spec.hf_checkpoint, writes=self.groups.dp_cp.rank() == 0)

    def state(self, *, live: bool = False) -> dict[str, Any]:
        """Return this rank's weights, optimizer, schedule and RNG state, for a checkpoint or, if `live`, for a heal."""
        return {
            "model": _tensors(self.model),
            "reference": {} if self.reference is None else _tensors(self.reference),
            "optimizer": live_optimizer_state(self.optimizer) if live else optimizer_state(self.optimizer),
            "scheduler": self.scheduler.state_dict(),
            "rng": torch.get_rng_state(),
            "rng_tracker": random_states(),
        }

    def load_state(self, state: Mapping[str, Any], *, keep_schedule: bool = True) -> float:
        """Restore `state`, and return the learning rate that its next step would have had.

        Without `keep_schedule`, this run's optimizer options apply from the saved step on.
        """
        self.model.load_state_dict(state["model"], strict=False)
        if self.reference is not None and state["reference"]:
            self.reference.load_state_dict(state["reference"], strict=False)
        saved, configured = state["scheduler"], self.spec.optimizer
        self._set_groups(max_lr=saved["max_lr"], min_lr=saved["min_lr"])  # megatron-core matches groups by these.
        load_optimizer_state(self.optimizer, state["optimizer"])
        saved_rate = self.learning_rate
        if not keep_schedule:
            self._set_groups(max_lr=configured.lr, min_lr=min(configured.min_lr, configured.lr))
            self._set_groups(betas=(configured.adam_beta1, configured.adam_beta2), eps=configured.adam_eps)
        self.scheduler.override_opt_param_scheduler = not keep_schedule
        self.scheduler.num_steps = 0  # megatron-core adds the saved count to this.
        self.scheduler.load_state_dict(state["scheduler"])
        torch.set_rng_state(state["rng"])
        load_random_states(state["rng_tracker"])
        return saved_rate

    def _set_groups(self, **settings: object) -> None:
        for group in self.optimizer.param_groups:
            group.update(settings)

    def checksums(self) -> dict[str, str]:
        """Return the checksum of every Hugging Face tensor. All TP and PP ranks must call this."""
        return hf_checksums(self)


def _tensors(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    return {k: v for k, v in model.state_dict().items() if isinstance(v, torch.Tensor)}
