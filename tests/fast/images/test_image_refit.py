"""Weight updates with and without the vision encoder's tensors."""

import pytest
import torch
from megatron_ranks import build_rank, drain
from refit_payloads import _payload
from safetensors.torch import save_file
from tiny_vlms import END, PAD, START, Reference, make_vlm, picture

from megatron_rollout.model.vision.processor import ImageProcessor
from megatron_rollout.refit.tensors import unfused
from megatron_rollout.types import GenerationRequest, SamplingParams


def _split(reference):
    """Return the text and the vision tensors. The experts are transposed, as in released Qwen3-VL checkpoints."""
    tensors = {n: (t.mT if ".experts." in n else t).contiguous() for n, t in reference.model.state_dict().items()}
    return ({n: t.clone() for n, t in tensors.items() if ("visual" in n) == vision} for vision in (False, True))


def _updates(rank, world, checkpoint, trained):
    old, new, uris = Reference(checkpoint), Reference(trained), [picture(64, 48)]
    (old_text, old_vision), (new_text, new_vision) = _split(old), _split(new)
    save_file(old_text, f"{checkpoint}/model.safetensors")
    rollout = build_rank(checkpoint)
    ids, images = ImageProcessor(checkpoint)([1, START, PAD, END], uris, 100)
    request = GenerationRequest("a", tuple(ids), SamplingParams(max_new_tokens=4), images=images)

    def send(version, *buckets):
        for bucket in buckets:
            rollout.do_update_weights_from_tensor([_payload(list(bucket.items()))], weight_version=version)

    def matches(reference):
        assert rollout.has_weights and not rollout.engine.suspended
        rollout.engine.check(request)
        rollout.engine.add(request)
        output = drain(rollout.engine)["a"]
        return reference.difference([*ids, *output.output_ids], uris, output.logprobs) < 1e-4

    misfit = {"model.visual.pos_embed.weight": torch.ones(3)}
    with pytest.raises(ValueError, match="the vision encoder lacks"):
        matches(old)
    send(None, old_vision, misfit)  # Before the first image, it fails image requests instead of the update.
    rollout.engine.check(GenerationRequest("text", (1, 2)))
    with pytest.raises(ValueError, match="in a weight update, model.visual.pos_embed.weight has shape"):
        matches(old)
    send(None, old_vision)
    assert matches(old)
    send(1, new_text, new_vision)
    assert matches(new)
    send(2, old_vision)
    assert not rollout.has_weights
    send(2, old_text)
    assert matches(old)
    with pytest.raises(ValueError, match=r"has shape \(3,\), but the vision encoder has \(16, 32\)"):
        send(3, new_text | misfit)
    assert matches(old)
    rollout.do_check_weights("reset_tensors", skip_tensor_list=["visual."])
    send(3, old_text)
    assert matches(old)
    rollout.do_begin_weight_update()
    send(4, new_text, new_vision)
    rollout.do_end_weight_update()
    assert matches(new)


@pytest.mark.parametrize(("name", "shape"), [("down_proj", (2, 4, 8)), ("gate_up_proj", (2, 8, 16))])
def test_transposed_experts_beside_square_ones_are_rejected(name, shape):
    with pytest.raises(ValueError, match="send one tensor per expert"):
        list(unfused([(f"mlp.experts.{name}", torch.zeros(shape))], hidden_size=8))


def test_vision_tensors_may_come_first_last_or_not_at_all(one_rank, tmp_path):
    one_rank.run(_updates, *(make_vlm("qwen3_vl_moe", tmp_path / str(seed), seed=seed) for seed in range(2)))
