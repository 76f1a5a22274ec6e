"""transformers' vision encoder on one rank: its weights, their updates, and a cache of the features that it computes."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterable, Iterator, Sequence

import torch
from safetensors import SafetensorError
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel

from megatron_rollout.model.checkpoint import HFReader
from megatron_rollout.model.vision.cache import ImageCache
from megatron_rollout.model.vision.config import VisionConfig, read_vision_config
from megatron_rollout.model.vision.processor import placeholder_runs
from megatron_rollout.runtime.device import device
from megatron_rollout.types import PromptImage

logger = logging.getLogger(__name__)

_PREFIX = "model.visual."
#: At most 0.5 GB of device memory with a hidden size of 4,096 and three deepstack layers.
_CACHED_TOKENS = 1 << 14
#: cuDNN's attention is left out, because it builds a new plan for every image size.
_ATTENTION = [SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION, SDPBackend.MATH]


def model_inputs(images: Sequence[PromptImage], target: torch.device | str = "cpu") -> dict[str, Tensor]:
    """Return `pixel_values` and `image_grid_thw` for one or more images, as transformers' processor does."""
    values, grids = [], []
    for image in images:
        patch, merge, frames = image.patch_shape
        pixels = torch.frombuffer(bytearray(image.pixels), dtype=torch.uint8).to(target).view(-1, 3, 1, patch * patch)
        mean, std = torch.tensor([image.mean, image.std], device=target)[..., None, None]
        values.append(((pixels - mean) / std).expand(-1, -1, frames, -1).flatten(1))
        grids.append((1, image.rows * merge, image.columns * merge))
    return {"pixel_values": torch.cat(values), "image_grid_thw": torch.tensor(grids, device=target)}


class VisionEncoder:
    """A replica of the checkpoint's vision encoder. If the model has no usable encoder, `check` rejects images.

    The weights stay in host memory until an image needs them, so text-only runs spend no GPU memory on them. They are
    optional in every weight update, and are read from the checkpoint even if the language model waits for its first
    update.

    Attributes:
        encoded: How many images have been encoded.
        shapes: The shape of each of its tensors, by Hugging Face name.
    """

    config: VisionConfig

    def __init__(self, checkpoint: str, dtype: torch.dtype) -> None:
        self.encoded = 0
        self._features: ImageCache[Tensor] = ImageCache(_CACHED_TOKENS)
        self.shapes: dict[str, tuple[int, ...]] = {}
        self._unsupported, self._misfit, self._on_device = "", "", False
        try:
            self.config = read_vision_config(checkpoint)
        except ValueError as error:
            self._unsupported = str(error)
            return
        from transformers import AutoModel
        from transformers.initialization import no_init_weights

        with no_init_weights(), torch.device("cpu"):
            self._module = AutoModel.from_config(self.config.encoder, dtype=dtype).eval().requires_grad_(False)
        self.shapes = {_PREFIX + name: tuple(weight.shape) for name, weight in self._module.named_parameters()}
        self._missing = frozenset(self.shapes)
        with contextlib.suppress(OSError, ValueError, SafetensorError):  # A weight update may still bring them.
            self.load_files(HFReader(checkpoint))

    def check(self, prompt_ids: Sequence[int], images: Sequence[PromptImage]) -> None:
        """Raise ValueError unless these images can be encoded and lie on the prompt's placeholders."""
        if not images:
            if not self._unsupported and self.config.image_token_id in prompt_ids:
                placeholder_runs(prompt_ids, 0, self.config)
            return
        if self._unsupported:
            raise ValueError(self._unsupported)
        if missing := self._missing:
            raise ValueError(
                f"the vision encoder lacks {len(missing)} of its {len(self.shapes)} tensors, such as {min(missing)}; "
                + (self._misfit or "add them to the checkpoint or send them in a weight update")
            )
        end, (patch, merge, _) = 0, self.config.patch_shape
        for index, image in enumerate(images):
            size = 3 * image.tokens * (patch * merge) ** 2
            if image.patch_shape != self.config.patch_shape or not 0 < len(image.pixels) == size:
                raise ValueError(
                    f"image {index} does not have this model's patch sizes or pixel count; prepare it with ImageProcessor"
                )
            placeholders = prompt_ids[max(end, image.start) : image.end].count(self.config.image_token_id)
            if placeholders != image.tokens:
                raise ValueError(
                    f"image {index} has {image.tokens} tokens, but {placeholders} placeholders in the prompt"
                )
            end = image.end

    def features(self, image: PromptImage) -> Tensor:
        """Return [1 + deepstack layers, image tokens, hidden]: the embeddings, then what is added after each layer."""
        return self._features.get(image.digest, image.tokens, lambda: self._encode(image))

    def _encode(self, image: PromptImage) -> Tensor:
        if not self._on_device:
            with torch.inference_mode(False):  # A weight update could not overwrite inference tensors.
                self._module.to(device())
            self._on_device = True
        inputs = model_inputs([image], device())
        with torch.no_grad(), sdpa_kernel(_ATTENTION):
            output = self._module(inputs["pixel_values"], grid_thw=inputs["image_grid_thw"], return_dict=True)
        self.encoded += 1
        return torch.stack([output.pooler_output, *output.get("deepstack_features", ())])

    def release(self) -> None:
        """Free the vision encoder's GPU memory and cached features. The next image moves the weights back."""
        self._features.clear()
        if self._on_device:
            self._module.to("cpu")
            self._on_device = False

    def check_weights(self, shapes: Iterable[tuple[str, Sequence[int]]]) -> None:
        """Raise ValueError if a weight update has a vision tensor of the wrong name or shape.

        Before the first image, the run may be text-only, so the update only warns and goes on. `check` then rejects
        images until all vision tensors have been sent again.
        """
        for name, shape in shapes if self.shapes else ():
            if name.startswith(_PREFIX) and tuple(shape) != (wanted := self.shapes.get(name)):
                problem = f"{name} has shape {tuple(shape)}, but the vision encoder has {wanted or 'no such tensor'}"
                if self.encoded:
                    raise ValueError(problem)
                logger.warning("%s; images are rejected until all vision tensors are updated", problem)
                self.forget(self.shapes, f"in a weight update, {problem}")

    def forget(self, names: Iterable[str], reason: str) -> None:
        """Reject images, for this `reason`, until these tensors have been sent again."""
        if forgotten := frozenset(names):
            self._missing, self._misfit = self._missing | forgotten, reason

    def loaded_tensors(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the Hugging Face name and the values of each tensor that is not missing."""
        for name in self.shapes:
            if name not in self._missing:
                yield name, self._module.get_parameter(name.removeprefix(_PREFIX))

    def check_files(self, read: HFReader) -> None:
        """Check the names and shapes of a checkpoint's vision tensors, as `check_weights` does for a weight update."""
        self.check_weights((name, read.shape(name)) for name in read.files if name.startswith(_PREFIX))

    def load_tensors(self, tensors: Iterable[tuple[str, Tensor]]) -> None:
        """Overwrite the encoder's weights that are among `tensors`, and drop the cached image features."""
        for name, tensor in tensors:
            if self.shapes.get(name) == tensor.shape:
                self._features.clear()
                self._module.get_parameter(name.removeprefix(_PREFIX)).copy_(tensor.detach())
                self._missing -= {name}

    def load_files(self, read: HFReader) -> None:
        """Overwrite the encoder's weights with those that the checkpoint has."""
        self.load_tensors((name, read.whole(name)) for name in self.shapes if name in read)
