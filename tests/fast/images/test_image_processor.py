"""Image decoding, its limits, and the matching of images to placeholders."""

import base64
import json
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from PIL import Image, ImageFile
from tiny_vlms import END, PAD, START, Reference, make_vlm, picture

from megatron_rollout.model.vision import processor as limits
from megatron_rollout.model.vision.cache import ImageCache
from megatron_rollout.model.vision.encoder import model_inputs
from megatron_rollout.model.vision.processor import ImageProcessor
from megatron_rollout.nemo_rl.batches import with_images
from megatron_rollout.types import GenerationRequest

PROMPT = [1, START, PAD, END, 2]
ROTATED = Image.Exif()
ROTATED[0x0112] = 6


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory):
    return make_vlm("qwen3_5", tmp_path_factory.mktemp("vlm"))


def test_formats_modes_and_rotations_give_the_pixels_of_transformers(checkpoint):
    modes = {"PNG": ("RGB", "RGBA", "L", "LA", "P", "1"), "JPEG": ("RGB", "L", "CMYK"), "WEBP": ("RGB", "RGBA")}
    uris = [
        picture(*size, mode=mode, kind=kind, **options)
        for kind in modes
        for mode in modes[kind]
        for size in ((3, 5), (43, 21), (70, 150))
        for options in ({}, {"exif": ROTATED})
    ]
    ids, images = ImageProcessor(checkpoint)(PROMPT * len(uris), uris, 10_000)
    torch.testing.assert_close(model_inputs(images), dict(Reference(checkpoint).inputs(uris)), atol=1e-6, rtol=0)
    assert all(ids[image.start - 1 : image.end + 1] == [START, *[PAD] * image.tokens, END] for image in images)
    assert ImageProcessor(checkpoint)(ids, [uri.partition(",")[2] for uri in uris], 10_000) == (ids, images)


@pytest.mark.parametrize(
    ("ids", "sources", "message"),
    [
        (PROMPT * 2, [picture(16, 16)], "placeholders for 2 images, but the request has 1"),
        ([1], [picture(16, 16)], "placeholders for 0 images, but the request has 1"),
        ([PAD] * 3, [picture(16, 16)], "make 4 tokens, but the prompt has 3 placeholders"),
        (PROMPT, [picture(48, 48, mode="1")], "length is 30 tokens, but the prompt has 40 tokens with its images"),
        (PROMPT, [picture(100, 100, mode="1")], "10000 pixels, the limit is 9999"),
        (PROMPT, [bytes(5001)], "5001 bytes, the limit is 5000"),
        (PROMPT * 257, [""] * 257, "257 images, the limit is 256"),
        (PROMPT, [picture(201, 1)], "aspect ratio"),
        (PROMPT, [picture(16, 16, kind="BMP")], "not a PNG, JPEG or WebP file"),
        (PROMPT, [None], "None is not base64 data"),
    ],
)
def test_bad_input_is_rejected_before_decoding(checkpoint, monkeypatch, ids, sources, message):
    monkeypatch.setattr(limits, "MAX_PIXELS", 9999)
    monkeypatch.setattr(limits, "MAX_BYTES", 5000)
    monkeypatch.setattr(ImageFile.ImageFile, "load", lambda self: pytest.fail("the image was decoded"))
    with pytest.raises(ValueError, match=message):
        ImageProcessor(checkpoint)(ids, sources, 30)


@pytest.mark.parametrize("kind", ["PNG", "JPEG", "WEBP"])
def test_a_truncated_file_is_rejected(checkpoint, kind):
    data = base64.b64decode(picture(32, 32, kind=kind).partition(",")[2])
    for length in range(0, len(data) - 50, 37):
        with pytest.raises(ValueError, match="image 1: "):
            ImageProcessor(checkpoint)(PROMPT * 2, [data, data[:length]], 100)


def test_paths_are_not_opened(checkpoint, tmp_path):
    Image.new("RGB", (16, 16)).save(path := tmp_path / "image.png")
    for source in (str(path), path.as_uri()):
        with pytest.raises(ValueError, match="URLs and paths are not read"):
            ImageProcessor(checkpoint)(PROMPT, [source], 100)


def test_other_models_and_processors_are_rejected_by_name(checkpoint, tmp_path):
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "kimi_k25", "vision_config": {"depth": 2}}))
    with pytest.raises(ValueError, match="not supported for model_type 'kimi_k25'"):
        ImageProcessor(str(tmp_path))
    with pytest.raises(ValueError, match="object has the patch"):
        ImageProcessor(checkpoint, object())


def test_the_cache_computes_a_value_once_and_evicts_the_oldest():
    cache, computed = ImageCache(10), []

    def get(key):
        cache.get(key.encode(), 5, lambda: computed.append(key))

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(get, "a" * 8))
    list(map(get, "bacab"))
    assert computed == list("abcb")


def test_batch_rows_are_grouped_by_their_images(checkpoint):
    processor, red, blue = ImageProcessor(checkpoint), *(Image.new("RGB", (16, 24), c) for c in ("red", "blue"))
    requests = [GenerationRequest(str(row), tuple(PROMPT), group="same text") for row in range(4)]
    column = [{"image": red}, {"image": [red.copy()]}, {"image": blue}, {}]
    a, b, c, text = with_images(requests, {"vllm_multi_modal_data": column}, processor, 100)
    assert a.group == b.group != c.group and a.images == b.images != c.images and text == requests[3]
    for data, message in (({"images": [{"video": 1}] * 4}, "sample 0: video"), ({"pixel_values": []}, "not read")):
        with pytest.raises(ValueError, match=message):
            with_images(requests, data, processor, 100)
