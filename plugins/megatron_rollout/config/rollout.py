"""Configuration of rollout cells, as frozen dataclasses that validate themselves.

An invalid configuration raises one `ConfigError` that lists every problem.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, fields, replace

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.config.flags import count, one_of, positive, raise_if
from megatron_rollout.distributed.ports import is_loopback
from megatron_rollout.types import RolloutSpec

#: NeMo RL's names, which all select the reshard transport. "mcore" also requires `refit_backend`.
REFIT_TRANSPORTS = (None, "reshard", "mcore", "nccl_reshard")
REFIT_BACKENDS = ("gloo", "nccl")
_UNSUPPORTED_REFIT_BACKENDS = {
    "nvshmem": "megatron-core marks its nvshmem copy service as broken",
    "nccl_m2n": "it has no timeout; use refit_transport nccl_reshard",
}
EXPERTS_OVER_TP = "experts are sharded across the tensor-parallel ranks; leave it out"


def _count(name: str, value: object) -> Iterable[str]:
    return () if value is None else count.problems(name, value)


@dataclass(frozen=True)
class LayoutConfig:
    """The parallel layout of one cell, under Megatron's option names.

    Attributes:
        tensor_model_parallel_size: Number of ranks that share each layer (TP). MoE experts are sharded across them too.
        pipeline_model_parallel_size: Number of pipeline stages (PP).
        context_parallel_size: Number of ranks that share each sequence (CP). Only a training layout may exceed 1.
        sequence_parallel: Whether activations are also sharded across the TP ranks.

    Raises:
        ConfigError: A size is not a positive integer.
    """

    tensor_model_parallel_size: int = 1
    pipeline_model_parallel_size: int = 1
    context_parallel_size: int = 1
    sequence_parallel: bool = False

    def __post_init__(self) -> None:
        names = ("tensor_model_parallel_size", "pipeline_model_parallel_size", "context_parallel_size")
        raise_if(line for name in names for line in _count("--" + name.replace("_", "-"), getattr(self, name)))

    @property
    def span(self) -> int:
        """The number of GPUs that communicate in every layer and must share an NVLink domain: TP x CP."""
        return self.tensor_model_parallel_size * self.context_parallel_size

    def shares_model_with(self, training: LayoutConfig) -> bool:
        """Return whether this rollout layout can use the tensors of a model that trains in the layout `training`.

        TP and PP must match, and CP must be 1. Sequence parallelism does not affect the weights.
        """
        return replace(training, sequence_parallel=self.sequence_parallel) == self and self.context_parallel_size == 1


@dataclass(frozen=True)
class Timeouts:
    """Timeouts in seconds.

    Attributes:
        start_s: Starting actors, building models and capturing CUDA graphs.
        generate_s: One `generate` call.
        lifecycle_s: One call to sleep, suspend, pause or resume.
        refit_s: One refit.
        reserve_s: Reserving placement groups or HTTP addresses.
        shutdown_s: Waiting for killed processes to exit.
    """

    start_s: float = 600.0
    generate_s: float = 3600.0
    lifecycle_s: float = 120.0
    refit_s: float = 120.0
    reserve_s: float = 120.0
    shutdown_s: float = 30.0

    def __post_init__(self) -> None:
        raise_if(line for f in fields(self) for line in positive.problems(f"timeouts.{f.name}", getattr(self, f.name)))


@dataclass(frozen=True)
class RolloutConfig:
    """The configuration of all rollout cells.

    Attributes:
        layout: The parallel layout of each cell.
        engine: The engine settings of each cell.
        train_layout: The layout of the trainer cells. Required with `colocate`.
        rollout_num_gpus: Total GPUs of all cells.
        num_rollout_cells: Number of cells, as an alternative to `rollout_num_gpus`. The default is one.
        colocate: Generate in the trainer's processes.
        expose_http: Serve HTTP from each cell's leader.
        host: The address that those servers listen on.
        token: Their bearer token. Required unless `host` is loopback.
        refit_transport: One of `REFIT_TRANSPORTS`, for trainers that use the NeMo RL interface.
        refit_backend: "nccl" or "gloo". The default is NCCL on GPUs.
        max_failed_fraction: The fraction of a batch that may fail before the call raises.
        skip_weight_load: Start engines and servers at the first refit instead of loading the checkpoint.
        trust_remote_code: Allow custom tokenizer code from the checkpoint.
        timeouts: The limits on all waits.
    """

    layout: LayoutConfig = field(default_factory=LayoutConfig)
    engine: EngineConfig = field(default_factory=EngineConfig)
    train_layout: LayoutConfig | None = None
    rollout_num_gpus: int | None = None
    num_rollout_cells: int | None = None
    colocate: bool = False
    expose_http: bool = False
    host: str = "127.0.0.1"
    token: str | None = field(default=None, repr=False)
    refit_transport: str | None = None
    refit_backend: str | None = None
    max_failed_fraction: float = 0.0
    skip_weight_load: bool = False
    trust_remote_code: bool = False
    timeouts: Timeouts = field(default_factory=Timeouts)

    def __post_init__(self) -> None:
        raise_if([*self._cell_problems(), *self._refit_problems(), *self._service_problems()])

    # -- derived values ------------------------------------------------------------------------------------------------

    @property
    def ranks_per_cell(self) -> int:
        """The number of ranks in one rollout cell: TP x PP."""
        return self.layout.tensor_model_parallel_size * self.layout.pipeline_model_parallel_size

    @property
    def num_cells(self) -> int:
        """The number of rollout cells, as given or as derived from `rollout_num_gpus`."""
        if self.rollout_num_gpus is not None:
            return self.rollout_num_gpus // self.ranks_per_cell
        return 1 if self.num_rollout_cells is None else self.num_rollout_cells

    @property
    def dedicated_model(self) -> bool:
        """Whether generation has its own copy of the weights, instead of sharing the trainer's tensors."""
        return not self.colocate or self.train_layout is None or not self.layout.shares_model_with(self.train_layout)

    # -- rules ------------------------------------------------------------------------------------------------

    def _cell_problems(self) -> Iterator[str]:
        layout, gpus, cells, ranks = self.layout, self.rollout_num_gpus, self.num_rollout_cells, self.ranks_per_cell
        tp, pp = layout.tensor_model_parallel_size, layout.pipeline_model_parallel_size
        if (cp := layout.context_parallel_size) != 1:
            yield f"--rollout-context-parallel-size {cp}: generation has no context parallelism; set it to 1"
        if (requests := self.engine.max_requests) % tp:
            yield f"max_requests {requests} is not divisible by --tensor-model-parallel-size {tp}"
        if wrong := [*_count("--num-rollout-cells", cells), *_count("--rollout-num-gpus", gpus)]:
            yield from wrong
        elif gpus is not None and gpus % ranks:
            yield f"--rollout-num-gpus {gpus} is not divisible by the {ranks} ranks of a server (TP {tp} * PP {pp})"
        elif gpus is not None and cells is not None and gpus != cells * ranks:
            yield f"--num-rollout-cells {cells} of {ranks} ranks need {cells * ranks} GPUs, --rollout-num-gpus is {gpus}"

    def _refit_problems(self) -> Iterator[str]:
        transport, backend = self.refit_transport, self.refit_backend
        yield from one_of("refit_transport", transport, REFIT_TRANSPORTS)
        if backend is None:
            if transport == "mcore":
                yield f"refit_transport mcore needs refit_backend (one of {list(REFIT_BACKENDS)}), got None"
        elif transport not in ("reshard", "mcore"):
            yield f"refit_backend {backend} is only for refit_transport reshard or mcore, which is {transport!r}"
        elif backend in _UNSUPPORTED_REFIT_BACKENDS:
            yield f"refit_backend {backend} is unsupported: {_UNSUPPORTED_REFIT_BACKENDS[backend]}"
        else:
            yield from one_of("refit_backend", backend, REFIT_BACKENDS)
        if self.colocate and transport == "nccl_reshard":
            yield "refit_transport nccl_reshard is for separate processes; with --colocate they are the same"

    def _service_problems(self) -> Iterator[str]:
        if self.colocate and self.train_layout is None:
            yield "--colocate needs the trainer's layout (train_layout), got None"
        if self.colocate and self.skip_weight_load:
            yield "skip_weight_load excludes --colocate: the trainer's processes have the weights"
        if self.expose_http and not is_loopback(self.host) and not self.token:
            yield f"--host {self.host} is not a loopback address, so a token is required"
        if not 0 <= self.max_failed_fraction <= 1:
            yield f"--max-failed-fraction must be in [0, 1], got {self.max_failed_fraction!r}"


def rollout_spec(config: RolloutConfig, hf_checkpoint: str) -> RolloutSpec:
    second_model = config.colocate and config.dedicated_model
    return RolloutSpec(
        hf_checkpoint=hf_checkpoint,
        engine=config.engine,
        tp=config.layout.tensor_model_parallel_size,
        pp=config.layout.pipeline_model_parallel_size,
        sequence_parallel=config.layout.sequence_parallel,
        load_weights=not (config.skip_weight_load or second_model),
        releasable_weights=second_model,
        trust_remote_code=config.trust_remote_code,
    )
