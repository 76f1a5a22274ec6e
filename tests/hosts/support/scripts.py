"""Check which example scripts of an RL framework work with Megatron rollouts, and write their page in docs/reference.

    DIR/bin/python tests/hosts/support/scripts.py CHECKOUT [NAME ...]      (DIR is an environment from make_env.sh)

With names, it checks only the scripts whose path contains one, and prints their page.
Each script runs with its commands stubbed out, and `ray job submit` only records its arguments (see scripts.sh). The
framework's own parser then reads those arguments through our launcher.
"""

from __future__ import annotations

import argparse
import gc
import json
import multiprocessing
import os
import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch

HERE = Path(__file__).parent
if __name__ == "__main__":
    sys.path[:0] = [str(HERE), str(HERE.parents[2] / "plugins"), str(HERE.parents[2]), sys.argv[1]]

from framework_modules import framework_module  # noqa: E402
from installed_framework import installed  # noqa: E402
from script_models import config, model_options, write_checkpoint  # noqa: E402
from script_stand_ins import stand_in_for_miles_image  # noqa: E402
from script_tables import MISTAKES, Example, estimate_memory, render  # noqa: E402

from megatron_rollout.config.engine import EngineConfig  # noqa: E402
from megatron_rollout.config.flags import ConfigError  # noqa: E402
from megatron_rollout.serve.args import model_problems  # noqa: E402
from tests.chaos.testbed.no_gpu import FRAMEWORK, IS_MILES  # noqa: E402
from trainer_hooks.frameworks.launcher.launch import install, launch  # noqa: E402
from trainer_hooks.frameworks.launcher.step_gate import refuse_unread_code, unread_code  # noqa: E402
from trainer_hooks.frameworks.options.args import trainer_cell_problems  # noqa: E402
from trainer_hooks.frameworks.options.lean_steps import needs_of  # noqa: E402
from trainer_hooks.frameworks.options.rules import LOW_MEMORY, rule_problems  # noqa: E402
from trainer_hooks.frameworks.options.zero_advantages import skip_problems  # noqa: E402
from trainer_hooks.frameworks.seam.adapter import installed_adapter, use_adapter  # noqa: E402
from trainer_hooks.frameworks.seam.settings import Settings  # noqa: E402

LIMIT_S = 60
ADAPTER = use_adapter(installed_adapter(FRAMEWORK))
#: Miles records the command that each of its scripts submits, so none of them has to run.
RECORDED = Path("tests/snapshots/launch_scripts") if IS_MILES else None
#: These scripts run all the same. Two recordings name a file that is gone, and the third a mode that LoRA cannot use.
RUN_ANEW = ("run-qwen3-4b-mis.sh", "run-qwen3-4b-fsdp-mis.sh", "disaggregated-multi-node.sh")
#: In a recorded command, this and the name of a model stand for its options, which the shell would insert.
MODEL_OPTIONS = "options of "
#: Arguments that some scripts require, by the end of their path.
WORDS = {
    "run-glm5-disagg-profile.sh": "GLM-5 broadcast 0 10.0.0.1",
    "-profile.sh": "broadcast 0 10.0.0.1",
    "disaggregated-multi-node.sh": "broadcast 0",
    "run-glm47-flash-agentic-async.py": "--num-nodes 2",
    "run_deepseek_v32.py": "--actor-num-nodes 8 --rollout-num-gpus 8",
    "run_deepseek_v4.py": "--model-name DeepSeek-V4-Flash-FP8-4layer --hf-checkpoint /root/DeepSeek-V4-Flash-FP8",
    "run_nemotron_3_nano.py": "--model-name NVIDIA-Nemotron-3-Nano-30B-A3B-BF16",
    "run_nemotron_3_ultra_550b_a55b.py": "--num-nodes 16",
}
#: Options that only the newer Megatron in the frameworks' images has, with their numbers of values.
NEWER = {
    "--use-gated-attention": 0,
    "--original-max-position-embeddings": 1,
    "--beta-fast": 1,
    "--beta-slow": 1,
    "--save-retain-interval": 1,
}
# The SGLang in Miles' Docker image has these extra options.
SGLANG = dict(sglang_cuda_graph_backend_prefill=None, sglang_experts_shared_outer_loras=False)


def starts(checkout: Path) -> Iterator[tuple[Path, list[str]]]:
    """Yield each example script that starts a training run, with the arguments that it requires."""
    if RECORDED:
        yield from _recorded_starts(checkout)
        return
    for path in sorted(path for folder in ("scripts", "examples") for path in (checkout / folder).rglob("*.*")):
        words = _required_words(path)
        if path.suffix == ".sh" and "ray job submit" in path.read_text():
            yield path, words
        elif path.suffix == ".py" and re.search(r"(execute|launch)_train\(|ray job submit", text := path.read_text()):
            yield path, ["train", *words] if re.search(r"@app.command\(\)\n(@.*\n)*def train\(", text) else words


def _required_words(path: Path) -> list[str]:
    return next((words.split() for end, words in WORDS.items() if path.name.endswith(end)), [])


def _recorded_starts(checkout: Path) -> Iterator[tuple[Path, list[str]]]:
    """Yield each script for NVIDIA's GPUs with the first training command that Miles has recorded of it."""
    commands: dict[Path, list[str]] = {}
    for file in sorted((checkout / RECORDED).rglob("*.txt")):
        text = file.read_text().replace("<REPO_ROOT>", str(checkout))
        if file.stem in ("p2p", "serve") or {"amd", "tpu", "trainium", "intel"} & set(file.parts):
            continue
        if block := text.partition('\n"submit"\n')[2].partition("\n\n")[0]:
            words = [json.loads(line) for line in block.splitlines() if line.startswith('"')]
        else:
            words = shlex.split(text.partition("ray job submit")[2].partition("\n### ")[0])
        if model := re.search(r'model_args_utils\.py" (\S+)\)', text):
            words = [f"{MODEL_OPTIONS}{model[1]}" if word == "${MODEL_ARGS[@]}" else word for word in words]
        if "--" in words:
            script = re.sub(r"(\.py|\.sh)\b.*", r"\1", str(Path(*file.relative_to(checkout / RECORDED).parts[1:])))
            commands.setdefault(checkout / script, [] if script.endswith(RUN_ANEW) else words)
    yield from sorted(commands.items())


def import_from(checkout: Path) -> None:
    """Find modules in the checkout first, as its train.py does."""
    sys.path.insert(0, str(checkout))


def submitted(path: Path, words: list[str], checkout: Path, directory: Path) -> list[str]:
    """Return the training command that a script submits, or raise RuntimeError if it submits none.

    The script modifies this process, so call this through `alone`.
    """
    found = directory / "submitted"
    os.environ |= {name: str(directory) for name in ("HOME", "OUTPUT_DIR", "MILES_LOG_DIR")}
    os.environ |= {"BASH_ENV": str(HERE / "scripts.sh"), "SUBMITTED": str(found), "CHECKOUT": str(checkout)}
    # Some Python launch scripts kill processes by name. A PATH that contains only these prevents that.
    (directory / "bash").symlink_to("/bin/bash")
    (directory / "ray").symlink_to("/bin/true")  # slime v0.4.0 asks for its status without a shell.
    os.environ["PATH"] = str(directory)
    os.environ |= {"HOST_PYTHON": sys.executable, "BASE_DIR": "/root", "BASE_FOLDER": "/root", "NUM_GPUS": "8"}
    os.environ |= {
        "MASTER_ADDR": "127.0.0.1",
        "NCCL_ALGO": "Ring",
        "CUDA_DEVICE_MAX_CONNECTIONS": "1",
        "WANDB_KEY": "key",
        "WANDB_API_KEY": "key",
        "MILES_DATASET_TRANSFORM_ID": "1",
    }
    if IS_MILES:
        backend = framework_module("utils.external_utils.command_utils.ray_backend.backend")
        backend.exec_command_all_ray_nodes = lambda *_, **__: []
    exists, there = os.path.exists, (str(directory), str(checkout))
    os.path.exists = lambda path: exists(path) or not str(path).startswith(there)  # Pretend that the data exists.
    os.chdir(directory)
    why: object = "no message"
    if path.suffix == ".sh":
        why = subprocess.run(["bash", path, *words], capture_output=True, text=True, timeout=LIMIT_S).stderr[-300:]
    else:
        try:
            launch(ADAPTER, [str(path), *words, *([] if "--" in words else ["--"])])
        except SystemExit as end:
            why = end
    if not found.exists():
        raise RuntimeError(f"no job was submitted; the script ended with: {why}")
    return _command_of(found.read_text().split("\0")[:-1])


def _command_of(job: list[str]) -> list[str]:
    """Return the command among the arguments of `ray job submit`, and take over its environment."""
    environment = next((word.partition("=")[2] for word in job if word.startswith("--runtime-env-json=")), "{}")
    variables = json.loads(environment or "{}").get("env_vars", {})
    os.environ |= {name: str(value) for name, value in variables.items() if name != "PYTHONPATH"}
    return job[job.index("--") + 1 :]


def parse(words: list[str], model: dict[str, Any], directory: Path, ours: str) -> argparse.Namespace:
    """Parse a script's options and `ours` through our launcher. Unsupported ones raise ConfigError."""
    write_checkpoint(model, directory / "model")
    for option in NEWER.keys() & set(words):
        del words[words.index(option) : words.index(option) + 1 + NEWER[option]]
    if RECORDED:  # Miles checks that these exist.
        files = {"--ref-load": "model", "--chat-template-path": "model/chat_template.jinja"}
        words = [str(directory / files[flag]) if flag in files else word for flag, word in pairwise(["", *words])]
    at = words.index("--hf-checkpoint") + 1
    sys.argv = ["train.py", *words[:at], str(directory / "model"), *words[at + 1 :], *ours.split()]
    install(ADAPTER)
    return parse_args()


def exact_problems(directory: str) -> list[str]:
    """Repeat the last `parse` with --true-on-policy, and return why the launcher or the servers reject that."""
    sys.argv = [*sys.argv, "--true-on-policy"]
    try:
        args = parse_args()
        if not args.debug_train_only:
            cache = str(getattr(args, "sglang_kv_cache_dtype", "auto"))
            EngineConfig.for_device("cuda", true_on_policy=True, kv_cache_dtype=cache if "fp8" in cache else None)
    except ConfigError as error:
        return [_short(line, directory) for line in error.problems]
    return []


def unread_problems(args: argparse.Namespace, **options: object) -> list[str]:
    """Return why the launcher's gate for unread code refuses these further options."""
    try:
        refuse_unread_code(installed(), argparse.Namespace(**vars(args) | options))
    except ConfigError as error:
        return error.problems
    return []


def most_cells(args: argparse.Namespace) -> int | list[str]:
    """Return the largest number of trainer cells that the launcher accepts, or its problems with one."""

    def problems(cells: int) -> list[str]:
        own = argparse.Namespace(**vars(args) | {"num_trainer_cells": cells})
        if cells > 1:  # Ours then replace the framework's trainer, also one with cells of its own.
            Settings(own).has_native_trainer = own.indep_dp = False
        return trainer_cell_problems(own) + unread_problems(own)

    gpus = args.actor_num_nodes * args.actor_num_gpus_per_node
    return problems(1) or max(cells for cells in range(1, gpus + 1) if gpus % cells == 0 and not problems(cells))


def parse_args() -> argparse.Namespace:
    """Parse `sys.argv` after the launcher's installation, and return all options in one namespace."""
    if RECORDED and "--dry-run" not in sys.argv:  # Its script gets a frozen configuration, without our options.
        ADAPTER.script_options = lambda args, parsed: argparse.Namespace(**vars(args), frozen=parsed.config)
    return framework_module("utils.arguments").parse_args(lambda parser: parser.set_defaults(**SGLANG) or parser)


def _short(problem: str, directory: str) -> str:
    return re.sub(
        rf"--rollout-backend megatron cannot run this: |{directory}/model/config.json: |; the supported types are .*",
        "",
        problem,
    )


def _completed(command: list[str], path: Path, mistake: str | None) -> list[str]:
    """Add what a recorded command lacks: the script's PYTHONPATH, its required arguments and the files that it writes."""
    sys.path.append(str(path.parent))
    required, words = dict(pairwise(_required_words(path))), []
    for flag, word in pairwise(["", *command]):
        if word.startswith(MODEL_OPTIONS):
            words += model_options(word.removeprefix(MODEL_OPTIONS))
        elif flag == "--eval-config":
            words[-1:] = ["--eval-prompt-data", "data", "data.jsonl"]
        elif word == "None":
            words[-1:] = [flag, required[flag]] if flag in required else []
        elif word != mistake:
            words.append(word)
    return words


def read_script(path: Path, words: list[str], checkout: Path, directory: Path) -> tuple[list[str], dict[str, Any]]:
    """Return the options that a script submits and its model's config, and make this process ready to parse them."""
    for stream in (1, 2):
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream)
    argparse.ArgumentParser.error = _raise_error
    torch.cuda.get_device_properties = lambda *_: SimpleNamespace(major=9, minor=0, total_memory=80 << 30)
    torch.cuda.get_device_capability = lambda *_: (9, 0)
    if RECORDED:
        exists = os.path.exists
        os.path.exists = lambda path: exists(path) or not str(path).startswith((str(directory), str(checkout)))
        os.environ |= {"CUDA_DEVICE_MAX_CONNECTIONS": "1", "TESTBED_BFLOAT16": "1"}
        stand_in_for_miles_image()
    if RECORDED and words:
        command = _completed(_command_of(words), path, MISTAKES.get(str(path.relative_to(checkout))))
        os.environ["GEMINI_API_KEY"] = "key"  # The recording of tau-bench has an empty one.
    else:
        command = submitted(path, words or _required_words(path), checkout, directory)
    options = command[next(i for i, word in enumerate(command) if word.endswith(".py")) + 1 :]
    model = config(options, checkout)
    os.chdir(checkout)
    import_from(checkout)
    return options, model


def examine(path: Path, words: list[str], checkout: Path) -> Example:
    """Check one script. It modifies this process, so call this through `alone`."""
    script, model = str(path.relative_to(checkout)), {"model_type": ""}
    with tempfile.TemporaryDirectory() as directory:
        try:
            options, model = read_script(path, words, checkout, Path(directory))
            args = parse(options, model, Path(directory), "--rollout-backend megatron")
        except ConfigError as error:
            return Example(script, model["model_type"], [_short(line, directory) for line in error.problems])
        except (Exception, SystemExit) as error:  # Scripts and the framework's parser may raise anything.
            ours = model_problems(f"{directory}/model", 1, 1, None) if model["model_type"] else []
            problems = [_short(line, directory) for line in ours]
            return Example(script, model["model_type"], problems, "" if problems else _describe(error))
        unskippable = skip_problems(argparse.Namespace(**vars(args) | {"num_trainer_cells": 1}))
        memory, inexact, cells = estimate_memory(args), exact_problems(directory), most_cells(args)
        in_cells = argparse.Namespace(**vars(args) | {"num_trainer_cells": 1 if isinstance(cells, int) else None})
        needs_logits = rule_problems(args, LOW_MEMORY) + unread_problems(args, low_memory_logprobs=True)
        unread = list(unread_code(installed(), args).step)
        needs = {work: unread or options for work, options in needs_of(in_cells).items()}
        savings = unskippable + unread, needs_logits, needs
        return Example(script, model["model_type"], [], "", memory, inexact, cells, *savings)


def _raise_error(_: argparse.ArgumentParser, message: str) -> None:
    raise ValueError(message)


def _describe(error: BaseException) -> str:
    if isinstance(error, FileNotFoundError) and error.filename:  # The path exists only on the script author's machine.
        return f"FileNotFoundError: {'/'.join(Path(error.filename).parts[-2:])}"
    return f"{type(error).__name__}: {error}"


def import_framework() -> None:
    """Import what the scripts need, before `read_script` makes missing packages look installed."""
    framework_module("utils.arguments")
    framework_module("backends.megatron_utils.arguments")
    framework_module("utils.external_utils.command_utils")
    framework_module("backends.sglang_utils.sglang_engine")
    assert not installed().unread_files, "the tables describe a training step that we have read"
    gc.freeze()  # This makes forking cheap.


def examples[T](
    checkout: Path, examine: Callable[[Path, list[str], Path], T] = examine, only: Sequence[str] = ()
) -> Iterator[T]:
    """Examine each script, or those whose path contains one of `only`."""
    import_framework()
    for path, words in starts(checkout):
        if not only or any(part in str(path.relative_to(checkout)) for part in only):
            yield alone(examine, path, words, checkout)


def alone[T](function: Callable[..., T], *arguments: Any) -> T:
    """Run `function` in a forked process."""
    with multiprocessing.get_context("fork").Pool(1) as pool:
        return pool.apply_async(function, arguments).get(4 * LIMIT_S)


def page(found: list[Example]) -> str:
    return render(found, {"miles": "Miles", "slime": "slime"}[FRAMEWORK], ADAPTER.release, bool(RECORDED))


if __name__ == "__main__":
    made = page(found := list(examples(Path(sys.argv[1]).resolve(), only=sys.argv[2:])))
    print(*(f"{one.script} is not checked: {one.failure[:300]!r}" for one in found if one.failure), sep="\n")
    if sys.argv[2:]:
        print(made)
    else:
        (HERE.parents[2] / f"docs/reference/scripts_{FRAMEWORK}.md").write_text(made)
