"""Errors are classified from their whole text. Each message of the table is real, and names its source."""

import errno
import pickle
from concurrent.futures import Future

import pytest
import torch
from ray.exceptions import OwnerDiedError, RayActorError, RayTaskError
from torch.distributed.checkpoint import CheckpointException

from trainer_hooks.cells.quorum import Vote
from trainer_hooks.cells.ranks.link import GlooLink, GroupError
from trainer_hooks.cells.supervision.calls import blame
from trainer_hooks.cells.supervision.diagnosis import Cause, Diagnosis, diagnose
from trainer_hooks.cells.supervision.health import DeathKind, first_line

PROOF = Diagnosis(needs_new_process=True, proves_gpu_faulty=True, cause=Cause.HARDWARE)
LOST_CONTEXT = Diagnosis(needs_new_process=True, cause=Cause.HARDWARE)
LOST_CONTEXT_ON_ANY_GPU = Diagnosis(needs_new_process=True, may_be_gpu=False, cause=Cause.HARDWARE)
FULL = Diagnosis(may_be_gpu=False, cause=Cause.HARDWARE)
WEAK_SIGN = Diagnosis(cause=Cause.HARDWARE)


def cuda(text):
    """torch puts the runtime's text behind this prefix."""
    return torch.AcceleratorError(f"CUDA error: {text}\nFor debugging consider passing CUDA_LAUNCH_BLOCKING=1")


def nccl(last_error):
    """The first three lines are those in THUDM/slime#1305."""
    return torch.distributed.DistBackendError(
        "NCCL error in: /pytorch/torch/csrc/distributed/c10d/NCCLUtils.cpp:93, unhandled cuda error (run with "
        "NCCL_DEBUG=INFO for details), NCCL version 2.28.9\nncclUnhandledCudaError: Call to CUDA function failed.\n"
        f"Last error:\n{last_error}"
    )


def cublas(status):
    return RuntimeError(f"CUDA error: CUBLAS_STATUS_{status} when calling `cublasCreate(handle)`")


def from_cpu_allocator():
    with pytest.raises(RuntimeError) as caught:
        torch.empty(1 << 60, dtype=torch.uint8)
    return caught.value


RUNTIME = "cudaGetErrorString({}) of CUDA 13.0".format
#: (source, error, diagnosis)
MESSAGES = [
    (RUNTIME(2), cuda("out of memory"), LOST_CONTEXT_ON_ANY_GPU),
    (RUNTIME(46), cuda("CUDA-capable device(s) is/are busy or unavailable"), LOST_CONTEXT),
    (RUNTIME(214), cuda("uncorrectable ECC error encountered"), PROOF),
    # The cause may be the GPU at the link's other end.
    (RUNTIME(220), cuda("uncorrectable NVLink error detected during the execution"), LOST_CONTEXT),
    (RUNTIME(226), cuda("Invalid access of peer GPU memory over nvlink or a hardware error"), LOST_CONTEXT),
    (RUNTIME(700), cuda("an illegal memory access was encountered"), LOST_CONTEXT),
    (RUNTIME(710), cuda("device-side assert triggered"), LOST_CONTEXT_ON_ANY_GPU),
    (RUNTIME(719), cuda("unspecified launch failure"), LOST_CONTEXT),
    ("vllm-project/vllm#5222", RuntimeError("CUDA error: uncorrectable ECC error encountered"), PROOF),
    ("NVIDIA/semantic-segmentation#33", RuntimeError("cuda runtime error (39) : uncorrectable ECC error"), PROOF),
    ("rossumai/nvgpu#6", type("NVMLError_GpuIsLost", (Exception,), {})("GPU is lost"), PROOF),
    ("THUDM/slime#1305", nccl("Cuda failure 999 'unknown error'"), LOST_CONTEXT),
    ("NCCL's CUDACHECK, with error 2", nccl("Cuda failure 2 'out of memory'"), LOST_CONTEXT_ON_ANY_GPU),
    ("NCCL's CUDACHECK, with error 214", nccl("Cuda failure 214 'uncorrectable ECC error encountered'"), PROOF),
    ("NCCL's ncclCudaCalloc", nccl("Failed to CUDA calloc 10485760 bytes"), LOST_CONTEXT_ON_ANY_GPU),
    ("torch 2.11, ATen/cuda/Exceptions.h", cublas("ALLOC_FAILED"), LOST_CONTEXT_ON_ANY_GPU),
    ("torch 2.11, ATen/cuda/Exceptions.h", cublas("EXECUTION_FAILED"), LOST_CONTEXT),
    (
        "Triton's nvidia/driver.c",
        RuntimeError("Triton Error [CUDA]: an illegal memory access was encountered"),
        LOST_CONTEXT,
    ),
    ("torch's caching allocator", torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB."), FULL),
    ("the installed torch", from_cpu_allocator(), FULL),
]


@pytest.mark.parametrize(("source", "error", "diagnosis"), MESSAGES, ids=[source for source, _, _ in MESSAGES])
def test_real_messages_are_classified_also_behind_ray_and_other_errors(source, error, diagnosis):
    wrapper = ValueError("the forward pass has failed")
    wrapper.__cause__ = error
    remote = RayTaskError("train", "a traceback", error, "rank", 1, "")
    assert [diagnose(one) for one in (error, wrapper, remote)] == [diagnosis] * 3


@pytest.mark.parametrize(
    ("error", "diagnosis"),
    [
        (torch.AcceleratorError("worded anew by a later release"), LOST_CONTEXT),
        (torch.OutOfMemoryError("worded anew by a later release"), FULL),
        (MemoryError(), FULL),
        (ValueError("the server answered CUDA error: uncorrectable ECC error encountered"), WEAK_SIGN),
        (GroupError("cell 1: RuntimeError: CUDA error: uncorrectable ECC error encountered"), Diagnosis()),
        (KeyError("out of memory"), WEAK_SIGN),
    ],
)
def test_the_type_decides_for_new_wordings_and_for_quotations(error, diagnosis):
    assert diagnose(error) == diagnosis


@pytest.mark.parametrize(
    ("last_error", "diagnosis"),
    [("Cuda failure 2 'out of memory'", LOST_CONTEXT_ON_ANY_GPU), ("Cuda failure 999 'unknown error'", Diagnosis())],
)
def test_the_error_of_a_link_carries_only_a_cause_that_no_peer_can_have(last_error, diagnosis):
    (operation := Future()).set_exception(nccl(last_error))
    with pytest.raises(GroupError) as caught:
        GlooLink("link", 0, 2, "127.0.0.1").wait(operation, "the all-reduce", 1.0)
    assert diagnose(pickle.loads(pickle.dumps(caught.value))) == diagnosis


def in_a_constructor(line):
    return RayActorError(None, f"The actor died in its creation task\n  File 'a.py'\n{line}", actor_init_failed=True)


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (KeyError("label"), Cause.CODE),
        (RayTaskError("train", "a traceback", AssertionError("too long"), "rank", 1, ""), Cause.CODE),
        (in_a_constructor("KeyError: 'prompt'"), Cause.CODE),
        (in_a_constructor("ValueError: rpc_port at 30000 is not available"), Cause.HARDWARE),
        (AssertionError("found NaN in the loss"), Cause.HARDWARE),
        (FloatingPointError("a gradient is not finite"), Cause.HARDWARE),
        (CheckpointException("read", {0: (EOFError(), [])}), Cause.STORAGE),
        (CheckpointException("read", {0: (cuda("unspecified launch failure"), [])}), Cause.HARDWARE),
        (OSError(errno.EIO, "Input/output error"), Cause.STORAGE),
        (OSError(errno.ESTALE, "Stale file handle", "/no/such/model"), Cause.STORAGE),
        (OSError(errno.ESTALE, "Stale file handle", __file__), Cause.UNKNOWN),
        (OSError(errno.ENOSPC, "No space left on device"), Cause.UNKNOWN),
        (ModuleNotFoundError("No module named 'flash_attn'"), Cause.UNKNOWN),
        (RuntimeError("shape '[3, 8]' is invalid"), Cause.UNKNOWN),
        (OwnerDiedError("00", None, ""), Cause.LOST_SAMPLES),
    ],
)
def test_an_error_has_a_cause_that_its_vote_carries_to_the_death_of_its_cell(error, cause):
    votes = {0: Vote((0, 0)), 1: Vote(None, "it has failed", diagnosis=diagnose(error))}
    death = blame(DeathKind.EXCEPTION, "", pickle.loads(pickle.dumps(votes)))
    assert death.diagnosis.cause is cause and death.may_be_gpu == (cause in (Cause.UNKNOWN, Cause.HARDWARE))


def test_the_logged_line_keeps_the_cause_that_nccl_names_last():
    assert first_line(nccl("Cuda failure 2 'out of memory'")).endswith("2.28.9 (Cuda failure 2 'out of memory')")


def test_a_death_names_the_rank_with_the_gravest_error():
    def blamed(*diagnoses):
        cause = blame(DeathKind.EXCEPTION, "", {rank: Vote(None, diagnosis=one) for rank, one in enumerate(diagnoses)})
        return cause.rank, cause.may_be_gpu

    assert blamed(LOST_CONTEXT, Diagnosis(), PROOF) == (2, True)
    assert blamed(LOST_CONTEXT, FULL) == (1, False)
    assert blamed(Diagnosis(), Diagnosis()) == (None, True)
