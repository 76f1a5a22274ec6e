"""The sequence of every weight update on a rollout rank, and the state that a failure leaves.

    suspend → prepare → ranks agree → write → ranks agree → drop caches → set the version → resume

Nothing is written until all ranks have prepared, so an earlier failure leaves the old weights serving. After the first
write, a failure leaves the cell suspended and stale until a later refit succeeds. The version changes only while the
engine is suspended, and never decreases. A cell that was already asleep stays asleep.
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
from megatron_rollout.fault_injection import fault_point
from megatron_rollout.refit.lora import Adapter
from megatron_rollout.refit.tensors import listed
from megatron_rollout.types import check_version

#: Seconds after which an update whose next call has not come counts as failed. Its trainer has probably died.
_NEXT_CALL_S = 600.0


def any_rank(group: dist.ProcessGroup, flag: bool) -> bool:
    """Return whether any rank set `flag`. Collective over `group`, which must support CPU tensors."""
    found = torch.tensor([flag], dtype=torch.int32)
    if group.size() > 1:
        dist.all_reduce(found, dist.ReduceOp.MAX, group=group)
    return bool(found)


def update_call[**P](command: Callable[Concatenate[Any, P], None]) -> Callable[Concatenate[Any, P], None]:
    """Run a method of a rank within `WeightUpdates.call`."""

    @functools.wraps(command)
    def within_call(rank: Any, /, *args: P.args, **kwargs: P.kwargs) -> None:
        with rank.updates.call():
            command(rank, *args, **kwargs)

    return within_call


class WeightUpdates:
    """Keeps the engine from running on partly written weights.

    An update may span several calls. Miles delimits it with `start` and `end`. slime sends a version with each call:
    the update is complete when every tensor has arrived with it, and another version abandons it. A call with neither
    is a complete update of just its tensors.

    The base weights and the LoRA adapter are tracked separately. An update may bring only an adapter, and one that was
    interrupted leaves the base weights whole for the next.

    Args:
        expected: The names of all Hugging Face tensors of the model.
        lacking: Why the initial weights cannot be served, or "".
        group: The ranks of the cell.
        memory: The weights' memory, if it can be released.
        adapter: The LoRA adapter, which a write of the base weights unloads.
        keep_prefix_cache: Whether prefixes that were cached with older weights stay in use.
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
        keep_prefix_cache: bool = False,
    ) -> None:
        self._engine = engine
        self._model = model
        self._group = group
        self._suspended_here = False
        self._memory = memory
        self._adapter = adapter
        self._keep_prefix_cache = keep_prefix_cache
        #: The updates in a row that have kept the prefix cache, and the adapter after the latest update.
        self._updates_kept = 0
        self._cached_adapter = adapter.name
        #: The released parts of the memory. The engine resumes only when there are none.
        self.released: set[str] = set()
        #: Whether running requests keep their KV cache through an update, whatever the KV cache mode.
        self.in_place = False
        #: Why the base weights cannot be served, and why the adapter cannot.
        self._lacking = lacking
        self._adapter_lacking = ""
        #: Whether the open update has brought the adapter into the state that its sender wants.
        self._adapter_arrived = False
        #: Whether the open update has tried to load an adapter while there was none.
        self._adapter_expected = False
        self._expected = frozenset(expected)
        #: The tensors that the open update still lacks, or None if none is open.
        self.missing: set[str] | None = None
        #: Whether the open update will be closed by `end`.
        self.has_end = False
        self._version: int | None = None
        self._invalid = False
        #: Until when the weights count as on their way, by `time.monotonic()`. None unless an update is open or has failed.
        self._due: float | None = None
        self._lock = threading.Lock()

    @property
    def lacking(self) -> str:
        """Why the weights cannot be served, or "" if they can."""
        if self._lacking:
            return f"{self._lacking}{self._without()}"
        return self._adapter_lacking

    def outlook(self, paused: bool) -> tuple[str, bool]:
        """Return why the weights cannot be served, and whether requests should wait for them. Any thread may call this.

        They wait during an update that has not failed, and while the cell is `paused` or asleep before one.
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
        """Enclose one call of an update. If it raises and leaves the weights incomplete, the update has failed."""
        self._set_due(math.inf)
        failed = True
        try:
            yield
            failed = False
        finally:
            if failed and (self._lacking or self._adapter_lacking):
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

    def refit(self, version: int, prepare: Callable[[], None], move: Callable[[], None]) -> None:
        """Run a whole refit: `prepare` validates without writing, and `move` writes. Collective over the cell.

        Raises ValueError for an older version, the error of either callback, or OtherRankFailed.
        """
        with self.call():
            self.begin(version)
            try:
                with together(self._group):
                    prepare()
            except Exception:
                self.cancel()
                raise
            with self.writing(f"the refit to version {version} is not complete"):
                move()
                fault_point("refit_moved")
            self.complete(version)

    def begin(self, version: int | None = None) -> None:
        """Suspend the engine. Raises ValueError for an older version or while the weights' memory is released."""
        if version is not None:
            check_version(version, self._engine.version)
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
        """Enclose a write of base weights. It unloads the adapter, and they are `lacking` until `complete`. Collective."""
        self._lacking = lacking
        self._adapter_lacking = ""
        self._adapter_arrived = False
        with self._without_adapter():
            yield

    def expect_adapter(self) -> None:
        """Announce an adapter. Unless the previous one is still loaded, the open update cannot end without this one."""
        if not self._adapter.name:
            self._adapter_expected = True
            self._adapter_arrived = False

    def check_base(self) -> None:
        """Raise ValueError unless the base weights are whole, if only in the open update."""
        if self._lacking and self.missing != set():
            raise ValueError(f"there are no base weights for the adapter: {self.lacking}")

    @contextlib.contextmanager
    def writing_adapter(self, lacking: str) -> Iterator[None]:
        """Unload the adapter, and enclose the write of the next one, if any. Collective.

        The adapter is `lacking` until the open update ends. Without one, it is served at once.
        """
        self._adapter_lacking = lacking
        self._adapter_arrived = False
        try:
            with self._without_adapter():
                yield
        except BaseException:
            self._adapter.take_out()  # Some ranks may have all of it, and others a part.
            raise
        self._adapter_arrived = True
        if not (self.has_end or self._lacking):
            self.complete()

    def unload_adapter(self, name: str) -> None:
        """Unload the adapter, or what an interrupted update has left in its place. Ignore another name. Collective."""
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
        """Mark the weights as `lacking` until an update has brought every tensor."""
        self._lacking = lacking
        self._invalid = True
        if self.missing is not None:
            self.missing = set(self._expected)

    def cancel(self) -> None:
        """Resume after a call that wrote nothing, if the weights can be served."""
        if not self.lacking:
            self._resume()

    def complete(self, version: int | None = None) -> None:
        """Serve the written weights as `version`, by default the current one."""
        # Writes outside autograd do not advance the tensors' version counters.
        increment_version([*self._model.parameters(), *self._model.buffers()])
        refresh_module_caches(self._model)
        self._updates_kept += 1
        may_stay = self._engine.config.prefix_cache_versions and self.in_place
        if not (self._keep_prefix_cache or (may_stay and self._adapter.name == self._cached_adapter)):
            self._drop_prefix_cache()
        self._cached_adapter = self._adapter.name
        fault_point("refit_stamp")
        self._stamp(self._engine.version if version is None else version)
        self._lacking, self.missing, self.has_end = "", None, False
        self._adapter_lacking = ""
        self._invalid = False
        fault_point("refit_resume")
        self._resume()

    def _stamp(self, version: int) -> None:
        """Set the version, and drop a prefix cache that has become too old. An update without a version counts too."""
        self._engine.set_version(version)
        if 0 < self._engine.config.prefix_cache_versions < max(self._updates_kept, self._engine.cache_age):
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

    def start(self, version: int | None = None, *, has_end: bool = True) -> None:
        """Open an update, abandoning any open one, whose trainer may have died."""
        self.missing, self.has_end, self._version = set(self._expected), has_end, version
        self._adapter_arrived = False
        self._adapter_expected = False

    def start_over(self) -> None:
        """Expect all tensors of a versioned update again: a new sender may repeat the version of one that died."""
        if self.missing is not None and not self.has_end:
            self.missing = set(self._expected)
        if self._due is not None:
            self._set_due(time.monotonic() + _NEXT_CALL_S)

    def is_complete(self, version: int | None) -> bool:
        """Return whether the weights are those of `version` and no update is open."""
        return self.missing is None and not self.lacking and version == self._engine.version

    def arrived(self, names: Iterable[str], version: int | None) -> None:
        """Record written tensors, and complete the update if they were its last."""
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
            raise ValueError("end of a weight update that was not begun")
        self.has_end = False
        concerns_adapter = bool(self._adapter_lacking) or self._adapter_expected
        if self.missing and (self._lacking or not concerns_adapter):
            raise ValueError(f"the weight update ended{self._without()}")
        if concerns_adapter and not self._adapter_arrived:
            raise ValueError("the weight update ended without its adapter; send it again")
        self.complete(self._version)

    def set_version(self, version: int) -> None:
        """Set the version of the open update, or else of the current weights. Raises ValueError for an older one."""
        check_version(version, self._engine.version)
        if self.missing is None:
            self._stamp(version)
        else:
            self._version = version

    def end_of_pause(self) -> None:
        """Abandon an open update that wrote nothing. Raises ValueError with the missing names if it did write."""
        if self.missing is not None:
            with self.call():
                if self.lacking:
                    raise ValueError(self.lacking)
                self.missing, self.has_end = None, False
                self.cancel()
        elif self._due is not None:  # No update has come to replace one that failed.
            self._set_due(-math.inf)
