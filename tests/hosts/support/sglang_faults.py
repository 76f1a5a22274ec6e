"""Kill or stop the processes of real SGLang servers while they serve a run. `site/` imports this module.

A fault is an empty file, such as `3-generate-SIGSTOP-scheduler`, in the directory that $SGLANG_FAULTS names. The first
intact server that holds weight version 3 or later and gets a request to generate removes the file, and stops its
scheduler. With `update`, the fault waits for the server's next weight update instead.
"""

import multiprocessing
import os
import signal
from pathlib import Path

import wrapt

from megatron_rollout.runtime import fault_injection

VARIABLE = "SGLANG_FAULTS"
#: The processes of a server, in the order of their starts. The first is the parent of the others.
PARTS = ("http", "scheduler", "detokenizer")
_has_failed = False


def plan(directory, faults):
    """Write the faults into a new directory, and return the environment variables with which servers obey them."""
    directory.mkdir()
    for fault in faults:
        (directory / fault).touch()
    return {VARIABLE: str(directory)}


def _take_a_fault(moment, version):
    global _has_failed
    for path in sorted(Path(os.environ[VARIABLE]).iterdir()):
        first_version, when, how, part = path.name.split("-")
        if _has_failed or when != moment or not version.isdecimal() or int(version) < int(first_version):
            continue
        try:
            path.unlink()
        except FileNotFoundError:  # Another server was faster.
            continue
        _has_failed = True
        children = sorted(multiprocessing.active_children(), key=lambda child: child._identity)
        os.kill([os.getpid(), *(child.pid for child in children)][PARTS.index(part)], signal.Signals[how])


@wrapt.when_imported("sglang.srt.managers.tokenizer_manager")
def obey_the_plan(module):
    def failing_at(moment):
        def call(original, manager, given, named):
            if not str(given[0].rid).startswith("HEALTH_CHECK"):
                fault_injection.fault_point({"generate": "generate", "update": "refit"}[moment])  # As in our servers.
                if VARIABLE in os.environ:
                    _take_a_fault(moment, manager.server_args.weight_version)
            return original(*given, **named)

        return call

    wrapt.wrap_function_wrapper(module.TokenizerManager, "generate_request", failing_at("generate"))
    for source in ("disk", "distributed", "tensor"):
        wrapt.wrap_function_wrapper(module.TokenizerManager, f"update_weights_from_{source}", failing_at("update"))
