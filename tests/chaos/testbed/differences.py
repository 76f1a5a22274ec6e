"""The recovery settings in which chaos test runs differ from the README's command with the framework's defaults.

A more lenient router, health check or restart budget would hide the faults that users meet. So a test fails if this
package uses such an option, or a function of `timing.py`, that is not listed here. The simulation's list is in
`tests/fast/support/simulation/defaults.py`.
"""

from __future__ import annotations

from typing import NamedTuple

#: The environment variable with the factor by which `timing.py` divides timeouts, and its value in trials with a hang.
TIME_VARIABLE = "TESTBED_TIME_FACTOR"
TIME_FACTOR = 5


class Difference(NamedTuple):
    """One non-default setting of the chaos tests.

    `what` names an option or a function of `timing.py`, and `where` lists the files of this package that use it.
    """

    what: str
    where: tuple[str, ...]
    reason: str


_TIMING = ("testbed/timing.py",)
_BUILT_IN = ("trials.py", "cli.py")

DIFFERENCES = (
    Difference("--router-prometheus-host", ("testbed/train_host.py",), "Nothing may listen beyond loopback."),
    Difference("wait_for_the_router", _TIMING, "A busy machine needs more than slime's 3 s to start it."),
    Difference("shorten_times", _TIMING, "A hang would take five minutes. Limits without an option stay as they are."),
    Difference("shorten_retries", _TIMING, "The clients must run out of attempts sooner by the same factor."),
    Difference("shorten_limits", _TIMING, "The margins shrink alike. A silent manager would still take five minutes."),
    Difference("--cell-save-timeout", ("testbed/random_trial.py",), "A rank that stops in a first save gets an hour."),
    Difference("outlast_restarts", _TIMING, "A real rollout takes longer than a restart, and a tiny one does not."),
    Difference("--restart-gpu-wait", ("testbed/scenarios.py",), "The lost node is known not to come back."),
    Difference("--on-cell-failure", ("trials.py",), "The trials cover both policies."),
    Difference("--max-cell-restarts", ("slime.py", *_BUILT_IN), "Soak tests kill one cell over five times."),
    Difference(
        "--use-fault-tolerance", ("network.py", *_BUILT_IN), "Without it, the built-in trainer replaces nothing."
    ),
    Difference("--heartbeat-misses", _BUILT_IN, "The built-in trainer's trials stop many cells in a row."),
)
