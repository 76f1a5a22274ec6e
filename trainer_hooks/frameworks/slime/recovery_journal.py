"""Keep credentials out of the journal that slime writes beside its dumps, or in --save with the transport straw."""

from __future__ import annotations

from megatron_rollout.patches import Original, wrapper_of
from trainer_hooks.credentials import cleaned


def filter_journal() -> None:
    """Filter the options in the journal. slime only compares them with those of the next launch."""

    @wrapper_of("slime.ray.training_recovery", "retained_rollout_configuration")
    def without_credentials(original: Original, args: object) -> object:
        """Hide credentials in the options that slime's recovery journal holds."""
        return cleaned(original(args))
