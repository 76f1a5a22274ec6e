"""Tell the errors after which a restart can help from those that it would only repeat.

Ranks and the constructors of actors report their exceptions only as text, so some of this matches messages.
"""

from __future__ import annotations

import re
import traceback
from argparse import Namespace
from collections.abc import Iterator

from megatron_rollout.runtime.ray_utils import ray
from trainer_hooks.cells.quorum import NoLiveCells
from trainer_hooks.cells.recovery_deadline import RecoveryTimeout
from trainer_hooks.cells.supervision.health import first_line
from trainer_hooks.cells.train_group import StepFailed
from trainer_hooks.frameworks.restart.policy import Failure
from trainer_hooks.frameworks.server_losses import NoLiveEngines, UpdateKeepsFailing

#: How `TrainGroup` quotes the exception that has cost the last cell. The cell's location or its samples may follow.
_EXCEPTION_IN_A_CELL = re.compile(
    r"(?:whenever it is tried: cell \d+|was the last: exception|could apply it): (?:rank \d+: )?"
    r"(\w+: .*?)(?: \[[^]]*\]\)| \(the error follows .*)?$"
)
#: Signs that a GPU or the network may have caused an exception. The numbers are those of sockets and of NFS.
_GPU_OR_NETWORK = re.compile(
    r"CUDA|CUBLAS|CUDNN|cuDNN|GPU|AcceleratorError|[Oo]ut ?[Oo]f ?[Mm]emory|not finite|\b(NaN|nan|Inf|inf)\b"
    r"|NCCL|[Gg]loo|Dist\w+Error|GroupError|Connect|Timeout|timed out|[Ss]ocket|(\b|_)[Pp]ort\b.*(use|available)"
    r"|Errno (98|99|1[01]\d)|(Actor|Node|Owner|Object)(Died|Lost|Unavailable)"
)


class StartFailed(NoLiveCells):
    """The cells, the servers or their first weight update have failed in the start of a launch."""


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and those that it was raised from. Ray keeps a remote error in the attribute `cause`."""
    while error is not None:
        yield error
        error = getattr(error, "cause", None) or error.__cause__


def fatal_loss(error: BaseException | None) -> str:
    """If `error` comes from losing processes, so that a restart can help, describe that loss. Otherwise return ""."""
    losses = ray.exceptions.RayActorError, ray.exceptions.ObjectLostError, ray.exceptions.OutOfMemoryError
    for cause in _chain(error):
        if isinstance(cause, NoLiveCells | NoLiveEngines):
            return first_line(cause).partition(": ")[2]
        # Ranks fetch their samples from the rollout manager.
        if isinstance(cause, StepFailed) and re.search(r"\b(OwnerDied|ObjectLost)Error\b", str(cause)):
            return "the samples were lost with the rollout manager or its node"
        if getattr(cause, "actor_init_failed", False):
            break
        if isinstance(cause, losses):
            return f"the rollout manager or another actor outside the cells died ({first_line(cause)})"
    return ""


def loses_trainers(error: BaseException) -> bool:
    """Return whether `error` says that the trainer cells are lost, or that their weights have killed the servers."""
    for cause in _chain(error):
        if isinstance(cause, NoLiveCells):
            return not isinstance(cause, RecoveryTimeout)
    return "weights are not finite" in fatal_loss(error)


def failure_of(error: Exception, details: str) -> Failure:
    """Describe a `fatal_loss` for the policy. `details` is appended to its description."""
    loss = fatal_loss(error)
    if isinstance(error, StartFailed):
        return Failure(loss + details, is_in_start=True, is_failed_recovery=True)
    exception = "".join(_EXCEPTION_IN_A_CELL.findall(loss))
    return Failure(
        loss + details,
        is_failed_recovery=isinstance(error, RecoveryTimeout | UpdateKeepsFailing),
        # Sizes, addresses and process IDs differ between two launches.
        exception="" if _GPU_OR_NETWORK.search(exception) else re.sub(r"0x[0-9a-f]+|\d+", "N", exception[:500]),
    )


def is_refusal(error: Exception) -> bool:
    """Return whether `error` comes from a ConfigError, also in another process."""
    return bool(_messages_of("ConfigError", error))


def names_an_option(args: Namespace, error: Exception) -> bool:
    """Return whether `error` looks like the framework's rejection of one of the options in `args`."""
    messages = _messages_of("AssertionError|ValueError|NotImplementedError", error)
    names = {word.replace("-", "_") for word in re.findall(r"(?<=--)[\w-]+|\w+_\w+", messages)}
    return not names.isdisjoint(vars(args)) and not _GPU_OR_NETWORK.search(messages)


def _messages_of(types: str, error: Exception) -> str:
    """Return the first line of each exception of these types behind `error`, also in the tracebacks that Ray quotes."""
    text = "".join(line for cause in _chain(error) for line in traceback.format_exception_only(cause))
    return "\n".join(re.findall(rf"^(?:\w+\.)*(?:{types}): (.*)", text, re.MULTILINE))
