"""Put the simulation in place of the product's clock, threads, Ray and I/O."""

import contextlib
import inspect
import logging
import queue
import sys
import threading
import time
import traceback
from types import SimpleNamespace
from unittest import mock

import fake_framework
import ray

from megatron_rollout.distributed import cross_world
from megatron_rollout.runtime import ray_utils
from megatron_rollout.runtime.threads import Threads
from simulation import cluster, kernel, launcher, links, servers
from trainer_hooks import run_base
from trainer_hooks.cells import membership
from trainer_hooks.cells.ranks import rank
from trainer_hooks.cells.supervision import exits, health, remote_exits, save_watch, stacks
from trainer_hooks.cells.supervision.fleet import Fleet
from trainer_hooks.events import log
from trainer_hooks.frameworks.checkpoints import directories
from trainer_hooks.frameworks.driver import actor_start, cell_group
from trainer_hooks.frameworks.seam.adapter import use_adapter
from trainer_hooks.frameworks.slime.driver import pool
from trainer_hooks.frameworks.slime.rank import engine_guard
from trainer_hooks.frameworks.slime.servers import manager, supervisor
from trainer_hooks.frameworks.slime.servers import service as service_module

#: The running schedule.
world = None


class Restart(BaseException):
    """The launcher replaces its process. The argument is the pause before the next launch, in seconds."""


class _Current:
    """Forwards to a part of the running world."""

    def __init__(self, part):
        self._part = part

    def __getattr__(self, name):
        return getattr(getattr(world, self._part), name)

    def __contains__(self, key):
        return key in getattr(world, self._part)


def _of_cluster(name):
    return lambda *args, **kwargs: getattr(world.cluster, name)(*args, **kwargs)


def _placement_group(bundles, strategy="PACK", bundle_label_selector=None):
    return world.cluster.placement_group(bundles, strategy, bundle_label_selector)


def _raise_restart(command, variables):
    world.environment |= variables
    raise Restart(launcher.pause_before(command))


def _watcher_failed(message, *args):
    world.violate_if(True, f"{message % args}\n{traceback.format_exc()}")


@contextlib.contextmanager
def simulated(verbose=False):
    """Return the context in which `world.simulate` can be called."""
    use_adapter(fake_framework.EITHER)
    real = {"time": time, "threading": threading, "queue": queue}
    packages = (
        "trainer_hooks.cells",
        "trainer_hooks.frameworks",
        "trainer_hooks.events.log",
        "trainer_hooks.events.run_health",
    )
    packages += ("megatron_rollout.runtime.threads", cross_world.__name__)
    with contextlib.ExitStack() as stack:

        def replace(owner, **values):
            stack.enter_context(mock.patch.multiple(owner, create=True, **values))

        for module in [module for name, module in sys.modules.items() if name.startswith(packages)]:
            for name, value in real.items():
                if vars(module).get(name) is value:
                    replace(module, **{name: kernel.MODULES[name]})
            if vars(module).get("Threads") is Threads:
                replace(module, Threads=kernel.Threads)
        stack.enter_context(mock.patch.dict(inspect.unwrap(Fleet.__init__).__kwdefaults__, clock=kernel.now))
        replace(ray, get=cluster.get, wait=cluster.wait, put=cluster.put, get_gpu_ids=cluster.get_gpu_ids)
        replace(ray, is_initialized=lambda: True, **{name: _of_cluster(name) for name in ("kill", "nodes", "remote")})
        # A simulated actor's ID is that of its node, or the end of it.
        replace(ray._private.state, actors=lambda actor: {"Address": {"NodeID": actor.rjust(cluster.ID_DIGITS, "0")}})
        replace(ray._private.state, available_resources_per_node=_of_cluster("available_resources_per_node"))
        replace(ray.util, placement_group=_placement_group)
        groups = ("placement_group_table", "remove_placement_group")
        replace(ray.util, get_node_ip_address=lambda: "driver", **{name: _of_cluster(name) for name in groups})
        replace(ray_utils, forbid_automatic_start=lambda: None, local_pids=lambda _: [])
        stack.enter_context(mock.patch.object(type(ray_utils.ray), "__getattr__", ray.__getattribute__))  # For speed.
        replace(exits, _log_of=lambda pid: "")
        replace(health, local_pids=lambda _: [])
        replace(remote_exits, ray_utils=SimpleNamespace(kill_actors=cluster.kill_actors, local_pids=lambda _: []))
        replace(stacks, _dump_here=lambda pids: dict.fromkeys(pids, '  File "ranks.py", line 1 in work'))
        replace(save_watch, _storage_answers=lambda directories: world.storage.answers())
        replace(rank, CrossCellGroup=links.Link, send_state=links.send_state, receive_state=links.receive_state)
        replace(rank, synchronize=lambda: None, fault_point=lambda name: None, _PROBE_ELEMENTS=1)
        for module in launcher.ENVIRONMENT_READERS:
            replace(module, os=SimpleNamespace(environ=_Current("environment")))
        replace(directories, is_full=lambda directory: world.storage.has("save_full"))
        replace(log, os=_Current("storage"))
        replace(actor_start, _thread=kernel.Local())
        replace(actor_start.RayWithThreads, limit_s=None)
        no_exit_hooks = SimpleNamespace(register=lambda hook: None, unregister=lambda hook: None)
        replace(cell_group, atexit=no_exit_hooks, report_memory=lambda *_: None)
        replace(run_base, StoreServer=lambda host: SimpleNamespace(address=""))
        replace(run_base, Heartbeat=lambda directory: SimpleNamespace(stop=lambda: None))
        replace(launcher.relaunch, _replace_process=_raise_restart, print=print if verbose else lambda *_, **__: None)
        replace(
            manager,
            CellProcess=lambda: SimpleNamespace(begin_process=lambda: None),
            recording_routers=lambda: contextlib.nullcontext({}),
        )
        replace(service_module, ActorLauncher=lambda *_: world.servers, HttpRouter=lambda *_: world.servers.router)
        replace(
            service_module, LinkServer=lambda service, *_: SimpleNamespace(link=service), hold_requests=lambda *_: None
        )
        replace(service_module, ActorServer=servers.Server, _ROUND_S=3.0)
        replace(membership, _POLL_S=10.0)
        replace(cross_world, _SUPERVISE_S=2.0, _with_caller_state=lambda work: work)
        replace(cross_world, _give_lowest_priority=lambda thread_id: None)
        replace(engine_guard, _POLL_S=2.0, abort_group=lambda group: None)
        replace(pool, _POLL_S=5.0)
        replace(pool.ManagerWatch, end_run=lambda _, cause: world.violate_if(True, cause))  # Every reward returns here.
        replace(supervisor, _COPY_S=100.0)
        replace(launcher.start_clock, _POLL_S=10.0, _stacks=lambda: "")
        for module in (Fleet.__module__, service_module.__name__, pool.__name__):
            replace(logging.getLogger(module), exception=_watcher_failed)
        stack.callback(launcher.forget_process)
        if not verbose:
            stack.callback(logging.disable, logging.root.manager.disable)
            logging.disable(logging.CRITICAL)
        yield
