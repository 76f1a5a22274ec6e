"""The rules by which every framework repeats a weight update that has failed."""

from __future__ import annotations

import logging
from collections.abc import Callable

from trainer_hooks.cells.supervision.health import first_line

logger = logging.getLogger(__name__)

#: Failed tries without any death, after which the faulty servers or cells are looked for.
_UNEXPLAINED = 3


def repeat_update(
    send: Callable[[bool], Exception | None],
    has_died: Callable[[], bool],
    isolate: Callable[[Exception], bool] = lambda error: False,
    what: str = "the weights",
) -> None:
    """Try an update until it succeeds. Raise RuntimeError if it keeps failing and nothing can be taken out.

    Args:
        send: Tries once and returns the error, if any. It is told whether an earlier try may have left servers paused.
        has_died: Returns whether a death explains the last failure. A restart budget must bound how often one does.
        isolate: Takes out what keeps failing, and returns whether there was anything.
        what: Names the update in messages.
    """
    error = None
    unexplained = 0
    while (error := send(error is not None)) is not None:
        logger.warning("Sending %s failed: %s", what, first_line(error))
        unexplained += not has_died()
        if unexplained == _UNEXPLAINED:
            unexplained = 0
            if not isolate(error):
                raise RuntimeError(f"the servers did not accept {what}: {first_line(error)}") from error
