"""NeMo RL's generation interface. This code runs in NeMo RL's driver, except that its trainer also calls `refit_group`.

Each name is imported on first use, so `nemo_rl.setup` can be imported without torch or Ray.
"""

from megatron_rollout.lazy_exports import lazy_exports

__all__ = ["Generation", "GenerationFailed", "MegatronGeneration", "WorkerGroup", "aborted_rows", "refit_group"]
__getattr__ = lazy_exports(
    __name__,
    {
        "megatron_rollout.generation": ["Generation", "GenerationFailed"],
        "megatron_rollout.nemo_rl.batches": ["aborted_rows"],
        "megatron_rollout.nemo_rl.generation": ["MegatronGeneration", "WorkerGroup"],
        "megatron_rollout.nemo_rl.refit": ["refit_group"],
    },
)
