"""Give a process the simulated GPU as soon as it has imported torch, if SIMULATED_CUDA names a compute capability."""

import importlib.machinery
import os

execute = importlib.machinery.SourceFileLoader.exec_module


def exec_module(loader, module):
    execute(loader, module)
    if module.__name__ == "torch":
        importlib.import_module("simulated_cuda.install").install()


if os.environ.get("SIMULATED_CUDA"):
    importlib.machinery.SourceFileLoader.exec_module = exec_module
