"""A rank that began with other FP8 weights computes its source's gradient after a heal. Use `pytest --transformer-engine`.

The tensors, layers and recipes are Transformer Engine's, and the backups are the framework's.
"""

import importlib
import queue
from argparse import Namespace
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch
from framework_modules import framework_module

from trainer_hooks.cells.ranks.checksums import fingerprint
from trainer_hooks.cells.ranks.state import named_weights, replicated_weights
from trainer_hooks.cells.ranks.state_transfer import receive_state, send_state
from trainer_hooks.cells.ranks.undefined_weights import checked_weights
from trainer_hooks.frameworks.rank.state import StatefulRank

pytestmark = [pytest.mark.only("slime"), pytest.mark.transformer_engine]

#: Transformer Engine's class for each --fp8-recipe that several cells accept.
RECIPES = {
    "tensorwise": "Float8CurrentScaling",
    "blockwise": "Float8BlockScaling",
    "mxfp8": "MXFP8BlockScaling",
}
WIDTH = 128


@pytest.fixture(autouse=True)
def gpu_with_every_recipe(monkeypatch):
    importlib.import_module("megatron.core")  # This installs the CPU runtime.
    quantization = importlib.import_module("transformer_engine.pytorch.quantization")
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda *_: (9, 0))  # Hopper needs the transposes.
    monkeypatch.setattr(quantization, "_MXFP8_SUPPORT", (True, ""))
    yield
    quantization.FP8GlobalStateManager.reset()


class Rank(StatefulRank):
    """The product's rank around two layers, without an optimizer. Its initial weights depend on `seed`."""

    role, optimizer, _active_model_tag = "actor", None, "actor"

    def __init__(self, recipe, seed, fp8_weights=True):
        import transformer_engine.pytorch as te
        from transformer_engine.common import recipe as recipes

        self.args = Namespace(num_rollout=2)
        self.recipe = getattr(recipes, RECIPES.get(recipe, "DelayedScaling"))()
        torch.manual_seed(seed)
        options = dict(bias=False, params_dtype=torch.bfloat16, init_method=lambda w: w.data.normal_(0, 0.1 / seed))
        with te.quantized_model_init(enabled=fp8_weights, recipe=self.recipe):
            layers = torch.nn.Sequential(te.Linear(WIDTH, 2 * WIDTH, **options), te.Linear(2 * WIDTH, WIDTH, **options))
        self.model = [layers]
        self.opt_param_scheduler = SimpleNamespace(state_dict=dict, load_state_dict=lambda state: None)
        self.weight_updater = SimpleNamespace(weight_version=0)
        backuper = framework_module("utils.tensor_backper").TensorBackuper
        weights = layers.named_parameters
        self.weights_backuper = backuper.create(weights, None) if hasattr(backuper, "create") else backuper(weights)
        self.weights_backuper.backup("actor")
        self._switch_model = self.weights_backuper.restore
        self._onloaded = lambda phase: torch.no_grad()

    def gradients(self):
        """Return the output of a fixed input, and the gradients of that input and of the weights."""
        import transformer_engine.pytorch as te

        (layers,) = self.model
        x = torch.randn(WIDTH, WIDTH, generator=torch.Generator().manual_seed(0)).bfloat16().requires_grad_()
        with te.autocast(recipe=self.recipe):
            output = layers(x)
        return [output, *torch.autograd.grad(output.float().square().sum(), [x, *layers.parameters()])]

    def step(self):
        _, _, *gradients = self.gradients()
        with torch.no_grad():
            for weight, gradient in zip(self.model[0].parameters(), gradients, strict=True):
                weight.copy_(weight.float() - 0.02 * gradient.sign())

    def later_results(self):
        """Take two steps with the model's weights and with each backup's, and return what they compute."""
        from transformer_engine.pytorch.quantization import FP8GlobalStateManager

        results = []
        for tag in (None, *sorted(self.weights_backuper.backup_tags)):
            if tag:
                self._switch_model(tag)
            self.step()
            results += self.gradients()
        FP8GlobalStateManager.reset()  # Otherwise the other rank's passes would also advance this rank's scales.
        return results


def heal(source, target):
    def link(outgoing, incoming):
        return SimpleNamespace(
            send=lambda tensor, _: outgoing.put(tensor.clone()),
            receive=lambda tensor, _: tensor.copy_(incoming.get(timeout=10)),
        )

    there, back = queue.Queue(), queue.Queue()
    with ThreadPoolExecutor(1) as sender:
        sent = sender.submit(send_state, link(there, back), 1, source.state())
        receive_state(link(back, there), 0, target.load_state, into=target.heal_buffers(), read_back=target.state)
        sent.result()


def assert_same_training(source, target):
    assert fingerprint(replicated_weights(target.model[0])) == fingerprint(replicated_weights(source.model[0]))
    assert list(checked_weights(named_weights(target.model[0]), lambda _: "the model"))
    expected = source.later_results()
    assert all(tensor.isfinite().all() and tensor.any() for tensor in expected)
    torch.testing.assert_close(target.later_results(), expected, rtol=0, atol=0)


@pytest.mark.parametrize("moment", ["before training", "within a rollout", "between rollouts"])
@pytest.mark.parametrize("fp8_weights", [True, False], ids=["fp8 weights", "bfloat16 weights"])
@pytest.mark.parametrize("recipe", RECIPES)
def test_a_healed_rank_trains_as_its_source(recipe, fp8_weights, moment):
    source, target = Rank(recipe, 1, fp8_weights), Rank(recipe, 2, fp8_weights)
    if moment != "before training":
        source.weights_backuper.backup("ref")
        source.step()
        source.weights_backuper.backup("actor")
    if moment == "within a rollout":
        source._unfinished = True
        source.step()
    heal(source, target)
    assert_same_training(source, target)


@pytest.mark.parametrize("lacks_it", ["source", "target"])
@pytest.mark.parametrize("recipe", ["tensorwise", "blockwise"])
def test_a_heal_needs_no_columnwise_copy_on_either_side(recipe, lacks_it):
    ranks = dict(source=Rank(recipe, 1), target=Rank(recipe, 2))
    for weight in ranks[lacks_it].model[0].parameters():
        weight.update_usage(columnwise_usage=False)
    heal(**ranks)
    assert_same_training(**ranks)


def test_a_heal_does_not_revive_an_outdated_transpose():
    source, target = Rank("tensorwise", 1), Rank("tensorwise", 2)
    source._unfinished = True
    for weight in source.model[0].parameters():  # A sharded optimizer step writes only the rowwise copy.
        weight._data.copy_(weight._data.flip(0))
        weight._reset_caches()
    heal(source, target)
    assert_same_training(source, target)


@pytest.mark.parametrize("fp8_weights", [True, False], ids=["fp8 weights", "bfloat16 weights"])
@pytest.mark.parametrize("recipe", RECIPES)
def test_the_self_test_passes_and_changes_nothing(recipe, fp8_weights):
    checked, untouched = Rank(recipe, 1, fp8_weights), Rank(recipe, 1, fp8_weights)
    checked.check_state()
    assert_same_training(untouched, checked)
    checked.check_state()


def test_the_self_test_ignores_the_history_of_a_layer_that_never_runs_in_fp8():
    """The frameworks build such a layer, as with --first-last-layers-bf16, with Transformer Engine's default recipe."""
    rank = Rank("delayed", 1)
    rank.check_state()
    assert not any(isinstance(value, bytes) for value in rank.state()["model"][0].values())
