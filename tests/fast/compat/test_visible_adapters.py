"""The source is what runs: frozen code is imported only on use, and importing it changes nothing else."""

import argparse
import importlib
import inspect
import pickle
import sys
from pathlib import Path

import pytest
from dist_utils import run_ranks

from megatron_rollout import ConfigError, EngineConfig, LayoutConfig, RolloutConfig, sharding

ROOT = Path(__file__).parents[3]
ARGS = argparse.Namespace(global_batch_size=2)
BATCH = {"tokens": [[1, 2], [3, 4, 5], [6], [7]], "raw_reward": [0, 1, 0, 1], "note": "shared"}


def import_modules(*, frozen):
    """Import and return the frozen modules or all others, except those that need an RL framework's environment."""
    modules = []
    for package in (ROOT / "plugins/megatron_rollout", ROOT / "trainer_hooks"):
        for path in sorted(package.rglob("*.py")):
            name = ".".join(path.relative_to(package.parent).with_suffix("").parts).removesuffix(".__init__")
            if (".frozen" in name) != frozen or name.endswith(("__main__", "compat.local_rank")) or "testbed" in name:
                continue
            try:
                modules.append(importlib.import_module(name))
            except ModuleNotFoundError as error:
                if error.name.partition(".")[0] not in ("slime", "miles", "sglang"):
                    raise
    return modules


def definitions(modules):
    """Map the path of every function, class and class member of these modules to its object."""
    found = {}
    for module in modules:
        for name, value in vars(module).items():
            if inspect.isfunction(value) or inspect.isclass(value):
                found[module.__name__, name] = value
            if inspect.isclass(value) and value.__module__ == module.__name__:
                found |= {(module.__name__, name, member): item for member, item in vars(value).items()}
    return found


def loaded_frozen_modules():
    return {name for name in sys.modules if ".compat.frozen." in name}


def observe_a_new_process(rank, world):
    current = import_modules(frozen=False)
    config = RolloutConfig(colocate=True, train_layout=LayoutConfig(2))
    type_before = type(sharding.split_train_data_by_dp(ARGS, BATCH, dp_size=2)[0])
    seen = {"frozen at first": loaded_frozen_modules(), "span": config.nvlink_span}
    seen["frozen after an old property"] = loaded_frozen_modules()

    before = definitions(current)
    import_modules(frozen=True)
    after = definitions(current)
    seen["changed"] = [path for path in before | after if before.get(path) is not after.get(path)]
    seen["shard types"] = {type_before, type(sharding.split_train_data_by_dp(ARGS, BATCH, dp_size=2)[0])}
    old_members = [path for path, item in after.items() if type(item).__name__ == "_FrozenMember"]
    seen["old members"] = {
        f"{cls}.{member}": hasattr(after[module, cls], member) for module, cls, member in old_members
    }
    return seen


@pytest.fixture(scope="module")
def seen():
    return run_ranks(observe_a_new_process, 1)[0]


def test_frozen_code_is_imported_only_on_use(seen):
    assert seen["frozen at first"] == set()
    assert seen["span"] == 2
    assert {name.rpartition(".")[2] for name in seen["frozen after an old property"]} == {"config", "layout"}


def test_importing_frozen_code_changes_no_definition_and_no_result_type(seen):
    assert seen["changed"] == []
    assert seen["shard types"] == {sharding.Shard}


def test_every_old_member_has_an_implementation(seen):
    assert {"RotaryTable.append", "RequestSampler.sample_kernel", "Sample.validate"} <= seen["old members"].keys()
    assert all(seen["old members"].values())


def test_shards_are_dicts_that_can_be_merged_after_pickling():
    shards = pickle.loads(pickle.dumps(sharding.split_train_data_by_dp(ARGS, BATCH, dp_size=2)))
    assert all(isinstance(shard, dict) for shard in shards)
    assert sharding.merge_shards(shards[::-1]) == BATCH
    with pytest.raises(ValueError, match="hold 2 samples of a split of 4"):
        sharding.merge_shards(shards[:1])


def test_the_traceback_of_an_invalid_configuration_has_one_adapter_frame():
    with pytest.raises(ConfigError) as caught:
        EngineConfig(max_requests=-1)
    assert sum("megatron_rollout/compat" in str(entry.path) for entry in caught.traceback) == 1
