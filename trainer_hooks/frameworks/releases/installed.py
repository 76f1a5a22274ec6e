"""Answer which features the installed framework can run, and word the refusal of the others."""

from __future__ import annotations

import functools
from dataclasses import dataclass

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.releases.needs import NEEDS, Feature, Layout
from trainer_hooks.frameworks.releases.source import Source
from trainer_hooks.frameworks.releases.training_step import differing_files

#: The features that a user asks for.
OPTIONS = tuple(feature for feature in Feature if feature.startswith("--"))
_NAMED_PARTS = 3


@dataclass(frozen=True)
class Installed:
    """The framework in this environment.

    Attributes:
        version: Its name with its version and commit, where known.
        tested_release: The release that a refusal recommends.
        layout: None for a program's own `Framework`, which is trusted to have every feature.
    """

    version: str
    tested_release: str
    layout: Layout | None = None
    source: Source | None = None

    def obstacle(self, feature: Feature) -> str:
        """Return why this framework cannot run `feature`, or "" if it can."""
        if self.layout is None or self.source is None:
            return ""
        needs = NEEDS[self.layout][feature]
        if isinstance(needs, str):
            return needs
        missing = list(filter(None, map(self.source.lacks, needs)))
        more = f" and {len(missing) - _NAMED_PARTS} more parts" if len(missing) > _NAMED_PARTS else ""
        return f"this {self.version} lacks {', '.join(missing[:_NAMED_PARTS])}{more}" if missing else ""

    def has(self, feature: Feature) -> bool:
        return not self.obstacle(feature)

    @functools.cached_property
    def unread_files(self) -> list[str]:
        """The files in which the training step differs from the nearest one that the rules on omitted work cover."""
        return [] if self.source is None else differing_files(self.source)

    def require(self, *features: Feature) -> None:
        """Raise ConfigError with one line for each of these features that this framework cannot run."""
        obstacles = {feature: obstacle for feature in features if (obstacle := self.obstacle(feature))}
        if obstacles:
            lines = [f"{feature} cannot run this: {obstacle}" for feature, obstacle in obstacles.items()]
            lines[-1] += f". {self.alternatives(*obstacles)}"
            raise ConfigError(lines)

    def alternatives(self, *refused: Feature) -> str:
        """Return the sentences that name the other options that work on this tree, and a tested release."""
        working = [feature for feature in OPTIONS if feature not in refused and self.has(feature)]
        if self.unread_files and Feature.LEAN_STEPS in working:
            working.remove(Feature.LEAN_STEPS)
        if Feature.ROLLOUTS not in working and Feature.ON_POLICY in working:
            working.remove(Feature.ON_POLICY)
        others = f"This tree has what these options need: {', '.join(working)}. " if working else ""
        return f"{others}Every option is tested with {self.tested_release}; see docs/compatibility.md"
