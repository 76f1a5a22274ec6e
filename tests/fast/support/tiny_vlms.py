"""Tiny random vision-language models with a real image processor, and their logprobs in transformers."""

import base64
import io

import numpy as np
import torch
import transformers
from PIL import Image
from tiny_models import OPTIONS
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers.image_utils import load_image
from transformers.models.auto.image_processing_auto import AutoImageProcessor

SPECIALS = ["<|vision_start|>", "<|image_pad|>", "<|vision_end|>", "<|video_pad|>", "<|endoftext|>"]
START, PAD, END, VIDEO = range(256, 260)
TAG = "".join(SPECIALS[:3])
TEMPLATE = (
    "{% for m in messages %}{{ m.role }}:{% if m.content is string %}{{ m.content }}{% else %}{% for p in m.content %}"
    "{{ p.text if p.type == 'text' else '" + TAG + "' }}{% endfor %}{% endif %};{% endfor %}"
)


def make_vlm(kind, directory, *, seed=0, **text_options):
    """Write a checkpoint in which an image token covers 8 x 8 pixels, and return its path."""
    torch.manual_seed(seed)
    rope = dict(rope_type="default", rope_theta=100.0, mrope_interleaved=True, mrope_section=[6, 5, 5])
    text = dict(hidden_size=64, intermediate_size=128, num_attention_heads=4, num_key_value_heads=2, head_dim=32)
    text |= dict(num_hidden_layers=2, vocab_size=264, max_position_embeddings=512, initializer_range=0.1)
    vision = dict(depth=2, hidden_size=32, intermediate_size=64, num_heads=2, patch_size=4, out_hidden_size=64)
    vision |= dict(num_position_embeddings=16, initializer_range=0.1)
    if kind.startswith("qwen3_vl"):
        vision["deepstack_visual_indexes"] = [0, 1]
        text |= OPTIONS["qwen3_moe"] | dict(moe_intermediate_size=48) if kind.endswith("moe") else {}
    else:
        text |= OPTIONS[f"{kind}_text"]
        rope |= dict(partial_rotary_factor=0.5, mrope_section=[3, 3, 2])
    text |= dict(rope_parameters=rope) | text_options
    ids = dict(vision_start_token_id=START, image_token_id=PAD, vision_end_token_id=END, video_token_id=VIDEO)
    config = transformers.AutoConfig.for_model(kind, text_config=text, vision_config=vision, **ids)
    model = transformers.AutoModelForImageTextToText.from_config(config)
    torch.nn.init.normal_(model.lm_head.weight, std=0.2)
    model.save_pretrained(directory)

    backend = Tokenizer(models.BPE({c: i for i, c in enumerate(sorted(pre_tokenizers.ByteLevel.alphabet()))}, []))
    backend.pre_tokenizer, backend.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    backend.add_special_tokens(SPECIALS)
    options = dict(eos_token=SPECIALS[-1], pad_token=SPECIALS[-1], chat_template=TEMPLATE)
    transformers.PreTrainedTokenizerFast(tokenizer_object=backend, **options).save_pretrained(directory)
    size = dict(shortest_edge=16 * 16, longest_edge=64 * 64)
    transformers.Qwen2VLImageProcessorPil(patch_size=4, size=size).save_pretrained(directory)
    return str(directory)


def picture(width, height, seed=0, mode="RGB", kind="PNG", **options):
    """Return the data URI of an image of noise."""
    image = Image.fromarray(np.random.default_rng(seed).integers(0, 256, (height, width, 4), np.uint8))
    image.convert(mode).save(file := io.BytesIO(), kind, **options)
    return f"data:image/{kind.lower()};base64,{base64.b64encode(file.getvalue()).decode()}"


class Reference:
    """A checkpoint as transformers loads and runs it."""

    def __init__(self, checkpoint):
        self.model = transformers.AutoModelForImageTextToText.from_pretrained(checkpoint).eval()
        self.processor = AutoImageProcessor.from_pretrained(checkpoint)

    def inputs(self, uris):
        return self.processor(images=[load_image(uri) for uri in uris], return_tensors="pt") if uris else {}

    def difference(self, ids, uris, logprobs):
        """Return the largest error of `logprobs`, which belong to the last tokens of `ids`."""
        expected = self.logprobs(ids, uris)[-len(logprobs) :]
        return float((expected - torch.tensor(logprobs)).abs().max().nan_to_num(torch.inf))

    @torch.no_grad()
    def logprobs(self, ids, uris):
        """Return the logprob of each token but the first."""
        tokens, images, inner = torch.tensor([ids]), self.inputs(uris), self.model.model
        types, left = [0], len(uris or ())  # After the last image, even START and PAD are sampled tokens.
        for before, token in zip(ids, ids[1:], strict=False):
            begins = (before, token) == (START, PAD) and left > 0
            left -= begins
            types.append(int(begins or (token == PAD and types[-1])))
        types = torch.tensor([types])
        # transformers cannot take a sampled placeholder, so it gets another token with the same embedding.
        hidden, inner.rope_deltas = inner.get_input_embeddings()(tokens), None
        with inner.get_input_embeddings().register_forward_hook(lambda *_: hidden):
            plain = tokens.masked_fill((tokens == PAD) & (types == 0), 0)
            logits = self.model(input_ids=plain, mm_token_type_ids=types, use_cache=False, **images).logits
        return logits[0, :-1].log_softmax(-1).gather(1, tokens[0, 1:, None])[:, 0]
