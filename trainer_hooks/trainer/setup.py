"""Turn parsed options into a job that is ready to start, and into the configurations of its cells."""

from __future__ import annotations

import argparse
import logging
import math
import os
import tempfile
from contextlib import ExitStack, closing
from dataclasses import dataclass, fields, replace
from functools import partial
from pathlib import Path
from typing import Any

from megatron_rollout.config.engine import ENGINE_FLAGS, EngineConfig
from megatron_rollout.config.flags import field_values
from megatron_rollout.config.rollout import LayoutConfig, RolloutConfig
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.runtime.device import gpu_count, on_gpu
from megatron_rollout.runtime.directories import lock, set_aside
from trainer_hooks.cells.faults import parse_fault
from trainer_hooks.events.heartbeat import other_driver
from trainer_hooks.failures import needed_directory
from trainer_hooks.runs.launch_record import LAUNCHES, record_data, record_launch
from trainer_hooks.trainer.advice import warn_about_options, warn_about_prompts
from trainer_hooks.trainer.checkpoint_files import (
    KEPT_OPTIONS,
    check_load,
    first_day,
    goes_on,
    loaded_state,
    model_configs,
    recorded_options,
    save_directory,
)
from trainer_hooks.trainer.data import Prompt, PromptData, on_day, prompt_ids
from trainer_hooks.trainer.export import check_target
from trainer_hooks.trainer.initial_policy import find_initial_policy
from trainer_hooks.trainer.options import (
    model_problems,
    needs_reference,
    processes,
    rollout_ranks,
    training_dtype,
    validate,
)
from trainer_hooks.trainer.origin import choose_start
from trainer_hooks.trainer.prompt_summary import check_held_out, summarize
from trainer_hooks.trainer.rewards import RewardProcess, check_types
from trainer_hooks.trainer.step.driver import OptimizerSpec, TrainSpec
from trainer_hooks.trainer.step.losses import PolicyLossConfig
from trainer_hooks.trainer.task import make_task, task_files, task_options

logger = logging.getLogger(__name__)


@dataclass
class Job:
    """A run whose inputs have all been read and validated.

    Attributes:
        warmup: Prompts whose labels are the targets of the supervised warm-up.
        open: The reward process and the directory locks, to be closed after the run.
    """

    args: argparse.Namespace
    tokenizer: Any
    rewards: RewardProcess
    prompts: PromptData
    held_out: PromptData | None
    warmup: list[Prompt]
    open: ExitStack


def prepare(args: argparse.Namespace) -> Job:
    """Validate the options, fill in defaults and read all inputs.

    Raises:
        OSError, ValueError: An input is unusable. The message names the option, file and line.
    """
    validate(args)
    choose_start(args)
    with ExitStack() as opened, tempfile.TemporaryDirectory() as scratch:
        # With --load, nothing is written to the run's directories until every check has passed.
        if args.load is None:
            lock_directories(args, opened)
        else:
            saved = loaded_state(args)
            vars(args).update({name: saved[name] for name in saved.keys() & (KEPT_OPTIONS - args.given)})
        stages_task = args.hf_checkpoint is None and args.load is not None and not _has_own_task(args)
        if args.hf_checkpoint is None:
            use_task(args, Path(scratch) if stages_task else None)
        count_cells(args)
        count_steps(args)
        drops_replay = drop_routing_replay(args)
        check_cells(args)
        add_dimensions(args)
        tokenizer = read_tokenizer(args)
        prompts, held_out, warmup = read_prompts(args, tokenizer)
        if args.load is not None:
            check_load(args, prompts)
        check_held_out(args, held_out, [prompts, warmup], is_under_way=goes_on(args))
        args.configs = model_configs(args)
        find_initial_policy(args)
        for data in filter(None, (prompts, held_out)):
            check_types(args, data.prompts, data.option)
            warn_about_prompts(args, tokenizer, data)
        task = Path(args.output_dir) / "task"
        if stages_task:
            vars(args).update({name: path for name, path in task_files(task).items() if name not in args.given})
        rewards = opened.enter_context(closing(RewardProcess(args)))
        if args.load is not None:
            lock_directories(args, opened)
        if stages_task:
            _write_task(args, task)
        if not goes_on(args):
            for name in ("events.jsonl", "metrics.jsonl", "samples", "run.png", "timeline.json", "error.log", LAUNCHES):
                set_aside(Path(args.output_dir) / name)
        _record(args, prompts)
        summarize(args, prompts, held_out, warmup)  # A command that is rejected prints only its error.
        warn_about_options(args)
        if drops_replay:
            logger.warning(
                "--true-on-policy turns off routing replay, because the trainer chooses the rollout's experts without it."
            )
        return Job(args, tokenizer, rewards, prompts, held_out, warmup.prompts if warmup else [], opened.pop_all())


def _record(args: argparse.Namespace, prompts: PromptData) -> None:
    """Write the launch's record, with a plan of what it loads, trains and saves."""
    first = 0 if args.load is None else loaded_state(args)["rollout_id"] + 1
    plan = [
        f"Run: {args.output_dir}, which {'resumes' if goes_on(args) else 'is new'}",
        f"Loads: {f'rollout {first - 1} in {args.load}' if first else f'the weights in {args.hf_checkpoint}'}",
        f"Trains: {f'rollouts {first} to {args.num_rollout - 1}' if first < args.num_rollout else 'nothing'}",
        f"Saves: {f'to {save_directory(args)}' if args.save or args.save_interval else 'nothing'}",
    ]
    record_launch(args.output_dir, plan, {flag: str(value) for flag, value in recorded_options(args).items()})
    record_data({"path": prompts.path, **prompts.identity})


def lock_directories(args: argparse.Namespace, opened: ExitStack) -> None:
    """Create the run's output directories and lock them until `opened` is closed.

    Raises:
        OSError: A directory is not writable, or another run is writing it.
        ValueError: See `check_target`.
    """
    if node := other_driver(Path(args.output_dir)):
        raise OSError(f"--output-dir: another run is writing {args.output_dir}, on {node}")
    locked = set()
    for option, directory in (
        ("--output-dir", args.output_dir),
        ("--save", args.save),
        ("--save-hf", args.save_hf),
        ("--update-weight-disk-dir", args.update_weight_disk_dir),
    ):
        if directory is None or os.path.realpath(directory) in locked:
            continue
        try:
            with needed_directory(option, directory):
                os.makedirs(directory, exist_ok=True)
                if option == "--save-hf":
                    check_target(args)
                opened.enter_context(lock(Path(directory)))
        except BlockingIOError:
            raise OSError(f"{option}: another run is writing {directory}") from None
        locked.add(os.path.realpath(directory))


def _has_own_task(args: argparse.Namespace) -> bool:
    return goes_on(args) and (Path(args.output_dir) / "task").is_dir()


def _write_task(args: argparse.Namespace, directory: Path) -> dict[str, str]:
    with needed_directory("--output-dir", directory.parent):
        return make_task(directory, seed=args.seed, kind=args.model_family)


def use_task(args: argparse.Namespace, parent: Path | None = None) -> None:
    """Set the options that were not given to those of the built-in task.

    The task is written under `parent`, by default the output directory. A resumed run keeps the files that it has.
    """
    task = Path(parent or args.output_dir) / "task"
    options = task_options(task) if _has_own_task(args) else _write_task(args, task)
    options |= args.task_defaults["ppo" if args.use_critic else "grpo"]
    replaced_by = dict(rm_type=args.custom_rm_path, num_steps_per_rollout=args.global_batch_size)
    replaced_by["num_trainer_cells"] = args.actor_num_gpus
    for name in options.keys() - args.given:
        if not replaced_by.get(name):
            setattr(args, name, options[name])
    if "num_rollout" not in args.given:  # The run covers the rollouts that other options name.
        named = [parse_fault(text).rollout + 1 for text in args.inject_fault]
        args.num_rollout = max(args.num_rollout, args.profile_step_end if args.profile else 0, *named)
    if problems := list(model_problems(args)):
        raise ValueError("\n".join(problems))


def count_cells(args: argparse.Namespace) -> None:
    """Derive the cell counts from the GPU counts. By default there is one rollout cell per trainer cell.

    Raises:
        ValueError: The GPUs cannot be divided into whole cells, or there are too few.
    """
    args.num_trainer_cells = _cells(args.num_trainer_cells, args.trainer_cell_size, "actor", args.actor_num_gpus) or 1
    if args.colocate and args.num_rollout_cells not in (None, args.num_trainer_cells):
        raise ValueError(
            f"--colocate: each trainer cell is its own server, but --num-rollout-cells is "
            f"{args.num_rollout_cells} and --num-trainer-cells {args.num_trainer_cells}"
        )
    if args.rollout_backend == "sglang":
        args.num_rollout_cells = len(args.rollout_external_engine_addrs)
    else:
        cells = _cells(args.num_rollout_cells, rollout_ranks(args), "rollout", args.rollout_num_gpus)
        args.num_rollout_cells = cells or args.num_trainer_cells
    critic_gpus = args.num_trainer_cells * args.trainer_cell_size
    if args.use_critic and args.critic_num_gpus not in (None, critic_gpus):
        raise ValueError(
            f"--critic-num-gpus {args.critic_num_gpus}: must be {critic_gpus}, because the critic has as many cells and "
            "ranks per cell as the actor"
        )
    available_gpus, count = gpu_count(), processes(args)
    needed = count * args.num_gpus_per_actor
    if 0 < available_gpus < needed and args.ray_address is None:  # An existing cluster may still grow.
        raise ValueError(
            f"{count} processes need {needed:g} GPUs, this machine has {available_gpus}: use fewer cells or "
            "--colocate; with --num-gpus-per-actor below 1, colocated cells can share a GPU"
        )


def _cells(cells: int | None, ranks: int, side: str, gpus: int | None) -> int | None:
    """Return the number of cells that `cells` or `gpus` asks for, or None if neither is given."""
    if gpus is None:
        return cells
    if gpus % ranks:
        raise ValueError(f"--{side}-num-gpus {gpus} is not divisible by the {ranks} ranks of one cell")
    if cells not in (None, gpus // ranks):
        raise ValueError(f"--{side}-num-gpus {gpus}: {cells} cells of {ranks} ranks need {cells * ranks}")
    return gpus // ranks


def count_steps(args: argparse.Namespace) -> None:
    """Set the optimizer steps per rollout from `--num-steps-per-rollout` or `--global-batch-size`, which must agree."""
    samples = args.rollout_batch_size * args.n_samples_per_prompt
    requested = args.num_steps_per_rollout
    size = None if args.use_dynamic_global_batch_size else args.global_batch_size
    derived = None if size is None else math.ceil(samples / size)
    if requested is not None and derived is not None and requested != derived:
        raise ValueError(
            f"--num-steps-per-rollout {requested}: {samples} samples with --global-batch-size {size} make {derived} steps"
        )
    args.num_steps_per_rollout = requested or derived or 1
    args.disable_rollout_trim_samples = True  # Leftover samples form a smaller step.


def drop_routing_replay(args: argparse.Namespace) -> bool:
    """Turn off routing replay under --true-on-policy, and return whether it was on. The steps must have been counted.

    Raises:
        ValueError: The replay is not redundant, because some tokens are trained with other weights than generated them.
    """
    if not (args.true_on_policy and args.use_rollout_routing_replay):
        return False
    if args.max_rollouts_ahead > 0 or args.num_steps_per_rollout > 1:
        raise ValueError(
            "--use-rollout-routing-replay: --true-on-policy cannot replay experts for other weights than the rollout's; "
            "leave it out, or use --num-steps-per-rollout 1 without --max-rollouts-ahead"
        )
    args.use_rollout_routing_replay = False
    return True


def check_cells(args: argparse.Namespace) -> None:
    """Raise ValueError if an option refers to a cell or rollout that the run does not have."""
    cells = {"rollout": args.num_rollout_cells}
    for text in args.inject_fault:
        fault = parse_fault(text)
        if fault.cell >= cells.get(fault.side, args.num_trainer_cells) or fault.rollout >= args.num_rollout:
            raise ValueError(f"--inject-fault {text}: there is no such cell or rollout in this run")
    first, last = args.profile_step_start, args.profile_step_end
    if args.profile and not 0 <= first < last <= args.num_rollout:
        raise ValueError(
            f"--profile: rollouts --profile-step-start {first} to --profile-step-end {last} are not a range within "
            f"the run's {args.num_rollout} rollouts"
        )


def add_dimensions(args: argparse.Namespace) -> None:
    """Copy the model's dimensions and context length into `args`, under Megatron's option names."""
    model = read_architecture(args.hf_checkpoint)
    args.num_layers, args.hidden_size, args.ffn_hidden_size = model.num_layers, model.hidden_size, model.active_ffn_size
    args.num_attention_heads, args.num_query_groups = model.num_heads, model.num_kv_heads
    args.kv_channels, args.vocab_size = model.head_dim, model.vocab_size
    args.moe_router_topk = model.experts.top_k if model.experts else 0
    args.group_query_attention = args.swiglu = True
    args.rollout_max_context_len = args.rollout_max_context_len or model.max_positions


def read_tokenizer(args: argparse.Namespace) -> Any:
    """Load the tokenizer and fix its chat template's date to the start of the run. Raise ValueError on failure."""
    from transformers import AutoTokenizer

    try:
        tokenizer = AutoTokenizer.from_pretrained(args.hf_checkpoint, trust_remote_code=args.trust_remote_code)
    except Exception as error:  # A damaged file can cause any type of exception.
        raise ValueError(f"--hf-checkpoint {args.hf_checkpoint}: tokenizer: {type(error).__name__}: {error}") from error
    if isinstance(tokenizer.chat_template, str):
        tokenizer.chat_template = on_day(tokenizer.chat_template, first_day(args))
    return tokenizer


def read_prompts(args: argparse.Namespace, tokenizer: Any) -> tuple[PromptData, PromptData | None, PromptData | None]:
    """Read the training, evaluation and warm-up prompts. Raise OSError or ValueError for unusable files."""
    read = partial(
        PromptData,
        input_key=args.input_key,
        label_key=args.label_key,
        metadata_key=args.metadata_key,
        tool_key=args.tool_key,
        metadata_columns=args.metadata_columns if args.custom_rm_path else (),
        legacy_reading=args.load is not None and loaded_state(args)["data"]["legacy_reading"],
        tokenizer=tokenizer if args.apply_chat_template else None,
        template_kwargs=args.apply_chat_template_kwargs,
    )
    order: dict[str, Any] = dict(shuffle=args.rollout_shuffle, seed=args.rollout_seed, day=first_day(args))
    prompts = read(
        args.prompt_data, n_samples_per_prompt=args.n_samples_per_prompt, on_change=args.on_data_change, **order
    )
    lengths = (len(prompt_ids(tokenizer, prompt.prompt)) for prompt in prompts.prompts)
    # If the files are missing, transformers creates an empty tokenizer.
    if (first := next(lengths)) == 0:
        raise ValueError(
            f"--hf-checkpoint {args.hf_checkpoint}: its tokenizer is missing or makes no tokens of a prompt"
        )
    if (limit := args.rollout_max_context_len) < first and all(limit < length for length in lengths):
        raise ValueError(f"--prompt-data {args.prompt_data}: every prompt is longer than the context of {limit} tokens")
    held_out = read(args.eval_prompt_data, option="--eval-prompt-data") if args.eval_prompt_data else None
    warms_up = args.warmup_data and args.warmup_steps and args.num_rollout
    return prompts, held_out, read(args.warmup_data, option="--warmup-data") if warms_up else None


def train_spec(args: argparse.Namespace) -> TrainSpec:
    """Build the configuration of the actor's trainer cells."""
    return TrainSpec(
        **_same_names(TrainSpec, args),
        tp=args.tensor_model_parallel_size,
        pp=args.pipeline_model_parallel_size,
        cp=args.context_parallel_size,
        dtype=training_dtype(args),
        max_sequence_length=args.rollout_max_context_len + 1,
        with_reference=needs_reference(args),
        temperature=args.rollout_temperature,
        loss=PolicyLossConfig(**{k: v for k, v in _same_names(PolicyLossConfig, args).items() if v is not None}),
        optimizer=OptimizerSpec(
            **_same_names(OptimizerSpec, args),
            lr_warmup_steps=args.lr_warmup_iters,
            lr_decay_steps=args.lr_decay_iters or max(1, args.num_rollout * args.num_steps_per_rollout),
        ),
    )


def critic_spec(args: argparse.Namespace) -> TrainSpec:
    """Build the critic's configuration, which has its own layout, initial weights and learning rate."""
    actor = train_spec(args)
    lr = args.lr if args.critic_lr is None else args.critic_lr
    return replace(
        actor,
        hf_checkpoint=args.critic_load or args.hf_checkpoint,
        role="critic",
        tp=args.critic_tensor_model_parallel_size,
        pp=args.critic_pipeline_model_parallel_size,
        cp=args.critic_context_parallel_size,
        sequence_parallel=args.critic_sequence_parallel,
        with_reference=False,
        optimizer=replace(actor.optimizer, lr=lr, lr_warmup_steps=args.critic_lr_warmup_iters),
    )


def rollout_config(args: argparse.Namespace) -> RolloutConfig:
    """Build the configuration of the rollout cells. Raise ConfigError for invalid options."""
    settings = field_values(ENGINE_FLAGS, args, "trainer")
    settings |= dict(max_sequence_length=args.rollout_max_context_len, dtype=training_dtype(args))
    if args.check_weights:  # The audit compares the rollout's checksums with the trainer's.
        settings["fp8_weights"] = "dequantize"
    chunk_size = settings.pop("max_tokens", None)
    engine = EngineConfig.for_device("cuda" if on_gpu() else "cpu", **settings).with_chunk_size(chunk_size)
    layout = LayoutConfig(
        tensor_model_parallel_size=args.rollout_tensor_model_parallel_size,
        pipeline_model_parallel_size=args.rollout_pipeline_model_parallel_size,
        sequence_parallel=args.sequence_parallel,
    )
    return RolloutConfig(
        layout=layout,
        train_layout=LayoutConfig(**_same_names(LayoutConfig, args)),
        engine=engine,
        num_rollout_cells=args.num_rollout_cells,
        colocate=args.colocate,
        max_failed_fraction=args.max_failed_fraction,
        trust_remote_code=args.trust_remote_code,
    )


def _same_names(spec: Any, args: argparse.Namespace) -> dict[str, Any]:
    """Return the options that have the same name as a field of the dataclass `spec`."""
    return {field.name: getattr(args, field.name) for field in fields(spec) if hasattr(args, field.name)}
