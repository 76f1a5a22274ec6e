"""Compare a checkout of slime or Miles with the record of the names and signatures that we use in that version.

    python tests/hosts/support/names.py CHECKOUT [--record VERSION] [--write]

It only reads source, so it needs no framework environment. The names are derived from our patches, imports, remote calls and
options. --write updates the record in tests/hosts/records/. It never drops a name that we still use: if a release
has removed one, adapt our code, and then delete that line by hand.
"""

from __future__ import annotations

import argparse
import ast
import fnmatch
import json
import re
import sys
from pathlib import Path

from framework_uses import Uses, uses
from name_records import ANYWHERE, RECORDS, Names, read_record, recorded_names

from trainer_hooks.frameworks.releases.source import Part, Source, _bindings

#: The record of each framework's tested release.
TESTED = {"slime": "slime", "miles": "miles-0.1"}

# What we use without importing it, such as the classes of objects that we get at run time, and base classes. Of each class
# that is listed or imported, the methods that our code names are recorded. Class.* records all public methods, for classes
# that call a server or whose interface we must implement.
RELIED_ON = {
    "slime": {
        "slime/backends/megatron_utils/actor.py": "MegatronTrainRayActor MegatronTrainRayActor.compute_log_prob",
        "slime/backends/megatron_utils/model.py": "finalize_model_grads get_args loss_function",
        "slime/backends/megatron_utils/update_weight/common.py": "named_params_and_buffers",
        "slime/backends/megatron_utils/update_weight/update_weight_from_disk.py": "UpdateWeightFromDisk",
        "slime/backends/megatron_utils/update_weight/update_weight_from_distributed.py": "UpdateWeightFromDistributed",
        "slime/backends/megatron_utils/update_weight/update_weight_from_tensor.py": "UpdateWeightFromTensor",
        "slime/backends/sglang_utils/external.py": "ExternalRolloutServer",
        "slime/backends/sglang_utils/sglang_engine.py": "SGLangEngine.*",
        "slime/ray/actor_group.py": "RayTrainGroup.* RayTrainGroup._allocate_gpus_for_actor",
        "slime/ray/ray_actor.py": "RayActor",
        "slime/ray/rollout.py": "SGLangEngine RolloutManager RolloutManager.clear_updatable_num_new_engines "
        "RolloutServer ServerGroup",
        "slime/ray/train_actor.py": "TrainRayActor",
        "slime/ray/utils.py": "Lock",
        "slime/rollout/data_source.py": "RolloutDataSource RolloutDataSourceWithBuffer",
        "slime/rollout/filter_hub/base_types.py": "MetricGatherer",
        "slime/rollout/sglang_rollout.py": "GenerateState",
        "slime/utils/arguments.py": "parse_args",
        "slime/utils/data.py": "Dataset",
        "slime/utils/external_utils/command_utils.py": "execute_train",
        "slime/utils/health_monitor.py": "RolloutHealthMonitor",
        "slime/utils/tensor_backper.py": "TensorBackuper",
        "slime/utils/types.py": "Sample",
    },
    "miles": {
        "miles/backends/megatron_utils/actor.py": "MegatronTrainRayActor MegatronTrainRayActor._enable_weight_backup",
        "miles/backends/megatron_utils/model.py": "finalize_model_grads get_args loss_function",
        "miles/backends/megatron_utils/update_weight/update_weight_from_distributed/broadcast.py": ""
        "UpdateWeightFromDistributed",
        "miles/backends/megatron_utils/update_weight/update_weight_from_distributed/mixin.py": ""
        "DistBucketedWeightUpdateMixin",
        "miles/backends/megatron_utils/update_weight/update_weight_from_tensor.py": "UpdateWeightFromTensor",
        "miles/backends/sglang_utils/sglang_api_client.py": "SGLangApiClient.*",
        "miles/backends/sglang_utils/sglang_engine.py": "SGLangEngine.*",
        "miles/ray/actor_group.py": "RayTrainGroup",
        "miles/ray/ray_actor.py": "RayActor",
        "miles/ray/rollout/inference_controller.py": "InferenceController",
        "miles/ray/rollout/rollout_manager.py": "RolloutManager",
        "miles/ray/rollout/rollout_server.py": "RolloutServer",
        "miles/ray/rollout/server_cell.py": "ServerCell",
        "miles/ray/rollout/server_engine.py": "ServerEngine",
        "miles/ray/rollout/server_group.py": "ServerGroup",
        "miles/ray/rollout/train_data_conversion.py": "ROLLOUT_DATA_VALUE_SPEC split_train_data_by_dp_scheduled_raw",
        "miles/ray/train/group.py": "TrainerController.*",
        "miles/ray/train_actor.py": "TrainRayActor",
        "miles/ray/utils.py": "Lock",
        "miles/rollout/data_source.py": "RolloutDataSource RolloutDataSourceWithBuffer",
        "miles/rollout/filter_hub/base_types.py": "MetricGatherer",
        "miles/rollout/session/server.py": "SessionServer",
        "miles/rollout/session/session_server.py": "SessionServer",
        "miles/utils/arguments.py": "parse_args",
        "miles/utils/data.py": "Dataset",
        "miles/utils/ft_utils/process_group_utils.py": "GeneralPGUtil MultiPGUtil",
        "miles/utils/health_monitor.py": "RolloutHealthMonitor",
        "miles/utils/misc.py": "NodeProbeMixin",
        "miles/utils/object_store.py": "RayObjectStore",
        "miles/utils/replay_base.py": "BaseReplayManager",
        "miles/utils/tensor_backper.py": "TensorBackuper",
        "miles/utils/tracking_utils/tracking.py": "log",
        "miles/utils/types.py": "Sample",
        "miles/utils/workers/ray_worker_manager.py": "RayWorkerManager",
        "miles/utils/workers/worker_provider/ray.py": "RayWorkerProvider",
    },
}


#: Functions that the tested trees of a framework have in different files. We find them through their callers.
MOVING = {"gather_and_reduce_log_dict", "rollout_log_metric_contribution"}
#: Functions that we patch only for speed, if a tree has them.
OPTIONAL = {"tensorize_rollout_data_for_training"}


def defined_names(package: Path, recorded: Names) -> Names:
    """Return the names and flags of each file of a package, keyed by its path from the package's parent.

    A file also has those of its `recorded` names that the launcher would find elsewhere, such as in a base class.
    """
    source = Source(package)
    paths = sorted(package.rglob("*.py"))
    names = {str(path.relative_to(package.parent)): dict(_definitions(source.parse(path))) for path in paths}
    for file in recorded.keys() & names.keys():
        module = ".".join(Path(file).with_suffix("").parts[1:]).removesuffix(".__init__")
        for name, signature in recorded[file].items():
            if not source.lacks(Part(module, (name,), tuple(re.findall(r"\w+", signature)))):
                names[file].setdefault(name, signature)
    names[ANYWHERE] = {name.rpartition(".")[2]: "" for entries in names.values() for name in entries}
    return names


def _definitions(module: ast.Module):
    for node in ast.walk(module):
        match node:
            case ast.Call(ast.Attribute(_, "add_argument"), flags):
                yield from ((str(flag.value), "") for flag in flags if isinstance(flag, ast.Constant))
    yield from _members(module, "")


def _members(scope: ast.AST, prefix: str):
    for node in _bindings(scope):
        match node:
            case ast.FunctionDef(name, arguments) | ast.AsyncFunctionDef(name, arguments):
                yield prefix + name, _signature(arguments)
            case ast.ClassDef(name):
                yield prefix + name, ""
                yield from _members(node, f"{prefix}{name}.")
            case ast.ImportFrom():
                yield from _members(node, prefix)
            case ast.alias(name, renamed):
                yield prefix + (renamed or name.partition(".")[0]), ""
            case ast.Name(name):
                yield prefix + name, ""


def _signature(arguments: ast.arguments) -> str:
    named = [parameter.arg for parameter in (*arguments.posonlyargs, *arguments.args, *arguments.kwonlyargs)]
    starred = [f"*{parameter.arg}" for parameter in (arguments.vararg, arguments.kwarg) if parameter]
    return f"({', '.join(name for name in named + starred if name not in ('self', 'cls'))})"


def missing_names(used: Names, defined: Names) -> list[str]:
    """Return the names that are used but not defined, each with its file."""
    return [
        name if file == ANYWHERE else f"{name} in {file}"
        for file, entries in used.items()
        for name in entries
        if name not in defined.get(file, ())
    ]


def used_names(version: str, defined: Names) -> Names:
    """Return those of a checkout's names that we use, with their signatures."""
    ours = uses(version)
    places = [*_listed(version.partition("-")[0], defined), *_derived(ours, defined)]
    places += _methods(ours, defined, {(file, name.partition(".")[0]) for file, name in places})
    names: Names = {}
    for file, name in sorted(set(places)):
        names.setdefault(file, {})[name] = defined[file][name]
    return names


def _listed(framework: str, defined: Names):
    for file, patterns in RELIED_ON[framework].items():
        for pattern in patterns.split():
            for name in fnmatch.filter(defined.get(file, ()), pattern.replace("*", "[a-z]*")):
                if name == pattern or defined[file][name]:
                    yield file, name


def _methods(ours: Uses, defined: Names, classes: set[tuple[str, str]]):
    """Yield the methods of these classes that we override or call."""
    for file, owner in classes:
        for name in defined[file]:
            prefix, _, method = name.partition(".")
            is_method = prefix == owner and defined[file][name]  # An attribute has no parameters.
            if is_method and method in ours.methods and not method.startswith("__"):
                yield file, name


def _derived(ours: Uses, defined: Names):
    for path in ours.paths:
        yield from _resolve(path.split("."), defined)
    for member in (ours.members - OPTIONAL) & defined[ANYWHERE].keys():
        functions = [
            (file, name)
            for file, entries in defined.items()
            for name, parameters in entries.items()
            if parameters and name.rpartition(".")[2] == member
        ]
        yield functions[0] if len(functions) == 1 and member not in MOVING else (ANYWHERE, member)
    for option in ours.optional | ours.required:
        if (flag := "--" + option.replace("_", "-")) in defined[ANYWHERE]:
            yield ANYWHERE, flag


def _resolve(parts: list[str], defined: Names):
    """Yield the file of a dotted path, and as much of the remaining name as that file defines."""
    for depth in range(len(parts), 0, -1):
        for file in ("/".join(parts[:depth]) + suffix for suffix in (".py", "/__init__.py")):
            if file in defined:
                names = [".".join(parts[depth : depth + length]) for length in (2, 1)]
                yield from [(file, name) for name in names if name in defined[file]][:1]
                return


def _lines(names: Names) -> set[str]:
    return {f"{file}: {name}{parameters}" for file, entries in names.items() for name, parameters in entries.items()}


def differences(package: Path, version: str) -> list[str]:
    """Return one line per name or signature that a framework's package has removed (-) or added (+)."""
    defined = defined_names(package, recorded_names(version))
    if "like" in read_record(version):  # Such a record has no signatures.
        return [f"- {name}" for name in missing_names(recorded_names(version), defined)]
    recorded, found = _lines(recorded_names(version)), _lines(used_names(version, defined))
    return [f"- {line}" for line in sorted(recorded - found)] + [f"+ {line}" for line in sorted(found - recorded)]


def write(package: Path, version: str) -> None:
    record, recorded = read_record(version), recorded_names(version)
    defined = defined_names(package, recorded)
    if "like" in record:
        sys.exit(f'{version}.json lists differences; to record a checkout, replace "like" with "names": {{}}')
    everything = {file: defined.get(file, {}) | recorded.get(file, {}) for file in {*defined, *recorded}}
    everything[ANYWHERE] |= {name.rpartition(".")[2]: "" for entries in recorded.values() for name in entries}
    if gone := missing_names(used_names(version, everything), defined):
        sys.exit(f"we use {', '.join(gone)}, which {package} lacks; adapt our code, and delete it from {version}.json")
    record["names"] = used_names(version, defined)
    (RECORDS / f"{version}.json").write_text(json.dumps(record, indent=1) + "\n")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("checkout", type=Path)
    versions = sorted(path.stem for path in RECORDS.glob("*.json"))
    parser.add_argument("--record", choices=versions, help="the version to compare with (default: the tested release)")
    parser.add_argument("--write", action="store_true")
    args = parser.parse_args()
    packages = [args.checkout / name for name in RELIED_ON if (args.checkout / name / "utils").is_dir()]
    if not packages:
        parser.error(f"{args.checkout} has no folder slime or miles; give a checkout of one of them")
    version = args.record or TESTED[packages[0].name]
    lines = differences(packages[0], version)
    print("\n".join(lines))
    if args.write:
        write(packages[0], version)
    return int(bool(lines) and not args.write)


if __name__ == "__main__":
    sys.exit(main())
