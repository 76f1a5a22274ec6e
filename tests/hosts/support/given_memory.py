"""Given figures of memory for whole runs with --tune-memory. The ranks call `install`, and the driver `run_script`."""

import importlib
import runpy
from pathlib import Path

import torch

from tests.chaos.testbed.no_gpu import FRAMEWORK
from trainer_hooks.frameworks.driver import memory_tuning
from trainer_hooks.frameworks.rank import gpu_memory
from trainer_hooks.frameworks.seam.adapter import installed_adapter
from trainer_hooks.frameworks.seam.option_view import view

GB = 10**9


def install(args):
    """Report a trainer of 10 GB whose layers keep 1 GB each. Without recomputation, the file `oom` fails a step."""
    from megatron.core.transformer.transformer_layer import TransformerLayer

    oom, forward, held = Path(view(args).prompt_data).with_name("oom"), TransformerLayer.forward, []

    def forward_with_memory(layer, *arguments, **options):
        if torch.is_grad_enabled() and layer.config.recompute_num_layers == 0 and oom.exists():
            raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB")
        output = forward(layer, *arguments, **options)
        held[:] = [GB] if torch.is_grad_enabled() else []  # Only the next reading shows it.
        return output

    TransformerLayer.forward = forward_with_memory
    gpu_memory._this_gpu = lambda: ("H200", 150 * GB)
    torch.cuda.memory_allocated = lambda *_: 10 * GB + (held.pop() if held else 0)
    torch.cuda.max_memory_allocated = lambda *_: 15 * GB


def run_script():
    """Run the framework's train.py, as if a restart took no time, and the recorded samples came from the dataset."""
    memory_tuning._REPAID = 0
    installed_adapter(FRAMEWORK).rollout_functions += ("experiment.generate_rollout",)
    script = Path(next(iter(importlib.import_module(FRAMEWORK).__path__))).with_name("train.py")
    runpy.run_path(str(script), run_name="__main__")
