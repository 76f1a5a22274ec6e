"""Command-line options of the built-in trainer, and their validation. Names follow slime, Miles and Megatron.

Each option declares its type and range, its help, its default, and the option that it `needs` to have an effect.
"""

from __future__ import annotations

import argparse
import json
import math
import os
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from safetensors import SafetensorError

from megatron_rollout.config.flags import Number, count, natural, option_group, positive
from megatron_rollout.config.rollout import EXPERTS_OVER_TP
from megatron_rollout.model.checkpoint import HFReader
from megatron_rollout.model.exact.coverage import exact_problems
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.model.hub import is_hub_name, local_checkpoint
from megatron_rollout.runtime.device import on_gpu, runs_triton
from megatron_rollout.sharding.packing import packing_problems
from trainer_hooks import arguments
from trainer_hooks.arguments import BACKENDS, amount, fraction, out_of_range, run_point
from trainer_hooks.cells.faults import parse_fault
from trainer_hooks.failures import reject_usage
from trainer_hooks.samples.zero_advantages import SKIP
from trainer_hooks.stop.deadline import add_deadline_argument, deadline_problems
from trainer_hooks.trainer.prompt_files import FOLDER_RULE, files_of, skipped_in
from trainer_hooks.trainer.rewards import REWARDS
from trainer_hooks.trainer.step.advantages import ADVANTAGE_ESTIMATORS, GROUP_ESTIMATORS
from trainer_hooks.trainer.step.losses import KL_LOSS_TYPES
from trainer_hooks.trainer.task import PPO_RECIPE, RECIPE
from trainer_hooks.trainer.tiny_checkpoint import KINDS

share = Number(float, "in (0, 1]", lambda x: 0 < x <= 1)
decay = Number(float, "in [0, 1)", lambda x: 0 <= x < 1)
seed = Number(int, "in [0, 2**32)", lambda n: 0 <= n < 2**32)
dual_clip = Number(float, "> 1", lambda x: x > 1)
top_k = Number(int, "-1 (off), 0 (off) or positive", lambda n: n >= -1)


def directory(text: str) -> str:
    """Make a path absolute, because the cells' processes have different working directories."""
    return os.path.abspath(text) if text else ""


def _checkpoint(text: str) -> str:
    return text if is_hub_name(text) else directory(text)


def json_object(text: str) -> dict[str, Any]:
    """Parse an option's value as a JSON object, or raise ValueError."""
    value = json.loads(text)
    if not isinstance(value, dict):
        raise ValueError("a JSON object is needed")
    return value


def build_parser() -> argparse.ArgumentParser:
    """Return the parser of the built-in trainer, with the advanced option groups last."""
    parser = argparse.ArgumentParser(
        prog="python -m trainer_hooks.trainer",
        usage="%(prog)s [OPTION ...]",
        description="RL post-training with Megatron rollouts on independent DP cells. Without data and checkpoint it "
        "trains a tiny model on a built-in task, which also works on the CPU.",
        formatter_class=partial(argparse.HelpFormatter, max_help_position=44),
    )
    parser.error = partial(reject_usage, parser)  # type: ignore[method-assign, assignment]
    _add_model_and_data(parser)
    _add_rollout(parser)
    _add_training(parser)
    _add_critic(parser)
    _add_run(parser)
    arguments.add_engine_arguments(parser, entry_point="trainer")
    arguments.add_cell_arguments(parser)
    arguments.add_skipping_argument(parser)
    _add_rollout_cells(parser)
    parser._action_groups.sort(key=lambda group: (group.title or "").startswith("Advanced"))
    return parser


def _add_model_and_data(parser: argparse.ArgumentParser) -> None:
    add = option_group(parser, "Model, data and reward")
    policy = "Directory or Hub name of the initial policy (default: a tiny model)."
    add("--hf-checkpoint", _checkpoint, policy, metavar="MODEL")
    add("--model-family", tuple(KINDS), "Architecture of the built-in tiny model.", "qwen3")
    add("--prompt-data", str, "JSONL, Parquet or CSV file, folder or glob. FILE@[0:9] is a slice (default: built-in).")
    add("--eval-prompt-data", str, "Held-out prompt file, decoded greedily before and after training.")
    add("--input-key", str, "Field that holds the prompt.", "input", needs="--prompt-data")
    add("--label-key", str, "Field that holds the reward's label. A.B is nested.", needs="--prompt-data")
    add("--metadata-key", str, "Field that holds extra data for the reward.", "metadata", needs="--prompt-data")
    further = "Further fields that the reward gets in its metadata (default: all). Without names, it gets none."
    add("--metadata-columns", str, further, nargs="*", metavar="NAME", needs="--custom-rm-path")
    add("--tool-key", str, "Key of the tool schemas for the chat template.", "tools", needs="--prompt-data")
    add("--apply-chat-template", None, "Format prompts with the tokenizer's chat template.")
    switches = "Chat template arguments as JSON, such as '{\"enable_thinking\": false}'."
    add("--apply-chat-template-kwargs", json_object, switches, {}, needs="--apply-chat-template")
    add("--rm-type", str, f"Built-in reward: {' or '.join(REWARDS)}.")
    add("--custom-rm-path", str, "Custom reward as module.function(args, sample), sync or async.")
    add("--reward-key", str, "Key to use if the reward function returns a mapping.", needs="--custom-rm-path")
    add("--rm-timeout", positive, "Fail after this many seconds without a reward.", 600.0, needs="--custom-rm-path")


def _add_rollout(parser: argparse.ArgumentParser) -> None:
    add = option_group(parser, "Rollout")
    add("--num-rollout", natural, "Number of rollouts. 0 only evaluates and exports.", 100)
    add("--rollout-batch-size", count, "Prompts per rollout.", 32)
    add("--n-samples-per-prompt", count, "Responses per prompt.", 8)
    add("--rollout-max-response-len", count, "Maximum tokens per response.", 1024)
    add("--rollout-max-context-len", count, "Maximum prompt plus response tokens (default: the model's limit).")
    add("--rollout-temperature", amount, "Sampling temperature. 0 is greedy.", 1.0)
    add("--rollout-shuffle", None, "Shuffle the prompts in each epoch.")
    add("--eval-interval", count, "Also evaluate every this many rollouts.", needs="--eval-prompt-data")
    servers = "HOST:PORT of each running SGLang server to generate on."
    engine = "Inference engine (default: megatron, or sglang with --rollout-external-engine-addrs)."
    add("--rollout-backend", BACKENDS, engine, "sglang")
    add("--rollout-external-engine-addrs", str, servers, nargs="+", needs="--rollout-backend sglang")
    add = option_group(parser, "Advanced: sampling")
    add("--rollout-top-p", share, "Top-p (nucleus) sampling threshold.", 1.0)
    add("--rollout-top-k", top_k, "Top-k sampling limit. -1 disables it.", -1)
    add("--rollout-stop", str, "Stop strings.", [], nargs="+")
    add("--rollout-stop-token-ids", int, "Stop token ids.", [], nargs="+")
    add("--rollout-seed", seed, "Seed for sampling and prompt order.", 42)
    add("--partial-rollout", None, "Resume a failed server's samples from their last token.")


def _add_training(parser: argparse.ArgumentParser) -> None:
    add = option_group(parser, "Training")
    add("--advantage-estimator", ADVANTAGE_ESTIMATORS, "Advantage estimator.", "grpo")
    add("--lr", amount, "Learning rate.", 1e-6)
    add("--global-batch-size", count, "Responses per optimizer step (default: the whole rollout).")
    add("--micro-batch-size", count, "Responses per micro-batch.", 4)
    add("--use-dynamic-batch-size", None, "Fill micro-batches by token count, up to --max-tokens-per-gpu.")
    add("--max-tokens-per-gpu", count, "Maximum tokens per micro-batch and GPU.", needs="--use-dynamic-batch-size")
    add("--use-kl-loss", None, "Compute the KL to the initial policy even if --kl-loss-coef is 0.")
    add("--kl-loss-coef", amount, "Loss weight of the KL to the initial policy.", 0.0)
    add("--warmup-steps", natural, "Supervised steps before the first rollout.", 0, needs="--warmup-data")
    add("--warmup-data", str, "Prompts with answers (--label-key) for the supervised steps.", needs="--warmup-steps")
    add = option_group(parser, "Advanced: optimizer")
    add("--lr-decay-style", ("constant", "linear", "cosine"), "Learning rate schedule.", "constant")
    add("--min-lr", amount, "Learning rate at the end of the decay.", 0.0)
    add("--lr-warmup-iters", natural, "Optimizer steps of learning rate warm-up.", 0)
    add("--lr-decay-iters", count, "Optimizer steps of learning rate decay (default: the whole run).")
    add("--weight-decay", amount, "Adam weight decay.", 0.0)
    add("--adam-beta1", decay, "Adam beta1.", 0.9)
    add("--adam-beta2", decay, "Adam beta2.", 0.95)
    add("--adam-eps", positive, "Adam epsilon.", 1e-8)
    add("--clip-grad", amount, "Maximum gradient norm. 0 disables clipping.", 1.0)
    add("--use-distributed-optimizer", None, "Shard the optimizer state across a cell's data-parallel ranks.")
    add("--warmup-batch-size", count, "Examples per supervised step (default: all).", needs="--warmup-steps")
    add("--warmup-lr", amount, "Learning rate of the supervised steps (default: --lr).", needs="--warmup-steps")
    add = option_group(parser, "Advanced: loss and batches")
    add("--num-steps-per-rollout", count, "Optimizer steps per rollout (default: from --global-batch-size, or 1).")
    add("--use-dynamic-global-batch-size", None, "Derive the batch size from --num-steps-per-rollout.")
    add("--balance-data", None, "Balance sequence lengths across cells.")
    add("--disable-grpo-std-normalization", None, "Do not divide rewards by their group's standard deviation.")
    add("--calculate-per-token-loss", None, "Average the loss over tokens instead of responses.")
    add("--eps-clip", amount, "Lower PPO clip range.", 0.2)
    add("--eps-clip-high", amount, "Upper PPO clip range (default: --eps-clip).")
    add("--eps-clip-c", dual_clip, "Dual-clip bound on the ratio for negative advantages (default: none).")
    add("--kl-loss-type", KL_LOSS_TYPES, "KL estimator (default: low_var_kl in the loss, and k1 for --kl-coef).")
    add("--entropy-coef", amount, "Weight of the entropy bonus.", 0.0)
    add("--use-tis", None, "Correct the train-rollout mismatch with truncated importance sampling (TIS).")
    add("--use-rollout-logprobs", None, "Take the old logprobs from the rollout instead of recomputing them.")
    add("--tis-clip", amount, "Maximum TIS weight.", 2.0, needs="--use-tis")
    add("--tis-clip-low", amount, "Minimum TIS weight.", 0.0, needs="--use-tis")


def _add_critic(parser: argparse.ArgumentParser) -> None:
    ppo = "--advantage-estimator ppo"
    add = option_group(parser, "PPO and its critic")
    add("--use-critic", None, "Start critic cells. Implied by --advantage-estimator ppo.")
    add("--gamma", fraction, "Discount factor per token.", 1.0)
    add("--lambd", fraction, "GAE lambda.", 1.0, needs=ppo)
    add("--kl-coef", amount, "Weight of the KL penalty that is subtracted from the rewards.", 0.0)
    add("--normalize-advantages", None, "Whiten advantages over the whole rollout.")
    add("--value-clip", amount, "Clip range of the value loss.", 0.2, needs=ppo)
    add("--num-critic-only-steps", natural, "Number of initial rollouts that train only the critic.", 0, needs=ppo)
    critic = "Directory or Hub name of the initial critic (default: the policy)."
    add("--critic-load", _checkpoint, critic, needs=ppo, metavar="MODEL")
    add("--critic-lr", amount, "Learning rate of the critic (default: --lr).", needs=ppo)
    add("--critic-lr-warmup-iters", natural, "Optimizer steps of learning rate warm-up for the critic.", 0, needs=ppo)
    add("--critic-num-gpus", count, "Total GPUs of the critic cells (default: the actor's).", needs=ppo)
    for option in ("tensor-model", "pipeline-model", "context"):
        add(f"--critic-{option}-parallel-size", count, "Size in a critic cell (default: the actor's).", needs=ppo)
    add("--critic-sequence-parallel", None, "Sequence parallelism for the critic (default: the actor's).", needs=ppo)


def _add_run(parser: argparse.ArgumentParser) -> None:
    add = option_group(parser, "Cells and layout")
    add("--colocate", None, "Generate in the trainer's processes.", needs="--rollout-backend megatron")
    add("--use-fault-tolerance", None, "Replace cells that fail.")
    add("--actor-num-gpus", count, "Total GPUs of the trainer cells.")
    add("--rollout-num-gpus", count, "Total GPUs of the servers.")
    add("--tensor-model-parallel-size", count, "Tensor-parallel (TP) size of a trainer cell.", 1)
    add("--pipeline-model-parallel-size", count, "Pipeline-parallel (PP) size of a trainer cell.", 1)
    add("--context-parallel-size", count, "Context-parallel (CP) size of a trainer cell.", 1)
    add("--sequence-parallel", None, "Also shard activations across the TP ranks.")
    add = option_group(parser, "Output and checkpoints")
    add("--output-dir", directory, "Directory for metrics and logs (default: runs/default).", "runs/default")
    add("--save", directory, "Checkpoint directory (default: OUTPUT_DIR/checkpoints with --save-interval).")
    add("--save-interval", count, "Rollouts between checkpoints.")
    add("--load", directory, "Resume from the newest complete checkpoint in this directory.")
    branch = "Begin a new run from the newest checkpoint of another, or from that of its rollout N."
    add("--from", run_point, branch, dest="from_run", metavar="RUN[:N]")
    add("--save-hf", directory, "Export the final policy in Hugging Face format. Only its own run replaces an export.")
    add_deadline_argument(parser, "Output and checkpoints")
    add = option_group(parser, "Advanced: layout and run")
    add("--trainer-cell-size", count, "Ranks per trainer cell (default: TP x PP x CP).")
    fewer = "GPU fraction per process. Below 1, single-rank cells share a GPU, which is useful for testing."
    add("--num-gpus-per-actor", share, fewer, 1.0)
    add("--expert-model-parallel-size", int, f"Must be 1: {EXPERTS_OVER_TP}.", 1)
    for name in _MOE_BALANCING:
        add(name, float, "Must be 0. MoE routers are trained by the policy loss only.", 0.0)
    add("--qkv-format", ("thd", "bshd"), "Micro-batch layout: thd packs sequences, and bshd pads them.", "thd")
    add("--make-sequence-length-divisible-by", count, "Pad sequences to this multiple (default: the layout's minimum).")
    add("--bf16", None, "Use bfloat16 (the default on GPUs).")
    add("--fp32", None, "Use float32 (the default on the CPU).")
    add("--seed", seed, "Seed for everything except sampling.", 1234)
    add("--save-retain", count, "Number of checkpoints to keep.", 2, needs="--save-interval")
    weights = "Shared directory for --refit-transport disk (default: OUTPUT_DIR/weights)."
    add("--update-weight-disk-dir", directory, weights)
    add("--trust-remote-code", None, "Allow custom tokenizer code from the checkpoint.")
    add("--ray-address", str, "Address of an existing Ray cluster (default: start a local one).")
    add("--profile", None, "Write a Chrome trace of all cells to OUTPUT_DIR/timeline.json.")
    add("--profile-step-start", int, "First rollout in the trace.", 2, needs="--profile")
    add("--profile-step-end", int, "Rollout before which the trace ends.", 3, needs="--profile")


def _add_rollout_cells(parser: argparse.ArgumentParser) -> None:
    add = option_group(parser, "Servers")
    add("--num-rollout-cells", count, "Number of servers (default: from the GPUs, or one per trainer cell).")
    transports = ("reshard", "broadcast", "disk")
    add("--refit-transport", transports, "Weight transport to servers that are not colocated.", "reshard")
    add = option_group(parser, "Advanced: servers")
    add("--refit-timeout", positive, "Timeout of one weight update in seconds.", 120.0)
    add("--max-failed-fraction", fraction, "Fraction of a rollout's samples that may fail before the run stops.", 0.0)
    even = "--balance-data"
    add("--balance-by", ("tokens", "flops"), "The cost that --balance-data balances.", "tokens", needs=even)
    add("--balance-sizes", ("free", "equal"), "Whether shards may differ in sample count.", "free", needs=even)
    add("--rollout-context-parallel-size", int, "Must be 1. Generation does not support context parallelism.", 1)
    add("--rollout-data-parallel-size", int, "Must be 1. Use more servers instead.", 1)


#: Megatron's MoE load-balancing options, which are unsupported.
_MOE_BALANCING = (
    "--moe-aux-loss-coeff", "--moe-z-loss-coeff", "--moe-router-bias-update-rate", "--moe-expert-capacity-factor",
)  # fmt: skip
#: The parallel layout of a cell. Critic and rollout cells default to the trainer's layout.
_LAYOUT = ("tensor_model_parallel_size", "pipeline_model_parallel_size", "context_parallel_size", "sequence_parallel")


def parse_args(argv: Sequence[str] | None = None) -> argparse.Namespace:
    """Parse the options and fill in the layouts, without validating. `args.given` names the explicit options."""
    parser = build_parser()
    defaults = {action.dest: action.default for action in parser._actions if action.default != argparse.SUPPRESS}
    parsed = parser.parse_args(argv, argparse.Namespace(**dict.fromkeys(defaults)))
    explicit = {name: value for name, value in vars(parsed).items() if value is not None}
    args = argparse.Namespace(**(defaults | explicit), given=frozenset(explicit.keys() & defaults))
    if not args.given & {"rollout_backend", "rollout_external_engine_addrs"}:
        args.rollout_backend = "megatron"
    args.output_dir = directory(args.output_dir)
    args.from_rollout = args.origin = args.parent = None  # See `choose_start`.
    args.task_defaults = {"grpo": RECIPE, "ppo": PPO_RECIPE}  # A checkpoint replaces them with its own.
    args.use_critic = args.use_critic or args.advantage_estimator == "ppo"
    for name in (*(f"rollout_{n}" for n in _LAYOUT[:2]), *(f"critic_{n}" for n in _LAYOUT)):
        if name not in args.given:
            setattr(args, name, getattr(args, name.partition("_")[2]))
    if args.trainer_cell_size is None:
        args.trainer_cell_size = math.prod(_sizes(args, "").values())
    return args


def rollout_ranks(args: argparse.Namespace) -> int:
    """Return the number of our processes per rollout cell. An external server needs one proxy process."""
    ranks = args.rollout_tensor_model_parallel_size * args.rollout_pipeline_model_parallel_size
    return 1 if args.rollout_backend == "sglang" else int(ranks)


def needs_reference(args: argparse.Namespace) -> bool:
    """Return whether the run computes the KL to its initial policy."""
    return bool(args.use_kl_loss or args.kl_loss_coef > 0 or args.kl_coef > 0)


def skip_problems(args: argparse.Namespace) -> Iterator[str]:
    """Yield an error for each option that rules out `--skip-zero-advantages`.

    These options give a gradient even to the samples of a group with equal rewards.
    """
    if args.advantage_estimator not in GROUP_ESTIMATORS:
        yield f"--advantage-estimator {args.advantage_estimator}: equal rewards have an advantage there; use grpo"
    if args.normalize_advantages:
        yield "--normalize-advantages: it gives those samples a gradient; leave it out"
    for name in ("kl-coef", "kl-loss-coef", "entropy-coef"):
        if value := getattr(args, name.replace("-", "_")):
            yield f"--{name} {value:g}: it gives those samples a gradient; set it to 0"


def training_dtype(args: argparse.Namespace) -> str:
    """Return the dtype of weights and activations for both training and generation."""
    return "bfloat16" if args.bf16 or (on_gpu() and not args.fp32) else "float32"


def processes(args: argparse.Namespace) -> int:
    """Return the number of processes in all cells. The cell counts must already be resolved."""
    count = args.trainer_cell_size * args.num_trainer_cells * (2 if args.use_critic else 1)
    return int(count if args.colocate else count + rollout_ranks(args) * args.num_rollout_cells)


# -- validation --------------------------------------------------------------------------------------------------------


def validate(args: argparse.Namespace) -> None:
    """Raise a ValueError that lists every problem with the options, one per line."""
    parser = build_parser()
    problems = [*out_of_range(parser, args), *_without_effect(parser, args)]
    problems += [*_files(parser, args), *_conflicts(args), *_backend(args), *_layout(args)]
    for text in args.inject_fault:
        try:
            parse_fault(text)
        except ValueError as error:
            problems.append(f"--inject-fault: {error}")
    if problems:
        raise ValueError("\n".join(dict.fromkeys(problems)))


def _without_effect(parser: argparse.ArgumentParser, args: argparse.Namespace) -> Iterator[str]:
    """Yield an error for each option that has no effect without another one."""
    for action in parser._actions:
        needs = getattr(action, "needs", "")
        if not needs or action.dest not in args.given or getattr(args, action.dest) == action.default:
            continue
        option, _, value = needs.partition(" ")
        name = option[2:].replace("-", "_")
        task_supplies_it = args.hf_checkpoint is None and name in ("warmup_steps", "warmup_data", "eval_prompt_data")
        if not task_supplies_it and (str(getattr(args, name)) != value if value else name not in args.given):
            yield f"{action.option_strings[0]} needs {needs}"


def _files(parser: argparse.ArgumentParser, args: argparse.Namespace) -> Iterator[str]:
    for action in parser._actions:
        if action.type in (directory, _checkpoint) and getattr(args, action.dest) == "":
            yield f"{action.option_strings[0]} is empty: name a directory"
    data = {"prompt": args.prompt_data, "eval-prompt": args.eval_prompt_data, "warmup": args.warmup_data}
    for name, path in data.items():
        if path is None or files_of(path):
            continue
        if skipped := skipped_in(path):
            yield f"--{name}-data {path} has only {', '.join(skipped):.200}, but {FOLDER_RULE}"
        else:
            yield f"--{name}-data {path}: no such file, and no folder or glob of prompt files"
    if args.load and not Path(args.load).is_dir():
        yield f"--load {args.load}: no such directory"
    if args.hf_checkpoint is None and args.prompt_data is not None:
        yield "--prompt-data needs --hf-checkpoint: the built-in tiny model knows only its own task"
    if args.hf_checkpoint is not None:
        if args.prompt_data is None:
            yield "--hf-checkpoint needs --prompt-data: the built-in task fits its own tiny model only"
        try:
            args.hf_checkpoint = local_checkpoint(args.hf_checkpoint)
            args.critic_load = args.critic_load and local_checkpoint(args.critic_load)
        except (OSError, ValueError) as error:
            yield str(error)
        else:
            yield from model_problems(args)


def model_problems(args: argparse.Namespace) -> Iterator[str]:
    """Yield the problems with the model files, and with the layouts and context length for those models."""
    layouts = {"--": _sizes(args, "")}
    if args.rollout_backend == "megatron":
        layouts["--rollout-"] = _sizes(args, "rollout_")
    models = {"--hf-checkpoint": args.hf_checkpoint}
    if args.use_critic:
        layouts["--critic-"] = _sizes(args, "critic_")
        models["--critic-load"] = args.critic_load or args.hf_checkpoint
    for option, path in models.items():
        try:
            architecture = read_architecture(path)
            HFReader(path)
            if architecture.untrainable:
                yield f"{option}: the built-in trainer cannot train {architecture.untrainable}; use slime or Miles"
            if option == "--hf-checkpoint":
                architecture.check_context("--rollout-max-context-len", args.rollout_max_context_len)
                if args.use_rollout_routing_replay and architecture.experts is None:
                    yield f"--use-rollout-routing-replay: the model of {path} has no experts"
                if args.true_on_policy:
                    sizes_used = args.tensor_model_parallel_size, args.rollout_tensor_model_parallel_size
                    yield from dict.fromkeys(line for tp in sizes_used for line in exact_problems(architecture, tp=tp))
                for prefix, sizes in layouts.items():
                    architecture.check_parallel(**sizes, option_prefix=prefix)
        except (OSError, ValueError, KeyError, SafetensorError) as error:
            yield f"{option}: {error}"


def _sizes(args: argparse.Namespace, prefix: str) -> dict[str, int]:
    """Return the TP, PP and CP sizes of the options that start with `prefix`."""
    names = zip(("tp", "pp", "cp"), _LAYOUT, strict=False)
    return {short: getattr(args, prefix + name) for short, name in names}


def _conflicts(args: argparse.Namespace) -> Iterator[str]:
    estimator = args.advantage_estimator
    if args.use_critic and estimator != "ppo":
        yield f"--use-critic: --advantage-estimator {estimator} does not use a critic; choose ppo"
    if args.kl_coef and estimator == "grpo":
        yield "--kl-coef: --advantage-estimator grpo takes --kl-loss-coef instead"
    if args.tis_clip_low > args.tis_clip:
        yield f"--tis-clip-low {args.tis_clip_low} is above --tis-clip {args.tis_clip}"
    if args.use_tis and args.use_rollout_logprobs:
        yield "--use-tis and --use-rollout-logprobs correct the same mismatch; choose one"
    if args.max_rollouts_ahead > 0:
        yield from (f"--max-rollouts-ahead: {line}" for line in arguments.ahead_problems(args))
        if args.rollout_stop and args.rollout_backend == "sglang":
            yield "--max-rollouts-ahead: SGLang would miss a --rollout-stop across two steps; use stop token ids"
    if args.skip_zero_advantages:
        yield from (f"{SKIP} cannot run this: {line}" for line in skip_problems(args))
    if args.n_samples_per_prompt == 1 and estimator == "grpo" and not (args.kl_loss_coef or args.entropy_coef):
        yield (
            "--n-samples-per-prompt 1: --advantage-estimator grpo learns from how the samples of one prompt differ, so "
            "there is nothing to learn; give 2 or more, or another estimator (ppo, reinforce_plus_plus)"
        )
    if args.num_rollout == 0 and args.hf_checkpoint and not (args.eval_prompt_data or args.save_hf):
        yield "--num-rollout 0 needs --eval-prompt-data or --save-hf: it only evaluates and exports"
    if args.rm_type and args.custom_rm_path:
        yield f"--rm-type {args.rm_type}: --custom-rm-path {args.custom_rm_path} overrides it; choose one"
    if args.warmup_data and args.hf_checkpoint and not args.label_key:
        yield "--warmup-data needs --label-key, the field that holds the target answers"
    if args.partial_rollout and args.deterministic:
        yield "--partial-rollout: --deterministic restarts a failed cell's samples from the prompt; choose one"
    if args.on_cell_failure == "wait" and not args.use_fault_tolerance:
        yield "--on-cell-failure wait needs --use-fault-tolerance: otherwise failed cells are not replaced"
    if args.hf_checkpoint and "model_family" in args.given:
        yield f"--model-family {args.model_family}: --hf-checkpoint already determines the model; choose one"
    for option in _MOE_BALANCING:
        if value := getattr(args, option[2:].replace("-", "_")):
            yield f"{option} {value:g}: MoE routers are trained by the policy loss only; set it to 0"
    has_checkpoints = bool(args.save or args.save_interval) or args.num_rollout == 0
    yield from deadline_problems(args.stop_by, has_checkpoints=has_checkpoints)
    if args.bf16 and args.fp32:
        yield "--bf16 and --fp32 exclude each other"


def _backend(args: argparse.Namespace) -> Iterator[str]:
    transport, addresses = args.refit_transport, args.rollout_external_engine_addrs
    if args.rollout_backend == "megatron":
        if args.update_weight_disk_dir and transport != "disk":
            yield "--update-weight-disk-dir needs --refit-transport disk"
        return
    if not addresses:
        yield "--rollout-backend sglang needs --rollout-external-engine-addrs HOST:PORT …"
    elif args.num_rollout_cells not in (None, len(addresses)):
        yield f"--num-rollout-cells {args.num_rollout_cells}: --rollout-external-engine-addrs names {len(addresses)}"
    if transport == "broadcast":
        yield f"--refit-transport {transport}: SGLang servers read weights from a directory"


def _layout(args: argparse.Namespace) -> Iterator[str]:
    tp, pp = args.rollout_tensor_model_parallel_size, args.rollout_pipeline_model_parallel_size
    ranks, transport = args.trainer_cell_size, args.refit_transport
    if (size := args.rollout_context_parallel_size) != 1:
        yield f"--rollout-context-parallel-size {size}: generation does not support context parallelism; set it to 1"
    if (size := args.rollout_data_parallel_size) != 1:
        yield f"--rollout-data-parallel-size {size}: a server is one replica; use more --num-rollout-cells"
    if (size := args.expert_model_parallel_size) != 1:
        yield f"--expert-model-parallel-size {size}: {EXPERTS_OVER_TP}"
    if args.colocate:
        if _sizes(args, "") != dict(tp=tp, pp=pp, cp=1) and tp * pp != ranks:  # A separate rollout model.
            yield (
                f"--colocate: a trainer cell has {ranks} ranks, a server of TP {tp} x PP {pp} has {tp * pp}; choose "
                "--rollout-tensor-model-parallel-size and --rollout-pipeline-model-parallel-size so that they agree"
            )
        if transport != "reshard":
            yield f"--refit-transport {transport} is for separate processes, not for --colocate"
    if args.num_gpus_per_actor < 1:  # NCCL rejects two ranks on one GPU.
        sharing = f"--num-gpus-per-actor {args.num_gpus_per_actor:g}"
        if max(ranks, tp * pp) > 1:
            yield f"{sharing}: only cells of one rank can share a GPU, here one has {max(ranks, tp * pp)}"
        elif not args.colocate and transport != "disk":
            yield f"{sharing} needs --colocate or --refit-transport disk: NCCL needs one GPU per rank"
    if args.true_on_policy:
        if args.rollout_attention_backend not in ("auto", "triton"):
            yield f"--true-on-policy takes no --rollout-attention-backend {args.rollout_attention_backend}"
        elif not runs_triton():
            yield "--true-on-policy needs a GPU"
    trainer_problems = packing_problems(args)
    yield from trainer_problems
    if args.use_critic:
        yield from (
            f"critic: {problem}" for problem in packing_problems(args, "critic_") if problem not in trainer_problems
        )
