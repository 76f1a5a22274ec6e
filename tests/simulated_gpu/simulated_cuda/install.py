"""Put the simulated GPU in the place of the real one."""

import functools
import sys
import threading

import torch

from simulated_cuda import attention, autograd, collectives, ipc, kernels, nccl, runtime, virtual_memory
from simulated_cuda.operators import Operators


@functools.cache
def install():
    """Call this before anything asks for a GPU. It holds for this thread, and for those that start later."""
    for part in (runtime, virtual_memory, ipc, collectives, nccl, attention, kernels, autograd):
        part.install()
    _leave_functions_uncompiled()
    _dispatch_in_every_thread()


def _leave_functions_uncompiled():
    """Inductor would generate and tune kernels for a real GPU."""

    def unchanged(function=None, *args, **options):
        return function or (lambda function: function)

    torch.compile = functools.partial(unchanged)
    torch.compiler.disable = functools.partial(unchanged)
    torch.compiler.assume_constant_result = functools.partial(unchanged)


def _dispatch_in_every_thread():
    start = threading.Thread._bootstrap_inner
    stop = threading.Thread._delete

    def enter():
        torch._C._set_only_lift_cpu_tensors(True)  # `torch.tensor(..., device="cuda")` then uploads through the mode.
        torch._C._push_on_torch_dispatch_stack(Operators())

    def start_in_mode(thread):
        enter()
        start(thread)

    def leave():
        """Otherwise a C++ destructor would need the interpreter after the thread has left it."""
        if torch._C._len_torch_dispatch_stack():
            torch._C._pop_torch_dispatch_stack(None)

    def stop_without_mode(thread):
        leave()
        stop(thread)

    def executor_in_mode(*args):
        """Ray runs the methods of an actor on threads that Python has not started."""
        execute = make_executor(*args)

        @functools.wraps(execute)
        def run(*given, **options):
            if torch._C._len_torch_dispatch_stack():
                return execute(*given, **options)
            enter()
            try:
                return execute(*given, **options)
            finally:
                leave()

        return run

    enter()
    if ray := sys.modules.get("ray._private.function_manager"):  # A worker imports Ray before torch.
        make_executor = ray.FunctionActorManager._make_actor_method_executor
        ray.FunctionActorManager._make_actor_method_executor = executor_in_mode
    threading.Thread._bootstrap_inner = start_in_mode
    threading.Thread._delete = stop_without_mode
