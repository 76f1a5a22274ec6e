"""Compile C and C++ into shared libraries, which stay in the directory $SIMULATED_CUDA_CACHE."""

import hashlib
import os
import subprocess
from pathlib import Path

CACHE = Path(os.environ.get("SIMULATED_CUDA_CACHE") or Path.home() / ".cache" / "simulated-cuda")
_FLAGS = "-march=native -fwrapv -fno-strict-aliasing -fno-math-errno -fno-trapping-math -shared -fPIC -pipe -w"


def cache_path(*key):
    CACHE.mkdir(parents=True, exist_ok=True)
    return CACHE / hashlib.sha256("\n".join(map(str, key)).encode()).hexdigest()[:32]


def library_path(code, flags):
    return cache_path(code, flags, _FLAGS).with_suffix(".so")


def build(code, flags):
    """Return the path of the library. The code is C, unless the flags name another language."""
    path = library_path(code, flags)
    if not path.exists():
        own = path.with_suffix(f".{os.getpid()}")
        subprocess.run(
            ["cc", "-xc", *flags.split(), *_FLAGS.split(), "-", "-lm", "-o", own], input=code.encode(), check=True
        )
        own.replace(path)
    return str(path)
