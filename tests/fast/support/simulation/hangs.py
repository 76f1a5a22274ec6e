"""How long each kind of hang stalls a run with realistic times. `simulate_hang` lets one thing hang."""

import math
from dataclasses import dataclass, replace

from simulation import kernel
from simulation.timed import GENERATE_S, TimedWorld, run_directory, timed_plan


@dataclass(frozen=True)
class Hang:
    """What hangs, and in which rollout. `resumes` is the kind of work that shows that the run goes on."""

    where: str
    resumes: str
    rollout: int = 1
    colocate: bool = False
    cells: int = 0
    save_interval: int = 1


#: The hangs that the run has measured the work for.
HANGS = {
    "engine": Hang("engine", "request"),
    "stopped server": Hang("stopped server", "request"),
    "server that computes NaN": Hang("nan", "request"),
    "stopped router": Hang("router", "request"),
    "server in an offload": Hang("server offload", "micro-batch", colocate=True),
    "replacement server in an offload": Hang("replacement", "micro-batch", colocate=True),
    "server in a weight update": Hang("server update", "request"),
    "server that resumes after an update": Hang("server resume", "request"),
    "trainer rank in a micro-batch": Hang("micro-batch", "micro-batch"),
    "stopped trainer rank": Hang("stopped rank", "micro-batch"),
    "trainer rank in an offload": Hang("offload", "micro-batch", colocate=True),
    "trainer rank in a weight update": Hang("update", "request"),
    "save": Hang("save", "request"),
    "stopped trainer rank in a save": Hang("stopped save", "request"),
}
#: Those in which a false alarm could not be told from a first occurrence, or would cost the run. They keep the long limit.
LONG_HANGS = {
    "trainer rank in a compiler": Hang("compiler", "micro-batch"),
    "stopped rollout manager": Hang("manager", "request"),
    "trainer rank in the first rollout": Hang("micro-batch", "micro-batch", rollout=0),
    "all trainer cells at once": Hang("all cells", "micro-batch"),
    "the only trainer cell": Hang("micro-batch", "micro-batch", cells=1),
    "the first save": Hang("save", "request", rollout=0),
    "rollout manager before the first checkpoint": Hang("manager", "request", save_interval=3),
}
#: A healthy cell that computes for five minutes without a compiler that the rank knows.
FALSE_ALARM = Hang("unknown compiler", "micro-batch")


@dataclass(frozen=True)
class Stall:
    """The seconds from a hang until the first kill, and until the run makes progress again or, if `ends_run`, is rerun."""

    detection_s: float
    progress_s: float
    events: list
    violation: str
    ends_run: bool = False


class HangingWorld(TimedWorld):
    def __init__(self, seed, root, plan, hang):
        super().__init__(seed, root, plan)
        self.hung_at = self.noticed_at = self.resumed_at = None
        self._hang = hang
        self._is_due = False
        self._is_armed = False
        self._victim = self.rng.randrange(plan.cells) if hang.where not in ("save", "stopped save", "update") else 0
        self._calls_left = self.rng.randrange(
            {"offload": 1, "save": 1, "stopped save": 1, "update": 4}.get(hang.where, 30)
        )
        self._stalled_cells = set()
        self.cluster._on_kill = self._note_kill

    def note_hang(self):
        if self.hung_at is None:
            self.hung_at = kernel.now()

    def _note_detection(self):
        if self.hung_at is not None and self.noticed_at is None:
            self.noticed_at = kernel.now()

    def _note_kill(self, worker):
        self._note_detection()
        self.rules.check_kill(worker)

    def kill_manager(self, *_, **__):
        self._note_detection()
        super().kill_manager()

    def note_progress(self, kind):
        if self.noticed_at is None or self.resumed_at is not None or kind != self._hang.resumes:
            return
        # A cell that is still in the lost step finishes its micro-batch, which is no progress.
        if kind == "request" or not kernel.current.task.process.actor._has_lost_the_step():
            self.resumed_at = kernel.now()

    def _enter(self, phase):
        super()._enter(phase)
        if phase == "generate" and self.rollout == self._hang.rollout and not self._is_armed:
            self._is_armed = self._is_due = True
            self._arm(self._hang.where)

    def _arm(self, where):
        stop_server = self.rules.check_server_stop
        self.rules.check_server_stop = lambda server: (self._note_detection(), stop_server(server))
        router = self.servers.router
        restart_router = router.restart
        router.restart = lambda: (self._note_detection(), restart_router())
        if where.startswith("server "):
            self.servers.hangs_in = where.removeprefix("server ")
        elif where == "replacement":
            self.servers.hangs_in = "memory"
            self.servers.processes[0].killed = True
        elif where in ("engine", "stopped server", "nan"):
            self.servers.on_request = self._break_server
        elif where == "router":
            self.note_hang()
            router.paused_until = math.inf
        elif where == "manager":
            self.kernel.later(self.rng.uniform(0, GENERATE_S), self._stop_manager)

    def _stop_manager(self):
        self.note_hang()
        self.manager_silent_until = math.inf

    def _break_server(self, server):
        """Break the server of the first request, so that the rollout depends on it."""
        del self.servers.on_request

        def strike():
            self.note_hang()
            if self._hang.where == "engine":
                server.hang()
            elif self._hang.where == "stopped server":
                server.freeze()
            else:
                server.computes_nan = True
                server.generate(0.0)

        self.kernel.later(self.rng.uniform(GENERATE_S / 10, GENERATE_S), strike)

    def before(self, kind, rank):
        where = self._hang.where
        if where == "all cells" and kind == "micro-batch" and self._is_due:
            self._stalled_cells.add(rank.cell)
            self._is_due = len(self._stalled_cells) < self.plan.cells
            self._harm(rank)
            rank.hangs = True
        in_micro_batch = where in ("compiler", "unknown compiler", "stopped rank")
        if not self._is_due or kind != ("micro-batch" if in_micro_batch else where.removeprefix("stopped ")):
            return
        if rank.cell != self._victim or rank.rank != self.plan.cell_size - 1:
            return
        self._calls_left -= 1
        if self._calls_left >= 0:
            return
        self._is_due = False
        self._harm(rank)
        if where in ("stopped rank", "stopped save"):
            rank.worker.paused_until = math.inf
        rank._compiles = where == "compiler"
        kernel.sleep(300.0 if where == "unknown compiler" else None)

    def _harm(self, rank):
        self.note_hang()
        self.rules.harm(rank.cell_state)


def simulate_hang(hang, seed, **options):
    """Return the `Stall` of one hang. `options` replace the defaults."""
    layout = dict(rollouts=hang.rollout + 1, colocate=hang.colocate, cells=hang.cells)
    plan = timed_plan(seed, **layout, save_interval=hang.save_interval, **options)
    if hang.where == "replacement":  # Like SGLang's, it is still without weights when the rollout ends.
        plan = replace(plan, servers_copy=False)
    with run_directory() as root:
        world = HangingWorld(seed, root, plan, hang)
        violation, events = world.play()
    if world.resumed_at is None:
        return Stall(math.inf, math.inf, events, violation or "nothing has hung, or the hang was never noticed")
    ends_run = any(name.startswith("ended in") for name in world.counts)
    return Stall(world.noticed_at - world.hung_at, world.resumed_at - world.hung_at, events, violation, ends_run)
