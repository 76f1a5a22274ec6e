"""Our side of the adapter for slime 0.4.0, against a stand-in for its rollout manager. The release itself is not run."""

import importlib
import sys
from argparse import ArgumentParser, Namespace
from types import ModuleType, SimpleNamespace
from unittest import mock

import pytest
import ray
from scripts import alone

from tests.chaos.testbed import timing
from trainer_hooks.frameworks.launcher import launch as launcher
from trainer_hooks.frameworks.options.args import add_launcher_arguments
from trainer_hooks.frameworks.servers.manager import WatchingManager
from trainer_hooks.frameworks.settings import Settings
from trainer_hooks.frameworks.slime.rollouts import with_megatron_servers
from trainer_hooks.frameworks.slime.v0_4 import adapt
from trainer_hooks.slime import FRAMEWORK

pytestmark = pytest.mark.only("slime")


class Manager:
    def __init__(self):
        self.calls = []
        self.engines = [mock.Mock(), mock.Mock()]

    def __getattr__(self, name):
        def remote(*arguments):
            if name == "get_updatable_engines_and_lock":
                return self.engines, None, 0, [1, 1], [0, 1], [{}, {}]
            self.calls.append(name)
            if name == "remove_engine":
                self.engines[arguments[0]] = None
            elif name == "recover_updatable_engines":
                self.engines = [engine or mock.Mock() for engine in self.engines]

        return SimpleNamespace(remote=remote)


@pytest.fixture
def v0_4(monkeypatch):
    monkeypatch.setitem(sys.modules, "slime.data", mock.Mock())
    monkeypatch.setattr(ray, "get", lambda value, **_: value)
    return importlib.import_module("trainer_hooks.frameworks.slime.v0_4_cells")


@pytest.fixture
def control(v0_4):
    limits = dict(max_cell_restarts=5, cell_start_timeout=60.0, cross_cell_timeout=60.0)
    return v0_4._SlimeRestarts(Namespace(offload_rollout=False, rollout_external=False, **limits), Manager())


@pytest.mark.parametrize("paused", [False, True])
def test_paused_servers_get_no_generating_health_check(control, paused):
    control.prepare_update(0, paused, False)
    assert ("remove_unhealthy_engines" in control._manager.calls) != paused


def test_a_server_that_fails_a_call_is_restarted(control):
    control.drop(1, "it hangs")
    control.prepare_update(0, True, False)
    assert all(server.handle for server in control.roster())
    assert [entry.kind for entry in control.report(0).entries] == ["cell_dead", "cell_restarted"]


def test_a_server_is_stopped_through_its_group(v0_4):
    groups = [mock.Mock(engines=["a"]), mock.Mock(engines=["b", "c"])]
    serving = SimpleNamespace(args=Namespace(rollout_health_check_timeout=7), servers={})
    serving._updatable_server = lambda: SimpleNamespace(server_groups=groups)
    v0_4._remove_engine(serving, 2)
    assert [group.retire_engine.call_args_list for group in groups] == [[], [mock.call(1, timeout=7)]]


class KeptManager:
    """Like 0.4.0's manager, it builds its data source once, and skips `load` when it replays from its journal."""

    def __init__(self, args):
        from slime.rollout.data_source import RolloutDataSource

        self.args = args
        self.servers = {"policy": None}
        self.batch_builder = mock.Mock()
        self.replays = sys.modules["slime.ray.training_recovery"].training_recovery_enabled(args)
        self.data_source = RolloutDataSource(Namespace(**vars(args) | {"rollout_global_dataset": False}))
        self.data_source.args = args
        self.versions = ["1", "1"]

    def load(self, rollout_id):
        if not self.replays:
            self.data_source.load(rollout_id)

    def _get_rollout_data(self, rollout_id):
        samples = [sample for (sample,) in self.data_source.get_samples(2)]
        for sample, version in zip(samples, self.versions, strict=True):
            sample.weight_versions = [version]
            sample.response_length = 1
        return samples, None

    def generate(self, rollout_id):
        return [SimpleNamespace(inner=self._get_rollout_data(rollout_id)[0])]

    def clear_updatable_num_new_engines(self): ...


def launch(save, **options):
    """Patch slime as the launcher does, and return a function that starts a driver's manager as 0.4.0 does."""
    from slime.ray import placement_group, rollout

    named = {}

    def actor_options(actor, name=None, lifetime=None, get_if_exists=False, **_):
        def remote(args):
            if get_if_exists and name in named:
                return named[name]
            manager = actor.__ray_actor_class__(args)
            if lifetime == "detached":
                named[name] = manager
            return manager

        return SimpleNamespace(remote=remote)

    sys.modules["slime.data"] = mock.Mock()
    sys.modules["slime.ray.training_recovery"] = journal = ModuleType("training_recovery")
    journal.training_recovery_enabled = lambda args: args.replays
    sys.modules["slime.ray.serving"] = serving = ModuleType("serving")
    serving.ServingCluster = ray.remote(type("ServingCluster", (), {}))
    ray.actor.ActorClass.options = actor_options
    rollout.RolloutManager = ray.remote(KeptManager)
    placement_group.RolloutStartup = mock.Mock()
    launcher.near_driver = lambda: None
    args = Namespace(save=str(save), save_interval=2, num_rollout=9, n_samples_per_prompt=1, rollout_shuffle=False)
    args.rollout_function_path = "slime.rollout.sglang_rollout.generate_rollout"
    args.data_source_path = "slime.data.data_source.RolloutDataSourceWithBuffer"
    vars(args).update({"load": None, "load_debug_rollout_data": None, "replays": False} | options)
    args.rollout_external = False
    adapt(FRAMEWORK).read(lambda: args)
    importlib.import_module("trainer_hooks.frameworks.slime.v0_4_cells").use_trainer_cells(args)
    assert issubclass(serving.ServingCluster.__ray_actor_class__, WatchingManager), "also with SGLang's servers"
    kept = dict(name="session", namespace="recovery", lifetime="detached", get_if_exists=True)
    return lambda **changed: rollout.RolloutManager.options(**kept).remote(Namespace(**vars(args) | changed))


def prompts_after_a_restart(save, replays, checkpoint):
    start = launch(save, replays=replays)
    manager = start()
    for rollout_id in range(3):  # As in `train_async.py`, rollout 2 is drawn before the checkpoint of rollout 1.
        manager.generate(rollout_id)
    manager.data_source.save(1)
    manager = start(load=str(save) if checkpoint >= 0 else None)
    manager.load(checkpoint)
    return [sample.index for sample in manager.generate(checkpoint + 1)[0].inner]


@pytest.mark.parametrize(
    ("replays", "checkpoint", "prompts"), [(False, 1, [4, 5]), (True, 1, [4, 5]), (False, -1, [0, 1])]
)
def test_a_restart_skips_no_prompt(tmp_path, replays, checkpoint, prompts):
    assert alone(prompts_after_a_restart, tmp_path, replays, checkpoint) == prompts


def train_on_a_stale_sample(save):
    from trainer_hooks.frameworks.driver.cell_group import FrameworkCells

    manager = launch(save)()
    v0_4 = sys.modules["trainer_hooks.frameworks.slime.v0_4_cells"]
    ray.get = lambda value: value
    handle = SimpleNamespace(end_update=SimpleNamespace(remote=manager.end_update))
    v0_4._SlimeRestarts(manager.args, handle).end_update(5)
    manager.versions = ["5", "4"]
    boxes = manager.generate(0)
    FrameworkCells.async_train = lambda *_: []
    run = mock.MagicMock()
    for _ in ("critic", "actor"):
        cells = object.__new__(v0_4._Cells)
        cells.run = run
        cells.async_train(0, boxes)
    return [sample.loss_mask for sample in boxes[0].inner], [
        (*one.args, one.kwargs) for one in run.log.append.mock_calls
    ]


def test_samples_of_stale_weights_are_masked_and_logged_once(tmp_path):
    masks, [(first_kind, _), (kind, fields)] = alone(train_on_a_stale_sample, tmp_path)
    assert first_kind == "generation_ended"
    assert masks == [None, [0]]
    assert (kind, fields["trained"], fields["masked"]) == ("weight_versions", {"5": 1}, {"4": 1})


def error_of_a_dead_engine():
    from slime.backends.megatron_utils.update_weight import update_weight_from_distributed as updater

    from trainer_hooks.frameworks.rank.train_actor import FrameworkRank

    sys.modules["slime.data"] = mock.Mock()
    rank = object.__new__(importlib.import_module("trainer_hooks.frameworks.slime.v0_4_cells")._Rank)
    vars(rank).update(_active_model_tag="actor", weight_updater=None, weights_backuper=mock.Mock())
    rank.timeouts = SimpleNamespace(last_cell_s=1.0)
    FrameworkRank.init = lambda *_: 0
    rank.init(Namespace(), "actor")
    ray.get = mock.Mock(side_effect=ray.exceptions.ActorDiedError())
    updater.ray.get(["a call to the engine"])
    return type(rank._guard.error)


def test_a_dead_engine_does_not_raise_in_the_weight_update():
    assert alone(error_of_a_dead_engine) is ray.exceptions.ActorDiedError


def test_slime_sees_the_same_options_after_a_restart_with_other_cells(v0_4):
    parser = add_launcher_arguments(ArgumentParser())
    first = parser.parse_args(["--num-trainer-cells", "4", "--rollout-backend", "megatron"])
    changed = "--num-trainer-cells 3 --on-cell-failure wait --control-port 1 --no-warm-spares --restart-gpu-wait 1"
    changed += " --recovery-save-interval 3"
    second = parser.parse_args(f"{changed} --heartbeat-misses 9 --output-dir other --rollout-backend megatron".split())
    Settings(second).resumes_run = True
    assert [v0_4._withhold(args)["num_trainer_cells"] for args in (first, second)] == [4, 3]
    assert first == second
    assert first.rollout_backend == "megatron" and "rollout_http_token" in first


def test_the_testbed_waits_for_the_router_in_the_module_that_starts_it():
    timing.wait_for_the_router(ModuleType("rollout"))
    deployment = ModuleType("deployment")
    deployment._start_router = lambda: ("127.0.0.1", 1)
    timing.wait_for_the_router(deployment)
    with mock.patch("socket.create_connection") as connect:
        assert deployment._start_router() == ("127.0.0.1", 1)
    connect.assert_called_once()


def engine_class_of_a_tree_before_0_4():
    from slime.backends.sglang_utils.sglang_engine import SGLangEngine

    sys.modules["slime.backends.sglang_utils.engine_group"] = group = ModuleType("engine_group")
    group.SGLangEngine = SGLangEngine
    ray.get = lambda value: value
    with_megatron_servers(type("RolloutManager", (), {"servers": {}}))()
    return group.SGLangEngine.__name__


def test_a_module_that_has_imported_the_engine_class_gets_ours():
    assert alone(engine_class_of_a_tree_before_0_4) == "SlimeServerActor"
