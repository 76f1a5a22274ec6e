"""Save a run's resolved options in each rollout dump, so that `compare` can replay the same load on the servers.

The settings are options of a script, by name. The framework derives many from others, so they are read after its parser.
A dump is a ZIP archive, and they become its comment. Its samples stay as they are, and its directory gets no other file.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from megatron_rollout.config.engine import ENGINE_FLAGS
from trainer_hooks.events.formats import RUN_SETTINGS_FORMAT
from trainer_hooks.failures import optional_file
from trainer_hooks.frameworks.options.path_options import TURNED_OFF, WRITTEN, listed_name
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings, load_function

logger = logging.getLogger(__name__)

#: The key of the settings in a dump's comment, which is JSON.
COMMENT_KEY = "megatron_rollout_settings"
#: Options that change the servers' load, but that a replay cannot reproduce.
NOT_FOLLOWED = (
    *("--partial-rollout", "--max-rollouts-ahead", "--fully-async", "--use-miles-router"),
    *("--lora-rank", "--fp16", "--use-rollout-indexer-replay", "--use-score-centering"),
)
#: These are saved even with their default values, which differ between the frameworks or may change.
_ALWAYS = (
    *("--hf-checkpoint", "--rollout-num-gpus", "--rollout-num-gpus-per-engine", "--sglang-server-concurrency"),
    *("--rollout-batch-size", "--over-sampling-batch-size"),
    *("--rollout-temperature", "--rollout-top-p", "--rollout-top-k"),
    *("--router-policy", "--router-balance-abs-threshold", "--router-balance-rel-threshold"),
)
_IF_SET = (
    *("--rollout-stop", "--rollout-stop-token-ids", "--use-rollout-routing-replay", "--sglang-router-policy"),
    *("--rollout-pipeline-model-parallel-size", "--prefill-num-servers", *NOT_FOLLOWED),
    *(name for flag in ENGINE_FLAGS if "launcher" in flag.only for name in flag.names("launcher").split()),
)
#: The prefixes of options that say where a run's servers listen or store data, and who may call them.
_ABOUT_ADDRESSES = (
    *("--sglang-router-", "--sglang-host", "--sglang-api-key", "--sglang-admin-api-key", "--sglang-ssl-"),
    *("--router-api-key", "--router-control-plane-", "--router-tls-", "--router-client-", "--router-prometheus-"),
    *("--router-history-backend", "--router-oracle-", "--router-postgres-", "--router-redis-"),
    "--sglang-export-metrics-to-file",
)
#: The size of a server follows from --rollout-num-gpus-per-engine.
_SIZES = ("sglang_tp_size", "sglang_tensor_parallel_size")
#: The record that ends a ZIP archive. Its last two bytes are the length of the comment that follows.
_ZIP_END, _ZIP_END_BYTES = b"PK\x05\x06", 22
_DROPS = "rollout/dynamic_filter/drop_"

#: Options by name, each with its values.
type Options = dict[str, list[str]]


def by_name(words: Sequence[str]) -> Options:
    """Group the words of a command line into {option: values}. Words before the first option get the name ""."""
    options: Options = {}
    name = ""
    for word in words:
        if word.startswith("--"):
            name, has_value, value = word.partition("=")
            options[name] = [value] if has_value else []
        else:
            options.setdefault(name, []).append(word)
    return options


def is_passed_on(name: str) -> bool:
    """Return whether an option of the script goes to the servers or to their router."""
    return name.startswith(("--sglang-", "--router-")) and not name.startswith(_ABOUT_ADDRESSES)


def is_setting(name: str) -> bool:
    """Return whether the option `name` may be saved in a rollout dump for `compare`.

    Output options may not, because `compare` would then overwrite the real run's files.
    """
    is_output = listed_name(name.removeprefix("--").replace("-", "_")) in {*WRITTEN, *TURNED_OFF}
    return name in _ALWAYS or name in _IF_SET or (is_passed_on(name) and not is_output)


def record_settings(args: argparse.Namespace, parsers: Iterable[argparse.ArgumentParser], argv: Sequence[str]) -> None:
    """Make a run that generates and dumps rollouts save its options in the dumps. Call this before we adapt the options."""
    if not view(args).save_debug_rollout_data or view(args).load_debug_rollout_data:
        return
    typed_options = by_name(argv)
    options = {name: values for parser in parsers for name, values in _resolved(parser, args, typed_options)}
    # --debug-rollout-only has reset these two, but the comparison is about the real run.
    is_colocated = view(args).colocate or "--colocate" in typed_options
    asks_to_offload = typed_options.keys() & {"--offload", "--offload-rollout"}
    offloads = (
        view(args).offload_rollout or asks_to_offload or (is_colocated and "--no-offload-rollout" not in typed_options)
    )
    omits_graphs = adapter().dump_omits_prefill_graphs(bool(offloads), bool(is_colocated))
    if omits_graphs and "sglang_cuda_graph_backend_prefill" in args:
        options = {"--sglang-cuda-graph-backend-prefill": ["disabled"]} | options
    adapter().check_recording(args, typed_options)
    if os.path.exists(view(args).hf_checkpoint or ""):
        options["--hf-checkpoint"] = [os.path.abspath(view(args).hf_checkpoint)]
    Settings(args).recorded_options = options
    Settings(args).given_rollout_log_function_path = view(args).custom_rollout_log_function_path or ""
    args.custom_rollout_log_function_path = f"{__name__}.log_rollout"


def log_rollout(
    rollout_id: int, args: argparse.Namespace, samples: object, metrics: Mapping[str, Any] | None, seconds: float
) -> bool:
    """Add the settings to a rollout's dump, and then call the script's own function."""
    add_settings(args, rollout_id, metrics, seconds)
    path = Settings(args).given_rollout_log_function_path
    return bool(path and load_function(path)(rollout_id, args, samples, metrics, seconds))


def add_settings(args: argparse.Namespace, rollout_id: int, metrics: Mapping[str, Any] | None, seconds: float) -> None:
    """Add the settings to the dump that the framework has just written."""
    dump = Path(view(args).save_debug_rollout_data.format(rollout_id=rollout_id))
    with optional_file(dump.with_name("the settings for compare")):
        saved = {
            "format": RUN_SETTINGS_FORMAT,
            "backend": args.rollout_backend or "sglang",
            "seconds": seconds,
            "may_wait": _may_wait(args),
            "dropped_groups": sum(count for name, count in (metrics or {}).items() if name.startswith(_DROPS)),
            "options": Settings(args).recorded_options,
        }
        add_comment(dump, json.dumps({COMMENT_KEY: saved}))


def _may_wait(args: argparse.Namespace) -> bool:
    """Return whether a rollout may spend much of its time outside generation, for example in tools or a reward model."""
    options = view(args)
    has_own_code = options.custom_generate_function_path or options.custom_rm_path
    return bool(has_own_code or options.rm_url or options.rollout_function_path not in adapter().rollout_functions)


def add_comment(archive: Path, text: str) -> None:
    """Append a comment to a ZIP archive. `zipfile` would rewrite the archive's index, and could lose it on a full disk."""
    comment = text.encode()
    length = len(comment).to_bytes(2, "little")
    with open(archive, "r+b") as file:
        end = file.seek(-_ZIP_END_BYTES, os.SEEK_END) + _ZIP_END_BYTES
        if not file.read().startswith(_ZIP_END):
            raise ValueError(f"{archive} is not a ZIP archive, or already has a comment")
        file.write(comment)
        file.flush()  # Readers ignore these bytes until the length field covers them.
        file.seek(end - len(length))
        file.write(length)


def _resolved(
    parser: argparse.ArgumentParser, args: argparse.Namespace, given: Options
) -> Iterator[tuple[str, list[str]]]:
    """Yield (option, values) for the options of `parser` that reproduce the server and sampling settings in `args`."""
    actions = defaultdict(list)
    for action in parser._actions:
        if any(map(is_setting, action.option_strings)) and action.dest not in _SIZES:
            actions[action.dest].append(action)
    for attribute, aliases in actions.items():
        value = view(args)[attribute] if attribute in view(args) else None
        names = {name: action for action in aliases for name in action.option_strings}
        # A default that the framework has set is not SGLang's.
        is_needed = value != parser.get_default(attribute) or attribute in parser._defaults or names.keys() & {*_ALWAYS}
        if typed := [name for name in given if name in names]:
            yield typed[-1], _words(names[typed[-1]], value) or given[typed[-1]]
        elif value is not None and is_needed:
            for name, action in names.items():
                if (words := _words(action, value)) or _sets(action, name, value):
                    yield name, words
                    break


def _words(action: argparse.Action, value: object) -> list[str]:
    """Return `value` as the words after an option, or none if it is not made of strings and numbers."""
    values = value if action.nargs in ("+", "*") and isinstance(value, list | tuple) else [value]
    is_plain = action.nargs != 0 and all(type(item) in (str, int, float) for item in values)
    return list(map(str, values)) if is_plain else []


def _sets(action: argparse.Action, name: str, value: object) -> bool:
    """Return whether the option `name` is a switch without arguments that sets its attribute to `value`."""
    if isinstance(action, argparse.BooleanOptionalAction):
        return value is not name.startswith("--no-")
    return action.nargs == 0 and action.const == value
