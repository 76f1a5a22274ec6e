"""Tell the errors after which a restart can help from those that it would only repeat.

Our own errors carry their cause. Only a refusal of the options is recognized by its text, because the constructors of
actors report their exceptions only as text, and the frameworks have no type for it.
"""

from __future__ import annotations

import re
import traceback
from argparse import Namespace
from collections.abc import Iterator

from megatron_rollout.runtime.ray_utils import ray
from trainer_hooks.cells.quorum import NoLiveCells
from trainer_hooks.cells.recovery_deadline import RecoveryTimeout
from trainer_hooks.cells.supervision.diagnosis import GPU_OR_NETWORK, Cause, DiagnosedError, Diagnosis
from trainer_hooks.cells.supervision.health import first_line
from trainer_hooks.frameworks.batches.loss_inputs import BadSample
from trainer_hooks.frameworks.restart.policy import Failure
from trainer_hooks.frameworks.restart.start_clock import start_clock
from trainer_hooks.frameworks.servers.losses import NoLiveEngines, UpdateKeepsFailing, WeightsNotFinite


class StartFailed(NoLiveCells):
    """The cells, the servers or their first weight update have failed in the start of a launch."""


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and those that it was raised from. Ray keeps a remote error in the attribute `cause`."""
    while error is not None:
        yield error
        error = getattr(error, "cause", None) or error.__cause__


def _diagnosis(error: BaseException) -> Diagnosis:
    """Return the diagnosis that one of our errors behind `error` carries."""
    return next((cause.diagnosis for cause in _chain(error) if isinstance(cause, DiagnosedError)), Diagnosis())


def fatal_loss(error: BaseException | None) -> str:
    """If a restart can help after `error`, because processes are lost or a batch is bad, describe it. Otherwise ""."""
    losses = ray.exceptions.RayActorError, ray.exceptions.ObjectLostError, ray.exceptions.OutOfMemoryError
    for cause in _chain(error):
        if isinstance(cause, NoLiveCells | NoLiveEngines | BadSample):
            return first_line(cause).partition(": ")[2]
        if _diagnosis(cause).cause is Cause.LOST_SAMPLES:
            return "the samples were lost with the rollout manager or its node"
        if getattr(cause, "actor_init_failed", False):
            break
        if isinstance(cause, losses):
            return f"the rollout manager or another actor outside the cells died ({first_line(cause)})"
    return ""


def loses_trainers(error: BaseException) -> bool:
    """Return whether `error` says that the trainer cells are lost, or that their weights have killed the servers."""
    for cause in _chain(error):
        if isinstance(cause, NoLiveCells | WeightsNotFinite):
            return not isinstance(cause, RecoveryTimeout)
    return False


def failure_of(error: Exception, details: str) -> Failure:
    """Describe a `fatal_loss` for the policy. `details` is appended to its description."""
    diagnosis = _diagnosis(error)
    return Failure(
        fatal_loss(error) + details,
        is_in_start=isinstance(error, StartFailed),
        is_failed_recovery=isinstance(error, StartFailed | RecoveryTimeout | UpdateKeepsFailing),
        exception=diagnosis.signature,
        # The first sign of a lost node is often the error of a peer, a server or the manager, which cannot tell.
        cause=Cause.LOST_NODE if start_clock.has_lost_node() else diagnosis.cause,
    )


def is_refusal(error: Exception) -> bool:
    """Return whether `error` comes from a ConfigError, also in another process."""
    return bool(_messages_of("ConfigError", error))


def names_an_option(args: Namespace, error: Exception) -> bool:
    """Return whether `error` looks like the framework's rejection of one of the options in `args`."""
    messages = _messages_of("AssertionError|ValueError|NotImplementedError", error)
    names = {word.replace("-", "_") for word in re.findall(r"(?<=--)[\w-]+|\w+_\w+", messages)}
    return not names.isdisjoint(vars(args)) and not GPU_OR_NETWORK.search(messages)


def _messages_of(types: str, error: Exception) -> str:
    """Return the first line of each exception of these types behind `error`, also in the tracebacks that Ray quotes."""
    text = "".join(line for cause in _chain(error) for line in traceback.format_exception_only(cause))
    return "\n".join(re.findall(rf"^(?:\w+\.)*(?:{types}): (.*)", text, re.MULTILINE))
