"""Keep jobs that run side by side from choosing the same port. Every Python process of a job runs this file.

slime and Miles test whether a port is free, and bind it seconds later. Here that test also claims the port. This file also
patches the train actors of a rehearsal, and lets `bench_steps.py` choose which rollouts of --lean-steps are complete.
"""

import importlib.machinery
import importlib.util
import os
import sys


def claim_tested_ports(http_utils):
    from trainer_hooks.frameworks.servers.port_claims import claim_free_port

    is_free = http_utils.is_port_available
    http_utils.is_port_available = lambda port: is_free(port) and claim_free_port(lambda start: start, port) == port


def exec_module(loader, module, execute=importlib.machinery.SourceFileLoader.exec_module):
    execute(loader, module)
    if module.__name__ in ("slime.utils.http_utils", "miles.utils.http_utils"):
        claim_tested_ports(module)
    elif module.__name__.endswith(".backends.megatron_utils.actor") and "IMAGE_REHEARSAL" in os.environ:
        importlib.import_module("benchmarks.image.rehearsal").prepare_actors(module)
    elif module.__name__ == "trainer_hooks.frameworks.options.lean_steps" and "BENCH_COMPLETE_EVERY" in os.environ:
        module.COMPLETE_EVERY = module.WARM_UP_ROLLOUTS = int(os.environ["BENCH_COMPLETE_EVERY"])


importlib.machinery.SourceFileLoader.exec_module = exec_module
later_paths = sys.path[sys.path.index(os.path.dirname(__file__)) + 1 :]
if shadowed := importlib.machinery.PathFinder.find_spec("sitecustomize", later_paths):
    shadowed.loader.exec_module(importlib.util.module_from_spec(shadowed))
