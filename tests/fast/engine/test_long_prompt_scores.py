"""Scoring a long prompt takes bounded memory in the MLPs, and a prompt that still does not fit fails alone."""

from unittest import mock

import pytest
import torch
from megatron_ranks import build_rank, drain
from tiny_models import load_reference, logprobs

from megatron_rollout.types import GenerationRequest, SamplingParams

PROMPT = tuple(range(3, 40))


def _add(engine, name, prompt, tokens):
    engine.add(GenerationRequest(name, prompt, SamplingParams(max_new_tokens=tokens, prompt_logprobs=True)))


def _in_chunks(rank, world, checkpoint, sequence_parallel):
    from megatron_rollout.engine import prompt_logprobs

    engine = build_rank(checkpoint, tp=world, sequence_parallel=sequence_parallel).engine
    mlp = engine.model.decoder.layers[-1].mlp
    _add(engine, "one", PROMPT, 0)
    with (
        mock.patch.object(prompt_logprobs, "_MLP_POSITIONS", 8),
        mock.patch.object(mlp, "_experts", wraps=mlp._experts) as experts,
    ):
        found = drain(engine)["one"].prompt_logprobs
    return found, max(len(call.args[0]) for call in experts.call_args_list)


@pytest.mark.parametrize("sequence_parallel", [False, True])
def test_chunks_give_the_logprobs_of_transformers(two_ranks, checkpoints, sequence_parallel):
    (found, largest), _ = two_ranks.run(_in_chunks, str(checkpoints["deepseek_v3"]), sequence_parallel)
    assert largest == 8
    expected = logprobs(load_reference(checkpoints["deepseek_v3"]), PROMPT[:1], list(PROMPT[1:]))
    assert found[1:] == pytest.approx(expected, abs=1e-4)


def _out_of_memory(rank, world, checkpoint):
    from megatron_rollout.engine import prompt_logprobs

    def embedding(module, inputs, output):
        if world == 1 and len(output) == len(PROMPT):
            raise torch.OutOfMemoryError

    engine = build_rank(checkpoint, tp=world).engine
    engine.model.embedding.register_forward_hook(embedding)
    for name, prompt, tokens in (("long", PROMPT, 0), ("long, generating", PROMPT, 3), ("short", PROMPT[:5], 3)):
        _add(engine, name, prompt, tokens)
    reserve = mock.Mock(side_effect=torch.OutOfMemoryError if rank == 1 else None)
    with mock.patch.multiple(prompt_logprobs, _MLP_POSITIONS=8, _reserve=reserve):
        return drain(engine)


@pytest.mark.parametrize("ranks", ["one_rank", "two_ranks"])
def test_a_prompt_that_does_not_fit_fails_alone(request, checkpoints, ranks):
    for outputs in request.getfixturevalue(ranks).run(_out_of_memory, str(checkpoints["llama"])):
        short = outputs.pop("short")
        assert short.output_ids and len(short.prompt_logprobs) == 5 and len(outputs) == 2
        for output in outputs.values():
            assert output.finish_reason == "error" and "a prompt of 37 tokens" in output.error
