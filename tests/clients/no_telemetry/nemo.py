"""Stands in for nemo-lens, and records nothing. NeMo RL imports a revision that PyPI lacks, even with its telemetry off."""

import sys
from contextlib import nullcontext
from unittest.mock import MagicMock

lens = MagicMock(
    managed_span=lambda *_, **__: nullcontext(), is_span_group_enabled=lambda _: False, inject_ray_context=dict
)
sys.modules |= {f"nemo.lens{name}": lens for name in ("", ".groups", ".contrib.ray", ".instruments")}
