"""Compare a checkout with names.json, which lists the names and signatures of slime and Miles that we rely on.

    python tests/hosts/support/names.py CHECKOUT [--write]

It only reads the source, so it needs no framework environment. --write records the checkout as the launcher's `TESTED`.
"""

from __future__ import annotations

import argparse
import ast
import json
from pathlib import Path

TABLE = Path(__file__).with_suffix(".json")
# The upstream names that we rely on, by file. Class.* means all public methods, for classes that call a server or whose
# interface we must implement.
RELIED_ON = {
    "slime": {  # This includes names that exist only in 0.4.0, which the table lacks.
        "slime/backends/megatron_utils/actor.py": "forward_only MegatronTrainRayActor.init MegatronTrainRayActor.sleep "
        "MegatronTrainRayActor._switch_model MegatronTrainRayActor.compute_log_prob "
        "MegatronTrainRayActor.train MegatronTrainRayActor.update_weights MegatronTrainRayActor.wake_up",
        "slime/backends/megatron_utils/model.py": "finalize_model_grads get_args loss_function train_one_step "
        "megatron_finalize_model_grads",
        "slime/backends/megatron_utils/update_weight/common.py": "named_params_and_buffers",
        "slime/backends/megatron_utils/update_weight/update_weight_from_distributed.py": "UpdateWeightFromDistributed."
        "_update_bucket_weights_from_distributed",
        "slime/backends/megatron_utils/update_weight/update_weight_from_tensor.py": "UpdateWeightFromTensor."
        "_send_hf_params",
        "slime/backends/sglang_utils/arguments.py": "add_sglang_arguments",
        "slime/backends/sglang_utils/engine_group.py": "ServerGroup.retire_engine",
        "slime/backends/sglang_utils/sglang_config.py": "SglangConfig.from_yaml",
        "slime/backends/sglang_utils/sglang_engine.py": "ServerArgs launch_server_process SGLangEngine.*",
        "slime/data/batch_builder.py": "BatchBuilder.split_by_dp build_dp_schedule",
        "slime/observability/logging_utils.py": "log",
        "slime/observability/train_metric_utils.py": "dist gather_and_reduce_log_dict rollout_log_metric_contribution",
        "slime/ray/actor_group.py": "ray RayTrainGroup.* RayTrainGroup._allocate_gpus_for_actor",
        "slime/ray/placement_group.py": "RayTrainGroup RolloutStartup.close",
        "slime/ray/rollout.py": "SGLangEngine build_dp_schedule RolloutManager.clear_updatable_num_new_engines "
        "RolloutManager.get_updatable_engines_and_lock RolloutManager.health_monitoring_pause "
        "RolloutManager.recover_updatable_engines RolloutManager.register_training_actors "
        "RolloutManager._get_updatable_server RolloutManager._split_train_data_by_dp",
        "slime/ray/serving.py": "ServingCluster.finish_rollout",
        "slime/ray/training_recovery.py": "training_recovery_enabled",
        "slime/ray/utils.py": "Lock",
        "slime/utils/arguments.py": "parse_args",
        "slime/utils/distributed_utils.py": "dist",
        "slime/utils/external_utils/command_utils.py": "exec_command execute_train",
        "slime/utils/health_monitor.py": "RolloutHealthMonitor._check_engine_health",
        "slime/utils/misc.py": "Box",
        "slime/utils/routing_replay.py": "RoutingReplay.clear_all",
        "slime/utils/tensor_backper.py": "TensorBackuper.create",
    },
    "miles": {
        "miles/backends/megatron_utils/actor.py": "get_rollout_data MegatronTrainRayActor._enable_weight_backup "
        "MegatronTrainRayActor._switch_model MegatronTrainRayActor.init MegatronTrainRayActor.sleep "
        "MegatronTrainRayActor.train MegatronTrainRayActor.update_weights MegatronTrainRayActor.wake_up",
        "miles/backends/megatron_utils/ft/types.py": "TrainStepOutcome",
        "miles/backends/megatron_utils/model.py": "finalize_model_grads get_args loss_function train_one_step",
        "miles/backends/megatron_utils/update_weight/update_weight_from_distributed/broadcast.py": "init_process_group "
        "update_weights_from_distributed UpdateWeightFromDistributed.connect_rollout_engines "
        "UpdateWeightFromDistributed._update_weight_implementation",
        "miles/backends/megatron_utils/update_weight/update_weight_from_tensor.py": "update_weights_from_distributed "
        "UpdateWeightFromTensor.connect_rollout_engines UpdateWeightFromTensor._send_base_params",
        "miles/backends/sglang_utils/sglang_api_client.py": "SGLangApiClient.*",
        "miles/backends/sglang_utils/sglang_config.py": "resolve_sglang_config",
        "miles/backends/sglang_utils/sglang_engine.py": "compute_engine_launch_cmd",
        "miles/backends/training_utils/log_utils.py": "MultiPGUtil gather_log_data",
        "miles/ray/placement_group.py": "_RetryableWeightUpdateError",
        "miles/ray/rollout/inference_controller.py": "UpdatableEngines InferenceController._reconcile "
        "InferenceController.end_update_weights InferenceController.is_initialized InferenceController.offload "
        "InferenceController.onload_kv InferenceController.onload_weights InferenceController.start_update_weights "
        "InferenceController.abort_update_weights InferenceController.wait_expected_num_cells",
        "miles/ray/rollout/server_cell.py": "ServerCell.is_pending_weights_or_serving ServerCell.server_url",
        "miles/ray/rollout/train_data_conversion.py": "ROLLOUT_DATA_VALUE_SPEC build_dp_schedule "
        "split_train_data_by_dp_scheduled_raw",
        "miles/ray/specs/inference.py": "INFERENCE_CONTROLLER_WORKER_CLASS compute_engine_launch_cmd",
        "miles/ray/specs/train.py": "TRAINER_CONCURRENCY_GROUPS TRAINER_CONTROLLER_WORKER_CLASS _TRAINER_ACTOR_CLASSES "
        "compute_trainer_num_cells compute_trainer_pool_id",
        "miles/ray/train/group.py": "TrainerController.*",
        "miles/ray/train_actor.py": "TrainRayActor.configure_master_addr_and_port",
        "miles/utils/arguments.py": "miles_validate_args parse_args sglang_validate_args",
        "miles/utils/async_utils.py": "run wait_futures",
        "miles/utils/distributed_utils.py": "GeneralPGUtil",
        "miles/utils/external_utils/command_utils/base_backend.py": "BaseCommandBackend.execute_train",
        "miles/utils/external_utils/command_utils/ray_backend/backend.py": "shell_safe_model_args "
        "RayCommandBackend._execute_train_inner",
        "miles/utils/ft_utils/indep_dp.py": "IndepDPInfo.create_trivial",
        "miles/utils/object_store.py": "get_instance init_instance",
        "miles/utils/replay_base.py": "all_replay_managers BaseReplayManager.clear_all",
        "miles/utils/tracking_utils/tracking.py": "log",
        "miles/utils/workers/naming.py": "compute_cell_id",
        "miles/utils/workers/ray_worker_manager.py": "RayWorkerManager.get_actor_handle RayWorkerManager.get_handle "
        "RayWorkerManager.get_worker_infos RayWorkerManager.start_cells RayWorkerManager.stop_cells",
        "miles/utils/workers/worker_provider/ray.py": "RayWorkerProvider.stop_cells",
        "miles/utils/workers/worker_spec.py": "MASTER_PORT_NAME",
    },
}


def signatures(source: str, wanted: str) -> list[str]:
    """Return `name(arguments)` for functions and the bare name for other objects. Missing names are omitted."""
    names = wanted.split()
    classes = tuple(name[:-1] for name in names if name.endswith(".*"))
    found = set()
    for where, node in _definitions(ast.parse(source)):
        name = where + node.name
        if name in names or (classes and name.startswith(classes) and "._" not in name):
            found.add(name + (f"({_arguments(node.args)})" if not isinstance(node, ast.ClassDef) else ""))
    others = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.alias):
            others.add(node.asname or node.name)
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            others.add(node.id)
    return sorted(found | (others & set(names)))


def _definitions(module: ast.Module):
    for node in module.body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield "", node
        if isinstance(node, ast.ClassDef):
            yield from (
                (f"{node.name}.", one) for one in node.body if isinstance(one, ast.FunctionDef | ast.AsyncFunctionDef)
            )


def _arguments(given: ast.arguments) -> str:
    named = [one.arg for one in (*given.posonlyargs, *given.args, *given.kwonlyargs) if one.arg not in ("self", "cls")]
    return ", ".join(named + [f"*{one.arg}" for one in (given.vararg, given.kwarg) if one])


def read(host: str, checkout: Path) -> dict[str, list[str]]:
    """Return the signatures by file. A missing file has none."""
    files = {file: checkout / file for file in RELIED_ON[host]}
    return {
        file: signatures(path.read_text(), RELIED_ON[host][file]) if path.exists() else []
        for file, path in files.items()
    }


def differences(host: str, checkout: Path) -> list[str]:
    """Return one line per signature that `checkout` has removed (-) or added (+) relative to the table."""
    table, there = json.loads(TABLE.read_text())[host]["names"], read(host, checkout)
    gone = [f"- {file}: {name}" for file in table for name in table[file] if name not in there.get(file, ())]
    return gone + [f"+ {file}: {name}" for file in there for name in there[file] if name not in table.get(file, ())]


def main(checkout: Path, write: bool) -> None:
    host = next(host for host in RELIED_ON if (checkout / host).is_dir())
    print("\n".join(differences(host, checkout)))
    if not write:
        return
    launcher = (TABLE.parents[3] / "trainer_hooks" / f"{host}.py").read_text()
    revision = next(line.split('"')[1] for line in launcher.splitlines() if line.startswith("TESTED = "))
    table = json.loads(TABLE.read_text()) | {host: {"revision": revision, "names": read(host, checkout)}}
    TABLE.write_text(json.dumps(table, indent=1) + "\n")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("checkout", type=Path)
    parser.add_argument("--write", action="store_true")
    main(**vars(parser.parse_args()))
