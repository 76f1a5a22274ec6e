"""One rank of a rollout cell: its model, its engine, and the commands that the step loop executes on it (`do_…`)."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from megatron_rollout.device import on_gpu, release_cached_memory
from megatron_rollout.engine.engine import Engine
from megatron_rollout.engine.memory import WeightMemory
from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.build import build_model, randomize, transformer_config
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.model.weights import WeightMap, load_hf
from megatron_rollout.refit.lora import Adapter
from megatron_rollout.refit.order import WeightUpdates
from megatron_rollout.refit.tensors import HFLoader, ModelPart
from megatron_rollout.refit.transports import RefitMember
from megatron_rollout.refit.wire import WireUpdates
from megatron_rollout.types import RolloutSpec

#: What `release_memory` and `resume_memory` tell apart, by the tags of the SGLang wire.
_PARTS = frozenset({"weights", "kv_cache"})


class RolloutRank(WireUpdates):
    """Model and engine of one rank. Inside an initialised cell (world and megatron-core groups).

    model: share this model (colocated, same layout) instead of building one. trainer: colocated with another layout: the
    trainer's part in this process, from which refits come. cell_group: the cell's ranks, default the whole world; CPU
    tensors must work on it.
    """

    def __init__(
        self,
        spec: RolloutSpec,
        *,
        model: torch.nn.Module | None = None,
        pg_collection: Any = None,
        cell_group: dist.ProcessGroup | None = None,
        trainer: ModelPart | None = None,
    ) -> None:
        from megatron.core.process_groups_config import ProcessGroupCollection

        self.spec = spec
        self.groups = pg_collection or ProcessGroupCollection.use_mpu_process_groups()
        self.cell_group: dist.ProcessGroup = cell_group or dist.group.WORLD
        self.cell_rank = self.cell_group.rank()
        self.architecture: Architecture = read_architecture(spec.hf_checkpoint).over(spec.tp)
        tokenizer = _tokenizer(spec)
        if (eos := getattr(tokenizer, "eos_token_id", None)) is not None:  # a chat model's configs may lack it
            ends = tuple(dict.fromkeys((*self.architecture.eos_token_ids, eos)))
            self.architecture = replace(self.architecture, eos_token_ids=ends)
        self.paused = False
        self.shares_model = model is not None
        if spec.engine.return_routed_experts and self.architecture.experts is None:
            raise ValueError(f"return_routed_experts: the model of {spec.hf_checkpoint} has no experts")
        if model is None:
            config = transformer_config(
                self.architecture,
                tp=spec.tp,
                pp=spec.pp,
                sequence_parallel=spec.sequence_parallel,
                dtype=getattr(torch, spec.engine.dtype),
            )
            model = build_model(
                self.architecture,
                config,
                max_sequence_length=spec.engine.max_sequence_length + 1,
                pg_collection=pg_collection,
                invariant=spec.engine.true_on_policy,
            )
        self.model = model
        self.weight_map = WeightMap.of(self.architecture, model.config, self.groups)
        if spec.load_weights and not self.shares_model:
            load_hf(model, self.weight_map, spec.hf_checkpoint)
        self._memory = WeightMemory(model, captured=True) if spec.releasable_weights and not self.shares_model else None
        self.loader = HFLoader(self)
        self.adapter = Adapter(self.loader)
        has_weights = self.shares_model or spec.load_weights
        self.engine = Engine(
            model,
            self.architecture,
            spec.engine,
            groups=self.groups,
            tokenizer=tokenizer,
            deferred=not has_weights,
        )
        self.updates = WeightUpdates(
            self.engine,
            model,
            expected=self.loader.expected,
            lacking="" if has_weights else "no refit has brought weights yet",
            group=self.cell_group,
            memory=self._memory,
            adapter=self.adapter,
        )
        self.refit_member = RefitMember()
        self._trainer = trainer
        self._trace: tuple[torch.profiler.profile, Path] | None = None
        self._start_wire()

    @property
    def has_weights(self) -> bool:
        """Whether they are of a version: not before the first refit, nor while or since one is half written."""
        return not self.updates.lacking

    # -- generation and memory; every one of these may be repeated: what is done already is not done again -------------

    def do_ping(self) -> None:
        """The loop turns."""

    def do_pause(self, mode: str = "in_place") -> None:
        """Take no step until `resume`; requests wait. retract: their KV cache is given up and recomputed."""
        if mode == "retract":
            self.engine.retract()
        self.updates.start_over()  # a trainer pauses before it sends its weights
        self.paused = True

    def do_resume(self) -> None:
        self.updates.end_of_pause()
        self.paused = False

    def do_flush_cache(self) -> bool:
        """False if requests hold the cache. Those that came during a pause do not: they wait without it."""
        if self.engine.holds_cache:
            return False
        self.engine.drop_prefix_cache()
        return True

    def do_drop_prefix_cache(self) -> None:
        """Of KV blocks that no request uses."""
        self.engine.drop_prefix_cache()

    def do_suspend(self) -> None:
        """Take no step until `resume_memory`; requests wait, their KV cache as its mode says. All memory is kept."""
        self.engine.suspend(keep_memory=True)

    def do_release_memory(self, tags: tuple[str, ...] | None = None) -> None:
        """Give memory back: of the KV cache as its mode says, of the weights where they are releasable (a copy stays on
        the host). Nothing is stepped until `resume_memory` has brought back all that was released."""
        self.engine.suspend()
        self.updates.released |= _PARTS & set(tags or _PARTS)
        if "weights" in self.updates.released and self._memory is not None:
            self._memory.release()
        release_cached_memory()

    def do_resume_memory(self, tags: tuple[str, ...] | None = None) -> None:
        """Bring it back; the engine goes on when nothing is missing and its weights are of a version."""
        self.updates.released -= set(tags or _PARTS)
        if "weights" not in self.updates.released and self._memory is not None:
            self._memory.restore()
        if not self.updates.released:
            self.updates.resume_when_complete()

    # -- weights ------------------------------------------------------------------------------------------------------

    def do_join_refit_group(self, generation_rank: int, group: Mapping[str, Any], transport: str = "reshard") -> None:
        """Become a destination of a refit group.

        generation_rank: of this cell's first rank among the rollout ranks, which follow the trainer's. group: arguments of
        the transport's class (see `refit.transports`) without `rank`.
        """
        rank = group["source_ranks"] + generation_rank + self.cell_rank
        self.refit_member.join({**group, "rank": rank}, transport=transport, destination=self)

    def do_refit(self, version: int, within_s: float | None = None) -> None:
        """Receive the trainer cell's weights over the group joined last, within `within_s` seconds.

        What fails, and what that leaves behind: see `refit.order`; the group is left then.
        """
        member = self.refit_member
        try:
            self.updates.refit(version, lambda: member.prepare(version, within_s), member.move)
        except BaseException as error:
            member.leave(str(error))
            raise

    def do_refit_colocated(self, version: int, name: str, within_s: float = 120.0) -> None:
        """Take over the weights of the trainer in the same processes: its own tensors where the layouts are equal, so that
        nothing moves, else resharded between the two models. Collective over the trainer cell's ranks.

        name: of the group that they form for it, once; a new one after a failure. Raises as `refit` does.
        """
        if self.shares_model:
            self.updates.refit(version, lambda: None, lambda: None)
            return
        if self._trainer is None:
            raise ValueError("refit_colocated: no trainer lives in this process")
        if self.refit_member.joined is None or self.refit_member.joined.link.name != name:
            world = dict(rank=dist.get_rank(), world_size=dist.get_world_size())
            store = dist.distributed_c10d._get_default_store()
            group = dict(name=name, store=store, timeout_s=within_s, **world)
            self.refit_member.join(group, source=self._trainer, destination=self)
        self.do_refit(version, within_s)

    def do_randomize_weights(self, version: int, seed: int = 0, std: float = 0.02) -> None:
        """Draw the weights instead of receiving them: for load tests with a checkpoint that is only a config.json."""
        seed += self.groups.tp.rank()
        self.updates.refit(version, lambda: None, lambda: randomize(self.model, seed=seed, std=std))

    # -- profiling; both may be repeated ------------------------------------------------------------------------------

    def do_start_profile(
        self,
        output_dir: str | None = None,
        activities: Sequence[str] | None = None,
        with_stack: bool | None = None,
        record_shapes: bool | None = None,
        **others: Any,
    ) -> None:
        """output_dir: where `stop_profile` writes a Chrome trace of this rank. Without it the CUDA profiler's range begins,
        which `nsys profile --capture-range=cudaProfilerApi` waits for. activities: of "CPU" and "GPU".

        Raises ValueError for the wire's other options, which have no counterpart here, and a directory that cannot be made.
        """
        if unsupported := sorted(name for name, value in others.items() if value is not None and value is not False):
            raise ValueError(f"{', '.join(unsupported)} are not supported: call stop_profile to end it")
        if output_dir is None:
            if on_gpu():
                torch.cuda.profiler.start()
            return
        if self._trace is not None:
            return
        kinds = {"CPU": torch.profiler.ProfilerActivity.CPU, "GPU": torch.profiler.ProfilerActivity.CUDA}
        if unknown := set(activities or ()) - set(kinds):
            raise ValueError(f"activities must be of {list(kinds)}, got {sorted(unknown)}")
        try:
            os.makedirs(output_dir, exist_ok=True)
        except OSError as error:
            raise ValueError(f"output_dir {output_dir}: {error.strerror}") from error
        profile = torch.profiler.profile(
            activities=[kinds[name] for name in activities or kinds],
            with_stack=bool(with_stack),
            record_shapes=bool(record_shapes),
        )
        profile.start()
        self._trace = profile, Path(output_dir) / f"rollout-{os.getpid()}.json"

    def do_stop_profile(self) -> None:
        """End what was started; a trace is written now."""
        if self._trace is not None:
            (profile, path), self._trace = self._trace, None
            profile.stop()
            profile.export_chrome_trace(str(path))
        elif on_gpu():
            torch.cuda.profiler.stop()


def _tokenizer(spec: RolloutSpec) -> Any:
    """The checkpoint's, or None where it has none (token ids only)."""
    if not os.path.exists(os.path.join(spec.hf_checkpoint, "tokenizer_config.json")):
        return None
    from transformers import AutoTokenizer

    return AutoTokenizer.from_pretrained(spec.hf_checkpoint, trust_remote_code=spec.trust_remote_code)
