"""The framework's train actor, with methods that read its whole state and make a model to start from."""

from __future__ import annotations

import json
import os
from pathlib import Path

import torch
from checkpoint_writer import allow_saves
from megatron.core import parallel_state as mpu
from unrounded_gradient import use_unfused_cross_entropy
from worlds import TrainActor, tracking_module


class InspectedActor(TrainActor):
    """Appends its metrics to the file `args.metrics_file`, where they outlive it."""

    def __init__(self, *arguments: object, **options: object) -> None:
        super().__init__(*arguments, **options)
        tracking_module().log = self._log
        self.init_options = {}

    def init(self, args, *arguments, **options):
        allow_saves(Path(f"{args.metrics_file}.{os.getpid()}"))
        if not args.bf16:
            use_unfused_cross_entropy()
        return super().init(args, *arguments, **options)

    def train(self, rollout_id, *arguments, **options):
        self._rollout = rollout_id
        return super().train(rollout_id, *arguments, **options)

    def _log(self, args, metrics, step_key) -> None:
        row = {name: float(value) for name, value in metrics.items() if not name.startswith("perf/")}
        if row.keys() - {step_key}:
            with open(args.metrics_file, "a") as file:
                print(json.dumps(row | {"rollout": self._rollout}), file=file)

    @torch.no_grad()
    def make_model(self, noise: float = 0.0) -> None:
        """Choose weights with which rounding flips no routing: each token has its experts by a wide margin.

        `noise` is the standard deviation by which the output layer differs from that of the usual model.
        """
        torch.manual_seed(0)
        (chunk,) = self.model
        for name, weight in chunk.named_parameters():
            if "word_embeddings" in name:
                embeddings = weight.normal_()
            elif "router" in name:
                logits = torch.tensor([-1.2, -1.0, 1.0, 1.2])
                wanted = torch.stack([logits[torch.randperm(4)] for _ in embeddings])
                weight.copy_((torch.linalg.pinv(embeddings) @ wanted).T)
            else:
                weight.normal_(*(0.0, 0.06) if weight.dim() == 2 else (1.0, 0.1))
            if "output_layer" in name:
                weight.add_(torch.randn(weight.shape, generator=torch.Generator().manual_seed(1)), alpha=noise)
            weight.copy_(weight.bfloat16())
        for name, bias in chunk.named_buffers():
            if name.endswith("expert_bias"):
                bias.normal_(3.0, 0.01)  # As in published models, bfloat16 cannot hold these.

    def snapshot(self) -> dict[tuple[str, str], object]:
        """Return flat arrays by (kind, name). Where another rank holds the optimizer's state, they have NaN."""
        if self.args.offload_train:
            self.wake_up()
        found = {}
        (chunk,) = self.model
        for name, bias in chunk.named_buffers():
            if name.endswith("expert_bias"):
                found["bias", self._name(name)] = bias.float().clone()
        for name, weight in chunk.named_parameters():
            found["weight", self._name(name)] = weight.detach().float().flatten().clone()
            for kind, values in self._optimizer_state(weight).items():
                found[kind, self._name(name)] = values
        if self.args.offload_train:
            self.sleep()
        return {key: values.numpy() for key, values in found.items()}

    def _name(self, name: str) -> str:
        expert = mpu.get_expert_model_parallel_rank() if ".experts." in name else 0
        place = f"tp {mpu.get_tensor_model_parallel_rank()}, pp {mpu.get_pipeline_model_parallel_rank()}, ep {expert}"
        return f"{self.role} {name.replace('module.', '')} ({place})"

    def _optimizer_state(self, weight: torch.Tensor) -> dict[str, torch.Tensor]:
        found = {}
        for part in self.optimizer.chained_optimizers:
            if weight not in getattr(part, "model_param_group_index_map", ()):
                continue
            group, position = part.model_param_group_index_map[weight]
            shard = part.optimizer.param_groups[group]["params"][position]
            state = part.optimizer.state.get(shard, {})
            master = state.get("master_param", shard)
            if master.dtype == torch.int16:  # It holds only the bits that the bfloat16 weight lacks.
                master = (shard.float().view(torch.int32) + master.int()).view(torch.float32)
            own = part._get_model_param_range_map(weight)["param"]
            for kind in ("master", "exp_avg", "exp_avg_sq"):
                found[kind] = torch.full((weight.numel(),), torch.nan)
                found[kind][own.start : own.end] = master.detach() if kind == "master" else state.get(kind, 0.0)
        return found
