"""Options of the built-in trainer: slime's, Miles' and Megatron's names, and what goes together.

Each is one line of a table: its kind (with the range), what it does, its default, what it needs to have an effect.
"""

from __future__ import annotations

import argparse
import json
import os
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

from safetensors import SafetensorError

from megatron_rollout.config import EXPERTS_OVER_TP
from megatron_rollout.device import runs_triton
from megatron_rollout.model.checkpoint import HFReader
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.packing import packing_problems
from trainer_hooks.arguments import (
    Number,
    add_cell_arguments,
    add_engine_arguments,
    amount,
    count,
    fraction,
    natural,
    option_group,
    out_of_range,
    positive,
)
from trainer_hooks.faults import parse_fault
from trainer_hooks.trainer.data import split_slice
from trainer_hooks.trainer.rewards import REWARDS
from trainer_hooks.trainer.tiny_checkpoint import KINDS
from trainer_hooks.training.advantages import ADVANTAGE_ESTIMATORS
from trainer_hooks.training.losses import KL_LOSS_TYPES

share = Number(float, "in (0, 1]", lambda x: 0 < x <= 1)
decay = Number(float, "in [0, 1)", lambda x: 0 <= x < 1)
seed = Number(int, "in [0, 2**32)", lambda n: 0 <= n < 2**32)
dual_clip = Number(float, "> 1", lambda x: x > 1)
top_k = Number(int, "-1 (off), 0 (off) or positive", lambda n: n >= -1)


def directory(text: str) -> str:
    """Absolute: the cells' processes have working directories of their own."""
    return os.path.abspath(text) if text else ""


def json_object(text: str) -> dict[str, Any]:
    value = json.loads(text)
    if not isinstance(value, dict):
        raise ValueError("a JSON object is needed")
    return value


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        """One line, not the page of usage that argparse prints; `--help` is there for that."""
        self.exit(2, f"error: {message}\n")


def build_parser() -> argparse.ArgumentParser:
    parser = _Parser(
        prog="python -m trainer_hooks.trainer",
        usage="%(prog)s --rollout-backend megatron [OPTION ...]",
        description="RL post-training with Megatron rollouts on independent DP cells. Without data and checkpoint it "
        "makes a tiny model and a small task of its own and learns it on the CPU.",
        formatter_class=partial(argparse.HelpFormatter, max_help_position=44),
    )
    _add_model_and_data(parser)
    _add_rollout(parser)
    _add_training(parser)
    _add_critic(parser)
    _add_run(parser)
    add_engine_arguments(parser)
    add_cell_arguments(parser)
    _add_rollout_cells(parser)
    parser._action_groups.sort(key=lambda group: (group.title or "").startswith("Advanced"))
    return parser


def _add_model_and_data(parser: argparse.ArgumentParser) -> None:
    add = option_group(parser, "Model, data and reward")
    add("--hf-checkpoint", directory, "Hugging Face checkpoint that the policy begins as (default: a tiny one is made)")
    add("--model-family", tuple(KINDS), "what kind of model the tiny one is", "qwen3")
    add(
        "--prompt-data",
        str,
        "JSONL, JSON or Parquet file of prompts; FILE@[0:100] takes a part (default: the built-in task's)",
    )
    add(
        "--eval-prompt-data",
        str,
        "JSONL, JSON or Parquet file of held-out prompts, answered greedily before and after the run",
    )
    add("--input-key", str, "key of the prompt in a line", "input", needs="--prompt-data")
    add("--label-key", str, "key of what the reward compares with", needs="--prompt-data")
    add(
        "--metadata-key", str, "key of an object with whatever else the reward needs", "metadata", needs="--prompt-data"
    )
    add("--tool-key", str, "Key of the tool schemas for the chat template.", "tools", needs="--prompt-data")
    add("--apply-chat-template", None, "make prompts of conversations, or of what a user says")
    switches = "JSON object for the chat template, say '{\"enable_thinking\": false}'"
    add("--apply-chat-template-kwargs", json_object, switches, {}, needs="--apply-chat-template")
    add("--rm-type", str, f"built-in reward: {' or '.join(REWARDS)}")
    add("--custom-rm-path", str, "module.function(args, sample) that returns the reward, plain or async")
    add("--reward-key", str, "which value counts where a reward is a mapping", needs="--custom-rm-path")
    add("--rm-timeout", positive, "seconds without a new reward that end the run", 600.0, needs="--custom-rm-path")


def _add_rollout(parser: argparse.ArgumentParser) -> None:
    add = option_group(parser, "Rollout")
    add("--num-rollout", natural, "rollouts of the run; 0 only evaluates", 100)
    add("--rollout-batch-size", count, "prompts of a rollout", 32)
    add("--n-samples-per-prompt", count, "responses to each prompt", 8)
    add("--rollout-max-response-len", count, "most tokens of a response", 1024)
    add("--rollout-max-context-len", count, "most tokens of prompt and response (default: the model's)")
    add("--rollout-temperature", amount, "temperature of sampling; 0 is greedy", 1.0)
    add("--rollout-shuffle", None, "each epoch in an order of its own")
    add("--eval-interval", count, "rollouts between evaluations (default: first and last)", needs="--eval-prompt-data")
    servers = "HOST:PORT of running SGLang servers that generate"
    add("--rollout-external-engine-addrs", str, servers, nargs="+", needs="--rollout-backend sglang")
    add = option_group(parser, "Advanced: sampling")
    add("--rollout-top-p", share, "sample from the likeliest tokens that make up this probability", 1.0)
    add("--rollout-top-k", top_k, "sample from so many tokens at most; -1 is off", -1)
    add("--rollout-stop", str, "texts that end a response", [], nargs="+")
    add("--rollout-stop-token-ids", int, "tokens that end a response", [], nargs="+")
    add("--rollout-seed", seed, "seed of sampling and of the order of prompts", 42)
    add("--partial-rollout", None, "what a rollout cell dies of goes on elsewhere from its last token, not the prompt")


def _add_training(parser: argparse.ArgumentParser) -> None:
    add = option_group(parser, "Training")
    add("--advantage-estimator", ADVANTAGE_ESTIMATORS, "how rewards become advantages", "grpo")
    add("--lr", amount, "learning rate", 1e-6)
    add("--global-batch-size", count, "responses of an optimizer step (default: all of a rollout)")
    add("--micro-batch-size", count, "responses that a rank computes at once", 4)
    add("--use-dynamic-batch-size", None, "fill micro-batches by tokens instead, up to --max-tokens-per-gpu")
    add("--max-tokens-per-gpu", count, "most tokens of a micro-batch on a GPU", needs="--use-dynamic-batch-size")
    add("--use-kl-loss", None, "measure the KL to the initial policy also where --kl-loss-coef is 0")
    add("--kl-loss-coef", amount, "weight of the KL to the initial policy in the loss", 0.0)
    add("--warmup-steps", natural, "supervised steps before the first rollout", 0, needs="--warmup-data")
    add(
        "--warmup-data",
        str,
        "JSONL, JSON or Parquet file of prompts with answers (--label-key) for them",
        needs="--warmup-steps",
    )
    add = option_group(parser, "Advanced: optimizer")
    add("--lr-decay-style", ("constant", "linear", "cosine"), "how the learning rate falls to --min-lr", "constant")
    add("--min-lr", amount, "learning rate at the end of the decay", 0.0)
    add("--lr-warmup-iters", natural, "optimizer steps in which the learning rate rises from 0", 0)
    add("--lr-decay-iters", count, "optimizer steps of the decay (default: all of the run)")
    add("--weight-decay", amount, "weight decay of Adam", 0.0)
    add("--adam-beta1", decay, "first beta of Adam", 0.9)
    add("--adam-beta2", decay, "second beta of Adam", 0.95)
    add("--adam-eps", positive, "epsilon of Adam", 1e-8)
    add("--clip-grad", amount, "norm to which gradients are clipped; 0 is off", 1.0)
    add("--use-distributed-optimizer", None, "share out the optimizer's state over a cell's data-parallel ranks")
    add("--warmup-batch-size", count, "examples of a warm-up step (default: all)", needs="--warmup-steps")
    add("--warmup-lr", amount, "learning rate of the warm-up (default: --lr)", needs="--warmup-steps")
    add = option_group(parser, "Advanced: loss and batches")
    add("--num-steps-per-rollout", count, "optimizer steps of a rollout (default: as --global-batch-size makes, or 1)")
    add("--use-dynamic-global-batch-size", None, "let --num-steps-per-rollout alone say how large a step is")
    add("--balance-data", None, "even out the work of the cells")
    add("--disable-grpo-std-normalization", None, "leave rewards undivided by their group's deviation")
    add("--calculate-per-token-loss", None, "mean over the tokens of a step instead of over its responses")
    add("--eps-clip", amount, "how far the ratio to the old policy may fall before it is clipped", 0.2)
    add("--eps-clip-high", amount, "how far it may rise (default: --eps-clip)")
    add("--eps-clip-c", dual_clip, "bound on the loss of bad tokens (dual clip; default: none)")
    add("--kl-loss-type", KL_LOSS_TYPES, "estimator of the KL", "k1")
    add("--entropy-coef", amount, "weight of the entropy bonus", 0.0)
    add("--use-rollout-routing-replay", None, "train a mixture's tokens in the experts that they were generated with")
    add("--use-tis", None, "weight tokens by how much training and rollout disagree about them")
    add("--tis-clip", amount, "most that a token may weigh then", 2.0, needs="--use-tis")
    add("--tis-clip-low", amount, "least that it may weigh", 0.0, needs="--use-tis")


def _add_critic(parser: argparse.ArgumentParser) -> None:
    ppo = "--advantage-estimator ppo"
    add = option_group(parser, "PPO and its critic")
    add("--use-critic", None, "critic cells (ppo has them without saying so)")
    add("--gamma", fraction, "discount per token", 1.0)
    add("--lambd", fraction, "lambda of generalised advantage estimation", 1.0, needs=ppo)
    add("--kl-coef", amount, "KL to the initial policy that is taken off the rewards", 0.0)
    add("--normalize-advantages", None, "whiten advantages over the whole rollout")
    add("--value-clip", amount, "most that a value may move in one rollout", 0.2, needs=ppo)
    add("--num-critic-only-steps", natural, "first rollouts that train only the critic", 0, needs=ppo)
    add("--critic-load", directory, "Hugging Face checkpoint that it begins as (default: the policy's)", needs=ppo)
    add("--critic-lr", amount, "learning rate of the critic (default: --lr)", needs=ppo)
    add("--critic-lr-warmup-iters", natural, "optimizer steps in which it rises from 0", 0, needs=ppo)
    add("--critic-num-gpus", count, "GPUs of all critic cells (default: as the trainer cells)", needs=ppo)
    for option in ("tensor-model", "pipeline-model", "context"):
        add(f"--critic-{option}-parallel-size", count, "of a critic cell (default: the trainer's)", needs=ppo)
    add("--critic-sequence-parallel", None, "of a critic cell (default: the trainer's)", needs=ppo)


def _add_run(parser: argparse.ArgumentParser) -> None:
    add = option_group(parser, "Cells and layout")
    add("--colocate", None, "the trainer's processes also generate", needs="--rollout-backend megatron")
    add("--use-fault-tolerance", None, "replace cells that die")
    add("--actor-num-gpus", count, "GPUs of all trainer cells")
    add("--rollout-num-gpus", count, "GPUs of all rollout cells")
    add("--tensor-model-parallel-size", count, "TP of a trainer cell", 1)
    add("--pipeline-model-parallel-size", count, "PP of a trainer cell", 1)
    add("--context-parallel-size", count, "CP of a trainer cell", 1)
    add("--sequence-parallel", None, "split activations over the TP ranks, too")
    add = option_group(parser, "Output and checkpoints")
    add("--output-dir", directory, "metrics, plot, event log, checkpoints (default: runs/default)", "runs/default")
    add("--save", directory, "directory for checkpoints (default: OUTPUT_DIR/checkpoints with --save-interval)")
    add("--save-interval", count, "rollouts between checkpoints")
    add("--load", directory, "go on from the newest complete checkpoint in this directory")
    add("--save-hf", directory, "write the final policy as a Hugging Face checkpoint into this empty directory")
    add = option_group(parser, "Advanced: layout and run")
    add("--trainer-cell-size", count, "ranks of a trainer cell (default: TP·PP·CP)")
    fewer = "GPU of each process; below 1 cells of one rank share a GPU, to try a run on fewer than it needs"
    add("--num-gpus-per-actor", share, fewer, 1.0)
    add("--expert-model-parallel-size", int, f"refused unless 1: {EXPERTS_OVER_TP}", 1)
    for name in _BESIDE_THE_LOSS:
        add(name, float, "refused unless 0: a router learns from the policy's loss alone", 0.0)
    add("--qkv-format", ("thd", "bshd"), "thd packs a micro-batch's sequences, bshd pads them", "thd")
    add("--make-sequence-length-divisible-by", count, "pad sequences to it (default: the least that works)")
    add("--bf16", None, "bfloat16 (default on GPUs)")
    add("--fp32", None, "float32 (default on the CPU)")
    add("--seed", seed, "seed of everything but sampling", 1234)
    add("--save-retain", count, "complete checkpoints kept", 2, needs="--save-interval")
    weights = "for --refit-transport disk, seen by all cells (default: OUTPUT_DIR/weights)"
    add("--update-weight-disk-dir", directory, weights)
    add("--trust-remote-code", None, "run a tokenizer that comes as code with the checkpoint")
    add("--ray-address", str, "existing Ray cluster (default: one is started on this machine)")
    add("--profile", None, "write what every cell does when to OUTPUT_DIR/timeline.json (Chrome trace)")
    add("--profile-step-start", int, "first rollout of the timeline", 2, needs="--profile")
    add("--profile-step-end", int, "rollout before which it ends", 3, needs="--profile")


def _add_rollout_cells(parser: argparse.ArgumentParser) -> None:
    ours = "--rollout-backend megatron"
    add = option_group(parser, "Rollout cells")
    add("--num-rollout-cells", count, "rollout cells (default: from the rollout GPUs, or as many as trainer cells)")
    transports = ("reshard", "broadcast", "disk")
    add("--refit-transport", transports, "how weights get into rollout cells of their own processes", "reshard")
    add("--true-on-policy", None, "rollout and training logprobs bitwise equal (GPUs, TP 1)", needs=ours)
    add = option_group(parser, "Advanced: rollout cells")
    add("--refit-timeout", positive, "seconds that one refit may take", 120.0)
    add("--max-failed-fraction", fraction, "share of a batch that may fail before the run ends", 0.0)
    even = "--balance-data"
    add("--balance-by", ("tokens", "flops"), "what --balance-data evens out over cells", "tokens", needs=even)
    add("--balance-sizes", ("free", "equal"), "whether shards may differ in sample count", "free", needs=even)
    add("--rollout-context-parallel-size", int, "refused unless 1: generation has none", 1)
    add("--rollout-data-parallel-size", int, "refused unless 1: use more rollout cells", 1)


#: What Megatron's routers may follow beside the policy's loss.
_BESIDE_THE_LOSS = (
    "--moe-aux-loss-coeff", "--moe-z-loss-coeff", "--moe-router-bias-update-rate", "--moe-expert-capacity-factor",
)  # fmt: skip
#: What lays out a cell; a critic or rollout cell has the trainer's where it is not given.
_LAYOUT = ("tensor_model_parallel_size", "pipeline_model_parallel_size", "context_parallel_size", "sequence_parallel")


def parse_args(argv: Sequence[str] | None = None) -> argparse.Namespace:
    """Parsed options, unchecked, with the layout of every cell. `given` names those that the command line has."""
    parser = build_parser()
    defaults = {action.dest: action.default for action in parser._actions if action.default != argparse.SUPPRESS}
    args = parser.parse_args(argv, argparse.Namespace(**dict.fromkeys(defaults)))
    args.given = frozenset(name for name in defaults if getattr(args, name) is not None)
    for name in defaults.keys() - args.given:
        setattr(args, name, defaults[name])
    args.output_dir = directory(args.output_dir)
    args.use_critic = args.use_critic or args.advantage_estimator == "ppo"
    for name in (*(f"rollout_{n}" for n in _LAYOUT[:2]), *(f"critic_{n}" for n in _LAYOUT)):
        if name not in args.given:
            setattr(args, name, getattr(args, name.partition("_")[2]))
    if args.trainer_cell_size is None:
        args.trainer_cell_size = (
            args.tensor_model_parallel_size * args.pipeline_model_parallel_size * args.context_parallel_size
        )
    return args


def rollout_ranks(args: argparse.Namespace) -> int:
    """Processes of ours for one rollout cell; an external server takes one that speaks to it."""
    ranks = args.rollout_tensor_model_parallel_size * args.rollout_pipeline_model_parallel_size
    return 1 if args.rollout_backend == "sglang" else int(ranks)


def processes(args: argparse.Namespace) -> int:
    """Of all cells, when their number is settled."""
    count = args.trainer_cell_size * args.num_trainer_cells * (2 if args.use_critic else 1)
    return int(count if args.colocate else count + rollout_ranks(args) * args.num_rollout_cells)


# -- what goes together ---------------------------------------------------------------------------------------------


def validate(args: argparse.Namespace) -> None:
    """Raises ValueError with everything that is wrong with the options, a line each. Starts nothing."""
    parser = build_parser()
    problems = [*out_of_range(parser, args), *_without_effect(parser, args)]
    problems += [*_files(parser, args), *_together(args), *_backend(args), *_layout(args)]
    for text in args.inject_fault:
        try:
            parse_fault(text)
        except ValueError as error:
            problems.append(f"--inject-fault: {error}")
    if problems:
        raise ValueError("\n".join(dict.fromkeys(problems)))


def _without_effect(parser: argparse.ArgumentParser, args: argparse.Namespace) -> Iterator[str]:
    """Options that would change nothing beside the others."""
    for action in parser._actions:
        needs = getattr(action, "needs", "")
        if not needs or action.dest not in args.given or getattr(args, action.dest) == action.default:
            continue
        option, _, value = needs.partition(" ")
        name = option[2:].replace("-", "_")
        brought = args.hf_checkpoint is None and name in ("warmup_steps", "warmup_data", "eval_prompt_data")
        if not brought and (str(getattr(args, name)) != value if value else name not in args.given):
            yield f"{action.option_strings[0]} needs {needs}"


def _files(parser: argparse.ArgumentParser, args: argparse.Namespace) -> Iterator[str]:
    for action in parser._actions:
        if action.type is directory and getattr(args, action.dest) == "":
            yield f"{action.option_strings[0]} is empty: name a directory"
    for name in ("prompt_data", "eval_prompt_data", "warmup_data"):
        path = getattr(args, name)
        if path is not None and not Path(split_slice(path)[0]).is_file():
            yield f"--{name.replace('_', '-')} {path}: no such file"
    if args.load and not Path(args.load).is_dir():
        yield f"--load {args.load}: no such directory"
    if args.hf_checkpoint is None and args.prompt_data is not None:
        yield "--prompt-data needs --hf-checkpoint: the built-in tiny model knows only its own task"
    if args.hf_checkpoint is not None:
        if args.prompt_data is None:
            yield "--hf-checkpoint needs --prompt-data: the built-in task fits its own tiny model only"
        yield from model_problems(args)


def model_problems(args: argparse.Namespace) -> Iterator[str]:
    """What is wrong with the files of the run's models, and with the layouts and the context for them."""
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
            if option == "--hf-checkpoint":
                architecture.check_context("--rollout-max-context-len", args.rollout_max_context_len)
                if args.use_rollout_routing_replay and architecture.experts is None:
                    yield f"--use-rollout-routing-replay: the model of {path} has no experts"
                if args.true_on_policy and architecture.experts is not None:
                    yield "--true-on-policy: sums over a token's experts have an order of their own; leave it out"
                if args.true_on_policy and architecture.delta is not None:
                    yield "--true-on-policy: gated delta layers compute a token in two ways; leave it out"
                for prefix, sizes in layouts.items():
                    architecture.check_parallel(**sizes, option_prefix=prefix)
        except (OSError, ValueError, KeyError, SafetensorError) as error:
            yield f"{option}: {error}"


def _sizes(args: argparse.Namespace, prefix: str) -> dict[str, int]:
    """How a cell is laid out."""
    names = zip(("tp", "pp", "cp"), _LAYOUT, strict=False)
    return {short: getattr(args, prefix + name) for short, name in names}


def _together(args: argparse.Namespace) -> Iterator[str]:
    estimator = args.advantage_estimator
    if args.use_critic and estimator != "ppo":
        yield f"--use-critic: --advantage-estimator {estimator} has no use for values"
    if args.kl_coef and estimator == "grpo":
        yield "--kl-coef: --advantage-estimator grpo takes --kl-loss-coef instead"
    if args.tis_clip_low > args.tis_clip:
        yield f"--tis-clip-low {args.tis_clip_low} is above --tis-clip {args.tis_clip}"
    if args.n_samples_per_prompt == 1 and estimator == "grpo" and not (args.kl_loss_coef or args.entropy_coef):
        yield (
            "--n-samples-per-prompt 1: --advantage-estimator grpo learns from how the samples of one prompt differ, so "
            "there is nothing to learn; give 2 or more, or another estimator (ppo, reinforce_plus_plus)"
        )
    if args.num_rollout == 0 and args.hf_checkpoint and not args.eval_prompt_data:
        yield "--num-rollout 0 needs --eval-prompt-data: it only evaluates"
    if args.rm_type and args.custom_rm_path:
        yield f"--rm-type {args.rm_type}: --custom-rm-path {args.custom_rm_path} takes its place; give one"
    if args.warmup_data and args.hf_checkpoint and not args.label_key:
        yield "--warmup-data needs --label-key: the answers to learn from"
    if args.partial_rollout and args.deterministic:
        yield "--partial-rollout: --deterministic generates what a cell dies of from the prompt again"
    if args.on_cell_failure == "wait" and not args.use_fault_tolerance:
        yield "--on-cell-failure wait needs --use-fault-tolerance: nothing comes back without it"
    if args.hf_checkpoint and "model_family" in args.given:
        yield f"--model-family {args.model_family}: --hf-checkpoint says what the model is"
    for option in _BESIDE_THE_LOSS:
        if value := getattr(args, option[2:].replace("-", "_")):
            yield f"{option} {value:g}: a router learns from the policy's loss alone; set it to 0"
    if args.bf16 and args.fp32:
        yield "--bf16 and --fp32 exclude each other"


def _backend(args: argparse.Namespace) -> Iterator[str]:
    transport, addresses = args.refit_transport, args.rollout_external_engine_addrs
    if args.rollout_backend == "megatron":
        if args.update_weight_disk_dir and transport != "disk":
            yield "--update-weight-disk-dir needs --refit-transport disk"
        return
    if not addresses:
        yield (
            "--rollout-backend megatron is needed, or for the default, sglang, "
            "--rollout-external-engine-addrs HOST:PORT …"
        )
    elif args.num_rollout_cells not in (None, len(addresses)):
        yield f"--num-rollout-cells {args.num_rollout_cells}: --rollout-external-engine-addrs names {len(addresses)}"
    if transport == "broadcast":
        yield f"--refit-transport {transport}: SGLang servers read weights from a directory"


def _layout(args: argparse.Namespace) -> Iterator[str]:
    tp, pp = args.rollout_tensor_model_parallel_size, args.rollout_pipeline_model_parallel_size
    ranks, transport = args.trainer_cell_size, args.refit_transport
    for name, why in (
        ("rollout_context_parallel_size", "generation has none"),
        ("rollout_data_parallel_size", "a rollout cell is one replica; use more --num-rollout-cells"),
        ("expert_model_parallel_size", EXPERTS_OVER_TP),
    ):
        if (size := getattr(args, name)) != 1:
            yield f"--{name.replace('_', '-')} {size}: {why}"
    if args.colocate:
        own = tp, pp, 1
        if own != tuple(getattr(args, name) for name in _LAYOUT[:3]) and tp * pp != ranks:  # with a model of its own
            yield (
                f"--colocate: a trainer cell has {ranks} ranks, a rollout cell of TP {tp} x PP {pp} has {tp * pp}; choose "
                "--rollout-tensor-model-parallel-size and --rollout-pipeline-model-parallel-size so that they agree"
            )
        if transport != "reshard":
            yield f"--refit-transport {transport} is for separate processes, not for --colocate"
        if args.num_rollout_cells not in (None, args.num_trainer_cells):
            yield (
                f"--colocate: each trainer cell is its own rollout cell, but --num-rollout-cells is "
                f"{args.num_rollout_cells} and --num-trainer-cells {args.num_trainer_cells}"
            )
    if args.num_gpus_per_actor < 1:  # NCCL refuses two ranks on one GPU
        sharing = f"--num-gpus-per-actor {args.num_gpus_per_actor:g}"
        if max(ranks, tp * pp) > 1:
            yield f"{sharing}: only cells of one rank can share a GPU, here one has {max(ranks, tp * pp)}"
        elif not args.colocate and transport != "disk":
            yield f"{sharing} needs --colocate or --refit-transport disk: NCCL links no two processes on one GPU"
    if args.true_on_policy:
        if max(tp, pp, *(getattr(args, name) for name in _LAYOUT[:3])) > 1:
            yield "--true-on-policy needs TP, PP and CP 1 on both sides: sums over ranks have an order of their own"
        elif args.rollout_attention_backend not in ("auto", "triton"):
            yield f"--true-on-policy takes no --rollout-attention-backend {args.rollout_attention_backend}"
        elif not runs_triton():
            yield "--true-on-policy needs a GPU"
    of_trainers = packing_problems(args)
    yield from of_trainers
    if args.use_critic:
        yield from (f"critic: {problem}" for problem in packing_problems(args, "critic_") if problem not in of_trainers)
