"""The meaning and the remedy of each cause of a cell's or server's death. `generate.py` writes them into Troubleshoot."""

from __future__ import annotations

from trainer_hooks.cells.supervision.health import DeathKind

_NETWORK = "Check the network between these nodes, with `NCCL_DEBUG=INFO`."
_DRAIN = "If it recurs on one node, drain that node and test its GPUs."

#: By the `cause` of a trainer cell's death: the meaning and the remedy.
OF_CELLS = {
    DeathKind.EXIT: (
        "A rank's process has ended or crashed.",
        "Read the rank's log. After SIGKILL, look for the OOM killer in the node's `dmesg`.",
    ),
    DeathKind.OUT_OF_MEMORY: (
        "Ray has killed a rank because its node was low on CPU memory.",
        "Use fewer cells per node, or `--no-warm-spares`.",
    ),
    DeathKind.EXCEPTION: (
        "A rank has raised an error that a retry did not cure, or that needs a new process, such as a CUDA error.",
        "Fix the error that `detail` quotes. For GPU memory, see [Out of memory](#out-of-memory).",
    ),
    DeathKind.NO_HEARTBEAT: (
        "A rank has stopped answering. Its process is stopped or holds the GIL, or its node is unreachable.",
        "Check the node. Raise `--heartbeat-misses` if such pauses are expected.",
    ),
    DeathKind.HANG: (
        "The ranks answer, but have finished no micro-batch, offload or weight bucket within the timeout.",
        "Read the event's `stacks`. Set `--cell-progress-timeout` if the work was only slow.",
    ),
    DeathKind.NEVER_STARTED: (
        "The cell's start has raised an error or timed out.",
        "Check the error, the storage and leftover processes on its GPUs. `--cell-start-timeout` bounds a start.",
    ),
    DeathKind.NODE_LOST: (
        "Ray has lost one of the cell's nodes, or the run has excluded or left the cell's GPUs.",
        "Add a node, or run `ray start` on the one that has returned.",
    ),
    DeathKind.STALLED_SAVE: (
        "The cell has written nothing to its checkpoint within the timeout.",
        "Check that node's access to `--save`. Raise `--cell-save-timeout` for slow storage.",
    ),
    DeathKind.FAILED_HEAL: ("A replacement could not receive the training state from a live cell.", _NETWORK),
    DeathKind.FAILED_COMMIT: (
        "The cell has failed to apply an optimizer step that the driver had committed.",
        "Read the error in `detail`. Adam's first step allocates GPU memory, and may run out of it.",
    ),
    DeathKind.DIVERGED: (
        "The cell's weights differ from those of the other cells.",
        f"{_DRAIN} Otherwise look for code that changes weights outside the optimizer.",
    ),
    DeathKind.NON_FINITE: (
        "The cell's gradients were NaN or infinite, but were finite in a retry or on another cell.",
        _DRAIN,
    ),
    DeathKind.CUT_OFF: ("The cell's links to other cells keep failing, as in a network partition.", _NETWORK),
}

#: By a phrase in the `cause` of a server's death or failed restart in slime and Miles: the meaning and the remedy.
OF_SERVERS = {
    "its server has exited": (
        "The server's process has ended. A Megatron server adds why: an error, NaN logits, or a step that hung.",
        "Read its log. For GPU memory, see [Out of memory](#out-of-memory).",
    ),
    "it has answered no request for": (
        "The server is stopped, or its node is unreachable.",
        "Check the node. Raise `--rollout-silence-timeout` if such pauses are expected.",
    ),
    "it has generated nothing for": (
        "An SGLang server answers HTTP requests, but its scheduler or detokenizer hangs.",
        "Read its log. Raise `--sglang-watchdog-timeout` if a step may take that long.",
    ),
    "it failed the framework's health check": (
        "The framework's own `--use-fault-tolerance` has stopped the server.",
        "Raise `--rollout-health-check-timeout` if the server was only busy.",
    ),
    "it holds weight version": (
        "The server has missed a weight update, and would generate stale samples.",
        "Look for the failed update in its log, and for other clients that update it.",
    ),
    "its GPUs were lost or excluded": (
        "Ray has lost the server's node, or the run has excluded or left its GPUs.",
        "Add a node if the server stays out.",
    ),
    "it did not answer within": (
        "A command has timed out, such as an offload or leaving a weight update's group.",
        "Read the event's `stacks`, if any. Set `--cell-progress-timeout` if an offload was only slow.",
    ),
    "failed in a weight update": (
        "The server has repeatedly rejected the weights, or has not joined their broadcast.",
        f"Check that it has free GPU memory for a bucket. {_NETWORK}",
    ),
    "it did not start within": (
        "A replacement has taken much longer to start than earlier servers.",
        "Check the storage, and leftover processes on its GPUs.",
    ),
    "it hangs while it copies weights": ("A replacement could not get the weights from another server.", _NETWORK),
    "it hangs while it moves its GPU memory": (
        "A colocated replacement has not offloaded or reloaded its memory within the timeout.",
        "Check the node's CPU memory. Set `--cell-progress-timeout` if it was only slow.",
    ),
}
