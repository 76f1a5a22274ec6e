"""A tiny random chat model whose tokenizer has single bytes and the tags of reasoning and tool calls."""

import re

import torch
from tiny_models import load_reference, make_model
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast

TAGS = ("<think>", "</think>", "<tool_call>", "</tool_call>")
START, EOS, THINK, END_THINK = range(256, 260)
VOCAB = 272  # The last tokens are padding, which the tokenizer does not know.
TEMPLATE = (
    "{% for tool in tools or [] %}{{ tool.function.name }} in <tool_call>\n{% endfor %}"
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}<|im_start|>assistant\n"
    "{% if enable_thinking is defined %}<think>\n{% if not enable_thinking %}</think>\n{% endif %}{% endif %}"
)


def chat_tokenizer(tags=TAGS, template=TEMPLATE):
    backend = Tokenizer(models.BPE({c: i for i, c in enumerate(sorted(pre_tokenizers.ByteLevel.alphabet()))}, []))
    backend.pre_tokenizer, backend.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    backend.add_special_tokens(["<|im_start|>", "<|im_end|>"])
    backend.add_tokens(list(tags))
    return PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="<|im_end|>", chat_template=template)


def make_chat_model(directory):
    make_model("qwen3", directory, vocab=VOCAB, initializer_range=0.1)
    chat_tokenizer().save_pretrained(directory)
    return str(directory)


class Reference:
    """The model in transformers."""

    def __init__(self, checkpoint):
        self._model = load_reference(checkpoint)

    @torch.no_grad()
    def logits(self, prompt, output):
        """Return [output, vocabulary], the logits from which each token of `output` was drawn."""
        return self._model(torch.tensor([[*prompt, *output]])).logits[0, len(prompt) - 1 : -1]

    def check(self, prompt, output, logprobs, temperature=1.0):
        """Assert that `logprobs` are those of the whole distribution."""
        table = (self.logits(prompt, output) / (temperature or 1)).log_softmax(-1)
        torch.testing.assert_close(torch.tensor(logprobs), table[range(len(output)), output], atol=1e-4, rtol=0)


def tags_of(text):
    return sorted(set(re.findall(r"<[^<>=]*>", text)))
