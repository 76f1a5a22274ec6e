"""`MegatronGeneration`: rollout cells behind the interface of NeMo RL 0.8.0's class of the same name."""

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import uuid
from collections.abc import AsyncIterator, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from megatron_rollout.config.flags import ConfigError, one_of, raise_if
from megatron_rollout.config.rollout import RolloutConfig
from megatron_rollout.distributed.ports import FrontendSettings
from megatron_rollout.driver.cell import MakeActors
from megatron_rollout.generation import GenerationFailed, describe_failure
from megatron_rollout.model.hub import local_checkpoint
from megatron_rollout.model.vision.processor import ImageProcessor
from megatron_rollout.nemo_rl import setup
from megatron_rollout.nemo_rl.batches import batch_of, requests_of, with_images
from megatron_rollout.nemo_rl.refit import RefitGeneration
from megatron_rollout.runtime.placement import Cluster
from megatron_rollout.runtime.ray_utils import ray
from megatron_rollout.sharding.split import take_rows
from megatron_rollout.types import GenerationOutput, GenerationRequest, SamplingParams, sample_seed

logger = logging.getLogger(__name__)


def _like(data: Any, batch: dict[str, Any]) -> dict[str, Any]:
    """Return `batch` in the container type of `data`: NeMo RL's `BatchedDataDict` if `data` is one, or else unchanged."""
    return type(data)(batch) if hasattr(data, "from_batches") else batch


class WorkerGroup(NamedTuple):
    """The actors of all rollout cells in cell order, and the number of cells (`dp_size`)."""

    workers: list[Any]
    dp_size: int


class MegatronGeneration(RefitGeneration):
    """Generate padded batches on rollout cells. Pass exactly one of `cluster` and `policy`.

    With `processed_logprobs`, the default, batches and the OpenAI routes have the logprobs after top-k and top-p.

    Args:
        config: A `RolloutConfig`, or a NeMo RL policy configuration (see `nemo_rl.options`).
        tokenizer: Supplies `pad_token_id` only. The cells load the checkpoint's tokenizer themselves.
        cluster: Where to place dedicated cells, or a function that creates the actors for a cell index.
        policy: For colocated generation, a function that returns the running actors of a trainer cell, or a policy
            whose `worker_group` has them in cell order.
        name_prefix: Prefix of the Ray actor names.
        processor: The model's transformers processor. With it, batches may have images (see `with_images`).
        skip_weight_load: Start the engines and HTTP servers at the first refit instead of loading the checkpoint.
        reserved_http_server_ports: The ports returned by `reserve_http_server_addresses`.
        weights_path: The checkpoint that the trainer resumes. It is not read, so a refit must bring its weights.
        hf_checkpoint: A checkpoint directory or Hugging Face Hub name. The default is the configuration's `model_name`.
        sampling: Default sampling parameters.
        pad_token_id: Overrides the tokenizer's padding token.
        **options: Further arguments of `Generation`.

    Raises:
        ConfigError: The arguments are invalid. The message lists every problem.
    """

    weight_synchronizer: Any = None  # NeMo RL sets and calls it.
    _captures_tokens = _captures_media = False
    _images: ImageProcessor | None = None

    def __init__(
        self,
        config: RolloutConfig | Mapping[str, Any],
        tokenizer: Any = None,
        cluster: Cluster | MakeActors | None = None,
        policy: MakeActors | None = None,
        name_prefix: str = "megatron_generation",
        processor: Any = None,
        skip_weight_load: bool = False,
        reserved_http_server_ports: Mapping[int, int] | None = None,
        *,
        weights_path: str | os.PathLike[str] | None = None,
        hf_checkpoint: str | None = None,
        sampling: SamplingParams | None = None,
        pad_token_id: int | None = None,
        **options: Any,
    ) -> None:
        rollout_config = setup.config_of(cluster or policy, config)
        self.cfg: Any = config
        if not isinstance(config, RolloutConfig):
            self.cfg = config["generation"]
            hf_checkpoint = hf_checkpoint or config.get("model_name")
            sampling = sampling or setup.sampling_of(config)
            weights_path = weights_path or (config.get("pretrained_checkpoint") or {}).get("path")
        ports, leaders = reserved_http_server_ports, setup.frontend_ranks(cluster, rollout_config)
        rules = [
            (not hf_checkpoint, "no checkpoint: give hf_checkpoint, or model_name in the policy configuration"),
            (cluster is policy is None, "exactly one of cluster and policy must be given, got none"),
            (cluster and policy, "exactly one of cluster and policy must be given, got both"),
            (
                policy and not rollout_config.colocate,
                "policy generates in the trainer's processes, so colocate must be set",
            ),
            (
                cluster and rollout_config.colocate,
                "cluster starts dedicated servers, so colocate must not be set",
            ),
            (policy and skip_weight_load, "skip_weight_load needs cluster, because policy already has its weights"),
            (
                weights_path and cluster and not skip_weight_load,
                "weights_path needs skip_weight_load, and then a refit; so does pretrained_checkpoint",
            ),
            (processor is not None and not callable(processor), "processor must be a transformers processor"),
            (policy and ports is not None, "reserved_http_server_ports need cluster instead of policy"),
            (ports and not rollout_config.expose_http, "reserved_http_server_ports need expose_http, which is not set"),
            (
                ports is not None and sorted(ports) != leaders,
                f"reserved_http_server_ports are for ranks {sorted(ports or ())}, the leaders are ranks {leaders}",
            ),
        ]
        raise_if(text for broken, text in rules if broken)
        checkpoint = local_checkpoint(str(hf_checkpoint))
        if processor is not None:
            try:
                self._images = ImageProcessor(checkpoint, processor)
            except ValueError as error:
                raise ConfigError([f"processor: {error}"]) from error
        if skip_weight_load:
            rollout_config = replace(rollout_config, skip_weight_load=True)
        self.sampling = sampling or SamplingParams()
        if pad_token_id is None:
            pad_token_id = getattr(tokenizer, "pad_token_id", None)
        self.pad_token_id = pad_token_id or 0
        self._calls = itertools.count()
        self._run = uuid.uuid4().hex[:8]
        placement: Any = cluster or policy
        if not callable(placement):
            placement = (
                setup.actors_of(placement, rollout_config)
                if policy
                else setup.actors_on(placement, rollout_config, name_prefix)
            )
        super().__init__(
            rollout_config,
            placement,
            hf_checkpoint=checkpoint,
            ports={cell: ports[rank] for cell, rank in enumerate(leaders)} if ports is not None else None,
            **options,
        )

    # -- setup before any cell starts ----------------------------------------------------------------------------------

    effective_megatron_cfg = staticmethod(setup.effective_megatron_cfg)
    nvlink_domain_span = staticmethod(setup.nvlink_domain_span)
    init_cluster_placement_groups = staticmethod(setup.init_cluster_placement_groups)
    frontend_ranks = staticmethod(setup.frontend_ranks)
    reserve_http_server_addresses = staticmethod(setup.reserve_http_server_addresses)
    validate_settings = staticmethod(setup.validate_settings)
    verify_served_addresses = staticmethod(setup.verify_served_addresses)

    # -- batches --------------------------------------------------------------------------------------------------

    def generate(self, data: Mapping[str, Any], greedy: bool = False) -> dict[str, Any]:
        """Generate one response per row.

        Args:
            data: Right-padded `input_ids` [B, S], `input_lengths` [B] and the optional columns in `nemo_rl.batches`.
            greedy: Use temperature 0 as the default.

        Returns:
            `output_ids` and `logprobs` [B, S_out] and the other output columns, in input order.

        Raises:
            ValueError: The batch is malformed.
            IllegalState: No cell is serving.
            GenerationFailed: More than `max_failed_fraction` of the samples failed.
        """
        requests = self._requests(data, greedy)
        outputs = self.run(requests)
        self.check_failures(outputs)
        return _like(data, batch_of(outputs, requests, data, pad_token_id=self.pad_token_id))

    async def generate_async(
        self, data: Mapping[str, Any], greedy: bool = False
    ) -> AsyncIterator[tuple[int, dict[str, Any]]]:
        """Generate one response per row, and yield each as soon as it finishes.

        The arguments and errors are those of `generate`. Closing the iterator aborts the unfinished rows.

        Yields:
            The row's index in `data`, and an output batch with that one row.
        """
        requests = self._requests(data, greedy)
        rows = {r.request_id: i for i, r in enumerate(requests)}
        if not requests:
            return
        self.check_generate()
        outputs = [asyncio.wrap_future(output) for output in self.dispatcher.submit(requests)]
        failed = 0
        try:
            for arrived in asyncio.as_completed(outputs, timeout=self.config.timeouts.generate_s):
                output = await arrived
                row = rows.pop(output.request_id)
                failed += output.finish_reason == "error"
                if failed > self.config.max_failed_fraction * len(requests):
                    raise GenerationFailed(describe_failure(row, output))
                columns = take_rows(data, [row], of=len(requests))
                yield row, _like(data, batch_of([output], [requests[row]], columns, pad_token_id=self.pad_token_id))
        finally:
            self.dispatcher.abort(rows)

    def abort_generation(self) -> None:
        """Abort all queued and running samples. Callers receive the partial outputs with the finish reason "abort".

        `nemo_rl.batches.aborted_rows` builds a batch that resumes them.
        """
        self.dispatcher.abort_all()

    def _requests(self, data: Mapping[str, Any], greedy: bool) -> list[GenerationRequest]:
        call = next(self._calls)
        indices = data.get("sample_indices", range(len(data["input_lengths"])))
        seeds = [sample_seed(self.seed, call, int(index)) for index in indices]
        temperature = 0.0 if greedy else self.sampling.temperature
        defaults = replace(self.sampling, temperature=temperature, logprobs_in_nucleus=self._logprobs_in_nucleus)
        rows = requests_of(data, defaults, prefix=f"{self._run}-{call}", pad_token_id=self.pad_token_id, seeds=seeds)
        return with_images(rows, data, self._images, self.spec.engine.max_sequence_length) if self._images else rows

    @property
    def _logprobs_in_nucleus(self) -> bool:
        """Whether logprobs come after top-k and top-p, which is what NeMo RL means by `processed_logprobs`."""
        return self.config.engine.logprobs_mode == "processed_logprobs"

    def _frontend_settings(self) -> FrontendSettings:
        return replace(super()._frontend_settings(), logprobs_in_nucleus=self._logprobs_in_nucleus)

    # -- lifecycle -----------------------------------------------------------------------------------------------------

    def finish_generation(self, release_gpu: bool = True, **for_other_backends: object) -> bool:
        """End a generation phase, as `Generation` does. NeMo RL also passes vLLM's `discard_weights`."""
        return super().finish_generation(release_gpu)

    def pause_generation(self, mode: str = "in_place") -> None:
        """Pause the engines until `continue_generation`. Raises ConfigError for a mode that would not keep the requests."""
        raise_if(one_of("mode", mode, ("in_place",)))
        super().pause_generation()

    def blocks_training(self) -> bool:
        """Return whether training must wait for `finish_generation`, which is the case when colocated."""
        return self.config.colocate

    def wake_carries_weight_updates(self) -> bool:
        """Return whether waking the engines is enough to serve the latest weights, without a separate weight update.

        That is the case if generation and training share the same tensors.
        """
        return not self.config.dedicated_model

    def invalidate_kv_cache(self) -> bool:
        """Drop the prefix cache, and return whether a refit also recomputes the KV cache of running requests."""
        self._everywhere("drop_prefix_cache")
        return self.config.engine.kv_cache_management_mode == "recompute"

    @property
    def worker_group(self) -> WorkerGroup:
        """The actors of all rollout cells, in the form that NeMo RL expects."""
        return WorkerGroup([actor for _, cell in sorted(self.cells.items()) for actor in cell.actors], len(self.cells))

    def shard_liveness_ref(self, shard_idx: int) -> Any:
        """Return a Ray reference that resolves to True if the cell's leader is alive. A bad index raises IndexError."""
        if not 0 <= shard_idx < self.config.num_cells:
            raise IndexError(f"shard {shard_idx} is outside 0..{self.config.num_cells - 1}")
        if shard_idx not in self.cells:
            return ray.put(False)
        return self.cells[shard_idx].leader.is_alive.remote()

    def get_logger_metrics(self) -> dict[str, Any]:
        """Return the engine metrics for NeMo RL's logger. As with its own Megatron backend, there are none."""
        return {}

    def clear_logger_metrics(self) -> None:
        """Do nothing, because this backend collects no metrics for NeMo RL's logger."""

    get_step_metrics = drain_latest_logger_metrics = get_logger_metrics
    snapshot_step_metrics = clear_logger_metrics

    def attach_fleet_health(self, monitor: Any, selector: Any) -> None:
        """Raise NotImplementedError, as NeMo RL's Megatron backend does. The cells have their own router."""
        raise NotImplementedError(setup.NO_FLEET_HEALTH)

    def restart_shard(self, shard_idx: int) -> str | None:
        """Raise NotImplementedError. Only NeMo RL's fleet health calls this."""
        raise NotImplementedError(setup.NO_FLEET_HEALTH)

    def log_shard_gpu_state(self, shard_idx: int, *, label: str, timeout_s: float = 30.0) -> None:
        """Do nothing, as NeMo RL's Megatron backend does."""

    def start_gpu_profiling(self) -> None:
        """Start the CUDA profiler in every rollout process. When colocated, the trainer does this instead."""
        if not self.config.colocate:
            self.call_all("start_profile")

    def stop_gpu_profiling(self) -> None:
        if not self.config.colocate:
            self.call_all("stop_profile")

    # -- captured tokens ------------------------------------------------------------------------------------------

    def setup_token_capture(
        self,
        dp_cfg: Any = None,
        staging_partition: str | None = None,
        *,
        capture_media: bool = False,
        top_logprobs: int = 0,
    ) -> None:
        """Start recording the samples that are served over HTTP. Fetch them with `captured_tokens`.

        With `capture_media`, each output has the `images` of its prompt.

        Raises:
            ValueError: HTTP is not exposed, `top_logprobs` is not 0, or `dp_cfg` enables NeMo RL's data plane.
        """
        if isinstance(dp_cfg, Mapping) and dp_cfg.get("enabled") and staging_partition:
            raise ValueError(
                f"dp_cfg enables NeMo RL's data plane, but no tokens would reach its partition {staging_partition!r}; "
                "turn off its token capture, or pass no dp_cfg and fetch the samples with captured_tokens()"
            )
        if top_logprobs:
            raise ValueError(f"top_logprobs is {top_logprobs}, but must be 0; ask for them in each request instead")
        if not self.config.expose_http:
            raise ValueError("setup_token_capture needs the HTTP servers, but expose_http is False")
        if dp_cfg is not None:
            logger.warning("setup_token_capture: dp_cfg is ignored; fetch the samples with captured_tokens()")
        self._captures_tokens, self._captures_media = True, capture_media
        self.captured_tokens()

    def captured_tokens(self) -> list[GenerationOutput]:
        """Return the outputs that were served over HTTP since the last call."""
        cells = [cell for _, cell in sorted(self._living.items()) if cell.url]
        timeout_s = self.config.timeouts.lifecycle_s
        return [replace(o, cell=c.index) for c in cells for o in c.captured(timeout_s, self._captures_media)]

    def set_rollout_weight_version(self, version: int) -> None:
        """Label all tokens sampled from now on with weight `version`. Later refits count up from it.

        Raises:
            RuntimeError: `setup_token_capture` has not been called.
            ValueError: `version` is invalid or older than the current one.
        """
        if not self._captures_tokens:
            raise RuntimeError("call setup_token_capture before set_rollout_weight_version")
        self.next_version(version)
        cells = {index: cell for index, cell in self._living.items() if cell.version is not None}
        answers = self.call_all("set_weight_version", cells=list(cells), version=version)
        if failed := [a for a in answers.values() if isinstance(a, Exception)]:
            raise failed[0]
        for cell in cells.values():
            cell.version = version
