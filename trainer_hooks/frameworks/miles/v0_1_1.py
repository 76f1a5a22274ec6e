"""What the launcher does differently for Miles v0.1.1 and v0.1.2: it replaces only the engines' launch command.

Neither release has run. This has run on the heads of pull requests 2176 and 2542, which have their design.
"""

from __future__ import annotations

import logging
from argparse import Namespace
from collections.abc import Callable
from dataclasses import replace

from trainer_hooks.frameworks.auth import token_of
from trainer_hooks.frameworks.launcher.launch import Framework
from trainer_hooks.frameworks.miles.lora_start import use_loaded_adapter
from trainer_hooks.frameworks.miles.options import read_with, use_launch_command
from trainer_hooks.frameworks.releases.needs import Layout
from trainer_hooks.frameworks.servers.router import extend_retries

logger = logging.getLogger(__name__)


def adapt(tested: Framework) -> Framework:
    """Return the `Framework` for these releases, given the one for v0.1.0."""
    return replace(
        tested,
        use_servers=_use_servers,
        problems=lambda args: tested.problems(args) + _problems(args),
        read=_read,
        layout=lambda: Layout.MILES_0_1_1,
    )


def _read(parse: Callable[[], object]) -> tuple[Namespace, object]:
    """Call Miles' `parse`. Unlike in v0.1.0, `--ft-components train` selects Miles' own trainer cells."""
    return read_with(parse, lambda args: None, lambda args: args)


def _use_servers(args: Namespace) -> None:
    extend_retries(args)
    use_loaded_adapter(args)
    use_launch_command(args)
    logger.warning(
        "In Miles v0.1.1 and v0.1.2, the plugin only starts its servers in place of SGLang. It does not replace a dead "
        "server, so one can end the run."
    )


def _problems(args: Namespace) -> list[str]:
    if token_of(args):
        return ["--rollout-http-token: Miles v0.1.1 and v0.1.2 cannot send it; use Miles v0.1.0 or leave it out"]
    return []
