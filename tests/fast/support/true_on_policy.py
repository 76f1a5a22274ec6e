"""Run the kernels of --true-on-policy in Triton's interpreter, for trainers on the CPU and their servers."""

from __future__ import annotations

import functools
import os
from typing import Any


def use_interpreter(*_: Any) -> None:
    """Run all kernels of this process in the interpreter, even if Triton has been imported without it.

    The arguments let this serve as a rank's function, and as a framework's --custom-megatron-init-path.
    """
    from triton.runtime.interpreter import InterpretedFunction
    from triton.runtime.jit import JITFunction

    os.environ["TRITON_INTERPRET"] = "1"
    interpreted = functools.cache(InterpretedFunction)
    JITFunction.run = lambda self, *args, **named: interpreted(self.fn).run(*args, **named)
    JITFunction.__call__ = lambda self, *args, **named: interpreted(self.fn)(*args, **named)
    _mend_interpreter()
    _add_bfloat16()


def _mend_interpreter() -> None:
    """Patch Triton's interpreter so that it runs our kernels.

    - Triton 3.6 calls int() on one-element arrays, which numpy 2.4 rejects.
    - It gives a comparison the type of its operands, so a scalar one is broadcast as integers, which 3.9 rejects as a mask.
    - It cannot take an integer modulo a tensor's size.
    - It patches its language again for each launch, and computes overflow checks that it then ignores. Both take longer
      than the kernels.
    - On some CPUs, numpy's float32 matmul rounds a row differently depending on its position in the tile. Tensor cores
      do not, so the product is computed in double precision.
    - So are exponentials and logarithms, which in float32 may depend on numpy's version.
    """
    import numpy as np
    from triton.language import constexpr, int1
    from triton.language.semantic import TritonSemantic
    from triton.runtime import interpreter

    TritonSemantic.binary_op_sanitize_overflow_impl = lambda *_: None
    constexpr.__rmod__ = lambda self, other: other % self.value

    def dot(self: Any, a: Any, b: Any, d: Any, *_: Any) -> Any:
        product = np.matmul(a.data, b.data, dtype=np.float64).astype(d.data.dtype)
        return interpreter.TensorHandle(product + d.data, d.dtype.scalar)

    def in_double(function: Any) -> Any:
        return lambda self, x: self.unary_op(x, lambda data: function(data, dtype=np.float64).astype(data.dtype))

    splat = interpreter.InterpreterBuilder.create_splat

    def splat_keeping_booleans(self: Any, kind: Any, x: Any) -> Any:
        return splat(self, kind, interpreter.TensorHandle(x.data, int1) if x.data.dtype == bool else x)

    interpreter.InterpreterBuilder.create_splat = splat_keeping_booleans
    interpreter.InterpreterBuilder.create_dot = dot
    for name in ("exp", "exp2", "log"):
        setattr(interpreter.InterpreterBuilder, f"create_{name}", in_double(getattr(np, name)))
    patch = interpreter._patch_lang_tensor

    def mended(tensor: Any, scope: Any) -> None:
        patch(tensor, scope)
        scope.set_attr(tensor, "__index__", lambda self: int(self.handle.data.item()))

    interpreter._patch_lang_tensor = mended
    patch_language, scopes = interpreter._patch_lang, {}

    def patched_once(function: Any) -> Any:
        if (module := function.__module__) not in scopes:
            scopes[module] = patch_language(function)
        return interpreter._LangPatchScope()  # There is nothing to restore.

    interpreter._patch_lang = patched_once


def _add_bfloat16() -> None:
    """Round to nearest even, and compute in float32. By itself, the interpreter truncates and multiplies bit patterns."""
    import numpy as np
    import triton.language as tl
    from triton.runtime.interpreter import InterpreterBuilder as Builder
    from triton.runtime.interpreter import TensorHandle

    cast, dot, binary = Builder.cast_impl, Builder.create_dot, Builder.binary_op

    def wide(x: Any) -> Any:
        if x.data.dtype != np.uint16 or x.dtype.scalar != tl.bfloat16:
            return x
        return TensorHandle((x.data.astype(np.uint32) << 16).view(np.float32), tl.float32)

    def narrow(values: Any) -> Any:
        bits = np.ascontiguousarray(values, dtype=np.float32).view(np.uint32)
        rounded = np.where(np.isnan(values), 0x7FC0, (bits + 0x7FFF + (bits >> 16 & 1)) >> 16)
        return TensorHandle(rounded.astype(np.uint16), tl.bfloat16)

    def cast_impl(self: Any, x: Any, kind: Any) -> Any:
        return narrow(wide(x).data) if kind.scalar == tl.bfloat16 else cast(self, wide(x), kind)

    def binary_op(self: Any, x: Any, y: Any, function: Any) -> Any:
        if (widened := wide(x)) is x:
            return binary(self, x, y, function)
        out = binary(self, widened, wide(y), function)
        return out if out.data.dtype == bool else narrow(out.data)

    Builder.cast_impl = cast_impl
    Builder.binary_op = binary_op
    Builder.create_dot = lambda self, a, b, *rest: dot(self, wide(a), wide(b), *rest)
    Builder.get_bf16 = lambda self, value: narrow(np.array([value], dtype=np.float32))
