"""Keep the passwords of URLs out of Miles' debug event log, in which each process reports its options and environment."""

from __future__ import annotations

from megatron_rollout.patches import Original, wrapper_of
from trainer_hooks.credentials import cleaned


def filter_reports() -> None:
    """Filter each report after Miles has, which knows the keys but not every URL."""
    for name in ("redact_argv", "redact_config_values", "redact_env_vars"):

        @wrapper_of("miles.utils.env_report.collector", name)
        def without_credentials(original: Original, values: object) -> object:
            """Hide the credentials that Miles leaves in its event log."""
            return cleaned(original(values))
