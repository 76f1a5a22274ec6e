"""One rank of a trainer cell: model, optimizer and schedule, and one step's gradient as a plain sum.

A critic's model is a policy's trunk with one number an output. Its head is put in before DDP wraps the model: one optimizer
and one schedule train it with the trunk, and it is reduced, checked, healed and saved with it.

Losses are weighted with the global counts of the step, megatron-core adds micro-batches, context-parallel and
data-parallel ranks up without scaling anything, and cells are added up by the caller. So the gradient is the same
whatever the cut.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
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

from megatron_rollout.device import device
from megatron_rollout.model.build import build_model, transformer_config
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.model.layers.rope import rotate_packs_at_once
from megatron_rollout.model.weights import WeightMap, load_hf, save_hf
from megatron_rollout.refit.checksums import hf_checksums
from trainer_hooks.cells.state import load_optimizer_state, load_random_states, optimizer_state, random_states
from trainer_hooks.training.forward import forward_backward, forward_only
from trainer_hooks.training.group import OptimizerSpec, TrainSpec
from trainer_hooks.training.microbatches import MicroBatch, micro_batches
from trainer_hooks.training.objectives import response_logprobs
from trainer_hooks.training.routing_replay import Shard

#: Standard deviation of a critic's first values. The trunk ends in a norm, so hidden states have about unit variance: values
#: begin near zero whatever the model's width, small against a reward of 1.
_INITIAL_STD = 0.1


class ValueHead(torch.nn.Module):
    """hidden [N, 1, H] → values [N, 1, 1] in float32, equal on all TP ranks, over which the one row is replicated.

    Takes the place of megatron-core's output layer.
    """

    def __init__(self, config: TransformerConfig, seed: int) -> None:
        super().__init__()
        self.sequence_parallel = config.sequence_parallel  # `MicroBatch.run` gathers what it is given then
        generator = torch.Generator().manual_seed(seed)  # the same head on every rank of every cell
        std = _INITIAL_STD / math.sqrt(config.hidden_size)
        row = torch.empty(1, config.hidden_size).normal_(0.0, std, generator=generator)
        self.weight = torch.nn.Parameter(row.to(config.params_dtype))

    def forward(self, hidden: torch.Tensor, weight: torch.Tensor | None = None) -> tuple[torch.Tensor, None]:
        # no matrix product: that would add up a row in an order that depends on how many there are
        return (hidden.float() * self.weight.float()).sum(-1, keepdim=True), None


class TrainerRank:
    """Policy (and reference) or value model of one rank, inside an initialised cell."""

    def __init__(self, spec: TrainSpec) -> None:
        rotate_packs_at_once()
        self.spec = spec
        self.groups = ProcessGroupCollection.use_mpu_process_groups()
        self.architecture = read_architecture(spec.hf_checkpoint)
        if spec.role == "critic":  # it has no output embedding that the input's could be tied to
            self.architecture = replace(self.architecture, tied_embeddings=False)
        self.dtype = getattr(torch, spec.dtype)
        config = transformer_config(
            self.architecture,
            tp=spec.tp,
            pp=spec.pp,
            cp=spec.cp,
            sequence_parallel=spec.sequence_parallel,
            dtype=self.dtype,
            calculate_per_token_loss=True,  # nothing is scaled: the weights hold the normalisation
        )
        config.finalize_model_grads_func = _finalize
        self.model = self._build(config)
        self.weight_map = WeightMap.of(self.architecture, config, self.groups, value_head=spec.role == "critic")
        load_hf(self.model, self.weight_map, spec.hf_checkpoint)
        self.reference: torch.nn.Module | None = None
        if spec.with_reference:
            self.reference = self._build(config)
            load_hf(self.reference, self.weight_map, spec.hf_checkpoint)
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

    def _build(self, config: TransformerConfig) -> GPTModel:
        """The bare model of this rank, before its weights are loaded and DDP wraps it."""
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
        """Begin with a fresh optimizer and schedule (moments and step count start anew), and with the present policy as
        the reference, where there is one."""
        config = OptimizerConfig(
            optimizer="adam",
            bf16=self.dtype == torch.bfloat16,
            params_dtype=self.dtype,
            **{name: value for name, value in vars(spec).items() if not name.startswith("lr_")},
        )
        self.optimizer = get_megatron_optimizer(config, [self.ddp])
        self.scheduler = OptimizerParamScheduler(  # counts optimizer steps; the first value is that of step 0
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
            with torch.no_grad():
                for kept, present in zip(self.reference.parameters(), self.model.parameters(), strict=True):
                    kept.copy_(present)

    # -- forward only -------------------------------------------------------------------------------------------

    def logprobs(self, shard: Shard, *, reference: bool = False) -> list[torch.Tensor]:
        """Logprobs [R] of each sample's response under the policy (or the reference), in row order, on the CPU.

        Collective over the cell; every rank of it returns all of the cell's samples.
        """
        model = self.reference if reference else self.ddp
        if model is None:
            raise RuntimeError("logprobs of the reference were asked for, but the trainer was built without one")
        return forward_only(model, self.micro_batches(shard), lambda batch, logits: response_logprobs(batch, logits)[0])

    def values(self, shard: Shard) -> list[torch.Tensor]:
        """A critic's values [R] of each sample's response, float32: value[t] = V(state before token t). Otherwise as
        `logprobs`, but not divided by the rollout's temperature."""
        return forward_only(self.ddp, self.micro_batches(shard), lambda _, output: output.squeeze(-1))

    # -- a step -------------------------------------------------------------------------------------------------

    def forward_backward(self, shard: Shard, *, objective: str = "policy") -> dict[str, float]:
        """Gradient of this cell's part of the step, summed into the buffers; returns additive metrics of the cell.

        shard: columns by name (`tokens`, `response_lengths`, `loss_masks`, `weights`, `advantages`, `log_probs`, …);
        `weights` are the per-token weights that carry the global normalisation. A shard without samples runs one
        micro-batch of padding, whose gradient is zero.
        """
        self.ddp.zero_grad_buffer()  # also of an attempt that failed, whose buffers may be partly summed
        self.optimizer.zero_grad()
        self.ddp.train()
        return forward_backward(self.ddp, self.micro_batches(shard), objective)

    def gradients(self) -> list[torch.Tensor]:
        """The flat gradient buffers of this rank, to be summed over cells in place."""
        buffers = [*self.ddp.buffers, *self.ddp.expert_parallel_buffers]
        return [b.grad_data for b in buffers]

    def step(self) -> dict[str, float]:
        """Apply the gradient, whose norm the caller has seen to be finite. Returns grad_norm and lr."""
        success, grad_norm, _ = self.optimizer.step()
        if not success:
            raise FloatingPointError("the optimizer found an overflow")
        self.scheduler.step(1)
        return {"grad_norm": float(grad_norm), "lr": self.learning_rate}

    def gradient_norm(self) -> float:
        """Norm of the gradient over the whole cell, before clipping. Collective over the cell."""
        self.optimizer.prepare_grads()
        return float(self.optimizer.get_grad_norm())

    @property
    def learning_rate(self) -> float:
        return float(self.optimizer.param_groups[0]["lr"])

    def micro_batches(self, shard: Shard) -> list[MicroBatch]:
        return micro_batches(shard, self.spec, self.groups, self.architecture.num_layers)

    # -- state --------------------------------------------------------------------------------------------------

    def load_hf(self, directory: str) -> None:
        """Take the weights of a Hugging Face checkpoint, with a fresh optimizer; a value head that it lacks stays."""
        load_hf(self.model, self.weight_map, directory)
        self.use_optimizer(self.spec.optimizer)

    def save_hf(self, directory: str) -> None:
        """Write the policy as a Hugging Face checkpoint. Collective over the cell."""
        save_hf(self, directory, source=self.spec.hf_checkpoint, writes=self.groups.dp_cp.rank() == 0)

    def state(self) -> dict[str, Any]:
        """Everything that the next step depends on, of this rank: parameters (the reference's too), optimizer, schedule,
        random states."""
        return {
            "model": _tensors(self.model),
            "reference": {} if self.reference is None else _tensors(self.reference),
            "optimizer": optimizer_state(self.optimizer),
            "scheduler": self.scheduler.state_dict(),
            "rng": torch.get_rng_state(),
            "rng_tracker": random_states(),
        }

    def load_state(self, state: Mapping[str, Any], *, keep_schedule: bool = True) -> None:
        """Take over `state`. keep_schedule: with the learning rates that it was saved with (another cell of this run);
        otherwise this run's own options count from the saved step on."""
        self.model.load_state_dict(state["model"], strict=False)
        if self.reference is not None and state["reference"]:
            self.reference.load_state_dict(state["reference"], strict=False)
        saved, own = state["scheduler"], self.spec.optimizer
        self._bound_learning_rates(saved["max_lr"], saved["min_lr"])  # megatron-core finds parameter groups by them
        load_optimizer_state(self.optimizer, state["optimizer"])
        if not keep_schedule:
            self._bound_learning_rates(own.lr, min(own.min_lr, own.lr))
        self.scheduler.override_opt_param_scheduler = not keep_schedule
        self.scheduler.num_steps = 0  # megatron-core adds the saved steps to those that were taken here
        self.scheduler.load_state_dict(state["scheduler"])
        torch.set_rng_state(state["rng"])
        load_random_states(state["rng_tracker"])

    def _bound_learning_rates(self, highest: float, lowest: float) -> None:
        for group in self.optimizer.param_groups:
            group.update(max_lr=highest, min_lr=lowest)

    def checksums(self) -> dict[str, str]:
        """Checksum of every Hugging Face tensor. Collective over the cell's TP and PP ranks."""
        return hf_checksums(self)


def _tensors(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    return {k: v for k, v in model.state_dict().items() if isinstance(v, torch.Tensor)}


def _finalize(model: list[torch.nn.Module], num_tokens: torch.Tensor | None = None, **kwargs: Any) -> None:
    """megatron-core's reductions inside the cell, without its division by a token count."""
    finalize_model_grads(model, None, **kwargs)
