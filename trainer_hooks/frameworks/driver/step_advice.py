"""The changes of options that would shorten the steps of a run with trainer cells, for the hint of `SavingAdvice`.

They are only advised, because the memory of later rollouts is unknown, and a wrong choice would end the run.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable, Iterator, Sequence

from trainer_hooks.frameworks.options.lean_steps import COMPLETE_EVERY, Work
from trainer_hooks.frameworks.options.trainer_memory import can_keep_activations
from trainer_hooks.frameworks.rank.gpu_memory import GpuMemory
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.samples.zero_advantages import LEAN, Saving, StepTimes

KEEP_ACTIVATIONS = "--recompute-method block --recompute-num-layers 0"
STAY_ON_GPU = "--no-offload-train"
#: The fraction of a GPU that the advised options may fill. The rest is for fragmentation, NCCL and other processes.
_USABLE = 0.85
#: A training pass costs three forward passes, and the recomputation of all layers adds a fourth.
_RECOMPUTED = 0.25


class StepSavings:
    """Lists the savings of a run, as `SavingAdvice` asks for them.

    Args:
        omittable: Returns the work that --lean-steps would omit. It is called at most once.
        measure: Returns the memory of each rank, or None for a rank without a GPU. Only the first list of savings uses
            it, because the ranks stop measuring then.
    """

    def __init__(
        self, args: Namespace, omittable: Callable[[], Sequence[Work]], measure: Callable[[], Sequence[object]]
    ) -> None:
        self._args = args
        self._find_omittable = omittable
        self._measure = measure
        self._omittable: Sequence[Work] | None = None

    def __call__(self, times: StepTimes, zero_share: float) -> Iterator[Saving]:
        ranks: Sequence[GpuMemory] = ()
        if self._omittable is None:
            self._omittable = () if view(self._args).lean_steps else self._find_omittable()
            ranks = [rank for rank in self._measure() if isinstance(rank, GpuMemory)]
        lean_share = 1 - 1 / COMPLETE_EVERY
        skipped_share = zero_share * (Work.ZEROS in self._omittable)
        idle_s = times.reference_s * (Work.REFERENCE in self._omittable)
        omitted_s = idle_s + skipped_share * (times.passes_s - idle_s)
        names = [
            f"{work.value}{f' ({zero_share:.0%} of the tokens)' * (work is Work.ZEROS)}" for work in self._omittable
        ]
        yield Saving(f"Add {LEAN}", lean_share * omitted_s, f"most rollouts then omit {', and '.join(names)}")
        if ranks:
            training_s = times.passes_s - times.reference_s - times.old_logprobs_s
            yield from self._keep_activations(ranks, training_s * (1 - lean_share * skipped_share))
            yield from self._stay_on_gpu(ranks, times.offload_s)

    def _keep_activations(self, ranks: Sequence[GpuMemory], training_s: float) -> Iterator[Saving]:
        args = self._args
        # A pipeline stage holds the activations of several micro-batches, and an interleaved one of more.
        in_flight = view(args).pipeline_model_parallel_size * (
            2 if view(args).virtual_pipeline_model_parallel_size else 1
        )
        if can_keep_activations(args) and all(rank.activations for rank in ranks):
            needed, capacity = _fullest([(rank.peak + in_flight * rank.activations, rank.capacity) for rank in ranks])
            if needed <= _USABLE * capacity:
                reason = f"the samples so far would need about {_amount(needed, capacity)}, and longer ones need more"
                yield Saving(f"Turn off recomputation with {KEEP_ACTIVATIONS}", _RECOMPUTED * training_s, reason)

    def _stay_on_gpu(self, ranks: Sequence[GpuMemory], offload_s: float) -> Iterator[Saving]:
        args = self._args
        fraction = view(args).sglang_mem_fraction_static
        has_known_servers = fraction and not (view(args).sglang_config or view(args).rollout_kv_cache_gb)
        must_offload = view(args).use_critic or view(args).offload_train_target == "disk"
        if view(args).offload_train and view(args).colocate and has_known_servers and not must_offload:
            needed, capacity = _fullest([(rank.resident + fraction * rank.capacity, rank.capacity) for rank in ranks])
            if needed <= _USABLE * capacity:
                reason = f"the idle trainer and the servers would together need about {_amount(needed, capacity)}"
                yield Saving(f"Add {STAY_ON_GPU}", offload_s, reason)


def _fullest(gpus: Sequence[tuple[float, int]]) -> tuple[float, int]:
    return max(gpus, key=lambda gpu: gpu[0] / gpu[1])


def _amount(needed: float, capacity: int) -> str:
    return f"{needed / 1e9:.0f} of a GPU's {capacity / 1e9:.0f} GB"
