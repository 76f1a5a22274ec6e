"""What an exception says about the process and the GPU that have raised it."""

from __future__ import annotations

import re
from typing import NamedTuple


class Diagnosis(NamedTuple):
    """The default stands for an error that names no GPU.

    Attributes:
        needs_new_process: The CUDA context or a communicator is unusable from now on.
        proves_gpu_faulty: Software cannot cause the error. It names a GPU only together with its rank.
        may_be_gpu: Other GPUs could help. They do not against a lack of memory or a bad index.
    """

    needs_new_process: bool = False
    proves_gpu_faulty: bool = False
    may_be_gpu: bool = True


#: The libraries have no type for each cause, so the message decides. Other types may only quote such a message.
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
