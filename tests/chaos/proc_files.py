"""Read the files of a process that may exit at any moment."""

import contextlib


def proc_file(pid: int, name: str) -> str:
    """Return the contents of /proc/PID/NAME, or "" if the process is gone."""
    with contextlib.suppress(OSError), open(f"/proc/{pid}/{name}", errors="replace") as file:
        return file.read()
    return ""
