"""The class that recognized conversations in 5eb94af."""

from megatron_rollout.engine.cache.prefix_cache import extend_hashes
from megatron_rollout.engine.conversations import Conversations

BLOCK = 16


def _hashes(tokens):
    hashes = []
    extend_hashes(hashes, tokens, BLOCK)
    return hashes


def test_the_released_class_still_works():
    conversations, prompt = Conversations(BLOCK), tuple(range(50))
    conversations.end(prompt, _hashes(prompt), step=0, seniority=7, continued=False)
    assert conversations.recognize(2 * prompt, _hashes(2 * prompt), 1).seniority == 7
