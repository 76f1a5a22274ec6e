"""The warning that old arguments, fields and members give."""

from __future__ import annotations

import os
import warnings


def warn(what: str) -> None:
    """Emit a `DeprecationWarning` that points at the first caller outside this package."""
    message = f"{what} is deprecated; see docs/upgrading.md"
    warnings.warn(message, DeprecationWarning, stacklevel=2, skip_file_prefixes=(os.path.dirname(__file__),))
