"""Classify an exception: does the process that raised it need a restart, and may its GPU be faulty?"""

from __future__ import annotations

import re
from typing import NamedTuple


class Diagnosis(NamedTuple):
    """What an error says about its process and GPU. The default describes an error that says nothing about either.

    Attributes:
        needs_new_process: The CUDA context or a communicator is unusable from now on.
        proves_gpu_faulty: Only a hardware fault can cause the error. The rank is needed to tell which GPU it is.
        may_be_gpu: Moving to other GPUs could help. This is false for out-of-memory errors and device-side assertions.
    """

    needs_new_process: bool = False
    proves_gpu_faulty: bool = False
    may_be_gpu: bool = True


#: These exception types cover many causes, so their message is matched. Other types are not, as they may only quote
#: one.
_LIBRARY_ERRORS = "AcceleratorError", "DistBackendError", "RuntimeError", "NVMLError_GpuIsLost"
#: The first pattern that matches decides. NCCL names the cause only in its last line.
_MESSAGES = {
    r"uncorrectable ECC|GPU is lost": Diagnosis(needs_new_process=True, proves_gpu_faulty=True),
    r"CUDA out of memory|can't allocate memory": Diagnosis(may_be_gpu=False),
    r"out of memory|Failed to CUDA\b.*alloc|_ALLOC_FAILED|device-side assert": Diagnosis(True, may_be_gpu=False),
    r"CUDA (driver |runtime |unknown )?error|Error \[CUDA\]|No CUDA GPUs": Diagnosis(needs_new_process=True),
}


def diagnose(error: BaseException | None) -> Diagnosis:
    """Classify an error from its whole message, or else from the errors that it was raised from."""
    while error is not None:
        error = getattr(error, "cause", None) or error  # Ray wraps a remote error.
        kind = type(error).__name__
        if isinstance(carried := getattr(error, "diagnosis", None), Diagnosis):
            return carried
        if kind.endswith("MemoryError"):
            return Diagnosis(may_be_gpu=False)
        if kind in _LIBRARY_ERRORS:
            for pattern, diagnosis in _MESSAGES.items():
                if re.search(pattern, str(error), re.IGNORECASE):
                    return diagnosis
        if kind == "AcceleratorError":
            return Diagnosis(needs_new_process=True)
        error = error.__cause__
    return Diagnosis()
