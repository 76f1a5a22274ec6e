"""Find checkpoints on disk and verify that `--load` can use them. Nothing in this module writes a file."""

from __future__ import annotations

import argparse
import json
import logging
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
from trainer_hooks.trainer.data import PromptData
from trainer_hooks.trainer.options import training_dtype
from trainer_hooks.trainer.spill import Spill

logger = logging.getLogger(__name__)

#: The driver's state. It is written last, so its presence marks a checkpoint as complete.
STATE = "run.json"
#: The options whose defaults have changed between releases. A checkpoint records their values, and a resumed run keeps
#: those unless the command line sets them.
KEPT_OPTIONS = frozenset({"tool_key", "kl_loss_type", "task_defaults"})
_FIELDS = {"run": str, "shards": str, "rollout_id": int, "version": int, "data": dict, "steps": dict, "files": dict}
_DIMENSIONS = ("num_layers", "hidden_size", "ffn_hidden_size", "num_attention_heads", "num_query_groups", "vocab_size")


def save_directory(args: argparse.Namespace) -> Path:
    """Return the directory in which this run saves its checkpoints."""
    return Path(args.save or Path(args.output_dir) / "checkpoints")


def complete(directory: Path) -> list[Path]:
    """List the complete checkpoints in `directory`, oldest first."""
    return sorted(p.parent for p in directory.glob(f"rollout-*/{STATE}") if not p.parent.name.endswith(".partial"))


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
    return bool(files and _mapped_rank(checkpoint / "actor" / min(files))["reference"])


def _newest(args: argparse.Namespace, *, verify: bool) -> tuple[Path, dict[str, Any]]:
    """Find the newest undamaged checkpoint in `--load`. With `verify`, the digests of its rank files must match too."""
    problems = []
    for checkpoint in reversed(complete(Path(args.load))):
        try:
            state = read_state(checkpoint)
            if verify:
                with ThreadPoolExecutor() as pool:
                    for role, files in state["files"].items():
                        list(pool.map(check_digest, [checkpoint / role / name for name in files], files.values()))
            return checkpoint, state
        except CheckpointDamaged as error:
            problems.append(str(error))
    raise ValueError(f"--load {args.load}: {'; '.join(problems) or 'the directory has no complete checkpoint'}")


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


def saves_where_it_loads(args: argparse.Namespace) -> bool:
    """Return whether `--load` is the directory in which this run saves its checkpoints."""
    return args.load is not None and Path(args.load).resolve() == save_directory(args).resolve()


def goes_on(args: argparse.Namespace) -> bool:
    """Return whether `--load` resumes the run whose event log is in the output directory."""
    log = Path(args.output_dir) / "events.jsonl"
    if args.load is None or not log.exists():
        return False
    with open(log) as file, suppress(ValueError, KeyError):
        return bool(json.loads(file.readline())["run"] == loaded_state(args)["run"])
    return False


def resume_interrupted(args: argparse.Namespace) -> None:
    """If an explicit `--output-dir` holds an unfinished run, point `--load` at that run's checkpoints.

    This applies only to a command that would otherwise be rejected for saving into a directory that has checkpoints.
    If the run has no checkpoint, a warning says what is lost.
    """
    log, resume_args = Path(args.output_dir) / "events.jsonl", copy(args)
    resume_args.load = str(save_directory(args))
    if "output_dir" not in args.given or not log.exists() or goes_on(args):
        return
    finished, last_rollout = False, -1
    with suppress(ValueError):  # A resume reports a damaged log later, and a new run sets it aside.
        for event in iter_events(log):
            if event.kind in ("run_started", "run_finished"):
                finished = event.kind == "run_finished"
            elif event.kind == "committed":
                last_rollout = event["rollout_id"]
    if finished:
        return
    if (args.save or args.save_interval) and goes_on(resume_args):
        logger.warning("Resuming the unfinished run in %s from %s.", args.output_dir, resume_args.load)
        args.load = resume_args.load
    elif last_rollout >= 0 and not complete(Path(resume_args.load)):
        logger.warning(
            "The unfinished run in %s has no checkpoint, so its training up to rollout %d cannot be resumed. "
            "Set or lower --save-interval to prevent this.",
            args.output_dir, last_rollout,
        )  # fmt: skip


def first_day(args: argparse.Namespace) -> datetime:
    """Return the start time of the resumed run, or the current time for a new run."""
    return datetime.now() if args.load is None else datetime.fromisoformat(loaded_state(args)["data"]["day"])


def check_checkpoints(args: argparse.Namespace, prompts: PromptData) -> None:
    """Raise ValueError if `--load` cannot resume this run, or if the run would save among another run's checkpoints."""
    if args.load is not None:
        _check_load(args, prompts)
    directory = save_directory(args)
    if (args.save or args.save_interval) and not saves_where_it_loads(args) and (checkpoints := complete(directory)):
        option = "--save" if args.save else "--output-dir"
        raise ValueError(
            f"{option}: {directory} holds checkpoints of another run, up to {checkpoints[-1].name}; "
            f"resume it (--load {directory}) or save somewhere else"
        )


def _check_load(args: argparse.Namespace, prompts: PromptData) -> None:
    checkpoint, state = _newest(args, verify=True)
    if (saved := state["shards"]) != (now := shards(args)):
        raise ValueError(f"--load: {args.load} was saved by cells of {saved}, but this run has {now}")
    try:
        copy(prompts).load_state_dict(migrate_data_position(state["data"], prompts))
    except ValueError as error:
        raise ValueError(f"--load: {error}") from error
    except KeyError as error:
        raise ValueError(f"--load: {checkpoint / STATE} is damaged: its data position has no {error}") from error
    if args.use_critic and "critic" not in state["files"]:
        raise ValueError(f"--load: {checkpoint} has no critic, but this run needs one; use the saved run's options")
    settings = _settings_of_ranks(checkpoint, state) | state.get("model", {})
    current: dict[str, Any] = model_dimensions(args) | {"use_distributed_optimizer": args.use_distributed_optimizer}
    current["dtype"] = training_dtype(args)
    if changed := changed_settings(settings, current):
        raise ValueError(f"--load: {checkpoint} was saved with {', '.join(changed)}; use its model and options")
    for role in ("actor", "critic") if args.use_critic else ("actor",):
        if files := state["files"].get(role):
            _check_weights(args, checkpoint / role, sorted(files), critic=role == "critic")
    changed = changed_settings(state.get("configs", {}), model_configs(args))
    if changed and (goes_on(args) or saves_where_it_loads(args)):
        raise ValueError(
            f"--load: {checkpoint} was trained with {', '.join(changed)}; use its model, or change that setting in a "
            f"new run, with --load {args.load}, a new --output-dir and a new --save"
        )
    if goes_on(args):
        deque(iter_events(Path(args.output_dir) / "events.jsonl"), maxlen=0)  # Reading verifies the log.
        Spill(Path(args.output_dir) / "spill", args).check_formats()


def _check_weights(args: argparse.Namespace, directory: Path, files: list[str], *, critic: bool) -> None:
    """Raise ValueError if the weights in a role's rank files do not fit this run's model."""
    source, tp, pp = args.hf_checkpoint, args.tensor_model_parallel_size, args.pipeline_model_parallel_size
    if critic:
        source = args.critic_load or source
        tp, pp = args.critic_tensor_model_parallel_size, args.critic_pipeline_model_parallel_size
    # The ranks of a pipeline stage are consecutive.
    stages = [_mapped_rank(directory / files[stage * len(files) // pp])["model"] for stage in range(pp)]
    if mismatch := next(weight_mismatches(stages, read_architecture(source), tp, critic=critic), None):
        raise ValueError(f"--load: {directory} was saved with {mismatch}; use its model and options")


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


def _mapped_rank(path: Path) -> dict[str, Any]:
    """Return the training state in a rank file, with memory-mapped tensors."""
    return migrate_rank_state(torch.load(path, map_location="cpu", weights_only=True, mmap=True))[1]


def _settings_of_ranks(checkpoint: Path, state: dict[str, Any]) -> dict[str, Any]:
    """Infer the model size and the optimizer from the first rank file, without loading its tensors."""
    if not (files := state["files"].get("actor")):
        return {}
    rank = _mapped_rank(checkpoint / "actor" / min(files))
    embedding = rank["model"]["embedding.word_embeddings.weight"]
    is_distributed = "inner" in rank["optimizer"][0]
    settings = {"hidden_size": embedding.shape[1], "use_distributed_optimizer": is_distributed}
    if not is_distributed:  # This optimizer has master weights only in bfloat16.
        settings["dtype"] = str(embedding.dtype).removeprefix("torch.")
    return settings
