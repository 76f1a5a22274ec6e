"""Adapter updates that are interrupted, and that meet incomplete base weights."""

import pickle
import random
from itertools import product
from unittest import mock

import pytest

pytestmark = pytest.mark.e2e
CONFIG = {"r": 4, "lora_alpha": 8}
NO_GROUP = dict(group_name="gone", names=[], dtypes=[], shapes=[])


class Sender:
    """Makes a trainer's calls on one rank. `expected` has the logprobs with each adapter, and with none."""

    def __init__(self, checkpoint, world):
        from lora_support import random_adapter
        from megatron_ranks import build_rank
        from safetensors.torch import load_file

        self.rank = build_rank(checkpoint, tp=world, releasable_weights=True)
        self.base = list(load_file(f"{checkpoint}/model.safetensors").items())
        self.adapters = [
            {
                f"{name.removesuffix('.weight')}.lora_{letter}.weight": matrix
                for name, pair in random_adapter(self.rank, seed).items()
                for letter, matrix in zip("AB", pair, strict=True)
            }
            for seed in range(2)
        ]
        self.expected = {None: self.logprobs()}
        for number in range(2):
            self.load(number)
            self.expected[number] = self.logprobs()

    def logprobs(self):
        from megatron_ranks import drain

        from megatron_rollout.types import GenerationRequest, SamplingParams

        sampling = SamplingParams(max_new_tokens=0, prompt_logprobs=True)
        self.rank.engine.add(GenerationRequest("x", tuple(range(3, 40, 5)), sampling))
        return drain(self.rank.engine)["x"].prompt_logprobs[1:]

    def serves(self):
        """Return the adapter whose logprobs the rank gives, or why it serves nothing."""
        if not self.rank.has_weights:
            assert self.rank.engine.suspended
            return self.rank.updates.lacking
        found = self.logprobs()
        (number,) = (number for number, own in self.expected.items() if found == pytest.approx(own, abs=1e-5))
        assert self.rank.adapter.name == ("" if number is None else "a")
        return number

    def begin(self):
        self.rank.do_begin_weight_update()

    def end(self):
        self.rank.do_end_weight_update()

    def unload(self):
        self.rank.do_unload_lora_adapter("a")

    def load(self, number):
        self.rank.do_load_lora_adapter_from_tensors("a", CONFIG, [pickle.dumps(self.adapters[number])])

    def send(self, tensors):
        self.rank.do_update_weights_from_tensor([pickle.dumps(list(tensors))])

    def lose_adapter(self):
        """The transfer fails before anything is written."""
        with pytest.raises((ValueError, RuntimeError)):
            self.rank.do_load_lora_adapter_from_tensors("a", CONFIG, [b"cut off"])

    def lose_group(self):
        """The broadcast is refused, as after a failure in its group."""
        with pytest.raises(ValueError, match="was not joined"):
            self.rank.do_load_lora_adapter_from_distributed("a", CONFIG, **NO_GROUP)

    def fail_halfway(self):
        """The last rank fails after it has written a half of the adapter. The others write all of it."""
        load = self.rank.adapter.load

        def half(name, pairs, scale):
            if self.rank.cell_rank < self.rank.cell_group.size() - 1:
                return load(name, pairs, scale)
            load(name, dict(list(pairs.items())[::2]), scale)
            raise RuntimeError("out of memory")

        with mock.patch.object(self.rank.adapter, "load", half), pytest.raises((ValueError, RuntimeError)):
            self.load(0)

    def update(self, number):
        self.begin()
        self.unload()
        self.load(number)
        self.end()


def _interruptions(rank, world, checkpoint):
    sender = Sender(checkpoint, world)
    for interruption in (lambda: None, sender.lose_adapter, sender.fail_halfway, lambda: sender.load(1)):
        sender.begin()
        sender.unload()
        interruption()
        assert "adapter a is not complete" in sender.serves()
        sender.update(0)
        assert sender.serves() == 0
    unloads = sender.unload, lambda: sender.send(sender.base)
    for unload, interruption in product(unloads, (sender.lose_adapter, sender.lose_group, sender.fail_halfway)):
        sender.begin()
        unload()
        interruption()
        with pytest.raises(ValueError, match="ended without its adapter"):
            sender.end()  # The sender's other ranks finish its update.
        sender.begin()
        unload()
        sender.load(1)
        sender.end()
        assert sender.serves() == 1

    sender.rank.do_register_lora_adapter("a", CONFIG)
    matrices = [(f"a:{name}", matrix) for name, matrix in sender.adapters[0].items()]
    failures = (
        lambda: sender.rank.do_update_weights_from_tensor([b"cut off"]),
        lambda: sender.rank.do_update_weights_from_distributed(**NO_GROUP),
    )
    for arrived, fail in product((matrices[:4], sender.base), failures):
        sender.begin()
        sender.send(arrived)
        with pytest.raises((ValueError, RuntimeError)):
            fail()
        with pytest.raises(ValueError, match="its adapter may be incomplete"):
            sender.end()
    sender.begin()
    sender.send(sender.base + matrices)
    sender.end()
    assert sender.serves() == 0


def test_an_interrupted_adapter_update_can_be_repeated(two_ranks, checkpoints):
    two_ranks.run(_interruptions, str(checkpoints["qwen3"]))


def _incomplete_base(rank, world, checkpoint):
    sender = Sender(checkpoint, world)
    sender.begin()
    sender.unload()
    sender.send(sender.base[:3])
    with pytest.raises(ValueError, match="no base weights for the adapter"):
        sender.load(0)
    with pytest.raises(ValueError, match="ended, without"):
        sender.end()
    sender.begin()
    sender.send(sender.base)
    sender.load(0)
    sender.end()
    assert sender.serves() == 0
    sender.rank.updates.begin()
    sender.rank.updates.invalidate("discarded")
    sender.unload()
    assert sender.serves() == "discarded"


def test_an_adapter_does_not_hide_incomplete_base_weights(one_rank, checkpoints):
    one_rank.run(_incomplete_base, str(checkpoints["qwen3"]))


def _random_calls(rank, world, checkpoint):
    sender = Sender(checkpoint, world)
    rng = random.Random(0)
    calls = [sender.begin, sender.end, sender.unload, sender.lose_adapter, sender.fail_halfway, sender.rank.do_resume]
    calls += [lambda: sender.load(0), lambda: sender.load(1)]
    served = set()
    for _ in range(30):
        for call in rng.choices(calls, k=rng.randint(1, 6)):
            try:
                call()
            except ValueError as error:
                assert "base weights" not in str(error)
            if not sender.rank.engine.suspended:
                served.add(sender.serves())
        sender.update(number := rng.randrange(2))
        assert sender.serves() == number
    assert served == {None, 0, 1}


def test_after_any_calls_a_whole_adapter_or_none_is_served_and_an_update_succeeds(one_rank, checkpoints):
    one_rank.run(_random_calls, str(checkpoints["qwen3"]))
