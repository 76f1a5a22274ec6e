"""Check which example scripts of an RL framework work with Megatron rollouts, and write their page in docs/reference.

    DIR/bin/python tests/hosts/support/scripts.py CHECKOUT      (DIR is an environment from make_env.sh)

Each script runs with its commands stubbed out, and `ray job submit` only records its arguments (see scripts.sh). The
framework's own parser then reads those arguments through our launcher.
"""

from __future__ import annotations

import argparse
import gc
import importlib
import json
import multiprocessing
import os
import re
import runpy
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from transformers import AutoConfig, Qwen3Config
from transformers.models.auto.configuration_auto import CONFIG_MAPPING
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

HERE = Path(__file__).parent
if __name__ == "__main__":
    sys.path[:0] = [str(HERE), str(HERE.parents[2] / "plugins"), str(HERE.parents[2]), sys.argv[1]]

from framework_modules import framework_module  # noqa: E402
from installed_framework import installed  # noqa: E402
from script_tables import Example, estimate_memory, render  # noqa: E402

from megatron_rollout.config.engine import EngineConfig  # noqa: E402
from megatron_rollout.config.flags import ConfigError  # noqa: E402
from megatron_rollout.model.families import FAMILIES  # noqa: E402
from megatron_rollout.serve.args import model_problems  # noqa: E402
from tests.chaos.testbed.no_gpu import FRAMEWORK  # noqa: E402
from trainer_hooks.frameworks.adapter import installed_adapter, use_adapter  # noqa: E402
from trainer_hooks.frameworks.launcher.launch import install, launch  # noqa: E402
from trainer_hooks.frameworks.launcher.step_gate import refuse_unread_code, unread_code  # noqa: E402
from trainer_hooks.frameworks.options.args import trainer_cell_problems  # noqa: E402
from trainer_hooks.frameworks.options.lean_steps import needs_of  # noqa: E402
from trainer_hooks.frameworks.options.rules import LOW_MEMORY, rule_problems  # noqa: E402
from trainer_hooks.frameworks.options.zero_advantages import skip_problems  # noqa: E402

LIMIT_S = 60
ADAPTER = use_adapter(installed_adapter(FRAMEWORK))
#: Miles v0.2.1 records the command that each of its scripts submits, so none of them has to run.
RECORDED = Path("tests/snapshots/launch_scripts") if ADAPTER.release == "Miles v0.2.1" else None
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
#: `model_type` in the config.json of the checkpoints that the scripts name, by the start of their names.
MODEL_TYPES = {
    "DeepSeek-V4": "deepseek_v4",
    r"DeepSeek-V3\.2": "deepseek_v32",
    "DeepSeek|Moonlight": "deepseek_v3",
    "JoyAI": "joyai_llm_flash",
    r"GLM-5\.3-Flash": "glm5_next",
    "GLM-5": "glm_moe_dsa",
    r"GLM-4\.7-Flash": "glm4_moe_lite",
    r"GLM-4\.": "glm4_moe",
    "GLM-Z1": "glm4",
    "Inkling": "inkling",
    r"Kimi-K2\.5": "kimi_k25",
    "Kimi-K2": "kimi_k2",
    "MiMo-?V?2": "mimo_v2",
    "MiMo": "mimo",
    "MiniMax-M2": "minimax_m2",
    "Qwen3-VL": "qwen3_vl",
    "Qwen3-Next": "qwen3_next",
    r"Qwen3\.8-27B": "qwen3_5",
    r"Qwen3\.8": "qwen4",
    r"Qwen3\.[56]-.*-A": "qwen3_5_moe",
    r"Qwen3\.[56]": "qwen3_5",
    "Qwen3-.*-A": "qwen3_moe",
    "Qwen3": "qwen3",
    "Qwen2": "qwen2",
    "gemma-4": "gemma4",
    "gpt-oss": "gpt_oss",
}
#: The model types whose config.json describes the language model in `text_config`.
MULTIMODAL = ("qwen3_vl", "qwen3_5", "qwen3_5_moe", "kimi_k25", "gemma4")
#: Gated DeltaNet sizes, which no training option specifies.
DELTA = dict(
    linear_num_key_heads=16,
    linear_num_value_heads=32,
    linear_key_head_dim=128,
    linear_value_head_dim=128,
    linear_conv_kernel_dim=4,
)
#: What the published configs of Gemma 4 26B-A4B and 31B have beyond the training options and transformers' defaults.
GEMMA4 = dict(
    attention_k_eq_v=True,
    final_logit_softcapping=30.0,
    hidden_size_per_layer_input=0,
    sliding_window=1024,
    rope_theta=None,
    rope_parameters={  # Miles compares --rotary-base with the first entry.
        "full_attention": dict(rope_type="proportional", partial_rotary_factor=0.25, rope_theta=1000000.0),
        "sliding_attention": dict(rope_type="default", rope_theta=10000.0),
    },
)
#: The checkpoints that use YaRN.
YARN = re.compile("DeepSeek|Kimi-K2")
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
#: The INT4 config that the frameworks' tools write and Kimi-K2-Thinking uses, with groups of 32.
INT4 = {
    "quant_method": "compressed-tensors",
    "format": "pack-quantized",
    "config_groups": {
        "group_0": {
            "targets": ["Linear"],
            "weights": {"num_bits": 4, "type": "int", "symmetric": True, "strategy": "group", "group_size": 128},
        }
    },
    "ignore": ["re:.*lm_head.*", "re:.*norm.*", "re:.*embed.*", "re:.*self_attn.*"],
}
#: `quantization_config` of checkpoints with such names.
QUANTIZED = {
    "(?i)fp8|DeepSeek-(R1|V3)$|Kimi-K2-Instruct$": {"quant_method": "fp8"},
    r"(?i)int4|Kimi-K2-Thinking$|Kimi-K2\.5": INT4,
    "gpt-oss-[0-9]+b$": {"quant_method": "mxfp4"},
}


def starts(checkout: Path) -> Iterator[tuple[Path, list[str]]]:
    """Yield each example script that starts a training run, with the arguments that it requires."""
    if RECORDED:
        yield from _recorded_starts(checkout)
        return
    for path in sorted(path for folder in ("scripts", "examples") for path in (checkout / folder).rglob("*.*")):
        words = next((words.split() for end, words in WORDS.items() if path.name.endswith(end)), [])
        if path.suffix == ".sh" and "ray job submit" in path.read_text():
            yield path, words
        elif path.suffix == ".py" and re.search(r"(execute|launch)_train\(|ray job submit", text := path.read_text()):
            yield path, ["train", *words] if re.search(r"@app.command\(\)\n(@.*\n)*def train\(", text) else words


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
        if "--" in words:
            script = re.sub(r"(\.py|\.sh)\b.*", r"\1", str(Path(*file.relative_to(checkout / RECORDED).parts[1:])))
            commands.setdefault(checkout / script, words)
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
    if ADAPTER.release == "Miles v0.1.0":
        framework_module("utils.external_utils.command_utils").exec_command_multi_node = lambda *_, **__: []
    elif FRAMEWORK == "miles":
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


def config(words: list[str], checkout: Path) -> dict[str, Any]:
    """Reconstruct the model's config.json from the training options and the tables above."""
    if "--hf-checkpoint" not in words:
        raise ValueError("it names no --hf-checkpoint")
    name = Path(words[words.index("--hf-checkpoint") + 1]).name
    if nemotron := re.fullmatch(
        "NVIDIA-Nemotron-3-(.*)-BF16(?:-4layer)?", name
    ):  # No training option has its pattern of layers.
        return runpy.run_path(HERE.parents[1] / "fast/support/published_models.py")["NEMOTRON"][nemotron[1]]
    if "--num-layers" not in words:  # FSDP reads the sizes from the checkpoint.
        files = {path.stem.lower(): path.stem for path in (checkout / "scripts/models").iterdir()}
        words = framework_module("utils.external_utils.model_args_utils").load_model_args(files[name.lower()]).split()

    def given(option: str) -> Any:
        if option not in words:
            return None
        text = words[len(words) - words[::-1].index(option)]
        return json.loads(text) if re.fullmatch(r"[\d.]+(e-\d+)?", text) else text

    kind = next((kind for start, kind in MODEL_TYPES.items() if re.match(f"(?i){start}", name)), name)
    quantized = next((config for names, config in QUANTIZED.items() if re.search(names, name)), None)
    heads, shared = given("--num-attention-heads"), given("--moe-shared-expert-intermediate-size")
    yarn = {"type": "yarn", "factor": given("--rotary-scaling-factor"), "original_max_position_embeddings": 4096}
    yarn |= {"mscale": given("--mscale"), "mscale_all_dim": given("--mscale-all-dim")}
    sizes = {
        "hidden_size": given("--hidden-size"),
        "num_hidden_layers": given("--num-layers"),
        "intermediate_size": given("--ffn-hidden-size"),
        "num_attention_heads": heads,
        "num_key_value_heads": given("--num-query-groups") or heads,
        "head_dim": given("--kv-channels"),
        "vocab_size": given("--vocab-size"),
        "rms_norm_eps": given("--norm-epsilon"),
        "rope_theta": given("--rotary-base") or 10000,
        "rope_scaling": yarn if YARN.match(name) else None,
        "partial_rotary_factor": given("--rotary-percent"),
        "num_experts": given("--num-experts"),
        "num_experts_per_tok": given("--moe-router-topk"),
        "moe_intermediate_size": given("--moe-ffn-hidden-size"),
        "n_shared_experts": shared and shared // given("--moe-ffn-hidden-size"),
        "n_group": given("--moe-router-num-groups"),
        "topk_group": given("--moe-router-group-topk"),
        "routed_scaling_factor": given("--moe-router-topk-scaling-factor"),
        "q_lora_rank": given("--q-lora-rank"),
        "kv_lora_rank": given("--kv-lora-rank"),
        "qk_nope_head_dim": given("--qk-head-dim"),
        "qk_rope_head_dim": given("--qk-pos-emb-head-dim"),
        "v_head_dim": given("--v-head-dim"),
    }

    found = {key: value for key, value in sizes.items() if value} | {
        "model_type": kind,
        "architectures": [MODEL_FOR_CAUSAL_LM_MAPPING_NAMES.get(kind, kind)],
        "tie_word_embeddings": "--untie-embeddings-and-output-weights" not in words,
        "max_position_embeddings": 131072,
    }
    if dense := re.match(r"\(?\[(?:0\]\s*\*\s*(\d+)|((?:0,\s*)+))", str(given("--moe-layer-freq"))):
        found["first_k_dense_replace"] = int(dense[1] or dense[2].count("0"))
    if kind in FAMILIES and FAMILIES[kind].sigmoid:  # Keys that are left out would get transformers' defaults.
        found = {"n_group": 1, "topk_group": 1, "n_routed_experts": found["num_experts"], "q_lora_rank": None} | found
        if FAMILIES[kind].latent:
            found.pop("head_dim", None)
    if name.upper().startswith("GLM-5.2"):  # No training option says which layers have an indexer.
        found |= {"index_topk_freq": 4, "index_skip_topk_offset": 3}
    if kind.startswith(("qwen3_next", "qwen3_5")):
        found |= {"shared_expert_intermediate_size": shared} if shared else {}
        found |= DELTA
    if kind == "gemma4":
        found |= GEMMA4 | {"num_global_key_value_heads": found["num_key_value_heads"] // 4}
        found |= {"enable_moe_block": "num_experts" in found, "top_k_experts": found.pop("num_experts_per_tok", None)}
    if kind in MULTIMODAL:
        found = {
            "model_type": kind,
            "text_config": found | {"model_type": {"kimi_k25": "deepseek_v3"}.get(kind, f"{kind}_text")},
            "vision_config": {"depth": 2},
        }
    return found | ({"quantization_config": quantized} if quantized else {})


def parse(words: list[str], model: dict[str, Any], directory: Path, ours: str) -> argparse.Namespace:
    """Parse a script's options and `ours` through our launcher. Unsupported ones raise ConfigError."""
    (directory / "model").mkdir()
    (directory / "model/config.json").write_text(json.dumps(model))
    if model["model_type"] not in CONFIG_MAPPING:  # This model ships its own code.
        AutoConfig.register(model["model_type"], type("Own", (Qwen3Config,), {"model_type": model["model_type"]}))
    for option in NEWER.keys() & set(words):
        del words[words.index(option) : words.index(option) + 1 + NEWER[option]]
    if RECORDED and "--ref-load" in words:  # Miles checks that it exists.
        words = [str(directory / "model") if flag == "--ref-load" else word for flag, word in pairwise(["", *words])]
    at = words.index("--hf-checkpoint") + 1
    sys.argv = ["train.py", *words[:at], str(directory / "model"), *words[at + 1 :], *ours.split()]
    install(ADAPTER)
    return _parse_args()


def exact_problems(directory: str) -> list[str]:
    """Repeat the last `parse` with --true-on-policy, and return why the launcher or the servers reject that."""
    sys.argv = [*sys.argv, "--true-on-policy"]
    try:
        args = _parse_args()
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
        found = trainer_cell_problems(own) + unread_problems(args, num_trainer_cells=cells)
        if RECORDED and cells > 1 and not found:
            return list(importlib.import_module("trainer_hooks.frameworks.miles_0_2.features").cell_problems(own))
        if ADAPTER.release == "Miles v0.1.0" and not found:
            return importlib.import_module("trainer_hooks.frameworks.miles_0_1.lora_options").cell_problems(own)
        return found

    gpus = args.actor_num_nodes * args.actor_num_gpus_per_node
    return problems(1) or max(cells for cells in range(1, gpus + 1) if gpus % cells == 0 and not problems(cells))


def _parse_args() -> argparse.Namespace:
    if RECORDED and "--dry-run" not in sys.argv:  # Its script gets a frozen configuration, without our options.
        ADAPTER.script_options = lambda args, parsed: argparse.Namespace(**vars(args), frozen=parsed.config)
    return framework_module("utils.arguments").parse_args(lambda parser: parser.set_defaults(**SGLANG) or parser)


def _short(problem: str, directory: str) -> str:
    return re.sub(
        rf"--rollout-backend megatron cannot run this: |{directory}/model/config.json: |; the supported types are .*",
        "",
        problem,
    )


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
        os.environ["CUDA_DEVICE_MAX_CONNECTIONS"] = "1"
    command = _command_of(words) if RECORDED else submitted(path, words, checkout, directory)
    options = command[next(i for i, word in enumerate(command) if word.endswith(".py")) + 1 :]
    if RECORDED:  # The recording lacks the script's PYTHONPATH, the files that it writes, and its required arguments.
        sys.path.append(str(path.parent))
        for flag, word in list(pairwise(options)):
            if word == "None" or flag == "--eval-config":
                del options[options.index(flag) : options.index(flag) + 2]
                options += ["--eval-prompt-data", "data", "data.jsonl"] * (flag == "--eval-config")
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
            if isinstance(error.__cause__, ImportError):  # Only the SGLang of Miles' image has what p2p needs.
                return Example(script, model["model_type"], [], _describe(error))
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


def examples[T](checkout: Path, examine: Callable[[Path, list[str], Path], T] = examine) -> Iterator[T]:
    framework_module("utils.arguments")
    framework_module("backends.megatron_utils.arguments")
    framework_module("utils.external_utils.command_utils")
    framework_module("backends.sglang_utils.sglang_engine")
    assert not installed().unread_files, "the tables describe a training step that we have read"
    gc.freeze()  # This makes forking cheap.
    for path, words in starts(checkout):
        yield alone(examine, path, words, checkout)


def alone[T](function: Callable[..., T], *arguments: Any) -> T:
    """Run `function` in a forked process."""
    with multiprocessing.get_context("fork").Pool(1) as pool:
        return pool.apply_async(function, arguments).get(4 * LIMIT_S)


def page(found: list[Example]) -> str:
    return render(found, {"miles": "Miles", "slime": "slime"}[FRAMEWORK], ADAPTER.release, bool(RECORDED))


if __name__ == "__main__":
    made = page(found := list(examples(Path(sys.argv[1]).resolve())))
    print(*(f"{one.script} is not checked: {one.failure[:300]!r}" for one in found if one.failure), sep="\n")
    (HERE.parents[2] / f"docs/reference/scripts_{FRAMEWORK}.md").write_text(made)
