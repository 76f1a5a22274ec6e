"""Serve a random Qwen3-VL MoE with a tokenizer of bytes, and print the URL. This runs in the project's environment.

python example_server.py DIRECTORY
"""

import os
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2] / "fast/support"))

import transformers
from tiny_vlms import make_vlm

TEMPLATE = r"""
{%- if tools %}{{ '<|im_start|>system\n' + tools | tojson + '<|im_end|>\n' }}{% endif %}
{%- for m in messages %}{{ '<|im_start|>' + m.role + '\n' }}
{%- if m.reasoning_content %}{{ '<think>\n' + m.reasoning_content | trim + '\n</think>\n\n' }}{% endif %}
{%- if m.content is string %}{{ m.content }}{% else %}{% for p in m.content or [] %}
{{- p.text if p.type == 'text' else '<|vision_start|><|image_pad|><|vision_end|>' }}{% endfor %}{% endif %}
{%- for c in m.tool_calls or [] %}{% set a = c.function.arguments %}
{{- '<tool_call>\n{"name": "' + c.function.name + '", "arguments": ' + (a if a is string else a | tojson) + '}\n' }}
{{- '</tool_call>' }}
{%- endfor %}{{ '<|im_end|>\n' }}{% endfor %}{{ '<|im_start|>assistant\n' if add_generation_prompt else '' }}"""
FLAGS = """--end-with-parent --rollout-kv-cache-gb 0.2 --tool-call-parser qwen25 --reasoning-parser qwen3
    --enable-return-routed-experts --enable-return-top-p-token-ids"""

if __name__ == "__main__":
    directory = Path(sys.argv[1])
    model = make_vlm("qwen3_vl_moe", directory / "vlm", vocab_size=264, max_position_embeddings=16384, eos_token_id=262)
    tokenizer = transformers.AutoTokenizer.from_pretrained(model)
    tokenizer.add_special_tokens({"additional_special_tokens": ["<|im_start|>", "<|im_end|>", "<|unused|>"]})
    tokenizer.eos_token, tokenizer.chat_template = "<|im_end|>", TEMPLATE.lstrip()
    tokenizer.save_pretrained(model)
    tokenizer.save_pretrained(directory / "text")
    os.execv(sys.executable, [sys.executable, "-m", "megatron_rollout.serve", "--model-path", model, *FLAGS.split()])
