"""Fault-tolerant trainer cells, the slime and Miles integrations, and the built-in trainer.

The public API is `__all__`. Each name is imported on first use, so importing the package does not load torch or Ray.
"""

from typing import TYPE_CHECKING

from megatron_rollout.lazy_exports import lazy_exports
from trainer_hooks.migrations.pickled_options import register_pickled_classes

if TYPE_CHECKING:
    from megatron_rollout.version import __version__
    from trainer_hooks.arguments import add_cell_arguments, add_engine_arguments
    from trainer_hooks.audit import AuditReport
    from trainer_hooks.events.log import Event, EventLog, iter_events, read_events
    from trainer_hooks.trainer.data import Sample

__all__ = [
    "AuditReport",
    "Event",
    "EventLog",
    "Sample",
    "add_cell_arguments",
    "add_engine_arguments",
    "iter_events",
    "read_events",
    "__version__",
]
__getattr__ = lazy_exports(
    __name__,
    {
        "megatron_rollout.version": ["__version__"],
        "trainer_hooks.arguments": ["add_cell_arguments", "add_engine_arguments"],
        "trainer_hooks.audit": ["AuditReport"],
        "trainer_hooks.events.log": ["Event", "EventLog", "iter_events", "read_events"],
        "trainer_hooks.trainer.data": ["Sample"],
    },
)

register_pickled_classes()
