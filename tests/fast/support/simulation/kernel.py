"""Threads, locks and a clock for the simulation. One greenlet runs at a time, and a seed decides which."""

import heapq
import itertools
import math
import queue
from collections import deque
from types import SimpleNamespace

from greenlet import greenlet

#: The chance that a thread is preempted when it takes a lock.
PREEMPTION = 0.1
#: A schedule in which so many threads run without the clock advancing is spinning.
MAX_SWITCHES_PER_INSTANT = 200_000

#: The threads that only poll the servers, and how rarely they do so while `Kernel.is_quiet()`.
POLLING = "server-supervisor", "server-pool", "manager-watch"
DOZE_S = 600.0
#: The thread that polls the trainer cells. It dozes too while `Kernel.are_cells_quiet()`.
CELL_WATCHER = "watch-trainer"

#: The running kernel. The product's modules are patched once for many schedules.
current = None


class Stopped(BaseException):
    """Unwinds the threads that are left at the end of a schedule."""


class Process:
    """Owns threads. Those of a paused process run after the pause, and those of a dead one never."""

    def __init__(self):
        self.dead = False
        self.paused_until = 0.0


class Task:
    __slots__ = ("process", "work", "greenlet", "wakeups", "local")

    def __init__(self, process, work):
        self.process = process
        self.work = work
        self.greenlet = None
        self.wakeups = 0
        self.local = {}


class Kernel:
    def __init__(self, rng):
        global current
        current = self
        self.rng = rng
        self.now = 0.0
        #: How far the wall clock is ahead of the monotonic one.
        self.jump_s = 0.0
        self.task = None
        self.stopped = False
        #: The first exception that ended a thread.
        self.error = None
        #: Returns whether the polls of the servers can find nothing new. Only a callback or `end_doze` may change that.
        self.is_quiet = lambda: False
        self._dozing = []
        #: The same for the polls of the trainer cells.
        self.are_cells_quiet = lambda: False
        self._dozing_watchers = []
        self._ready = []
        self._timers = []
        self._order = itertools.count()
        self._scheduler = greenlet.getcurrent()
        self._greenlets = []
        self._idle = []

    def spawn(self, work, process=None):
        task = Task(process or self.task.process, work)
        self._ready.append(task)
        return task

    def later(self, delay_s, callback):
        """Call a function that does not block, outside any thread."""
        heapq.heappush(self._timers, (self.now + delay_s, next(self._order), callback, None))

    def skip(self, seconds):
        """Let time pass in which nothing runs. Every wait that ends within it ends at once, and in order."""
        self.now += seconds

    def block(self, waiters=(), timeout_s=None):
        """Suspend the running thread until `wake` is called on one of the lists `waiters`, or until the timeout."""
        if self.stopped:
            raise Stopped
        task = self.task
        for one in waiters:
            one.append((task, task.wakeups))
        if timeout_s is not None and timeout_s < math.inf:
            # Rounding must not leave the clock just short of a deadline.
            due = self.now + max(timeout_s, 0.0) + 1e-6
            heapq.heappush(self._timers, (due, next(self._order), task, task.wakeups))
        self._scheduler.switch()

    def poll(self, waiters, timeout_s):
        """Like `block`, but skip the polls that can find nothing."""
        name = self.task.local.get("name")
        if name in POLLING and self.is_quiet():
            self.block([waiters, self._dozing], DOZE_S)
        elif name == CELL_WATCHER and self.are_cells_quiet():
            self.block([waiters, self._dozing_watchers], DOZE_S)
        else:
            self.block([waiters], timeout_s)

    def end_doze(self):
        """Let the threads that skip their polls go on, unless all is still quiet."""
        if self._dozing and not self.is_quiet():
            self.wake(self._dozing)
        if self._dozing_watchers and not self.are_cells_quiet():
            self.wake(self._dozing_watchers)

    def wake(self, waiters):
        for task, wakeups in waiters:
            if task.wakeups == wakeups:
                task.wakeups += 1
                self._ready.append(task)
        waiters.clear()

    def wait_until(self, holds, waiters, timeout_s=None):
        """Block until `holds()`, and return whether it does. It is checked whenever `waiters` are woken."""
        deadline = math.inf if timeout_s is None else self.now + timeout_s
        while not holds():
            if self.now >= deadline:
                return False
            self.block(waiters, deadline - self.now)
        return True

    def maybe_preempt(self):
        if self._ready and self.task is not None and not self.stopped and self.rng.random() < PREEMPTION:
            self._ready.append(self.task)
            self._scheduler.switch()

    def run(self, until_s):
        """Run until `stopped` is set, a thread fails or the clock passes `until_s`."""
        ready = self._ready
        switches = 0
        while not self.stopped and self.error is None:
            if ready:
                at = int(self.rng.random() * len(ready))
                ready[at], ready[-1] = ready[-1], ready[at]
                self._resume(ready.pop())
                switches += 1
                if switches > MAX_SWITCHES_PER_INSTANT:
                    self.error = AssertionError("threads spin without waiting")
            elif self._timers and self._timers[0][0] <= until_s:
                due, _, target, wakeups = heapq.heappop(self._timers)
                if due > self.now:
                    self.now = due
                switches = 0
                if wakeups is None:
                    target()
                    self.end_doze()
                else:
                    self.wake([(target, wakeups)])
            else:
                return

    def close(self):
        self.stopped = True
        self.task = Task(Process(), None)
        for one in self._greenlets:
            one.throw(Stopped)

    def _resume(self, task):
        if task.process.dead:
            return
        if task.process.paused_until > self.now:
            self.later(task.process.paused_until - self.now + 1e-6, lambda: self._ready.append(task))
            return
        if task.greenlet is None:
            if not self._idle:
                self._greenlets.append(greenlet(self._serve, self._scheduler))
                self._idle.append(self._greenlets[-1])
            task.greenlet = self._idle.pop()
        self.task = task
        task.greenlet.switch()
        self.task = None

    def _serve(self):
        """Run one thread after another, because a new greenlet costs more than most threads do."""
        while not self.stopped:
            try:
                self.task.work()
            except BaseException as error:
                if self.stopped:
                    return
                self.error = self.error or error
            self._idle.append(greenlet.getcurrent())
            try:
                self._scheduler.switch()
            except Stopped:
                return


class Future:
    """The result of a thread or of a remote call."""

    __slots__ = ("is_done", "value", "error", "waiters")

    def __init__(self):
        self.is_done = False
        self.value = None
        self.error = None
        self.waiters = []

    def finish(self, value=None, error=None):
        if not self.is_done:
            self.is_done = True
            self.value = value
            self.error = error
            if self.waiters:
                current.wake(self.waiters)
        return self

    def run(self, work, *args, **kwargs):
        try:
            self.finish(work(*args, **kwargs))
        except AssertionError:  # A rule is broken, and the product must not handle that.
            raise
        except Exception as error:
            self.finish(error=error)

    def done(self):
        return self.is_done

    def wait(self, timeout=None):
        return self.is_done or current.wait_until(self.done, [self.waiters], timeout)

    def exception(self):
        self.wait()
        return self.error

    def result(self):
        if self.exception() is not None:
            raise self.error
        return self.value


class RLock:
    def __init__(self):
        self.owner = None
        self.depth = 0
        self.waiters = []

    def __enter__(self):
        if not self.depth:
            current.maybe_preempt()
        while self.depth and self.owner is not current.task:
            current.block([self.waiters])
        self.owner = current.task
        self.depth += 1

    def __exit__(self, *_):
        self.depth -= 1
        if not self.depth and self.waiters:
            current.wake(self.waiters)

    def acquire(self, timeout):
        if self.owner is not current.task and not current.wait_until(lambda: not self.depth, [self.waiters], timeout):
            return False
        self.__enter__()
        return True

    release = __exit__


class Condition(RLock):
    def __init__(self, lock=None):
        super().__init__()
        self._sleepers = []

    def wait(self, timeout=None):
        depth = self.depth
        self.depth = 0
        current.wake(self.waiters)
        current.block([self._sleepers], timeout)
        self.__enter__()
        self.depth = depth

    def wait_for(self, holds, timeout=None):
        deadline = math.inf if timeout is None else current.now + timeout
        while not holds() and current.now < deadline:
            self.wait(deadline - current.now)
        return holds()

    def notify_all(self):
        current.wake(self._sleepers)


class Event:
    def __init__(self):
        self._is_set = False
        self._waiters = []

    def is_set(self):
        return self._is_set

    def set(self):
        self._is_set = True
        current.wake(self._waiters)

    def clear(self):
        self._is_set = False

    def wait(self, timeout=None):
        if not self._is_set:
            current.poll(self._waiters, timeout)
        return self._is_set or timeout is None


class Queue:
    def __init__(self):
        self._items = deque()
        self._waiters = []

    def put(self, item):
        self._items.append(item)
        current.wake(self._waiters)

    def get(self, timeout=None):
        if not current.wait_until(self._items.__len__, [self._waiters], timeout):
            raise queue.Empty
        return self._items.popleft()


class Thread:
    def __init__(self, target=None, args=(), name="", daemon=False):
        self._work = lambda: target(*args)
        self._name = name
        self._started = False
        self._ended = Future()

    def start(self):
        def work():
            current.task.local.update(thread=self, name=self._name)
            self._work()
            self._ended.finish()

        self._started = True
        current.spawn(work)

    def is_alive(self):
        return self._started and not self._ended.is_done

    def join(self, timeout=None):
        self._ended.wait(timeout)


class Threads:
    """Replaces `megatron_rollout.runtime.threads.Threads`."""

    def __init__(self, workers=None):
        self._futures = []

    def submit(self, work, *args):
        future = Future()
        self._futures.append(future)
        current.spawn(lambda: future.run(work, *args))
        return future

    def map(self, work, *columns):
        futures = [self.submit(work, *args) for args in zip(*columns, strict=False)]
        return (future.result() for future in futures)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for future in self._futures:
            future.wait()


class Local:
    def __getattr__(self, name):
        return current.task.local.get(name)

    def __setattr__(self, name, value):
        current.task.local[name] = value


def now():
    return current.now


def sleep(seconds):
    current.block((), seconds)


#: What replaces these standard modules in the product.
MODULES = {
    "time": SimpleNamespace(monotonic=now, time=lambda: current.now + current.jump_s, sleep=sleep),
    "queue": SimpleNamespace(Queue=Queue, Empty=queue.Empty),
    "threading": SimpleNamespace(
        Thread=Thread,
        Lock=RLock,
        RLock=RLock,
        Condition=Condition,
        Event=Event,
        current_thread=lambda: current.task.local.get("thread"),
        get_native_id=lambda: id(current.task),
    ),
}
