"""With --true-on-policy, training and rollout logprobs are bitwise equal."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

SUPPORT = Path(__file__).parents[1] / "support"


def interpreted(*arguments: str | Path) -> str:
    """Run Python with these arguments and with Triton's interpreter, and return its output."""
    paths = [str(SUPPORT), str(SUPPORT.parents[1] / "gpu"), *sys.path]
    environment = os.environ | {"TRITON_INTERPRET": "1", "OMP_NUM_THREADS": "1", "PYTHONPATH": os.pathsep.join(paths)}
    ended = subprocess.run([sys.executable, *arguments], env=environment, capture_output=True, text=True, timeout=280)
    assert ended.returncode == 0, ended.stderr[-3000:]
    return ended.stdout


@pytest.mark.interpreter
def test_moe_kernels_match_torch() -> None:
    """Run the MoE kernel check of `tests/gpu/test_kernels.py` in Triton's interpreter."""
    interpreted("-c", "import test_kernels as t; t.check_experts(40, 'cpu', t.torch.float32, tolerance=1e-4)")


@pytest.mark.interpreter
def test_training_and_rollout_logprobs_are_bitwise_equal(checkpoints: dict[str, Path]) -> None:
    """Run the GPU kernels in Triton's interpreter, with varied batches and three temperatures, packed and padded."""
    found = json.loads(interpreted(SUPPORT / "true_on_policy.py", checkpoints["qwen3"], "logprobs").splitlines()[-1])
    assert found["tokens"] >= 45
    assert found["exact"] == {"packed": True, "padded": True}
    assert 0 < found["ordinary"] < 1e-4, "without the option the difference is rounding, but not nothing"


@pytest.mark.interpreter
def test_the_option_changes_gradients_only_by_rounding(checkpoints: dict[str, Path]) -> None:
    printed = interpreted(SUPPORT / "true_on_policy.py", checkpoints["qwen3"], "gradients")
    assert float(printed.splitlines()[-1]) < 1e-4


def test_float32_is_not_rounded_to_tf32() -> None:
    """Compile megatron-core's matmul kernel for a GPU target, which needs no GPU."""
    import triton
    from megatron.core.transformer.custom_layers.batch_invariant_kernels import matmul_kernel_persistent as kernel
    from triton.backends.compiler import GPUTarget
    from triton.compiler import ASTSource

    from megatron_rollout.model.batch_invariant import make_invariant

    sizes = {"BLOCK_SIZE_M": 16, "BLOCK_SIZE_N": 16, "BLOCK_SIZE_K": 16, "GROUP_SIZE_M": 1, "NUM_SMS": 1}
    constants = {**sizes, "A_LARGE": False, "B_LARGE": False, "C_LARGE": False, "HAS_BIAS": False}
    signature = {name: "*fp32" if name.endswith("_ptr") else "i32" for name in kernel.arg_names}
    source = ASTSource(kernel, signature | dict.fromkeys(constants, "constexpr"), constants)

    def code() -> str:
        return str(triton.compile(source, target=GPUTarget("cuda", 90, 32)).asm["ttir"])

    model: Any = SimpleNamespace(config=SimpleNamespace(), modules=list)
    with triton.knobs.language.scope():
        assert "tf32" in code()
        make_invariant(model)
        assert "tt.dot" in code() and "tf32" not in code()


def test_logprobs_do_not_depend_on_the_type_of_the_logits() -> None:
    """bfloat16 and float32 logits have different thread layouts, so a float sum would round differently."""
    import triton
    from triton.backends.compiler import GPUTarget
    from triton.compiler import ASTSource

    from megatron_rollout.kernels.logprobs import _FIXED_POINT, _logprob

    constants = {"VOCAB": 151936, "CHUNK": 4096, "FIXED_POINT": _FIXED_POINT}
    others = {"TOKEN": "*i64", "TEMPERATURE": "*fp32", "OUT": "*fp32", "row_stride": "i32"}
    aligned = {(i,): [["tt.divisibility", 16]] for i in range(5)}
    spread = set()
    for kind in ("*bf16", "*fp32"):
        signature = {"LOGITS": kind, **others, **dict.fromkeys(constants, "constexpr")}
        source = ASTSource(_logprob, signature, constants, aligned)
        code = str(triton.compile(source, target=GPUTarget("cuda", 90, 32)).asm["ttgir"])
        spread.add(re.findall(r"sizePerThread = \[\d+\]", code)[0])
        reductions = [part.split("tt.reduce.return")[0] for part in code.split('"tt.reduce"')[1:]]
        assert len(reductions) == 2 and not any("addf" in reduction for reduction in reductions)
    assert len(spread) == 2
