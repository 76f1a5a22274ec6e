"""Functions for --custom-megatron-init-path, which each train actor calls before it builds the model."""

import itertools

import torch

from megatron_rollout.patches import wrapper_of

#: A tiny model frees too little to be seen beside other jobs on its GPU, so each trainer also holds this many bytes.
BALLAST_BYTES = 1 << 29
_ballast = []


def watch_memory_saver(args):
    """Log by how much the GPU's free memory grows in each of torch_memory_saver's pauses."""
    from torch_memory_saver import torch_memory_saver

    _ballast.append(torch.empty(BALLAST_BYTES, dtype=torch.uint8, device="cuda"))
    numbers = itertools.count()

    @wrapper_of(torch_memory_saver, "pause")
    def pause(original, *arguments, **options):
        """The tests measure the memory that is freed."""
        free_before, _ = torch.cuda.mem_get_info()
        original(*arguments, **options)
        free_after, _ = torch.cuda.mem_get_info()
        print(f"pause {next(numbers)}: {{'freed_bytes': {free_after - free_before}}}", flush=True)


def omit_moments(args):
    """Plant a fault: a heal sends no moments, and its target keeps its own. Its checksums cover only what is sent."""
    from trainer_hooks.cells.ranks.state import optimizer_parts
    from trainer_hooks.frameworks.rank import state

    @wrapper_of(state, "live_optimizer_state")
    def without_moments(original, optimizer):
        """The tests plant a fault in heals."""
        parts = original(optimizer)
        for inner in (inner for part in parts for inner in part["live"]):
            inner["moments"] = [{} for _ in inner["moments"]]
        return parts

    @wrapper_of(state, "load_optimizer_state")
    def keeping_moments(original, optimizer, saved):
        """The tests plant a fault in heals."""
        old_moments = [(part.optimizer, dict(part.optimizer.state)) for part in optimizer_parts(optimizer)]
        original(optimizer, saved)
        for inner, moments in old_moments:
            inner.state.update(moments)
