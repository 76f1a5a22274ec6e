"""The kernels' activations, expert biases and soft cap equal torch's. Here they run in Triton's interpreter."""

import os
import subprocess
import sys

import activation_kernels
import pytest


@pytest.mark.interpreter
def test_kernels_equal_torch():
    environment = os.environ | {"TRITON_INTERPRET": "1", "PYTHONPATH": os.pathsep.join(sys.path)}
    command = [sys.executable, activation_kernels.__file__]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=280)
    assert result.returncode == 0, result.stderr[-3000:]
