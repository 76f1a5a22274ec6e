"""A program that drives recurrent layers itself, as it could before they had rings, gets the right outputs."""

import pytest


def _drive(rank, world, checkpoint):
    """Return the hidden states of one prefill, and those of the same tokens in hand-made steps with a draft token."""
    import numpy as np
    import torch
    from megatron_ranks import build_rank

    rollout = build_rank(checkpoint, speculative_algorithm="ngram", speculative_num_steps=1)
    from megatron_rollout.engine.batch import Batch
    from megatron_rollout.engine.forward import Forward
    from megatron_rollout.engine.kv_cache import KVCache

    model, architecture, config = rollout.model, rollout.architecture, rollout.spec.engine
    sizes = dict(blocks=3, block_size=config.block_size_tokens, slots=2, tp=1, dtype=torch.float32)
    cache = KVCache(architecture, range(architecture.num_layers), **sizes, unverified=2)
    forward = Forward(model, architecture, cache, config, blocks=2, max_tokens=32)

    @torch.inference_mode()
    def step(tokens, cached, target=0):
        decodes, positions = cached > 0, np.arange(cached, cached + len(tokens))
        by_request = np.array([0]), np.array([cached]), np.array([len(tokens)]), np.array([[0, 1]])
        states = np.array([[0 if decodes else -1, target, 0, 0]])
        by_token = np.array(tokens), positions, positions
        width = len(tokens) if decodes else 1
        forward.load(
            Batch(int(decodes), 1, *by_request, np.zeros(int(decodes), int), *by_token, states, width=width),
            len(tokens),
        )
        if width > 1:
            forward.relocate(torch.from_numpy(np.stack((positions, positions, positions + 1)))[:, None])
        return forward(model.embedding(torch.tensor([tokens]), None))

    text, rejected = list(range(5, 25)), 99
    expected, found = step(text, 0), [step(text[:4], 0)]
    for position in range(4, len(text)):
        if position % 3:
            found.append(step(text[position : position + 1], position))
        else:
            found.append(step([text[position], rejected], position, target=-1)[:1])
            with pytest.warns(DeprecationWarning, match="commit_states"):
                forward.commit_states(2)
    return (torch.cat(found) - expected).abs().max().item()


def test_hand_made_batches_and_a_cache_without_a_ring_size_still_work(one_rank, checkpoints):
    (error,) = one_rank.run(_drive, str(checkpoints["qwen3_5_text"]))
    assert error < 1e-4
