"""The GPU's generation kernels give the results of the torch path. Here they run in Triton's interpreter."""

import os
import subprocess
import sys

import interpreted_kernels
import pytest


@pytest.mark.parametrize(
    "families",
    [
        ("qwen3", "glm4_moe_lite"),
        pytest.param(("qwen3_5_text", "glm4", "qwen2_moe"), marks=pytest.mark.slow),
        pytest.param(("gemma4_text", "gpt_oss", "olmo3"), marks=pytest.mark.slow, id="windows"),
    ],
)
@pytest.mark.interpreter
def test_kernels_equal_torch(checkpoints, families):
    command = [sys.executable, interpreted_kernels.__file__, *(str(checkpoints[family]) for family in families)]
    environment = os.environ | {"TRITON_INTERPRET": "1", "PYTHONPATH": os.pathsep.join(sys.path)}
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=280)
    assert result.returncode == 0, result.stderr[-3000:]
