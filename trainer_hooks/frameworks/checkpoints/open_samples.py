"""Save the samples that are drawn and not trained beside the dataset position, so that a resume skips no prompt."""

from __future__ import annotations

import copy
import logging
import pickle
import pkgutil
import threading
import weakref
from argparse import Namespace
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from trainer_hooks.ahead import OpenRollouts, Response
from trainer_hooks.compat.open_samples import migrate_open_samples
from trainer_hooks.formats import OPEN_SAMPLES_FORMAT, check_format

logger = logging.getLogger(__name__)

_FILE = "rollout/open_samples_{}.pickle"


def keep_open_samples(args: Namespace) -> None:
    """Extend the data source if samples can outlive a rollout in this run, or could in the run that it resumes."""
    option = vars(args).get
    is_stock = ".rollout.data_source." in str(option("data_source_path"))  # Another one may save its buffer itself.
    # Only the rollout manager of trainer cells tells the data source what the framework's function has returned.
    is_async = args.num_trainer_cells and "fully_async" in str(option("rollout_function_path"))
    has_files = any(any(Path(path).glob(_FILE.format("*"))) for path in map(option, ("load", "save")) if path)
    if args.max_rollouts_ahead or has_files or (is_stock and (is_async or option("partial_rollout"))):
        args.tracks_drawn_groups = bool(args.max_rollouts_ahead or is_async)
        args.given_data_source_path = args.data_source_path
        args.data_source_path = f"{__name__}.data_source"


def data_source(args: Namespace) -> KeepsOpenSamples:
    """Build the script's data source, with `KeepsOpenSamples` in front."""
    given = pkgutil.resolve_name(args.given_data_source_path)
    return type(given.__name__, (KeepsOpenSamples, given), {})(args)


class KeepsOpenSamples:
    """A mixin for the framework's data source. `rollouts` is the state of `--max-rollouts-ahead`."""

    dataset: Any
    #: The position of the framework's own data source.
    epoch_id: int
    sample_offset: int
    sample_group_index: int
    sample_index: int

    def __init__(self, args: Namespace) -> None:
        self._options = args
        filters = args.dynamic_sampling_filter_path
        self.groups_per_draw = args.over_sampling_batch_size if filters else args.rollout_batch_size
        #: The groups that the rollout function has, as they were drawn, by the index of their first sample.
        self._drawn: dict[int, list[Response]] = {}
        self._lock = threading.RLock()  # A fully asynchronous rollout draws in its own thread.
        self._base: Any = super()
        super().__init__(args)  # type: ignore[call-arg]
        self._prompts = getattr(getattr(self, "dataset", None), "origin_samples", None)
        self.rollouts: OpenRollouts[Any] = OpenRollouts(args, self.groups_per_draw, prompts=self._prompts)

    def get_samples(self, num_samples: int) -> list[list[Any]]:
        with self._lock:
            groups = self._base.get_samples(num_samples)
            for group in groups if self._options.tracks_drawn_groups else ():
                self._drawn[group[0].index] = copy.deepcopy(group)
                if getattr(self._options, "fully_async", False):  # Miles drops groups without telling the data source.
                    weakref.finalize(group[0], self._drawn.pop, group[0].index, None)
            return groups

    def release(self, samples: Iterable[Any]) -> None:
        """Leave these samples' groups out of later checkpoints, because they were handed to training or dropped."""
        for sample in samples:
            self._drawn.pop(sample.index, None)

    def save(self, rollout_id: int) -> None:
        path = Path(self._options.save, _FILE.format(rollout_id))
        path.parent.mkdir(parents=True, exist_ok=True)
        with self._lock:
            groups = self._drawn | {group[0].index: group for group in getattr(self, "buffer", ())}
            places = {group[0].group_index: (group[0].index, len(group)) for group in groups.values()}
            state = {"format": OPEN_SAMPLES_FORMAT, "places": places, "epoch_size": len(self._prompts or ())}
            state |= {"groups": groups, "rollouts": vars(self.rollouts)}
            path.with_suffix(".partial").write_bytes(pickle.dumps(state))
            path.with_suffix(".partial").replace(path)
            self._base.save(rollout_id)

    def load(self, rollout_id: int | None = None) -> None:
        """Also continue the saved samples. If other options or data have shaped them, draw them again instead."""
        self._base.load(rollout_id)
        if not (self._options.load and (path := Path(self._options.load, _FILE.format(rollout_id))).exists()):
            return
        state = pickle.loads(path.read_bytes())
        check_format(state["format"], OPEN_SAMPLES_FORMAT, path)
        if state["format"] == 1:
            state = migrate_open_samples(state, self._options, self._prompts)
        if flags := self.rollouts.changes(state["rollouts"]):
            self._draw_again(state["places"], state["epoch_size"], f"of changes to {', '.join(flags)}")
            return
        self.rollouts.restore(state["rollouts"])
        is_open = {group[0].index for groups in self.rollouts.groups for group in groups}
        self._drawn = {index: group for index, group in state["groups"].items() if index in is_open}
        if waiting := [group for index, group in state["groups"].items() if index not in is_open]:
            self._base.add_samples(waiting)

    def _draw_again(self, places: dict[int, tuple[int, int]], epoch_size: int | None, reason: str) -> None:
        """Rewind the position to the first open group, and pass over the later groups that are not open.

        `places` has the first sample's index and the size of each open group, by group index.
        """
        if not places:
            return
        end = getattr(self, "sample_group_index", 0)
        if not self._prompts or not all(isinstance(index, int) and index < end for index in places):
            logger.warning(
                "%d open groups are dropped, because %s. The data source cannot rewind.", len(places), reason
            )
            return
        logger.warning("%d open groups are drawn again, because %s.", len(places), reason)
        first, size = min(places), epoch_size or len(self._prompts)
        drawn = max(0, self.epoch_id * size + self.sample_offset - (end - first))
        self.epoch_id = max(0, drawn - 1) // size  # An epoch ends only when the next one is drawn from.
        self.sample_offset = drawn - self.epoch_id * size
        self.sample_group_index = first
        if self._options.rollout_shuffle:
            self.dataset.shuffle(self.epoch_id)
        closed = set(range(first, end)) - places.keys()
        if not closed or places[first][1] == self._options.n_samples_per_prompt:  # Otherwise indices would repeat.
            self.sample_index = places[first][0]
        groups = (self._base.get_samples(1)[0] for _ in range(first, max(closed, default=-1) + 1))
        if waiting := [group for group in groups if group[0].group_index in places]:
            self._base.add_samples(waiting)
