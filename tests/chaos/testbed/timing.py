"""Patches that adapt the frameworks' timeouts to a tiny model on a busy machine. `differences.py` gives the reasons.

Each hook runs when its target module is imported.
"""

from __future__ import annotations

import os
from types import ModuleType
from typing import Any

import wrapt

from megatron_rollout.distributed.ports import answers
from megatron_rollout.patches import Original, wrapper_of
from megatron_rollout.runtime.threads import wait_until
from tests.chaos.testbed.differences import TIME_VARIABLE

#: The options that say how long a run waits for a process that hangs.
TIMES = (
    "heartbeat_misses", "cross_cell_timeout", "rollout_silence_timeout", "sglang_watchdog_timeout",
    "rollout_health_check_interval", "rollout_health_check_timeout", "distributed_timeout_minutes",
    "cell_start_timeout", "cell_progress_timeout", "cell_save_timeout", "rollout_manager_timeout",
)  # fmt: skip
_ROUTER_S = 120.0
_SERVER_S = 120.0


def _factor() -> float:
    return float(os.environ.get(TIME_VARIABLE, 1))


@wrapt.when_imported("slime.backends.sglang_utils.deployment")
def wait_for_the_router(module: ModuleType) -> None:
    """Wait until slime's router listens."""

    @wrapper_of(module, "_start_router")
    def start_router(original: Original, *given: object, **named: object) -> Any:
        """The chaos testbed may run on a busy machine."""
        address = original(*given, **named)
        wait_until(lambda: answers(address), _ROUTER_S, 0.2)
        return address


@wrapt.when_imported("miles.utils.arguments")
@wrapt.when_imported("slime.utils.arguments")
def shorten_times(arguments: ModuleType) -> None:
    """Divide the timeout options in `TIMES` by the testbed's time factor. `shorten_limits` covers those that are unset."""

    @wrapper_of(arguments, "parse_args")
    def parse_args(original: Original, *given: object, **named: object) -> Any:
        """The chaos testbed shortens all times by one factor."""
        parsed = original(*given, **named)
        args = parsed[0] if isinstance(parsed, tuple) else parsed
        for name in TIMES:
            if _factor() != 1 and (value := getattr(args, name, None)):
                setattr(args, name, type(value)(value / _factor()))
        return parsed


@wrapt.when_imported("trainer_hooks.frameworks.options.timeouts")
def shorten_limits(timeouts: Any) -> None:
    """Divide the adaptive timeouts' margin by the testbed's time factor, and give the rollout manager twice that margin."""
    if _factor() != 1:
        timeouts.MARGIN_S /= _factor()
        timeouts.MANAGER_S = 2 * timeouts.MARGIN_S


@wrapt.when_imported("miles.utils.http_utils")
@wrapt.when_imported("slime.utils.http_utils")
def shorten_retries(http_utils: ModuleType) -> None:
    """Divide the maximum number of attempts of each HTTP request by the testbed's time factor."""

    @wrapper_of(http_utils, "_post")
    async def post(
        original: Original, client: object, url: str, payload: object, max_retries: int = 60, **named: object
    ) -> Any:
        """The chaos testbed shortens all times by one factor."""
        return await original(client, url, payload, max(1, int(max_retries / _factor())), **named)


@wrapt.when_imported("trainer_hooks.frameworks.driver.run")
def outlast_restarts(module: ModuleType) -> None:
    """With --inject-fault, delay each rollout until replacements have started. No step or weight update waits for them."""

    @wrapper_of(module.Run, "begin")
    def begin(original: Original, run: Any, rollout_id: int) -> None:
        """The chaos testbed's next fault needs its target, and its run would end before the last replacement is back."""
        if run.faults.faults:
            for role, group in run.groups.items():
                group.gather(wait=run.may_start[role].is_set(), soon=True)
        hits_a_server = any((fault.side, fault.rollout) == ("rollout", rollout_id) for fault in run.faults.faults)
        if hits_a_server and run.faults.rollout != rollout_id and run.pool is not None:
            wait_until(lambda: _servers_are_back(run), _SERVER_S, 0.25)
        original(run, rollout_id)


def _servers_are_back(run: Any) -> bool:
    return all(server.handle is not None or server.number in run.pool.given_up for server in run.pool.engines())
