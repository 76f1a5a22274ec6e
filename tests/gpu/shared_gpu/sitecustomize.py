"""Make one GPU stand in for eight in every Python process that has this directory first on its PYTHONPATH.

NCCL rejects two ranks on one GPU only if they are also on the same host. With its own NCCL_HOSTID, each process counts as a
separate node, and they connect over loopback sockets. This tests behavior, but not speed, NVLink or InfiniBand.
"""

import importlib.machinery
import importlib.util
import os
import sys

GPUS = 8


def set_host_id():
    os.environ["NCCL_HOSTID"] = f"process-{os.getpid()}"


def use_first_gpu(torch):
    set_device = torch.cuda.set_device
    torch.cuda.set_device = lambda device: set_device(0)


def start_sglang_on_first_gpu(server_args):
    """SGLang also passes its GPU's index to functions other than `set_device`."""
    complete = server_args.ServerArgs.__post_init__

    def on_first_gpu(options):
        options.base_gpu_id = 0
        complete(options)

    server_args.ServerArgs.__post_init__ = on_first_gpu


def replace(name, value):
    def hook(module):
        assert hasattr(module, name), f"{module.__name__}.{name} has been renamed"
        setattr(module, name, value)

    return hook


def after_import(hooks):
    """Call each hook with its module once that has been imported, whichever finder located it."""
    execute = importlib.machinery.SourceFileLoader.exec_module

    def exec_module(loader, module):
        execute(loader, module)
        if hook := hooks.get(module.__name__):
            hook(module)

    importlib.machinery.SourceFileLoader.exec_module = exec_module


def run_shadowed_sitecustomize():
    others = [path for path in sys.path if os.path.abspath(path) != os.path.dirname(os.path.abspath(__file__))]
    if spec := importlib.machinery.PathFinder.find_spec("sitecustomize", others):
        spec.loader.exec_module(importlib.util.module_from_spec(spec))


os.environ.update(
    NCCL_NET="Socket",
    NCCL_SOCKET_IFNAME="=lo",
    NCCL_SOCKET_FAMILY="AF_INET",
    NCCL_NET_PLUGIN="none",
    NCCL_MAX_NCHANNELS="2",
    RAY_EXPERIMENTAL_NOSET_CUDA_VISIBLE_DEVICES="1",
)
os.environ.update({f"NCCL_{name}_DISABLE": "1" for name in ("IB", "P2P", "SHM")})
os.environ.update({f"NCCL_{name}_ENABLE": "0" for name in ("RAS", "NVLS", "MNNVL", "GIN", "CUMEM", "CUMEM_HOST")})
set_host_id()
os.register_at_fork(after_in_child=set_host_id)
HOOKS = {
    "torch": use_first_gpu,
    "sglang.srt.server_args": start_sglang_on_first_gpu,
    "megatron_rollout.runtime.device": replace("gpu_count", lambda: GPUS),
    "megatron_rollout.serve.supervisor": replace("_check_gpus", lambda needed: None),
}
after_import(HOOKS)
run_shadowed_sitecustomize()
