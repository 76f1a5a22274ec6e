"""The released choice of a draft length, which today's engine no longer uses."""

import pytest

from megatron_rollout.config import EngineConfig


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_the_released_roofline_model_still_chooses():
    from megatron_rollout.engine.speculation.draft_length import DraftLength
    from megatron_rollout.model.architecture import Architecture

    qwen3_4b = Architecture(36, 2560, 9728, 32, 8, 128, 151936, 40960, 1e-6, 1e6, True, False, True)
    assert DraftLength(qwen3_4b, EngineConfig(speculative_algorithm="mtp")).choose(16, 32_000) == 3
