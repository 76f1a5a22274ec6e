"""Requests go to the attention DP group that has their prefix, as long as the groups stay balanced."""

import random
from collections import Counter

import pytest

from megatron_rollout.engine.attention_dp.placement import Placement

BLOCK = 16


def _placement(groups=4, **options):
    return Placement(groups, **dict(max_requests=1024, blocks=10**5, block_size=BLOCK, affinity=True) | options)


def _text(rng, length):
    return tuple(rng.choices(range(1000), k=length))


def _loads(placement):
    return sorted(Counter(group for group, _ in placement.placed.values()).values())


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("system", [0, 20 * BLOCK])
def test_samples_and_later_turns_join_their_prompt(seed, system):
    rng, placement = random.Random(seed), _placement()
    common = _text(rng, system)
    prompts = [common + _text(rng, rng.randint(BLOCK, 5 * BLOCK)) for _ in range(32)]
    texts = {(number, sample): prompt for number, prompt in enumerate(prompts) for sample in range(8)}
    groups = {key: placement.place(str(key), text, 500) for key, text in texts.items()}
    assert all(group == groups[number, 0] for (number, _), group in groups.items())
    assert _loads(placement) == [64] * 4
    for key in rng.choices(list(texts), k=1000):
        placement.remove(str(key))
        texts[key] += _text(rng, rng.randint(1, 10 * BLOCK))
        assert placement.place(str(key), texts[key], 500) == groups[key]


def test_one_prompt_with_many_samples_is_spread():
    placement = _placement()
    for sample in range(256):
        placement.place(str(sample), (1,) * 100, 500)
    assert _loads(placement) == [64] * 4


@pytest.mark.parametrize("limit", [dict(max_requests=2), dict(blocks=64), dict(affinity=False)])
def test_a_request_does_not_wait_for_its_prefix_while_another_group_has_room(limit):
    placement = _placement(**limit)
    for sample in range(8):
        placement.place(str(sample), (1,) * 100, 500)
    assert _loads(placement) == [2] * 4


def test_old_prompts_are_forgotten():
    rng, placement = random.Random(0), _placement(blocks=8)
    for _ in range(100):
        placement.place("one", _text(rng, BLOCK), 20)
        placement.remove("one")
    assert max(len(group.prompts) for group in placement._groups) == 8


def test_a_conversation_stays_in_its_group_although_only_another_has_room():
    rng, placement = random.Random(0), _placement(groups=2, blocks=64)
    prompt = ()
    for _ in range(2):
        prompt += _text(rng, 2 * BLOCK)
        assert placement.place("agent", prompt, 500) == 0
        placement.remove("agent")
    assert placement.place("large", _text(rng, BLOCK), 1000) == 0
    assert placement.place("agent", prompt + _text(rng, BLOCK), 500) == 0
