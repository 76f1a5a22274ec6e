"""The plugin's version, which is the same for one commit in a checkout, a source archive and a wheel.

It is `RELEASE` at the tag of that release, and otherwise `RELEASE.TIME+gCOMMIT`. The commit's time orders versions even
in a shallow clone, which cannot count commits. The build runs this file too, so it needs only the standard library.
"""

import hashlib
import re
import subprocess
import time
from pathlib import Path

RELEASE = "0.8.0"
_FORMAT = "%ct %H %D"
#: `git archive` replaces this text; see .gitattributes.
_ARCHIVED = "$Format:%ct %H %D$"


def _git(root: Path, *words: str) -> bytes:
    """Return git's output, which is empty on failure. `--git-dir` keeps git from using a repository above `root`."""
    try:
        return subprocess.run(["git", "--git-dir=.git", *words], cwd=root, capture_output=True, timeout=60).stdout
    except (OSError, subprocess.TimeoutExpired):
        return b""


def _find(parent: Path) -> str:
    """Return the version of the package in the directory `parent`."""
    if installed := sorted(parent.glob("megatron_rollout-*.dist-info")):
        return installed[-1].stem.partition("-")[2]
    described = _git(parent.parent, "log", "-1", "--no-show-signature", f"--format={_FORMAT}").decode(errors="replace")
    if not (commit := re.match(r"(\d+) (\w{9})\w* (.*)", described or _ARCHIVED)):
        return f"{RELEASE}.1+unknown"
    edits = _git(parent.parent, "diff-index", "--patch", "--full-index", "HEAD", "--", "plugins", "trainer_hooks")
    if not edits and f"tag: v{RELEASE}" in commit[3].split(", "):
        return RELEASE
    version = f"{RELEASE}.{time.strftime('%Y%m%d%H%M%S', time.gmtime(int(commit[1])))}+g{commit[2]}"
    return f"{version}.edited{hashlib.sha256(edits).hexdigest()[:6]}" if edits else version


__version__ = _find(Path(__file__).resolve().parents[1])
