"""Makes a rollout server compute in bfloat16 on the CPU, as it does on a GPU. No flag does that."""

import functools

from megatron_rollout.config.engine import EngineConfig

EngineConfig.for_device = functools.partial(EngineConfig.for_device, dtype="bfloat16")
