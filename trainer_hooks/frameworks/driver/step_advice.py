"""The changes of options that would shorten the steps of a run with trainer cells, for the hint of `SavingAdvice`.

Those that need more memory are only advised, unless the run has --tune-memory.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable, Iterator, Sequence

from trainer_hooks.frameworks.checkpoints.role_trainer import RoleTrainer
from trainer_hooks.frameworks.driver.memory_tuning import MemoryTuning
from trainer_hooks.frameworks.options.lean_steps import COMPLETE_EVERY, Work
from trainer_hooks.frameworks.options.trainer_memory import KEEP_ACTIVATIONS, STAY_ON_GPU, faster_flags
from trainer_hooks.frameworks.rank.gpu_memory import GpuMemory
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.samples.zero_advantages import LEAN, Saving, StepTimes

#: The fraction of a GPU that the advised options may fill. The rest is for fragmentation, NCCL and other processes.
_USABLE = 0.85
#: A training pass costs three forward passes, and the recomputation of all layers adds a fourth.
_RECOMPUTED = 0.25


class StepSavings:
    """Lists the savings of a run, as `SavingAdvice` asks for them.

    Args:
        omittable: Returns the work that --lean-steps would omit. It is called at most once.
        measure: Returns the memory of each rank that has a GPU. Only the first list of savings uses it, because the
            ranks stop measuring then.
    """

    def __init__(
        self, args: Namespace, omittable: Callable[[], Sequence[Work]], measure: Callable[[], Sequence[GpuMemory]]
    ) -> None:
        self._args = args
        self._find_omittable = omittable
        self._measure = measure
        self._omittable: Sequence[Work] | None = None

    def __call__(self, times: StepTimes, zero_share: float) -> Iterator[Saving]:
        ranks: Sequence[GpuMemory] = ()
        if self._omittable is None:
            self._omittable = () if view(self._args).lean_steps else self._find_omittable()
            ranks = self._measure()
        lean_share = 1 - 1 / COMPLETE_EVERY
        skipped_share = zero_share * (Work.ZEROS in self._omittable)
        idle_s = times.reference_s * (Work.REFERENCE in self._omittable)
        omitted_s = idle_s + skipped_share * (times.passes_s - idle_s)
        names = [
            f"{work.value} ({zero_share:.0%} of the tokens)" if work is Work.ZEROS else work.value
            for work in self._omittable
        ]
        yield Saving(f"Add {LEAN}", lean_share * omitted_s, f"most rollouts then omit {', and '.join(names)}")
        if ranks and (tuning := MemoryTuning.current):
            tuning.consider(memory_savings(self._args, ranks, times, tuning.tokens), times, ranks)
        elif ranks:
            for flag, saving in memory_savings(self._args, ranks, times).items():
                still_trained = 1 - lean_share * skipped_share if flag == KEEP_ACTIVATIONS else 1
                yield saving._replace(seconds=still_trained * saving.seconds)


def measure_gpus(group: RoleTrainer) -> list[GpuMemory]:
    """Return the memory of each live rank that has a GPU. The ranks then stop measuring."""
    by_cell, _ = group.by_cell(group.live, lambda _, actor: actor.gpu_memory.remote(), group.timeouts.checkpoint_s)
    return [rank for ranks in by_cell.values() for rank in ranks if rank]


def memory_savings(args: Namespace, ranks: Sequence[GpuMemory], times: StepTimes, tokens: int = 0) -> dict[str, Saving]:
    """Return what each of the `faster_flags` would save, if it fits every rank's GPU.

    Args:
        tokens: A rank's part of the longest micro-batch that must fit. By default, it is the longest one so far.
    """
    options, flags, savings = view(args), faster_flags(args), {}
    # A pipeline stage holds the activations of several micro-batches, and an interleaved one of more.
    in_flight = options.pipeline_model_parallel_size * (2 if options.virtual_pipeline_model_parallel_size else 1)

    def in_training(rank: GpuMemory) -> float:  # All that a step adds, such as the logits, may grow with its tokens.
        return rank.resident + (rank.peak - rank.resident + in_flight * rank.activations) * max(1, tokens / rank.tokens)

    def beside_servers(rank: GpuMemory) -> float:
        return rank.resident + float(options.sglang_mem_fraction_static) * rank.capacity

    is_measured = all(rank.activations and rank.tokens for rank in ranks)
    if KEEP_ACTIVATIONS in flags and is_measured and (amount := _amount_if_it_fits(ranks, in_training)):
        reason = f"the samples so far would need about {amount}, and longer ones need more"
        if tokens:
            reason = f"the longest possible micro-batch needs about {amount}"
        seconds = _RECOMPUTED * (times.passes_s - times.reference_s - times.old_logprobs_s)
        savings[KEEP_ACTIVATIONS] = Saving(f"Turn off recomputation with {KEEP_ACTIVATIONS}", seconds, reason)
    if STAY_ON_GPU in flags and (amount := _amount_if_it_fits(ranks, beside_servers)):
        reason = f"the idle trainer and the servers would together need about {amount}"
        savings[STAY_ON_GPU] = Saving(f"Add {STAY_ON_GPU}", times.offload_s, reason)
    return savings


def _amount_if_it_fits(ranks: Sequence[GpuMemory], needed: Callable[[GpuMemory], float]) -> str:
    """Describe the memory that the fullest GPU would need, or return "" if that is too much."""
    fullest = max(ranks, key=lambda rank: needed(rank) / rank.capacity)
    fits = needed(fullest) <= _USABLE * fullest.capacity
    return f"{needed(fullest) / 1e9:.0f} of a GPU's {fullest.capacity / 1e9:.0f} GB" if fits else ""
