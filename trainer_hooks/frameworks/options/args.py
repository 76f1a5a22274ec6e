"""The options that the launcher adds to the framework, and the validation of theirs.

All unsupported options are reported in one error, so that none is silently ignored.
"""

from __future__ import annotations

import argparse
import math
import os
import re
import sys
from typing import TYPE_CHECKING, Any

from megatron_rollout.config.flags import ConfigError, natural, option_group, positive
from megatron_rollout.model.hf_config import Architecture, read_architecture
from megatron_rollout.model.vision.config import read_vision_config
from megatron_rollout.serve.args import model_problems, option_problems
from megatron_rollout.serve.sglang_variables import variable_problems
from trainer_hooks.arguments import add_cell_arguments, add_engine_arguments, add_skipping_argument, out_of_range
from trainer_hooks.frameworks.checkpoints.roles import options_by_role
from trainer_hooks.frameworks.options.rules import CELLS, ROLLOUTS, TOKEN, rule_problems
from trainer_hooks.frameworks.seam.option_view import as_flag, view
from trainer_hooks.frameworks.seam.settings import SETTINGS, Settings, roles
from trainer_hooks.frameworks.security.auth import token_of
from trainer_hooks.samples.zero_advantages import LEAN
from trainer_hooks.stop.deadline import add_deadline_argument

if TYPE_CHECKING:
    from trainer_hooks.frameworks.seam.protocols import ServerGroupConfig

BACKEND = "megatron"
RUN_DIR = "--run-dir"
TRUST_STEP = "--trust-training-step"

#: The --sglang-* options that the frameworks read themselves.
_READ_BY_FRAMEWORKS = ("config", "python-executable", "server-concurrency", "router-")
_SERVER_SIZES = ("rollout_num_gpus_per_engine", "sglang_ep_size", "sglang_dp_size", "sglang_attn_dp_size")
_MAY_ASK_FOR_CELLS = (CELLS, "--ft-components")


def add_launcher_arguments(parser: argparse.ArgumentParser) -> argparse.ArgumentParser:
    """Add the options of Megatron rollouts and trainer cells to the framework's parser."""
    add = option_group(parser, "The run")
    run_dir = (
        "Directory of this experiment's event log and checkpoints. The same one resumes it. This also turns on one trainer "
        "cell, recovery saves, and lean steps and low-memory logprobs where they are safe"
    )
    add(RUN_DIR, str, run_dir, metavar="DIR")
    branch = "Begin a new run with the newest checkpoint of another, or that of its rollout N. RUN may also be a --save"
    add("--from", str, branch, dest="from_run", metavar="RUN[:N]")
    add("--dry-run", None, "Print what the launch would load, save and turn on, and exit")
    add_deadline_argument(parser, "The run")
    add_engine_arguments(parser, entry_point="launcher")
    add_cell_arguments(parser)
    add_skipping_argument(parser)
    lean = (
        "In nine of ten rollouts, omit the trainer's work that cannot change the gradient. Some metrics become sparse"
    )
    add = option_group(parser, "Work without a gradient")
    add(LEAN, None, lean)
    add("--no-lean-steps", None, f"Compute and log everything in every rollout, also with {RUN_DIR}")
    trust = "Allow the command's options with code that the plugin has not read. The start says what you vouch for"
    option_group(parser, "Your own code in the trainer")(TRUST_STEP, None, trust)
    for action in parser._actions:
        if getattr(action, "needs", "") == "--use-fault-tolerance":  # Here, trainer cells always replace what dies.
            action.needs = ""  # type: ignore[attr-defined]
        # Megatron requires all GPUs to divide the batch of its own evaluation, which no framework runs. Cells need not.
        if action.dest == "eval_global_batch_size" and any(text.startswith(_MAY_ASK_FOR_CELLS) for text in sys.argv):
            action.default = 0
    low_memory = "Compute the trainer's logprobs and entropy from the bfloat16 logits, so that longer samples fit"
    add = option_group(parser, "Trainer memory")
    add("--low-memory-logprobs", None, low_memory)
    add("--no-low-memory-logprobs", None, f"Let the framework compute the logprobs, also with {RUN_DIR}")
    add("--tune-memory", None, "Restart once without recomputation or offloading, if the measured GPU memory allows it")
    add = option_group(parser, "Trials")
    add("--scratch-dir", str, "New directory that takes all outputs, so that a trial cannot change the real run")
    add = option_group(parser, "Megatron rollouts")
    add("--rollout-python", str, "Python of the servers, which may need another megatron-core (default: the trainer's)")
    add = option_group(parser, "Advanced: Megatron rollouts")
    stall = "Seconds without a generated token after which a server aborts its calls (default: 3600)"
    add("--rollout-request-timeout", positive, stall)
    unanswered = (
        "Seconds for which a server, also SGLang's with trainer cells, may answer no request before it is stopped"
    )
    add("--rollout-silence-timeout", positive, unanswered, 120.0)
    token = "Bearer token for all calls to the servers; auto draws one, and none leaves the servers open"
    add("--rollout-http-token", str, f"{token} (default: generation is open, and the rest needs a drawn admin token)")
    add = option_group(parser, "Independent trainer cells")
    log = "Directory of the event log. An existing run there is resumed (default: runs/FRAMEWORK-DATE)"
    add("--output-dir", str, log)
    between = (
        "Also save every N rollouts, or never with 0. Such a checkpoint is not exported, and the next complete one replaces "
        f"it (default: with {RUN_DIR}, the interval that loses the least time)"
    )
    add("--recovery-save-interval", natural, between)
    add = option_group(parser, "Advanced: trainer cells")
    add("--no-gc-freeze", None, f"Let the trainer's garbage collections cover all its objects, also with {RUN_DIR}")
    restarts = "Automatic restarts from the same checkpoint after a failure that the trainer cells cannot absorb"
    add("--max-run-restarts", natural, restarts, 6)
    wait = "Seconds for which a resumed run waits for all its GPUs before it starts with fewer cells and servers"
    add("--restart-gpu-wait", natural, wait, 120)
    add("--cell-start-timeout", positive, "Seconds that a cell or server may take to start", 3600.0)
    silent = "Seconds for which a save may write nothing before its cell is killed; the last cell gets 600 at least"
    add("--cell-save-timeout", positive, f"{silent} (default: follows the earlier saves, up to 3600)")
    hung = "Seconds without progress after which a working cell or a server's command counts as hung"
    add("--cell-progress-timeout", positive, f"{hung} (default: follows what the run has measured, up to 1200)")
    mute = "Seconds for which the rollout manager may not answer before it is killed"
    add("--rollout-manager-timeout", positive, f"{mute} (default: 1500). A generation gets at least as long")
    # The frameworks change SGLang's settings after parsing: only the command line says what the user wants.
    sglang_flags = [text.partition("=")[0].replace("_", "-") for text in sys.argv[1:] if text.startswith("--sglang-")]
    parser.set_defaults(**{SETTINGS: {"given_sglang_options": tuple(dict.fromkeys(sglang_flags))}})
    return parser


def _cell_factors(args: argparse.Namespace) -> dict[str, int]:
    """Return the numbers of GPUs that must each divide a cell, by their descriptions."""
    options = view(args)
    kinds = ("tensor_model", "pipeline_model", "expert_model", "context")
    tp, pp, ep, cp = (options[f"{kind}_parallel_size"] or 1 for kind in kinds)
    etp, server = options.expert_tensor_parallel_size or tp, options.rollout_num_gpus_per_engine or 1
    factors = {f"TP {tp} x CP {cp} x PP {pp}": tp * cp * pp}
    if (ep, etp) != (1, tp):
        factors[f"EP {ep} x expert TP {etp} x PP {pp}"] = ep * etp * pp
    if options.colocate:
        factors["a colocated server's size"] = server
    return factors


def smallest_cell(args: argparse.Namespace, **changes: object) -> int:
    """Return the GPUs of the smallest cell, with `changes` to the options. With `colocate=False`, it is one replica."""
    return math.lcm(*_cell_factors(argparse.Namespace(**vars(args) | changes)).values())


def _layout_problem(args: argparse.Namespace, role: str) -> str:
    """Return why a role's GPUs do not make the cells, with the changes after which they would, or ""."""
    cells, smallest, options = args.num_trainer_cells, smallest_cell(args), view(args)
    gpus = getattr(args, f"{role}_num_nodes") * getattr(args, f"{role}_num_gpus_per_node")
    if gpus % (cells * smallest) == 0:
        return ""
    if cells == 1 and gpus % smallest_cell(args, colocate=False) == 0:  # A single cell may come from --run-dir.
        server = f"--rollout-num-gpus-per-engine {options.rollout_num_gpus_per_engine}"
        return f"{server}: with --colocate an engine's size must divide the {gpus} GPUs of the trainer"
    remedies = [f"{math.ceil(gpus / (cells * smallest)) * cells * smallest} GPUs"]
    if gpus % cells == 0 and (changes := _smaller_groups(args, gpus // cells)):
        remedies.append(" with ".join(f"{as_flag(name)} {size}" for name, size in changes.items()))
    if counts := [count for count in range(1, cells) if gpus % (count * smallest) == 0]:
        remedies.append(f"{CELLS} {counts[-1]}")
    given = f"{gpus} GPUs of the {role} (--{role}-num-nodes, --{role}-num-gpus-per-node)"
    problem = f"{CELLS} {cells}: {given} do not make {cells} cells of"
    if cells == 1:
        problem = f"the parallel sizes do not fit: {given} are not"
    factors = " and ".join(f"{name} = {size}" for name, size in _cell_factors(args).items())
    return f"{problem} a multiple of {smallest} GPUs, which follows from {factors}. Use {', or '.join(remedies)}"


def _smaller_groups(args: argparse.Namespace, gpus: int) -> dict[str, int]:
    """Return the smaller sizes of EP and of the colocated servers with which a cell can have `gpus`, if there are any."""
    options = view(args)
    ep = options.expert_model_parallel_size or 1
    for smaller in (size for size in range(ep, 0, -1) if ep % size == 0):
        if gpus % smallest_cell(args, colocate=False, expert_model_parallel_size=smaller) == 0:
            sizes = {"expert_model_parallel_size": smaller}
            for name in _SERVER_SIZES if options.colocate else ():
                sizes[name] = math.gcd(options[name] or 1, gpus)
            return {name: size for name, size in sizes.items() if size != (options[name] or 1)}
    return {}


def trainer_cell_problems(args: argparse.Namespace) -> list[str]:
    """Return one message for each option that trainer cells do not support."""
    if problems := out_of_range(add_launcher_arguments(argparse.ArgumentParser()), args):
        return problems
    problems = list(dict.fromkeys(filter(None, (_layout_problem(args, role) for role in roles(args)))))
    of_roles = (problem for options in options_by_role(args).values() for problem in rule_problems(options, CELLS))
    return problems + list(dict.fromkeys(of_roles))


def wants_megatron(args: argparse.Namespace) -> bool:
    """Return whether the run uses `--rollout-backend megatron`."""
    return view(args).rollout_backend == BACKEND


def trains_in_cells(args: argparse.Namespace) -> bool:
    """Return whether the launch starts trainer cells."""
    return view(args).num_trainer_cells is not None and not view(args).debug_rollout_only


def token_problems(args: argparse.Namespace) -> list[str]:
    """Return one error message for each option that cannot be combined with --rollout-http-token."""
    if (token := token_of(args)) is None:
        return []
    problems = rule_problems(args, TOKEN)
    if not re.fullmatch("[!-~]+", token):
        problems.append("--rollout-http-token must be printable ASCII without spaces")
    return problems


def common_problems(args: argparse.Namespace) -> list[str]:
    """Return one message for each option of any framework that Megatron rollouts do not support."""
    problems = token_problems(args) + rule_problems(args, ROLLOUTS) + variable_problems(os.environ)
    options = view(args)
    if options.use_rollout_indexer_replay and (model := model_of(args)) and model.indexer is None:
        problems.append(f"--use-rollout-indexer-replay: the model of {options.hf_checkpoint} has no sparse attention")
    if options.multimodal_keys:
        problems += [f"--multimodal-keys: {line}" for line in _image_problems(args)]
    names = [flag.removeprefix("--sglang-") for flag in Settings(args).given_sglang_options]
    settings = {name: options[f"sglang_{name.replace('-', '_')}"] for name in names}
    for_servers = {name: value for name, value in settings.items() if not name.startswith(_READ_BY_FRAMEWORKS)}
    problems += [f"--sglang-{line}" for line in option_problems(for_servers)]
    gpus = options.rollout_num_gpus_per_engine or 1
    pp = options.rollout_pipeline_model_parallel_size or options.sglang_pp_size or 1
    if (tp := options.rollout_tensor_model_parallel_size or max(1, gpus // pp)) * pp != gpus:
        problems.append(f"--rollout-num-gpus-per-engine {gpus}: the rollout layout TP {tp} x PP {pp} needs {tp * pp}")
    return problems + model_problems(options.hf_checkpoint, max(1, gpus // pp), pp, options.sglang_context_length)


def model_of(args: argparse.Namespace) -> Architecture | None:
    """Return the architecture of --hf-checkpoint, or None if it cannot be read, which `common_problems` reports."""
    try:
        return read_architecture(view(args).hf_checkpoint)
    except (ValueError, OSError):
        return None


def _image_problems(args: argparse.Namespace) -> list[str]:
    options = view(args)
    problems = [f"{kind} is not supported, only image" for kind in options.multimodal_keys if kind != "image"]
    try:
        read_vision_config(options.hf_checkpoint)
    except ValueError as error:
        problems.append(str(error))
    return problems


def group_problems(args: argparse.Namespace, group: ServerGroupConfig) -> list[str]:
    """Validate one server group of --sglang-config, after the framework has filled in its defaults."""
    kind = getattr(group.worker_type, "value", group.worker_type)
    if kind == "placeholder":
        return []
    if kind != "regular":
        return [f"worker_type {kind}: prefill-decode disaggregation is not supported; use regular"]

    def setting(name: str) -> Any:
        return group.overrides.get(name, view(args)[f"sglang_{name}"])

    problems = setting_problems(group.overrides)
    if (setting("dp_size") or 1) > 1 and not setting("enable_dp_attention"):
        problems.append(f"dp_size {setting('dp_size')}: a server is one replica; more num_gpus make more servers")
    if os.path.isdir(path := group.overrides["model_path"]):  # The path may exist only on the engines' nodes.
        pp = setting("pp_size") or 1
        problems += model_problems(path, max(1, group.num_gpus_per_engine // pp), pp, setting("context_length"))
    return problems


def setting_problems(settings: dict[str, object], *, warn: bool = True) -> list[str]:
    """Validate settings that are named like the fields of SGLang's `ServerArgs`. `warn` is as in `option_problems`."""
    return option_problems({name.replace("_", "-"): value for name, value in settings.items() if value}, warn=warn)


def script_is_asynchronous() -> bool:
    """Return whether the script generates while it trains. Only its name, such as train_async.py, reveals that."""
    return "async" in os.path.basename(sys.argv[0])


def raise_if(problems: list[str], what: str = ROLLOUTS) -> None:
    """Raise a ConfigError that lists `problems`, if there are any."""
    if problems:
        raise ConfigError(f"{what} cannot run this: {line}" for line in problems)
