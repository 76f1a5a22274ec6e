"""The order of every change of weights on a rank of a rollout cell, and what a failure leaves behind.

    suspend → prepare → (all ranks of the cell agree) → move → (they agree again) → drop what old weights left
            → stamp the version → resume

- Nothing is written before every rank of the cell is prepared. A refit that fails until then never started: the cell
  resumes with the weights and the version that it has.
- From the first write on the weights are of no version. If any rank of the cell fails then, the cell stays suspended
  and serves nothing: it is stale until a later refit has gone through. Requests in flight wait in it (whoever owns the
  cell hands them to another one).
- The version is stamped while the engine is suspended, so no request is ever scheduled between new weights and their
  number. A rank never goes back to an older version.
- A cell that was suspended by somebody else (asleep, to leave its memory to training) is left so.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any

import torch
import torch.distributed as dist
from megatron.core.resharding import refresh_module_caches
from torch.autograd.graph import increment_version

from megatron_rollout.distributed.parallel import together
from megatron_rollout.engine.memory import WeightMemory
from megatron_rollout.fault_injection import fault_point
from megatron_rollout.refit.lora import Adapter
from megatron_rollout.refit.tensors import listed
from megatron_rollout.types import check_version


def any_rank(group: dist.ProcessGroup, flag: bool) -> bool:
    """Whether `flag` is set on a rank of `group`. Collective; CPU tensors must work on the group."""
    found = torch.tensor([flag], dtype=torch.int32)
    if group.size() > 1:
        dist.all_reduce(found, dist.ReduceOp.MAX, group=group)
    return bool(found)


class WeightUpdates:
    """Guards the weights of `model`, which `engine` runs.

    expected: names of all its Hugging Face tensors. lacking: why they are of no version, "" while they are of one. group:
    the cell's ranks. memory: of the weights, where it can be given back. adapter: what may be merged into them.

    An update may come in several calls. There are two ways to say where it begins and ends:
    - `start` and `end` around it (Miles). What is missing at the end is an error.
    - nothing but the version in every call (slime). The update is over when every tensor has come with that version; a
      call with another version begins another update, and the unfinished one is given up. `start_over` begins it anew
      with the same version.
    A call without either is an update of its own, of just what it brings: whoever sends parts answers for the whole.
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
        #: parts of the memory that were given back; the engine waits for them
        self.released: set[str] = set()
        self._lacking = lacking
        self._expected = frozenset(expected)
        #: what the update that is open has not brought yet; None: none is
        self.missing: set[str] | None = None
        #: whether it is one between `start` and `end`
        self.has_end = False
        self._version: int | None = None

    @property
    def lacking(self) -> str:
        """Why the weights are of no version, "" while they are of one."""
        return self._lacking and f"{self._lacking}{self._without()}"

    def _without(self) -> str:
        if not self.missing:
            return ""
        return f", without {len(self.missing)} of {len(self._expected)} tensors: {listed(sorted(self.missing))}"

    def refit(self, version: int, prepare: Callable[[], None], move: Callable[[], None]) -> None:
        """A whole refit. Collective over the cell.

        prepare: everything up to the first write, may raise without harm. move: overwrites the weights.
        Raises ValueError for a version below the present one, what `prepare` or `move` raised, or OtherRankFailed.
        """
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

    # -- its parts ----------------------------------------------------------------------------------------------

    def begin(self, version: int | None = None) -> None:
        """Stop the engine between two steps; requests in flight wait.

        Raises ValueError for an older version, and while the weights' memory is given back.
        """
        if version is not None:
            check_version(version, self._engine.version)
        self.check_memory()
        if not self._engine.suspended:
            self._engine.suspend(keep_memory=True)
            self._suspended_here = True

    def check_memory(self) -> None:
        """Raises ValueError while the weights' memory is given back: neither reading nor writing them is possible."""
        if self._memory is not None and not self._memory.resident:
            raise ValueError("the memory of the weights is released: take it back first (resume_memory_occupation)")

    @contextlib.contextmanager
    def writing(self, lacking: str) -> Iterator[None]:
        """Weights are written inside, over those without an adapter: they are of no version until `complete`."""
        self._lacking = lacking
        with together(self._group), torch.no_grad():
            self._adapter.take_out()
            yield
        if any_rank(self._group, self._adapter.reallocated):
            self._engine.recapture_graphs()
            self._adapter.reallocated = False

    def cancel(self) -> None:
        """Nothing was written. With weights of a version the cell serves again; others stay out of service."""
        if not self.lacking:
            self._resume()

    def complete(self, version: int | None = None) -> None:
        """All weights are of `version`, by default the present one."""
        # tensors were filled from outside of autograd, which does not move their version counters
        increment_version([*self._model.parameters(), *self._model.buffers()])
        refresh_module_caches(self._model)
        self._engine.drop_prefix_cache()
        fault_point("refit_stamp")
        self._engine.set_version(self._engine.version if version is None else version)
        self._lacking, self.missing, self.has_end = "", None, False
        fault_point("refit_resume")
        self._resume()

    def resume_when_complete(self) -> None:
        """The engine is to run: now, or as soon as its weights are of a version."""
        self._suspended_here = True
        self.cancel()

    def _resume(self) -> None:
        if self._suspended_here and not self.released:
            self._engine.resume()
            self._suspended_here = False

    # -- an update in several calls -----------------------------------------------------------------------------

    def start(self, version: int | None = None, *, has_end: bool = True) -> None:
        """An update begins; one that was open (its trainer may be dead) is given up."""
        self.missing, self.has_end, self._version = set(self._expected), has_end, version

    def start_over(self) -> None:
        """Whoever sends next sends every tensor, unless `start` has said what belongs together: a pusher may have died in
        the middle, and another one repeats its version."""
        if self.missing is not None and not self.has_end:
            self.missing = set(self._expected)

    def is_complete(self, version: int | None) -> bool:
        """Return whether the weights are those of `version` and no update is open."""
        return self.missing is None and not self._lacking and version == self._engine.version

    def arrived(self, names: Iterable[str], version: int | None) -> None:
        """These tensors have been written. Complete the update if it lacks nothing any more."""
        if self.missing is None and version is None:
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
        """Serve the new weights. Raises ValueError with the names that are missing: the cell serves nothing then."""
        if self.missing is None or not self.has_end:
            raise ValueError("end of a weight update that was not begun")
        self.has_end = False
        if self.missing:
            raise ValueError(f"the weight update ended{self._without()}")
        self.complete(self._version)

    def set_version(self, version: int) -> None:
        """Within an update: of what it brings; otherwise of the weights that are there. Raises ValueError for an older
        one."""
        check_version(version, self._engine.version)
        if self.missing is None:
            self._engine.set_version(version)
        else:
            self._version = version

    def end_of_pause(self) -> None:
        """Generation is to go on. An update that has written nothing is over; one that is not complete cannot be: raises
        ValueError with the names that are missing."""
        if self.missing is not None:
            if self.lacking:
                raise ValueError(self.lacking)
            self.missing, self.has_end = None, False
            self.cancel()
