"""One rank of a rollout cell: its model, its engine, and the commands that the step loop executes on it (`do_…`)."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from megatron_rollout import __version__
from megatron_rollout.distributed.parallel import from_all_ranks
from megatron_rollout.engine.attention_dp.engine import GroupedEngine
from megatron_rollout.engine.cache.memory import WeightMemory
from megatron_rollout.engine.engine import Engine
from megatron_rollout.engine.speculation.support import without_unusable_drafts
from megatron_rollout.http.chat.layouts import stop_token_ids
from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.build import build_model, randomize, transformer_config
from megatron_rollout.model.checkpoint import HFReader
from megatron_rollout.model.exact.agreement import compare_in_job, require_same_bits
from megatron_rollout.model.fp8_layout import with_fp8
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.model.mtp import MTPHead
from megatron_rollout.model.vision.encoder import VisionEncoder
from megatron_rollout.model.weights import WeightMap, load_hf
from megatron_rollout.rank.agreement import require_same, with_smallest_sizes
from megatron_rollout.rank.probe import Probes, fixed_prompts
from megatron_rollout.refit.lora import Adapter
from megatron_rollout.refit.order import WeightUpdates, any_rank
from megatron_rollout.refit.peer_copy import PeerCopy
from megatron_rollout.refit.sglang_updates import SGLangUpdates
from megatron_rollout.refit.tensors import HFLoader, ModelPart
from megatron_rollout.refit.transports import RefitMember
from megatron_rollout.refit.weight_check import WeightCheck
from megatron_rollout.runtime.device import device, gpu_contexts, on_gpu, release_cached_memory
from megatron_rollout.types import GenerationRequest, PromptScoring, RolloutSpec, SamplingParams, TokenDelta

#: SGLang's memory tags that can be released separately.
_PARTS = frozenset({"weights", "kv_cache"})


class RolloutRank(SGLangUpdates, WeightCheck, PeerCopy):
    """The model and engine of one rank. The cell's process groups must already exist.

    Args:
        model: A colocated trainer's model to share, instead of building one.
        pg_collection: The model's process groups. The default is megatron-core's global ones.
        cell_group: A group of the cell's ranks that supports CPU tensors. The default is the world.
        trainer: The refit source in this process, if a colocated trainer uses another layout.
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

        self.groups = pg_collection or ProcessGroupCollection.use_mpu_process_groups()
        self.cell_group: dist.ProcessGroup = cell_group or dist.group.WORLD
        self.cell_rank = self.cell_group.rank()
        spec = without_unusable_drafts(spec)
        self.spec = spec = replace(spec, engine=with_smallest_sizes(spec.engine, self.cell_group))
        architecture = read_architecture(spec.hf_checkpoint).with_attention_dp(spec.attention_dp)
        self.architecture: Architecture = architecture.over(spec.attention_tp)
        tokenizer = _tokenizer(spec)
        # A chat model's config may list neither its EOS token nor the token that ends a tool call.
        if tokenizer is not None:
            stops = stop_token_ids(str(tokenizer.chat_template), tokenizer.get_added_vocab())
            ends = dict.fromkeys((*self.architecture.eos_token_ids, tokenizer.eos_token_id, *stops))
            self.architecture = replace(self.architecture, eos_token_ids=tuple(end for end in ends if end is not None))
        self.paused = False
        self.shares_model = model is not None
        if spec.engine.return_routed_experts and self.architecture.experts is None:
            raise ValueError(f"return_routed_experts: the model of {spec.hf_checkpoint} has no experts")
        if spec.engine.return_indexer_topk and self.architecture.indexer is None:
            raise ValueError(f"return_indexer_topk: the model of {spec.hf_checkpoint} has no sparse attention")
        if model is None:
            self.architecture = with_fp8(self.architecture, spec.hf_checkpoint, spec.engine)
        self._require_same_settings(tokenizer)
        if model is None:
            config = transformer_config(
                self.architecture,
                tp=spec.attention_tp,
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
        self.mtp = MTPHead(self.architecture, model) if spec.engine.speculative_algorithm == "mtp" else None
        self._memory = None
        if spec.releasable_weights and not self.shares_model:
            weights = model if self.mtp is None else torch.nn.ModuleList([model, self.mtp])
            head = () if self.mtp is None else self.mtp.parameters()  # A weight update need not include the MTP head.
            self._memory = WeightMemory(weights, captured=True, loaded=False, kept=head)
        if spec.load_weights and not self.shares_model:
            load_hf(model, self.weight_map, spec.hf_checkpoint)
        self.vision = VisionEncoder(spec.hf_checkpoint, model.config.params_dtype)
        self.loader = HFLoader(self)
        if self.mtp is not None:  # It is loaded even without `load_weights`, because no refit has to bring it.
            self.loader.add_optional(self.mtp, self.mtp.weight_map)
            self.loader.load_files(self.loader.optional, HFReader(spec.hf_checkpoint))
        self.adapter = Adapter(self.loader)
        has_weights = self.shares_model or spec.load_weights
        self.engine = (GroupedEngine if spec.attention_dp > 1 else Engine)(
            model,
            self.architecture,
            spec.engine,
            groups=self.groups,
            tokenizer=tokenizer,
            deferred=not has_weights,
            vision=self.vision,
            mtp=self.mtp,
        )
        self.fingerprint = self._shared_fingerprint() if spec.engine.true_on_policy else None
        self.updates = WeightUpdates(
            self.engine,
            model,
            expected=self.loader.expected,
            lacking="" if has_weights else "no refit has loaded weights yet",
            group=self.cell_group,
            memory=self._memory,
            adapter=self.adapter,
        )
        self.refit_member = RefitMember()
        self._trainer = trainer
        self._trace: tuple[torch.profiler.profile, Path] | None = None
        self._start_wire()

    def _shared_fingerprint(self) -> dict[str, str]:
        """Return a fingerprint of the true-on-policy kernels' results on a fixed batch.

        Raises RuntimeError if another rank, or another process of the job, has computed a different fingerprint.
        """
        from megatron_rollout.model.exact.probe import fingerprint

        ours = fingerprint(self.architecture, self.model.config.params_dtype, tp=self.groups.tp.size())
        fingerprints = from_all_ranks(ours, self.cell_group)
        for rank, rank_fingerprint in enumerate(fingerprints):
            require_same_bits("the server's rank 0", fingerprints[0], f"its rank {rank}", rank_fingerprint)
        compare_in_job("a rollout server", fingerprints[0])
        return fingerprints[0]

    def _require_same_settings(self, tokenizer: Any) -> None:
        settings = vars(self.spec) | vars(self.spec.engine)
        del settings["engine"], settings["hf_checkpoint"]  # Each node may have its own copy of the checkpoint.
        settings |= {f"the model's {name}": value for name, value in vars(self.architecture).items()}
        settings["the tokenizer's size"] = None if tokenizer is None else len(tokenizer)
        require_same(settings | {"the release": __version__}, self.cell_group)

    @property
    def has_weights(self) -> bool:
        """Whether the weights are a complete version. False before the first refit, and during or after a partial one."""
        return not self.updates.lacking

    def fixed_prompts(self) -> list[GenerationRequest]:
        """Return the fixed probe requests that test whether this engine can still produce finite logits."""
        return fixed_prompts(self.architecture.vocab_size, self.engine.max_request_tokens)

    def fails_without_adapter(self) -> bool:
        """Return whether all probe prompts get non-finite scores even without the LoRA adapter. Collective over the cell."""
        if self.engine.suspended or not self.has_weights:  # An update or a sleep has begun since they failed.
            return False
        with self.adapter.set_aside():
            return all(any_rank(self.cell_group, not self._can_score(prompt)) for prompt in self.fixed_prompts())

    def _can_score(self, request: GenerationRequest) -> bool:
        try:
            self.engine.reference_scores(request)
        except torch.OutOfMemoryError:  # This is no evidence against the weights.
            return True
        except RuntimeError:
            return False
        return True

    def add_probes(self, probes: Probes) -> None:
        """Queue the fixed prompts that test the engine after non-finite logits, each in the attention DP group it names."""
        for group, request in probes:
            if isinstance(self.engine, GroupedEngine):
                self.engine.add_to_group(group, request)
            else:
                self.engine.add(request)

    # -- generation and memory; these commands are idempotent ----------------------------------------------------------

    def do_ping(self) -> None:
        """Do nothing. A reply shows that the step loop is running."""

    def do_cache_tokens(self) -> int:
        """Return the capacity of the KV cache, in tokens."""
        return self.engine.occupancy[2]

    def do_partial_responses(self, known: Mapping[str, Sequence[int]]) -> list[tuple[int, int, TokenDelta]]:
        """Return the tokens that unfinished requests have generated so far (see `Engine.partial_responses`).

        Ranks that do not lead an attention DP group return []. This runs between two steps, so no request is complete.
        """
        leads_group = self.groups.tp.rank() == self.groups.pp.rank() == 0
        return self.engine.partial_responses(known) if leads_group else []

    def do_reference_logprobs(self, input_ids: Sequence[int], start: int = 1) -> dict[str, Any]:
        """Return the logprobs of `input_ids[start:]`, computed by the engine's reference path. Decoding waits meanwhile."""
        if self.engine.suspended or not self.has_weights:
            raise ValueError("reference logprobs need a server that is awake and has complete weights")
        sampling = SamplingParams(max_new_tokens=0, prompt_logprobs=True, prompt_scoring=PromptScoring(start))
        self.engine.check(request := GenerationRequest("reference", tuple(input_ids), sampling))
        try:
            logprobs = self.engine.reference_scores(request)["prompt_logprobs"][start:]
            return {"logprobs": logprobs, "weight_version": self.updates.label}
        except torch.OutOfMemoryError as error:
            raise RuntimeError(f"the device has too little free memory to score {len(input_ids)} tokens") from error

    def do_gpu_contexts(self) -> dict[str, Any]:
        """Return each rank's own GPU and the GPUs on which it has a CUDA context, by index. Collective over the cell."""
        return {"ranks": from_all_ranks((device().index, gpu_contexts()), self.cell_group)}

    def do_pause(self, mode: str | None = None) -> None:
        """Stop stepping until `resume`.

        The mode "retract" preempts the running requests. With "in_place", they keep their KV cache through the weight
        updates of this pause. Without a mode, `kv_cache_management_mode` decides what happens to their cache.
        """
        self.updates.in_place = mode == "in_place"
        if mode == "retract":
            self.engine.retract()
        self.updates.start_over()  # A trainer pauses generation before it sends weights.
        self.paused = True

    def do_resume(self) -> None:
        """Continue stepping after `pause`."""
        self.updates.end_of_pause()
        self.paused = self.updates.in_place = False

    def do_flush_cache(self) -> bool:
        """Drop the prefix cache, or return False if requests hold KV blocks. Requests queued during a pause do not."""
        if self.engine.holds_cache:
            return False
        self.engine.drop_prefix_cache()
        return True

    def do_drop_prefix_cache(self) -> None:
        """Drop the cached KV blocks that no request uses."""
        self.engine.drop_prefix_cache()

    def do_suspend(self) -> None:
        """Suspend the engine until `resume_memory`, without freeing memory.

        `kv_cache_management_mode` decides what happens to the KV cache of running requests.
        """
        self.engine.suspend(keep_memory=True)

    def do_release_memory(self, tags: tuple[str, ...] | None = None) -> None:
        """Suspend the engine and release the GPU memory that `tags` names, by default all of it.

        `kv_cache_management_mode` decides what happens to the KV cache. The weights are released only with
        `releasable_weights`.
        """
        self.engine.suspend()
        self.updates.released |= _PARTS & set(tags or _PARTS)
        if "weights" in self.updates.released and self._memory is not None:
            if self.spec.discard_weights:
                self.updates.invalidate("the weights were discarded when the server went to sleep")
            self._memory.release(discard=self.spec.discard_weights)
        self.vision.release()
        release_cached_memory()

    def do_resume_memory(self, tags: tuple[str, ...] | None = None) -> None:
        """Restore the tagged memory. The engine resumes once everything is restored and the weights are complete."""
        self.updates.released -= set(tags or _PARTS)
        if "weights" not in self.updates.released and self._memory is not None:
            self._memory.restore()
        if not self.updates.released:
            self.updates.resume_when_complete()

    # -- weights ------------------------------------------------------------------------------------------------------

    def do_join_refit_group(self, generation_rank: int, group: Mapping[str, Any], transport: str = "reshard") -> None:
        """Join a refit group as a receiver.

        Args:
            generation_rank: The offset of this cell's first rank among the rollout ranks, which follow the trainer's.
            group: The transport's constructor arguments, without `rank`.
            transport: A name from `refit.transports`.
        """
        rank = group["source_ranks"] + generation_rank + self.cell_rank
        self.refit_member.join({**group, "rank": rank}, transport=transport, destination=self)

    def do_refit(self, version: int, within_s: float | None = None) -> None:
        """Receive weight `version` over the most recent refit group, within `within_s` seconds.

        On a failure, the rank leaves the group. `refit.order` describes the resulting state of the weights.
        """
        member = self.refit_member
        try:
            self.updates.refit(version, lambda: member.prepare(version, within_s), member.move)
        except BaseException as error:
            member.leave(str(error))
            raise

    def do_refit_colocated(self, version: int, name: str, within_s: float = 120.0) -> None:
        """Adopt the colocated trainer's weights, resharding them if the layouts differ.

        All ranks of the trainer cell must call this. `name` identifies the process group for resharding, and must be
        new after a failure.
        """
        if self.shares_model:
            self.updates.refit(version, lambda: None, lambda: None)
            return
        if self._trainer is None:
            raise ValueError("refit_colocated: this process has no colocated trainer")
        if self.refit_member.joined is None or self.refit_member.joined.link.name != name:
            world = dict(rank=dist.get_rank(), world_size=dist.get_world_size())
            store = dist.distributed_c10d._get_default_store()
            group = dict(name=name, store=store, timeout_s=within_s, **world)
            self.refit_member.join(group, source=self._trainer, destination=self)
        self.do_refit(version, within_s)

    def do_randomize_weights(self, version: int, seed: int = 0, std: float = 0.02) -> None:
        """Fill the model with random weights, for benchmarks that have only a config.json."""
        seed += self.groups.tp.rank()
        self.updates.refit(version, lambda: None, lambda: randomize(self.model, seed=seed, std=std))

    # -- profiling -----------------------------------------------------------------------------------------------------

    def do_start_profile(
        self,
        output_dir: str | None = None,
        activities: Sequence[str] | None = None,
        with_stack: bool | None = None,
        record_shapes: bool | None = None,
        **others: Any,
    ) -> None:
        """Start profiling this rank.

        Args:
            output_dir: Where `stop_profile` writes a Chrome trace. If None, start the capture range for `nsys profile
                --capture-range=cudaProfilerApi` instead.
            activities: A subset of "CPU" and "GPU".
            with_stack, record_shapes: As in `torch.profiler.profile`.
            **others: SGLang's other options, which must be unset.

        Raises:
            ValueError: An option is unsupported, or the directory cannot be created.
        """
        if unsupported := sorted(name for name, value in others.items() if value is not None and value is not False):
            raise ValueError(
                f"the profiling options {', '.join(unsupported)} are not supported; "
                "leave them out, and call stop_profile to end the profile"
            )
        if output_dir is None:
            if on_gpu():
                torch.cuda.profiler.start()
            return
        if self._trace is not None:
            return
        kinds = {"CPU": torch.profiler.ProfilerActivity.CPU, "GPU": torch.profiler.ProfilerActivity.CUDA}
        if unknown := set(activities or ()) - set(kinds):
            raise ValueError(f"activities must be among {list(kinds)}, got {sorted(unknown)}")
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
        """Stop profiling, and write the trace if there is one."""
        if self._trace is not None:
            (profile, path), self._trace = self._trace, None
            profile.stop()
            profile.export_chrome_trace(str(path))
        elif on_gpu():
            torch.cuda.profiler.stop()


def _tokenizer(spec: RolloutSpec) -> Any:
    """Load the tokenizer from `tokenizer_path`, or else from the checkpoint. Return None if the checkpoint has none."""
    if not (spec.tokenizer_path or os.path.exists(os.path.join(spec.hf_checkpoint, "tokenizer_config.json"))):
        return None
    from transformers import AutoTokenizer

    return AutoTokenizer.from_pretrained(
        spec.tokenizer_path or spec.hf_checkpoint, trust_remote_code=spec.trust_remote_code
    )
