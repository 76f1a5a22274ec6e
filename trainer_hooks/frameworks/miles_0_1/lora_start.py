"""Let Miles' trainer keep the adapter that it loads from --lora-adapter-path.

Miles restores the optimizer's step count, but leaves its moments uninitialized, and its master weights on the new adapter
that the model was built with. The first step then undoes the load, or gives NaN.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Sequence
from typing import Any

from megatron_rollout.patches import Original, wrapper_of
from trainer_hooks.frameworks.init_hooks import add_init_hook
from trainer_hooks.frameworks.option_view import view


def use_loaded_adapter(args: Namespace) -> None:
    """Make each train actor call `install`, if the run starts from an adapter. Call this in the driver, once or more."""
    if view(args).lora_adapter_path and args.megatron_to_hf_mode == "bridge":
        add_init_hook(args, f"{__name__}.install")


def install(args: Namespace) -> None:
    """Make Miles in this process load only the weights of --lora-adapter-path, and start with a new optimizer."""
    from miles.backends.megatron_utils import checkpoint

    @wrapper_of(checkpoint, "load_lora_adapter", params=("model", "adapter_path", "optimizer"))
    def load_weights_only(
        original: Original,
        model: Sequence[object],
        directory: str,
        *,
        optimizer: Any = None,
        opt_param_scheduler: object = None,
    ) -> tuple[bool, None]:
        """Start from --lora-adapter-path with a new optimizer, whose master weights are the adapter's."""
        if not checkpoint.is_lora_model(model):  # A critic keeps what it has loaded.
            return False, None
        is_loaded, _iteration = original(model, directory)
        if not is_loaded:  # Miles would train a new adapter on this rank.
            raise FileNotFoundError(
                f"--lora-adapter-path {directory} lacks this rank's file; use the GPUs and the layout that saved it"
            )
        if optimizer is not None:
            optimizer.reload_model_params()
        return True, None
