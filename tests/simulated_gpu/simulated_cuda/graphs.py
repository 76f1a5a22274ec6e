"""CUDA graphs. A capture executes nothing, and a replay repeats its work with the same addresses and scalars."""

import contextlib
import itertools
import weakref

from simulated_cuda import gpu
from simulated_cuda.gpu import Fault


class Graph:
    """Stands in for `torch.cuda.CUDAGraph`. Like it, this keeps none of its inputs alive."""

    _numbers = itertools.count(1)

    def __init__(self):
        self._work = []
        self._memory = []  # What was allocated during the capture.
        self._own_blocks = weakref.WeakSet()  # The part of it that tensors still refer to.
        self._first_uses = {}  # By a weak reference to each other block that it uses.
        self._written = set()

    def capture_begin(self, pool=None, capture_error_mode="global"):
        if gpu.current_stream() is gpu.default_stream():
            raise Fault("CUDA graphs must be captured on a non-default stream")
        self._device = gpu.current_stream().device_index
        self.number = next(self._numbers)
        self._pool = weakref.WeakSet() if pool is None else pool
        self._pool.add(self)
        gpu.thread.graph = gpu.current_stream().graph = self

    def register_generator_state(self, generator): ...

    def adopt(self, block):
        self._memory.append(block.host)
        self._own_blocks.add(block)

    def add(self, what, work, read, written):
        self._work.append(work)
        for block in (*read, *written):
            if block not in self._own_blocks and weakref.ref(block) not in self._first_uses:
                self._first_uses[weakref.ref(block)] = f"{what} at {gpu.caller()}"
        self._written.update(map(weakref.ref, written))

    def capture_end(self):
        gpu.thread.graph = None
        for stream in list(gpu.streams):
            stream.graph = None
        self._poison_results()  # Nothing has run yet.
        gpu.counts["captures"] += 1

    def _poison_results(self):
        for block in self._own_blocks:
            block.poison()

    def replay(self):
        read = []
        written = []
        for reference, use in self._first_uses.items():
            if (block := reference()) is None:
                raise Fault(f"a graph uses memory that has been freed since its capture, in {use}")
            (written if reference in self._written else read).append(block)
        for other in self._pool:
            if other.number > self.number:  # Its results may lie where this graph has its temporaries.
                other._poison_results()
        gpu.submit("the replay of a graph", self._run, read, written, self._device)
        gpu.counts["replays"] += 1

    def _run(self):
        gpu.thread.replaying = self
        try:
            for work in self._work:
                work()
        finally:
            gpu.thread.replaying = None


@contextlib.contextmanager
def capturing(graph, pool=None, stream=None, capture_error_mode="global"):
    """Stand in for `torch.cuda.graph`."""
    gpu.synchronize()
    with gpu.on_stream(stream or gpu.Stream()):
        graph.capture_begin(pool)
        try:
            yield
        finally:
            graph.capture_end()
