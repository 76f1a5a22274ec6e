"""The admin token, which a run's Megatron servers require for weights, pauses, memory, profiles and others' text.

The frameworks print and save their options, and Ray logs the environment variables of its actors, so the token is in
neither. The driver draws it, and it reaches an actor inside the actor's pickled class.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import secrets
import sys
import tempfile
from argparse import Namespace
from pathlib import Path
from typing import Any

from megatron_rollout.distributed.ports import ADMIN_TOKEN_VARIABLE
from megatron_rollout.patches import Original, wrapper_of
from megatron_rollout.runtime.directories import write_private
from trainer_hooks.failures import optional_file
from trainer_hooks.frameworks.seam.option_view import view

TOKEN_FILE = "admin_token"

_token: str | None = None


def admin_token() -> str | None:
    """Return the servers' admin token, or None. The driver, the rollout manager and the engine actors have it."""
    return _token


def _set_token(token: str | None) -> None:
    global _token
    _token = token


def choose_admin_token(args: Namespace) -> None:
    """Choose the admin token in the driver, unless --rollout-http-token has decided about the servers' protection."""
    given = view(args).sglang_admin_api_key or os.environ.get(ADMIN_TOKEN_VARIABLE) or None
    if view(args).rollout_external:
        _set_token(given)
    elif not args.rollout_http_token:
        _set_token(given or _stored_token(args.output_dir or args.scratch_dir))


def _stored_token(directory: str | None) -> str:
    """Return the token of the run in `directory`, or draw and store one. A run without a directory gets a temporary file."""
    token = secrets.token_urlsafe(32)
    path = Path(directory or tempfile.gettempdir(), TOKEN_FILE if directory else f"{TOKEN_FILE}-{secrets.token_hex(8)}")
    with optional_file(path):
        if earlier := _read_private(path):
            token = earlier
        else:
            path.parent.mkdir(parents=True, exist_ok=True)
            write_private(path, token)
        if not directory:
            atexit.register(path.unlink, missing_ok=True)
        print(f"The rollout servers' admin token is in {path.absolute()}", file=sys.stderr)
    return token


def _read_private(path: Path) -> str:
    """Return the text of a file, or "" if it is missing, or if another user could have read or written it."""
    with contextlib.suppress(FileNotFoundError):
        status = path.lstat()
        if status.st_uid == os.geteuid() and not status.st_mode & 0o077:
            return path.read_text().strip()
    return ""


class _Carrier:
    """Gives the process that unpickles it the token of the process that has pickled it."""

    def __reduce__(self) -> tuple[object, ...]:
        return _set_token, (_token,)


def with_admin_token(actor: type) -> type:
    """Derive an actor class whose processes get the admin token of the process that starts them."""
    return type(actor.__name__, (actor,), {"_admin_token_carrier": _Carrier()})


def send_admin_token(engine: Any) -> None:
    """Make an engine actor send the admin token to its own server. The router must not get it, since anyone can call it."""
    if (token := _token) is None:
        return

    def authorize(request: Any) -> Any:  # A plain header would give way to a default entry of ~/.netrc.
        request.headers["Authorization"] = f"Bearer {token}"
        return request

    @wrapper_of("requests.Session", "request")
    def request(original: Original, session: object, method: str, url: str, **options: Any) -> Any:
        """Add the admin token, which the engine actors do not send to their servers."""
        if hasattr(engine, "server_port") and url.startswith(f"http://{engine.server_host}:{engine.server_port}/"):
            options["auth"] = authorize
        return original(session, method, url, **options)
