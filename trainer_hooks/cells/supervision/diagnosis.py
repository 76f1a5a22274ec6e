"""Classify an exception: what has caused it, does the process that raised it need a restart, and may its GPU be faulty?

Libraries report many causes with one type of exception, so only their messages tell them apart. Those are read once,
here. From then on, votes, deaths and the run's own errors carry the `Diagnosis`.
"""

from __future__ import annotations

import errno
import os
import re
from enum import StrEnum
from typing import NamedTuple


class Cause(StrEnum):
    """What a failure comes from."""

    UNKNOWN = "unknown"
    #: A GPU, its memory or the network.
    HARDWARE = "hardware"
    LOST_NODE = "lost node"
    #: The process that held the batch in Ray's object store has died.
    LOST_SAMPLES = "lost samples"
    STORAGE = "storage"
    DATA = "data"
    CODE = "code"

    @property
    def may_be_node(self) -> bool:
        """Whether the nodes of the process that has failed may be at fault, so that a restart should prefer others."""
        return self in (Cause.UNKNOWN, Cause.HARDWARE, Cause.LOST_NODE)


class Diagnosis(NamedTuple):
    """What an error says about its cause, its process and its GPU. The default describes one that says nothing.

    Attributes:
        needs_new_process: The CUDA context or a communicator is unusable from now on.
        proves_gpu_faulty: Only a hardware fault can cause the error. The rank is needed to tell which GPU it is.
        may_be_gpu: Moving to other GPUs could help. This is false for out-of-memory errors and device-side assertions.
        signature: Text that is equal for two occurrences of one error. It is "" if the hardware or the storage may be
            the cause, because such an error can recur and still pass.
    """

    needs_new_process: bool = False
    proves_gpu_faulty: bool = False
    may_be_gpu: bool = True
    cause: Cause = Cause.UNKNOWN
    signature: str = ""

    @property
    def ends_cell(self) -> bool:
        """Whether the error concerns the process's GPU or memory, so that only a new process can go on."""
        return self.needs_new_process or not self.may_be_gpu


class DiagnosedError(RuntimeError):
    """An error whose cause is known where it is raised."""

    def __init__(self, message: str, diagnosis: Diagnosis = Diagnosis()) -> None:  # noqa: B008
        super().__init__(message)
        self.diagnosis = diagnosis


_HARDWARE = Diagnosis(cause=Cause.HARDWARE)
_LOST_CONTEXT = _HARDWARE._replace(needs_new_process=True)
_NO_MEMORY = _HARDWARE._replace(may_be_gpu=False)
#: These exception types cover many causes, so their message is matched. Other types are not, as they may only quote
#: one.
_LIBRARY_ERRORS = "AcceleratorError", "DistBackendError", "RuntimeError", "NVMLError_GpuIsLost"
#: The first pattern that matches decides. NCCL names the cause only in its last line.
_MESSAGES = {
    r"uncorrectable ECC|GPU is lost": _LOST_CONTEXT._replace(proves_gpu_faulty=True),
    r"CUDA out of memory|can't allocate memory": _NO_MEMORY,
    r"out of memory|Failed to CUDA\b.*alloc|_ALLOC_FAILED|device-side assert": _LOST_CONTEXT._replace(may_be_gpu=False),
    r"CUDA (driver |runtime |unknown )?error|Error \[CUDA\]|No CUDA GPUs": _LOST_CONTEXT,
}
#: Finds a lack of memory in a text, such as an event's cause, that carries no `Diagnosis`.
OUT_OF_MEMORY = re.compile(
    r"out.?of.?memory|can't allocate memory|Failed to CUDA\b.*alloc|_ALLOC_FAILED", re.IGNORECASE
)
#: Weaker signs that a GPU or the network may have caused an exception of any type. The numbers are those of sockets.
GPU_OR_NETWORK = re.compile(
    r"CUDA|CUBLAS|CUDNN|cuDNN|GPU|AcceleratorError|[Oo]ut ?[Oo]f ?[Mm]emory|FloatingPointError|\b(NaN|nan|Inf|inf)\b"
    r"|NCCL|[Gg]loo|Dist\w+Error|GroupError|Connect|Timeout|timed out|[Ss]ocket|(\b|_)[Pp]ort\b.*(use|available)"
    r"|Errno (98|99|1[01]\d)|(Actor|Node|Owner|Object)(Died|Lost|Unavailable)"
)
#: A missing file or a full disk is not among these, because that is as often the fault of one node.
_STORAGE_ERRNOS = errno.EIO, errno.ESTALE, errno.EDQUOT
#: The cause of an exception without those signs, by the name of its type. An ImportError may be one node's.
_CAUSES = dict.fromkeys(("CheckpointException", "CheckpointingException", "SafetensorError"), Cause.STORAGE)
_CAUSES |= dict.fromkeys(("AssertionError", "AttributeError", "KeyError", "NameError", "TypeError"), Cause.CODE)
_CAUSES |= dict.fromkeys(("NotImplementedError", "UnboundLocalError", "ValueError", "ZeroDivisionError"), Cause.CODE)


def diagnose(error: BaseException | None) -> Diagnosis:
    """Classify an error from its whole message, or else from the errors that it was raised from."""
    outermost = None
    while error is not None:
        error = getattr(error, "cause", None) or error  # Ray wraps a remote error.
        kind = type(error).__name__
        if isinstance(carried := getattr(error, "diagnosis", None), Diagnosis):
            return carried
        if kind.endswith("MemoryError"):
            return _NO_MEMORY
        if kind in _LIBRARY_ERRORS:
            for pattern, diagnosis in _MESSAGES.items():
                if re.search(pattern, str(error), re.IGNORECASE):
                    return diagnosis
        if kind == "AcceleratorError":
            return _LOST_CONTEXT
        outermost = outermost or _diagnose_other(error)
        error = error.__cause__
    return outermost or Diagnosis()


def _diagnose_other(error: BaseException) -> Diagnosis:
    """Classify an error that leaves its process and its GPU usable."""
    kind, text = type(error).__name__, str(error).strip()
    if kind in ("ObjectLostError", "OwnerDiedError"):
        return Diagnosis(cause=Cause.LOST_SAMPLES)
    if isinstance(error, OSError) and error.errno in _STORAGE_ERRNOS:
        # If this process can read the file that another could not, only the mount of that node may be broken.
        return Diagnosis(cause=Cause.UNKNOWN if os.access(str(error.filename), os.R_OK) else Cause.STORAGE)
    if getattr(error, "actor_init_failed", False):  # Ray reports a constructor's exception only as a traceback.
        kind, _, text = text.splitlines()[-1].partition(": ")
    line = f"{kind}: {text}"
    if GPU_OR_NETWORK.search(line):
        return _HARDWARE
    cause = _CAUSES.get(kind.rpartition(".")[2], Cause.UNKNOWN)
    # Sizes, addresses and process IDs differ between two launches.
    signature = re.sub(r"0x[0-9a-f]+|\d+", "N", line.splitlines()[0][:500])
    return Diagnosis(cause=cause, signature="" if cause is Cause.STORAGE else signature)
