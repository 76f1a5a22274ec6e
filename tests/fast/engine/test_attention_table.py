"""The table of attention implementations, and the recipe for a new variant in docs/design/contributing.md."""

import contextlib
import dataclasses
import pkgutil
from unittest import mock

import pytest
from megatron_ranks import build_rank, drain
from tiny_models import load_reference, make_model

from megatron_rollout.types import GenerationRequest, SamplingParams

CHUNK = 8


@pytest.fixture(scope="module")
def chunked(tmp_path_factory):
    """A checkpoint with a key that transformers' class for Mistral lacks. A token sees only its own chunk."""
    path = tmp_path_factory.mktemp("chunked") / "model"
    return str(make_model("mistral", path, sliding_window=None, attention_chunk_size=CHUNK))


def _recipe():
    """Return the recipe's edits as patches, by the file in which a contributor makes them."""
    import torch

    from megatron_rollout.engine.attention import choose, dense
    from megatron_rollout.engine.cache.fp8 import read_places
    from megatron_rollout.model import architecture, families, hf_config, layer_types

    @dataclasses.dataclass(frozen=True)
    class AttentionConfig(architecture.AttentionConfig):
        chunk: int | None = None

    def attention_layers(config, family):
        layers = layer_types.attention_layers(config, family)
        return tuple(AttentionConfig(**vars(layer), chunk=config.get("attention_chunk_size")) for layer in layers)

    class ChunkedAttention(dense.DenseAttention):
        variants = ("chunk",)

        def attend(self, q):
            batch, out, chunk = self.context.batch, torch.zeros_like(q), self.kind.chunk
            size = self.context.config.block_size_tokens
            rows = torch.arange(len(batch.slots)).repeat_interleave(torch.from_numpy(batch.counts))
            for token, (row, position) in enumerate(zip(rows, batch.positions, strict=True)):
                seen = torch.arange(position // chunk * chunk, position + 1)
                places = self.context.table[row, seen // size] * size + seen % size
                k, v = (x.transpose(0, 1) for x in read_places((self.keys, self.values), self.scales, places, q.dtype))
                attended = torch.nn.functional.scaled_dot_product_attention(q[token, :, None], k, v, enable_gqa=True)
                out[token] = attended[:, 0]
            return out

    def layer_type(architecture, number):
        return "chunked" if architecture.attention(number).chunk else "dense"

    mistral = dataclasses.replace(families.FAMILIES["mistral"], reads=("attention_chunk_size",))
    return {
        "families.py": [mock.patch.dict(families.FAMILIES, mistral=mistral)],
        "layer_types.py": [mock.patch.object(hf_config, "attention_layers", attention_layers)],
        "chunked.py": [mock.patch.object(dense, "ChunkedAttention", ChunkedAttention, create=True)],
        "choose.py": [
            mock.patch.dict(choose.IMPLEMENTATIONS, chunked={"torch": "dense:ChunkedAttention"}),
            mock.patch.object(choose, "layer_type", layer_type),
        ],
    }


@contextlib.contextmanager
def _following_the_recipe(skipped=""):
    with contextlib.ExitStack() as edits:
        for patch in (patch for file, patches in _recipe().items() if file != skipped for patch in patches):
            edits.enter_context(patch)
        yield


def _generate(rank, world, checkpoint):
    import torch

    from megatron_rollout.engine.attention import choose
    from megatron_rollout.model.layers.attention import CoreAttention

    with _following_the_recipe():
        engine = build_rank(checkpoint, max_tokens=16, max_requests=4).engine
        with pytest.raises(ValueError, match="'triton' has no kernels for chunked attention; use 'torch'"):
            choose.choose_attention(engine.architecture, 0, "triton")
    core = next(module for module in engine.model.modules() if isinstance(module, CoreAttention))
    with pytest.raises(NotImplementedError, match="for training does not implement attention with chunk=8"):
        core(*torch.zeros(3, 2, 1, 1, 4), packed_seq_params=None)
    for length in (3, 21):
        engine.add(GenerationRequest(str(length), tuple(range(length)), SamplingParams(max_new_tokens=9, seed=1)))
    return list(drain(engine).values())


def test_the_recipe_takes_a_config_key_to_the_logprobs(one_rank, chunked):
    import torch

    (outputs,) = one_rank.run(_generate, chunked)
    model = load_reference(chunked)
    for output in outputs:
        ids = torch.tensor([[*output.prompt_ids, *output.output_ids]])
        at = torch.arange(ids.shape[1])
        hidden = (at[:, None] < at) | (at[:, None] // CHUNK != at // CHUNK)
        mask = torch.zeros(hidden.shape).masked_fill(hidden, -torch.inf)
        scores = model(ids, attention_mask=mask[None, None]).logits[0, :-1].log_softmax(-1).gather(1, ids[0, 1:, None])
        assert output.logprobs == pytest.approx(scores[len(output.prompt_ids) - 1 :, 0].tolist(), abs=1e-4)


def _start_without(rank, world, checkpoint, skipped, message):
    with _following_the_recipe(skipped), pytest.raises((ValueError, NotImplementedError), match=message):
        build_rank(checkpoint, max_tokens=16, max_requests=4)


@pytest.mark.parametrize(
    ("skipped", "message"),
    [
        ("families.py", "attention_chunk_size=8 is not supported"),
        ("layer_types.py", "attention_chunk_size is listed in the family's `reads`, but is not implemented"),
        ("choose.py", "DenseAttention does not implement attention with chunk=8"),
    ],
)
def test_a_skipped_step_of_the_recipe_is_an_error(one_rank, chunked, skipped, message):
    one_rank.run(_start_without, chunked, skipped, message)


def _wrong_entries(rank, world):
    from megatron_rollout.engine.attention import base, choose

    paths = [path for row in choose.IMPLEMENTATIONS.values() for path in row.values()]
    return [
        path for path in paths if not issubclass(pkgutil.resolve_name(f"{choose.__package__}.{path}"), base.Attention)
    ]


def test_every_entry_names_an_implementation(one_rank):
    assert one_rank.run(_wrong_entries) == [[]]
