"""Answer which features the installed framework can run, and word the refusal of the others."""

from __future__ import annotations

import contextlib
import functools
import importlib.metadata
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.releases.training_step import differing_files
from trainer_hooks.frameworks.seam.adapter import Adapter
from trainer_hooks.frameworks.seam.targets import Feature

#: The features that a user asks for.
OPTIONS = tuple(feature for feature in Feature if feature.startswith("--"))
_NAMED_PARTS = 3
_OWN_SCRIPTS = ("train.py", "train_async.py")


@dataclass(frozen=True)
class Installed:
    """The framework in this environment, which this process has imported."""

    adapter: Adapter

    @property
    def version(self) -> str:
        """Its name with its version and commit, where known."""
        words = [self.adapter.package]
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            words.append(importlib.metadata.version(self.adapter.package))
        if self._package and (commit := _commit_of(self._package)):
            words += ["at", commit]
        return " ".join(words)

    @property
    def is_tested(self) -> bool:
        """Whether whole runs are tested with this commit."""
        return any(commit[:12] in self.version for commit in self.adapter.tested_commits)

    @property
    def _package(self) -> Path | None:
        return next(map(Path, getattr(sys.modules.get(self.adapter.package), "__path__", ())), None)

    def obstacle(self, feature: Feature) -> str:
        """Return why this framework cannot run `feature`, or "" if it can. This imports what the feature wraps."""
        if feature in self.adapter.refusals:
            return self.adapter.refusals[feature]
        missing = [lack for row in self.adapter.targets.rows() if feature in row.features and (lack := row.lack())]
        more = f" and {len(missing) - _NAMED_PARTS} more parts" if len(missing) > _NAMED_PARTS else ""
        return f"this {self.version} lacks {', '.join(missing[:_NAMED_PARTS])}{more}" if missing else ""

    def has(self, feature: Feature) -> bool:
        return not self.obstacle(feature)

    @functools.cached_property
    def unread_files(self) -> list[str]:
        """The files in which the training step differs from the nearest one that the rules on omitted work cover."""
        return [] if self._package is None else differing_files(self._package)

    @property
    def foreign_scripts(self) -> list[str]:
        """This process's training script, unless it is the framework's own. Another may patch the trainer as it runs."""
        script = Path(sys.argv[0])
        if self._package is None or script.suffix != ".py" or not script.is_file():
            return []
        is_own = script.name in _OWN_SCRIPTS and script.resolve().parent == self._package.resolve().parent
        return [] if is_own else [str(script)]

    def require(self, *features: Feature) -> None:
        """Raise ConfigError with one line for each of these features that this framework cannot run."""
        obstacles = {feature: obstacle for feature in features if (obstacle := self.obstacle(feature))}
        if obstacles:
            lines = [f"{feature} cannot run this: {obstacle}" for feature, obstacle in obstacles.items()]
            lines[-1] += f". {self.alternatives(*obstacles)}"
            raise ConfigError(lines)

    def alternatives(self, *refused: Feature) -> str:
        """Return the sentences that name the other options that work on this tree, and the nearest tested release."""
        working = [feature for feature in OPTIONS if feature not in refused and self.has(feature)]
        if self.unread_files and Feature.LEAN_STEPS in working:
            working.remove(Feature.LEAN_STEPS)
        if Feature.ROLLOUTS not in working and Feature.ON_POLICY in working:
            working.remove(Feature.ON_POLICY)
        others = f"This tree has what these options need: {', '.join(working)}. " if working else ""
        return f"{others}The nearest tested release is {self.adapter.release}; see docs/compatibility.md"


@functools.cache
def _commit_of(package: Path) -> str:
    """Return the commit of the checkout that holds a package's folder, or "" if there is none."""
    git = ["git", "--git-dir", f"{package}/../.git", "rev-parse", "--short=12", "HEAD"]
    try:
        return subprocess.run(git, capture_output=True, text=True, check=True, timeout=10).stdout.strip()
    except (OSError, subprocess.SubprocessError):
        return ""
