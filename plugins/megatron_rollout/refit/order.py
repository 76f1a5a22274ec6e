"""The order of steps in every weight update on a server rank, and the state that a failure leaves behind.

    suspend → prepare → ranks agree → write → ranks agree → drop caches → set the version → resume

Nothing is written until all ranks have prepared, so an earlier failure leaves the old weights serving. After the first
write, a failure leaves the server suspended and stale until a later update succeeds. The version changes only while the
engine is suspended. A server that was already asleep stays asleep.

Our own driver's versions are integers, which must not decrease. Those of SGLang's routes are labels, which are strings.
"""

from __future__ import annotations

import contextlib
import functools
import math
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any, Concatenate

import torch
import torch.distributed as dist
from megatron.core.resharding import refresh_module_caches
from torch.autograd.graph import increment_version

from megatron_rollout.distributed.parallel import together
from megatron_rollout.engine.cache.memory import WeightMemory
from megatron_rollout.refit.lora import Adapter
from megatron_rollout.refit.tensors import listed
from megatron_rollout.refit.version_labels import VersionLabels
from megatron_rollout.runtime.fault_injection import fault_point
from megatron_rollout.types import check_version

#: An open update counts as failed if its next call does not arrive within this many seconds. Its trainer probably died.
_NEXT_CALL_S = 600.0


def any_rank(group: dist.ProcessGroup, flag: bool) -> bool:
    """Return whether any rank set `flag`. Collective over `group`, which must support CPU tensors."""
    flags = torch.tensor([flag], dtype=torch.int32)
    if group.size() > 1:
        dist.all_reduce(flags, dist.ReduceOp.MAX, group=group)
    return bool(flags)


def update_call[**P](command: Callable[Concatenate[Any, P], None]) -> Callable[Concatenate[Any, P], None]:
    """Decorate a `RolloutRank` method as one call of a weight update, so that its failure is tracked."""

    @functools.wraps(command)
    def within_call(rank: Any, /, *args: P.args, **kwargs: P.kwargs) -> None:
        with rank.updates.call():
            command(rank, *args, **kwargs)

    return within_call


class WeightUpdates:
    """Tracks the weight updates of one rank, and keeps its engine from running on partly written weights.

    An update may span several calls, and is *open* until its last one. Miles delimits it with `start` and `end`. slime
    sends a version with each call: the update is complete when every tensor has arrived with that version, and another
    version abandons it. A call with neither is a complete update of just its tensors.

    The base weights and the LoRA adapter are tracked separately. An update may bring only an adapter. If such an update
    is interrupted, the base weights stay intact for the next one.

    Args:
        expected: The names of all Hugging Face tensors of the model.
        lacking: Why the initial weights cannot be served, or "".
        group: The ranks of the cell.
        memory: The weights' memory, if it can be released.
        adapter: The LoRA adapter, which a write of the base weights unloads.
    """

    def __init__(
        self,
        engine: Any,
        model: torch.nn.Module,
        *,
        expected: Collection[str],
        lacking: str,
        group: dist.ProcessGroup,
        memory: WeightMemory | None,
        adapter: Adapter,
    ) -> None:
        self._engine = engine
        self._model = model
        self._group = group
        self._suspended_here = False
        self._memory = memory
        self._adapter = adapter
        #: How many consecutive updates have kept the prefix cache, and the adapter's name after the latest update.
        self._updates_kept = 0
        self._cached_adapter = adapter.name
        #: The memory tags ("weights", "kv_cache") that are released. The engine resumes only when there are none.
        self.released: set[str] = set()
        #: Whether running requests keep their KV cache through an update, whatever the KV cache mode.
        self.in_place = False
        #: Why the base weights cannot be served, and why the adapter cannot.
        self._lacking = lacking
        self._adapter_lacking = ""
        #: Whether the open update has finished loading or unloading the adapter, as its sender asked.
        self._adapter_arrived = False
        #: Whether the open update has tried to load an adapter while there was none.
        self._adapter_expected = False
        self._expected = frozenset(expected)
        #: The tensors that the open update still lacks, or None if none is open.
        self.missing: set[str] | None = None
        #: Whether the open update will be closed by `end`.
        self.has_end = False
        self.labels = VersionLabels()
        #: The label that the open update will serve.
        self._version: str | None = None
        self._invalid = False
        self._is_abandoned = False  # The current call has abandoned the update.
        #: The `time.monotonic()` until which requests wait for new weights. None unless an update is open or has
        #: failed.
        self._due: float | None = None
        self._lock = threading.Lock()

    @property
    def label(self) -> str:
        """The label of the current weight version."""
        return self.labels.label(self._engine.version)

    @property
    def lacking(self) -> str:
        """Why the weights cannot be served, or "" if they can."""
        if self._lacking:
            return f"{self._lacking}{self._without()}"
        return self._adapter_lacking

    def outlook(self, paused: bool) -> tuple[str, bool]:
        """Return why the weights cannot be served ("" if they can), and whether requests should wait for an update.

        Requests wait during an update that has not failed, and while the server is `paused` or asleep before an update.
        Any thread may call this method.
        """
        with self._lock:
            if self._due is None:
                expected = paused or (bool(self.released) and self._engine.built)
            else:
                expected = time.monotonic() < self._due
            if expected:  # The step loop may be changing `missing`.
                return self._lacking or self._adapter_lacking, True
            return self.lacking, False

    @contextlib.contextmanager
    def call(self) -> Iterator[None]:
        """Enclose one call of a weight update. If the call raises and leaves the weights incomplete, the update fails."""
        self._set_due(math.inf)
        failed, self._is_abandoned = True, False
        try:
            yield
            failed = False
        finally:
            if (failed or self._is_abandoned) and (self._lacking or self._adapter_lacking):
                self._set_due(-math.inf)
            else:
                self._set_due(None if self.missing is None else time.monotonic() + _NEXT_CALL_S)

    def _set_due(self, due: float | None) -> None:
        with self._lock:
            self._due = due

    def _without(self) -> str:
        if not (missing := sorted(self.missing or ())):
            return ""
        return f", without {len(missing)} of {len(self._expected)} tensors: {listed(missing)}"

    def refit(self, version: int | str, prepare: Callable[[], None], move: Callable[[], None]) -> None:
        """Run a whole weight update: `prepare` validates without writing, and `move` writes. Collective over the cell.

        Raises ValueError for an older integer version, the error of either callback, or OtherRankFailed.
        """
        with self.call():
            if not isinstance(version, str):
                check_version(version, self._engine.version)
            self.begin()
            try:
                with together(self._group):
                    prepare()
            except Exception:
                self.cancel()
                raise
            with self.writing(f"the refit to version {version} is not complete"):
                move()
                fault_point("refit_moved")
            self.complete(str(version))

    def begin(self) -> None:
        """Suspend the engine for a weight update. Raises ValueError if the weights' memory is released."""
        self.check_memory()
        if not self._engine.suspended:
            self._engine.suspend(keep_memory=True, in_place=self.in_place)
            self._suspended_here = True

    def check_memory(self) -> None:
        """Raise ValueError while the weights' memory is released."""
        if self._memory is not None and not self._memory.resident:
            raise ValueError("the memory of the weights is released: call resume_memory_occupation first")

    @contextlib.contextmanager
    def writing(self, lacking: str) -> Iterator[None]:
        """Enclose a write of the base weights, which also unloads the LoRA adapter. Collective over the cell.

        Until `complete` is called, the server does not generate, and reports `lacking` as the reason.
        """
        self._lacking = lacking
        self._adapter_lacking = ""
        self._adapter_arrived = False
        with self._without_adapter():
            yield

    def expect_adapter(self) -> None:
        """Record that a LoRA adapter is being sent. If none is loaded, the open update cannot end until it has arrived."""
        if not self._adapter.name:
            self._adapter_expected = True
            self._adapter_arrived = False

    def check_base(self) -> None:
        """Raise ValueError unless the base weights are complete, or the open update has already written all of them."""
        if self._lacking and self.missing != set():
            raise ValueError(f"there are no base weights for the adapter: {self.lacking}")

    @contextlib.contextmanager
    def writing_adapter(self, lacking: str) -> Iterator[None]:
        """Unload the LoRA adapter, and enclose the write of the next one, if any. Collective over the cell.

        Until the open update ends, the server does not generate, and reports `lacking` as the reason. If no update is
        open, the new adapter is served at once.
        """
        self._adapter_lacking = lacking
        self._adapter_arrived = False
        try:
            with self._without_adapter():
                yield
        except BaseException:
            self._adapter.take_out()  # Some ranks may have the whole adapter, and others only a part.
            raise
        self._adapter_arrived = True
        if not (self.has_end or self._lacking):
            self.complete()

    def unload_adapter(self, name: str) -> None:
        """Unload the LoRA adapter `name`, or clean up after an interrupted adapter update. Collective over the cell.

        If another adapter is loaded, this does nothing.
        """
        is_interrupted = self._adapter_lacking and not self._adapter.name
        if self._adapter.name != name and not is_interrupted:
            return
        with self.call():
            self.begin()
            with self.writing_adapter(f"the update that has unloaded adapter {name} is not complete"):
                pass

    @contextlib.contextmanager
    def _without_adapter(self) -> Iterator[None]:
        with together(self._group), torch.no_grad():
            self._adapter.take_out()
            yield
        if any_rank(self._group, self._adapter.reallocated):
            self._engine.recapture_graphs()
            self._adapter.reallocated = False

    def invalidate(self, lacking: str) -> None:
        """Stop serving the current weights, for the reason `lacking`, until an update has rewritten every tensor."""
        self._lacking = lacking
        self._invalid = True
        if self.missing is not None:
            self.missing = set(self._expected)

    def cancel(self) -> None:
        """Resume the engine after an update call that wrote nothing, unless the weights cannot be served."""
        if not self.lacking:
            self._resume()

    def complete(self, version: str | None = None) -> None:
        """Complete a weight update: refresh the caches, set the weight `version` (default: unchanged) and resume."""
        # Writes outside autograd do not advance the tensors' version counters.
        increment_version([*self._model.parameters(), *self._model.buffers()])
        refresh_module_caches(self._model)
        self._updates_kept += 1
        cache_may_stay = self._engine.config.prefix_cache_versions and self.in_place
        if not (cache_may_stay and self._adapter.name == self._cached_adapter):
            self._drop_prefix_cache()
        self._cached_adapter = self._adapter.name
        fault_point("refit_stamp")
        self._stamp(self.label if version is None else version)
        self._lacking, self.missing, self.has_end = "", None, False
        self._adapter_lacking = ""
        self._invalid = False
        fault_point("refit_resume")
        self._resume()

    def _stamp(self, version: str) -> None:
        """Set the weight version, and drop the prefix cache if it is more than `prefix_cache_versions` updates old.

        Updates that do not change the version count too. A lower version belongs to another run, and so does the cache.
        """
        goes_back = self.labels.goes_back(version, self._engine.version)
        self._engine.set_version(self.labels.assign(version, self._engine.version))
        if goes_back or 0 < self._engine.config.prefix_cache_versions < max(self._updates_kept, self._engine.cache_age):
            self._drop_prefix_cache()

    def _drop_prefix_cache(self) -> None:
        self._engine.drop_prefix_cache()
        self._updates_kept = 0

    def resume_when_complete(self) -> None:
        """Resume the engine now, or as soon as its weights are complete."""
        self._suspended_here = True
        self.cancel()

    def _resume(self) -> None:
        if self._suspended_here and not self.released:
            self._engine.resume()
            self._suspended_here = False

    def start(self, version: str | None = None, *, has_end: bool = True) -> None:
        """Open a weight update that spans several calls. Any open update is abandoned, since its trainer may have died."""
        self.missing, self.has_end, self._version = set(self._expected), has_end, version
        self._adapter_arrived = False
        self._adapter_expected = False

    def start_over(self) -> None:
        """Make an open weight update that has no `end` call (slime's kind) expect all of its tensors again.

        A new trainer may reuse the version of one that died in the middle of its update. This also restarts the
        timeout.
        """
        if self.missing is not None and not self.has_end:
            self.missing = set(self._expected)
        if self._due is not None:
            self._set_due(time.monotonic() + _NEXT_CALL_S)

    def is_complete(self, version: str | None) -> bool:
        """Return whether the weights are those of `version` and no update is open."""
        return self.missing is None and not self.lacking and version == self.label

    def awaits(self, name: str, version: str | None) -> bool:
        """Return whether the update to which a call with `version` belongs has yet to bring the tensor `name`."""
        if self.missing is not None and (self.has_end or version in (None, self._version)):
            return name in self.missing
        return self._invalid or (version is not None and not self.is_complete(version))

    def arrived(self, names: Iterable[str], version: str | None) -> None:
        """Record that these tensors were written, and complete the weight update if no more are expected."""
        if self.missing is None and version is None and not self._invalid:
            self.complete()
            return
        if self.missing is None or (not self.has_end and version not in (None, self._version)):
            self.start(version, has_end=False)
        assert self.missing is not None
        self.missing.difference_update(names)
        if version is not None:
            self._version = version
        if not (self.has_end or self.missing):
            self.complete(version)

    def end(self) -> None:
        """Finish the weight update and serve the new weights.

        Raises:
            ValueError: No update was begun, or tensors or the adapter are missing. Then the cell does not serve.
        """
        if self.missing is None or not self.has_end:
            raise ValueError("cannot end a weight update that was not begun; call /begin_weight_update first")
        self.has_end = False
        concerns_adapter = bool(self._adapter_lacking) or self._adapter_expected
        if self.missing and (self._lacking or not concerns_adapter):
            raise ValueError(f"the weight update ended{self._without()}")
        if concerns_adapter and not self._adapter_arrived:
            raise ValueError("the weight update ended without its adapter; send it again")
        self.complete(self._version)

    def abandon(self) -> None:
        """Close the open update without serving it. If it has written anything, nothing is served until the next one."""
        self.has_end, self._is_abandoned = False, True
        if self._lacking:
            self.invalidate("a weight update was abandoned")
        elif not self._adapter_lacking:
            self.missing = None
            self._resume()

    def set_version(self, version: str) -> None:
        """Set the version of the open update, or else of the current weights."""
        if self.missing is None:
            self._stamp(version)
        else:
            self._version = version

    def end_of_pause(self) -> None:
        """Handle the end of a pause in generation: abandon a weight update that is still open but has written nothing.

        Raises ValueError, with the names of the missing tensors, if the update has written some.
        """
        if self.missing is not None:
            with self.call():
                if self.lacking:
                    raise ValueError(self.lacking)
                self.missing, self.has_end = None, False
                self.cancel()
        elif self._due is not None:  # No update has come to replace one that failed.
            self._set_due(-math.inf)
