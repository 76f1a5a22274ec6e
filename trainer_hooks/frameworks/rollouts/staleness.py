"""Check the weight versions of a rollout's samples before they are trained.

With the framework's own rollout function and no buffer, a sample is generated within one call of `generate`, so it must
come from the versions that the servers held in that call. Partial rollouts, asynchronous rollout functions and the
user's code may keep samples for any time, or get them elsewhere. There only the servers' initial weights are ruled out.
"""

from __future__ import annotations

from argparse import Namespace
from collections import deque
from collections.abc import Iterable
from typing import Any

from megatron_rollout.refit.version_labels import DEFAULT_LABEL
from trainer_hooks.audit.staleness import find_stale, is_allowed
from trainer_hooks.frameworks.checkpoints.open_samples import has_stock_data_source
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.protocols import flattened

#: The options with which a sample can be older than its rollout, or come from other servers.
_KEEP_SAMPLES = (
    "partial_rollout",
    "fully_async",
    "custom_generate_function_path",
    "rollout_all_samples_process_path",
    "rollout_sample_filter_path",
    "buffer_filter_path",
    "load_debug_rollout_data",
    "ci_inject_rollout_data_path",
)
#: The record of `--max-rollouts-ahead` for the rollout that has just ended in this process. The audit checks its bound.
ahead_records: deque[dict[str, Any]] = deque(maxlen=1)


class VersionCheck:
    """Masks the loss of samples that were generated with stale weights. It never ends a run.

    Args:
        serves_frozen_models: Whether the run also serves frozen models, whose servers correctly keep their initial
            weights.
    """

    def __init__(self, args: Namespace, serves_frozen_models: bool) -> None:
        options = view(args)
        self.within_rollout = (
            options.rollout_function_path in adapter().rollout_functions
            and has_stock_data_source(args)
            and not any(options[name] for name in _KEEP_SAMPLES)
        )
        self._allows_initial = serves_frozen_models
        self._labels_agree = False
        # SGLang keeps this label through updates that bring only an adapter, so there it does not mean the initial weights.
        self._numbers = {DEFAULT_LABEL: "0"} if options.rollout_backend == "megatron" else {}

    def check(self, samples: Iterable[object], first: int, last: int, has_restarted: bool) -> dict[str, object]:
        """Check one rollout, and return the fields of its `weight_versions` event.

        Args:
            first: The servers' version when the rollout began.
            last: Their version when it ended.
            has_restarted: Whether a server has been restarted. Before that, none of ours can have its initial weights.
        """
        flat = list(flattened(samples))
        versions = [{self._numbers.get(label, label) for label in map(str, sample.weight_versions)} for sample in flat]
        seen = set().union(*versions)
        # Versions are compared only once the servers are seen to label their replies with our version numbers.
        self._labels_agree |= any(is_allowed(version, max(first, 1), last) for version in seen)
        self._allows_initial |= "0" in seen and not has_restarted
        newest = None
        if self.within_rollout and self._labels_agree:
            oldest = first
            # Later weights are not stale. The audit reports a version that no server was sent.
            newest = max([last, *(int(version) for version in seen if version.isdecimal())])
        else:
            oldest = 0 if self._allows_initial else 1
        rows, fields = find_stale(versions, oldest, newest)
        for row in rows:
            flat[row].remove_sample = True
            flat[row].loss_mask = [0] * flat[row].response_length
        return fields | {"ahead": ahead_records.pop()} if ahead_records else fields
