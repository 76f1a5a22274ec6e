"""Find the adapter's checkpoint that a run with an event log continues, and refuse the options that do not fit it."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterator
from pathlib import Path

from megatron_rollout.config.flags import raise_if
from trainer_hooks.frameworks.checkpoints import adapters
from trainer_hooks.frameworks.checkpoints.directories import path_of, tracks_adapters
from trainer_hooks.frameworks.checkpoints.identity import loaded_rollout
from trainer_hooks.frameworks.checkpoints.load_options import initial_load
from trainer_hooks.frameworks.checkpoints.refusals import choices
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.runs.folders import TRACKER, is_same_directory, tracked


def adapter_checkpoint(args: Namespace) -> Path | None:
    """Return the folder `iter_N` of the adapter that the launch continues, if any."""
    rollout = loaded_rollout(args) if args.lora_rank and tracks_adapters(args.load) else None
    return None if rollout is None else path_of(args.load, rollout)


def base_options(load: str | None) -> dict[str, str | None]:
    """Return how a command with that --load must change to load the frozen weights. Without one, Miles takes --ref-load."""
    if not tracks_adapters(load):
        return {}
    return {"load": None if tracks_adapters(initial_load()) else initial_load(), "ckpt_step": None}


def prepare_adapter(args: Namespace, load: str | None) -> None:
    """Tell the ranks which checkpoint they continue. Raise ConfigError if they could not save or resume the adapter.

    `load` is the command's --load, which a resume has replaced in `args`.
    """
    raise_if(_problems(args, base_options(load).get("load", load)))
    if checkpoint := adapter_checkpoint(args):
        Settings(args).resumed_adapter = str(checkpoint.absolute()), view(args).lora_adapter_path


def _problems(args: Namespace, base: str | None) -> Iterator[str]:
    options = view(args)
    if options.ref_update_interval and options.ref_load and base and not is_same_directory(base, options.ref_load):
        yield f"--ref-update-interval: checkpoints hold only the adapter, so --ref-load must be the base model {base}"
    if options.save and Path(options.save, TRACKER).exists():
        yield f"--save {options.save} holds checkpoints of a whole model; give the adapter's their own directory"
    if options.finetune and tracks_adapters(args.load) and not options.lora_adapter_path:
        latest = path_of(args.load, tracked(args.load) or 0) / "adapter"
        instead = f"--lora-adapter-path {latest} --no-load-optim"
        yield f"--finetune would discard the adapter in --load {args.load}; replace both by {instead}"
    if (checkpoint := adapter_checkpoint(args)) is None:
        return
    try:
        manifest = adapters.read_manifest(checkpoint)
    except (OSError, ValueError) as error:
        yield f"{checkpoint} cannot be loaded ({error}); restore it, or use an earlier one. {choices(args, args.load)}"
        return
    # Miles reshards its own files, but not those of `trainer_state/`.
    fixed = (*adapters.SHAPE, *adapters.MODEL_PARALLELISM) if manifest["digests"] else adapters.SHAPE
    saved, current = manifest["layout"], adapters.layout_of(args)
    if changed := [f"{flag} {saved[flag]}, not {current[flag]}" for flag in fixed if saved[flag] != current[flag]]:
        trained = f"the adapter in {checkpoint} was trained with {'; '.join(changed)}"
        yield f"{trained}; resume with the same. {choices(args, args.load)}"
