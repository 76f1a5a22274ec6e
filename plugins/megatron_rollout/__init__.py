"""Megatron as the rollout engine of an RL trainer.

The public API is `__all__`. Each name is imported on first use, so importing the package does not load torch or Ray.
"""

from typing import TYPE_CHECKING

from megatron_rollout.lazy_exports import lazy_exports

if TYPE_CHECKING:
    from megatron_rollout.config.engine import EngineConfig
    from megatron_rollout.config.flags import ConfigError
    from megatron_rollout.config.rollout import LayoutConfig, RolloutConfig, Timeouts
    from megatron_rollout.generation import Generation, GenerationFailed, IllegalState
    from megatron_rollout.nemo_rl.generation import MegatronGeneration
    from megatron_rollout.runtime.placement import Cluster, start_ray
    from megatron_rollout.sharding.split import split_train_data_by_dp
    from megatron_rollout.types import GenerationOutput, GenerationRequest, SamplingParams
    from megatron_rollout.version import __version__

__all__ = [
    "Cluster",
    "ConfigError",
    "EngineConfig",
    "Generation",
    "GenerationFailed",
    "GenerationOutput",
    "GenerationRequest",
    "IllegalState",
    "LayoutConfig",
    "MegatronGeneration",
    "RolloutConfig",
    "SamplingParams",
    "Timeouts",
    "split_train_data_by_dp",
    "start_ray",
    "__version__",
]
__getattr__ = lazy_exports(
    __name__,
    {
        "megatron_rollout.config.engine": ["EngineConfig"],
        "megatron_rollout.config.flags": ["ConfigError"],
        "megatron_rollout.config.rollout": ["LayoutConfig", "RolloutConfig", "Timeouts"],
        "megatron_rollout.generation": ["Generation", "GenerationFailed", "IllegalState"],
        "megatron_rollout.nemo_rl.generation": ["MegatronGeneration"],
        "megatron_rollout.runtime.placement": ["Cluster", "start_ray"],
        "megatron_rollout.sharding.split": ["split_train_data_by_dp"],
        "megatron_rollout.types": ["GenerationOutput", "GenerationRequest", "SamplingParams"],
        "megatron_rollout.version": ["__version__"],
    },
)
