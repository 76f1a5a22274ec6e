"""The released `score_prompt` takes bounded memory in the MLPs, and all ranks refuse a prompt that does not fit."""

from unittest import mock

import pytest
import torch
from megatron_ranks import build_rank
from tiny_models import load_reference, logprobs

from megatron_rollout.types import GenerationRequest, SamplingParams

PROMPT = tuple(range(3, 40))


def _score(engine, prompt):
    from megatron_rollout.engine.prompt_logprobs import score_prompt

    request = GenerationRequest("one", prompt, SamplingParams(max_new_tokens=0, prompt_logprobs=True))
    return score_prompt(engine.model, request, raw_logprobs=False, vocab_size=128, groups=engine.groups)[
        "prompt_logprobs"
    ]


def _in_chunks(rank, world, checkpoint, sequence_parallel):
    from megatron_rollout.compat.frozen import scoring

    engine = build_rank(checkpoint, tp=world, sequence_parallel=sequence_parallel).engine
    mlp = engine.model.decoder.layers[-1].mlp
    with (
        mock.patch.object(scoring, "_MLP_POSITIONS", 8),
        mock.patch.object(mlp, "_experts", wraps=mlp._experts) as experts,
    ):
        found = _score(engine, PROMPT)
    return found, max(len(call.args[0]) for call in experts.call_args_list)


@pytest.mark.parametrize("sequence_parallel", [False, True])
def test_chunks_give_the_logprobs_of_transformers(two_ranks, checkpoints, sequence_parallel):
    (found, largest), _ = two_ranks.run(_in_chunks, str(checkpoints["deepseek_v3"]), sequence_parallel)
    assert largest == 8
    expected = logprobs(load_reference(checkpoints["deepseek_v3"]), PROMPT[:1], list(PROMPT[1:]))
    assert found[1:] == pytest.approx(expected, abs=1e-4)


def _out_of_memory(rank, world, checkpoint):
    from megatron_rollout.compat.frozen import scoring

    def embedding(module, inputs, output):
        if world == 1 and len(output) == len(PROMPT):
            raise torch.OutOfMemoryError

    engine = build_rank(checkpoint, tp=world).engine
    engine.model.embedding.register_forward_hook(embedding)
    reserve = mock.Mock(side_effect=torch.OutOfMemoryError if rank == 1 else None)
    with mock.patch.multiple(scoring, _MLP_POSITIONS=8, _reserve=reserve):
        with pytest.raises(RuntimeError, match="a prompt of 37 tokens"):
            _score(engine, PROMPT)
        return _score(engine, PROMPT[:5])


@pytest.mark.parametrize("ranks", ["one_rank", "two_ranks"])
def test_all_ranks_refuse_a_prompt_that_does_not_fit(request, checkpoints, ranks):
    for short in request.getfixturevalue(ranks).run(_out_of_memory, str(checkpoints["llama"])):
        assert len(short) == 5
