"""Find checkpoints on disk and verify that `--load` can use them. Nothing in this module writes a file."""

from __future__ import annotations

import argparse
import json
import math
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from copy import copy
from datetime import datetime
from pathlib import Path
from typing import Any

import torch

from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.config_summary import changed_settings, summarize_config
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.model.weights import WeightMap, hf_shapes
from trainer_hooks.cells.ranks.snapshot import CheckpointDamaged, check_digest
from trainer_hooks.events.formats import CHECKPOINT_FORMAT, check_format
from trainer_hooks.events.log import iter_events
from trainer_hooks.migrations.built_in import migrate_data_position, migrate_rank_state, migrate_run_state
from trainer_hooks.runs.folders import BUILT_IN_MARK, is_same_directory, numbered
from trainer_hooks.runs.schedule import check_schedule
from trainer_hooks.trainer.data import PromptData
from trainer_hooks.trainer.options import build_parser, training_dtype
from trainer_hooks.trainer.spill import Spill
from trainer_hooks.trainer.task import task_files

#: The driver's state. It is written last, so its presence marks a checkpoint as complete.
STATE = BUILT_IN_MARK
#: The options whose defaults have changed between releases. A checkpoint records their values, and a resumed run keeps
#: those unless the command line sets them.
KEPT_OPTIONS = frozenset({"tool_key", "kl_loss_type", "task_defaults"})
#: The options that say where a launch reads and writes, and not how it trains.
_PLACES = frozenset({"output_dir", "save", "load", "from_run", "save_hf", "ray_address", "stop_by"})
_FIELDS = {"run": str, "shards": str, "rollout_id": int, "version": int, "data": dict, "steps": dict, "files": dict}
_DIMENSIONS = ("num_layers", "hidden_size", "ffn_hidden_size", "num_attention_heads", "num_query_groups", "vocab_size")


def save_directory(args: argparse.Namespace) -> Path:
    """Return the directory in which this run saves its checkpoints."""
    return Path(args.save or Path(args.output_dir) / "checkpoints")


def complete(directory: Path) -> list[Path]:
    """List the complete checkpoints in `directory`, oldest first."""
    return [path for path in reversed(numbered(directory).values()) if (path / STATE).exists()]


def checkpoint_of(directory: Path, rollout_id: int) -> Path:
    """Return the path of the checkpoint that follows a rollout."""
    return directory / f"rollout-{rollout_id:07d}"


def rollout_of(checkpoint: Path) -> int:
    """Return the last rollout that a complete checkpoint holds."""
    return int(checkpoint.name.removeprefix("rollout-"))


def loadable(args: argparse.Namespace) -> list[Path]:
    """List the checkpoints that the launch may begin with, oldest first. A branch has no choice."""
    directory = Path(args.load)
    return complete(directory) if args.from_rollout is None else [checkpoint_of(directory, args.from_rollout)]


def load_option(args: argparse.Namespace) -> str:
    """Return the option that has selected the checkpoint, for messages."""
    return "--load" if args.from_rollout is None else "--from"


def read_state(checkpoint: Path) -> dict[str, Any]:
    """Read the driver's state of a checkpoint, migrated to the current format.

    Raises:
        CheckpointDamaged: The file is not valid JSON or lacks a field.
        UnsupportedFormat: A newer release wrote it.
    """
    path = checkpoint / STATE
    try:
        state = dict(json.loads(path.read_text()))
    except (TypeError, ValueError) as error:
        raise CheckpointDamaged(f"{path} is damaged: {error}") from error
    check_format(state.get("format", 1), CHECKPOINT_FORMAT, path)
    if invalid := [name for name, kind in _FIELDS.items() if not isinstance(state.get(name), kind)]:
        raise CheckpointDamaged(f"{path} is damaged: missing or invalid fields: {', '.join(invalid)}")
    migrate_run_state(state, path)
    return state


def loaded_state(args: argparse.Namespace) -> dict[str, Any]:
    """Return the newest readable driver state in `--load`, or raise ValueError."""
    return _newest(args, verify=False)[1]


def has_reference(args: argparse.Namespace) -> bool:
    """Return whether the newest checkpoint in `--load` holds a reference model."""
    checkpoint, state = _newest(args, verify=False)
    files = state["files"].get("actor")
    return bool(files and mapped_rank(checkpoint / "actor" / min(files))["reference"])


def _newest(args: argparse.Namespace, *, verify: bool) -> tuple[Path, dict[str, Any]]:
    """Find the newest undamaged checkpoint in `--load`. With `verify`, the digests of its rank files must match too."""
    problems = []
    for checkpoint in reversed(loadable(args)):
        try:
            state = read_state(checkpoint)
            if verify:
                with ThreadPoolExecutor() as pool:
                    for role, files in state["files"].items():
                        list(pool.map(check_digest, [checkpoint / role / name for name in files], files.values()))
            return checkpoint, state
        except CheckpointDamaged as error:
            problems.append(str(error))
    none = "the directory has no complete checkpoint; --from takes a run's directory or one checkpoint"
    raise ValueError(f"{load_option(args)} {args.load}: {'; '.join(problems) or none}")


def shards(args: argparse.Namespace) -> str:
    """Describe the parallel layout that rank files depend on. Checkpoints store this text, so it must not change."""
    tp, pp = args.tensor_model_parallel_size, args.pipeline_model_parallel_size
    return f"TP {tp}, PP {pp} and {args.trainer_cell_size} ranks"


def model_dimensions(args: argparse.Namespace) -> dict[str, int]:
    """Return the options that determine the shapes of the model's weights."""
    return {name: value for name, value in vars(args).items() if name in _DIMENSIONS}


def model_configs(args: argparse.Namespace) -> dict[str, Any]:
    """Return the settings of the models' configs, such as their RoPE, which no weight's shape shows."""
    critic = {f"the critic's {key}": value for key, value in summarize_config(args.critic_load).items()}
    return summarize_config(args.hf_checkpoint) | critic


def recorded_options(args: argparse.Namespace) -> dict[str, Any]:
    """Return the options that a checkpoint records, as JSON values, so that a resume can list its changes."""
    omitted = _PLACES | (task_files(Path()).keys() - args.given)  # The built-in task's files move with the run.
    actions = [action for action in build_parser()._actions if action.dest in vars(args).keys() - omitted]
    return dict(json.loads(json.dumps({action.option_strings[0]: getattr(args, action.dest) for action in actions})))


def saves_where_it_loads(args: argparse.Namespace) -> bool:
    """Return whether `--load` resumes from the directory in which this run saves its checkpoints."""
    return args.from_rollout is None and is_same_directory(args.load, save_directory(args))


def goes_on(args: argparse.Namespace) -> bool:
    """Return whether `--load` resumes the run whose event log is in the output directory."""
    log = Path(args.output_dir) / "events.jsonl"
    if args.load is None or args.from_rollout is not None or not log.exists():
        return False
    with open(log) as file, suppress(ValueError, KeyError):
        return bool(json.loads(file.readline())["run"] == loaded_state(args)["run"])
    return False


def first_day(args: argparse.Namespace) -> datetime:
    """Return the start time of the resumed run, or the current time for a new run."""
    return datetime.now() if args.load is None else datetime.fromisoformat(loaded_state(args)["data"]["day"])


def check_load(args: argparse.Namespace, prompts: PromptData) -> None:
    """Raise ValueError if this run cannot go on from the checkpoint that `--load` or `--from` has selected."""
    option = load_option(args)
    checkpoint, state = _newest(args, verify=True)
    if args.from_rollout is not None and 0 < args.num_rollout <= args.from_rollout + 1:
        raise ValueError(
            f"--from: {checkpoint} has trained {args.from_rollout + 1} rollouts, so --num-rollout {args.num_rollout} "
            "leaves none for the branch; raise it, or set it to 0 to only evaluate or export"
        )
    if (saved := state["shards"]) != (now := shards(args)):
        raise ValueError(f"{option}: {args.load} was saved by cells of {saved}, but this run has {now}")
    try:
        change = copy(prompts).load_state_dict(migrate_data_position(state["data"], prompts))
    except KeyError as error:
        raise ValueError(f"{option}: {checkpoint / STATE} is damaged: its data position has no {error}") from error
    if is_resume := goes_on(args) or saves_where_it_loads(args):
        change.require_choice(prompts.path)
    if args.use_critic and "critic" not in state["files"]:
        raise ValueError(f"{option}: {checkpoint} has no critic, but this run needs one; use the saved run's options")
    settings = _settings_of_ranks(checkpoint, state) | state.get("model", {})
    current: dict[str, Any] = model_dimensions(args) | {"use_distributed_optimizer": args.use_distributed_optimizer}
    current["dtype"] = training_dtype(args)
    if changed := changed_settings(settings, current):
        raise ValueError(f"{option}: {checkpoint} was saved with {', '.join(changed)}; use its model and options")
    for role in ("actor", "critic") if args.use_critic else ("actor",):
        if files := state["files"].get(role):
            _check_weights(args, checkpoint / role, sorted(files), critic=role == "critic")
            check_decay(args, role, mapped_rank(checkpoint / role / min(files))["scheduler"], state["rollout_id"] + 1)
    changed = changed_settings(state.get("configs", {}), model_configs(args))
    if changed and is_resume:
        raise ValueError(
            f"{option}: {checkpoint} was trained with {', '.join(changed)}; use its model, or change that setting in a "
            f"new run, with --from {args.load}, a new --output-dir and a new --save"
        )
    if goes_on(args):
        deque(iter_events(Path(args.output_dir) / "events.jsonl"), maxlen=0)  # Reading verifies the log.
        Spill(Path(args.output_dir) / "spill", args).check_formats()


def check_decay(args: argparse.Namespace, role: str, saved: Mapping[str, Any], first_rollout: int) -> None:
    """Raise ValueError if this command ends a role's decay too early. `saved` is the state of that role's scheduler."""
    warmup = args.lr_warmup_iters if role == "actor" else args.critic_lr_warmup_iters
    if role == "actor" and args.use_critic:
        first_rollout = max(first_rollout, args.num_critic_only_steps)
    check_schedule(
        saved,
        style=args.lr_decay_style,
        decay_end=max(args.lr_decay_iters or args.num_rollout * args.num_steps_per_rollout, warmup + 1),
        is_typed=bool(args.lr_decay_iters),
        remaining=(args.num_rollout - first_rollout) * args.num_steps_per_rollout,
    )


def _check_weights(args: argparse.Namespace, directory: Path, files: list[str], *, critic: bool) -> None:
    """Raise ValueError if the weights in a role's rank files do not fit this run's model."""
    source, tp, pp = args.hf_checkpoint, args.tensor_model_parallel_size, args.pipeline_model_parallel_size
    if critic:
        source = args.critic_load or source
        tp, pp = args.critic_tensor_model_parallel_size, args.critic_pipeline_model_parallel_size
    # The ranks of a pipeline stage are consecutive.
    stages = [mapped_rank(directory / files[stage * len(files) // pp])["model"] for stage in range(pp)]
    if mismatch := next(weight_mismatches(stages, read_architecture(source), tp, critic=critic), None):
        raise ValueError(f"{load_option(args)}: {directory} was saved with {mismatch}; use its model and options")


def weight_mismatches(
    stages: Sequence[Mapping[str, torch.Tensor]], model: Architecture, tp: int, *, critic: bool = False
) -> Iterator[str]:
    """Describe how saved weights differ from `model`. `stages` has the state dict of one rank per pipeline stage."""
    layers = [len({name.split(".")[2] for name in stage if name.startswith("decoder.layers.")}) for stage in stages]
    if sum(layers) != model.num_layers:
        yield f"num_layers {sum(layers)} (now {model.num_layers})"
        return
    if model.tied_embeddings and not critic and "output_layer.weight" in stages[0]:
        yield "untied embeddings (now tied)"
    missing = hf_shapes(model).keys() - ({model.family.head} if critic else set())
    for index, stage in enumerate(stages):
        weights = WeightMap(model, tp, 0, sum(layers[:index]), value_head=critic)
        for name, shard in stage.items():
            try:
                mapping = weights.mapping(name)
            except KeyError:
                yield f"{name}, which this model lacks"
                continue
            missing.difference_update(mapping.tensors)
            size = sum(math.prod(shape) * mapping.copies.get(part, 1) for part, shape in mapping.tensors.items())
            size //= tp if mapping.whole or mapping.dim is not None else 1
            if shard.numel() != size:
                yield f"{shard.numel()} values per rank in {name} (now {size})"
    yield from (f"no {name}" for name in sorted(missing))


def mapped_rank(path: Path) -> dict[str, Any]:
    """Return the training state in a rank file, with memory-mapped tensors."""
    return migrate_rank_state(torch.load(path, map_location="cpu", weights_only=True, mmap=True))[1]


def _settings_of_ranks(checkpoint: Path, state: dict[str, Any]) -> dict[str, Any]:
    """Infer the model size and the optimizer from the first rank file, without loading its tensors."""
    if not (files := state["files"].get("actor")):
        return {}
    rank = mapped_rank(checkpoint / "actor" / min(files))
    embedding = rank["model"]["embedding.word_embeddings.weight"]
    is_distributed = "inner" in rank["optimizer"][0]
    settings = {"hidden_size": embedding.shape[1], "use_distributed_optimizer": is_distributed}
    if not is_distributed:  # This optimizer has master weights only in bfloat16.
        settings["dtype"] = str(embedding.dtype).removeprefix("torch.")
    return settings
