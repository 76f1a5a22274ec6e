"""Reconstruct the config.json of the checkpoint that an example script names."""

import json
import re
import runpy
from pathlib import Path
from typing import Any

from framework_modules import framework_module
from transformers import AutoConfig, PretrainedConfig, Qwen3Config
from transformers.models.auto.configuration_auto import CONFIG_MAPPING
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

from megatron_rollout.model.families import FAMILIES

#: `model_type` in the config.json of the checkpoints that the scripts name, by the start of their names.
MODEL_TYPES = {
    "DeepSeek-V4": "deepseek_v4",
    r"DeepSeek-V3\.2": "deepseek_v32",
    "DeepSeek|Moonlight": "deepseek_v3",
    "JoyAI": "joyai_llm_flash",
    r"GLM-5\.3-Flash": "glm5_next",
    "GLM-5": "glm_moe_dsa",
    r"GLM-4\.7-Flash": "glm4_moe_lite",
    r"GLM-4\.": "glm4_moe",
    "GLM-Z1": "glm4",
    "Inkling": "inkling",
    r"Kimi-K3\.1": "kimi_k31",
    "Kimi-K3": "kimi_k3",
    r"Kimi-K2\.5": "kimi_k25",
    "Kimi-K2": "kimi_k2",
    "MiMo-?V?2": "mimo_v2",
    "MiMo": "mimo",
    "MiniMax-M2": "minimax_m2",
    "Qwen3-VL": "qwen3_vl",
    "Qwen3-Next": "qwen3_next",
    r"Qwen3\.8-27B": "qwen3_5",
    r"Qwen3\.8": "qwen4",
    r"Qwen3\.[56]-.*-A": "qwen3_5_moe",
    r"Qwen3\.[56]": "qwen3_5",
    "Qwen3-.*-A": "qwen3_moe",
    "Qwen3": "qwen3",
    "Qwen2": "qwen2",
    "gemma-4": "gemma4",
    "gpt-oss": "gpt_oss",
}
#: The model types whose config.json describes the language model in `text_config`.
MULTIMODAL = ("qwen3_vl", "qwen3_5", "qwen3_5_moe", "kimi_k25", "kimi_k3", "kimi_k31", "gemma4")
#: Gated DeltaNet sizes, which no training option specifies.
DELTA = dict(
    linear_num_key_heads=16,
    linear_num_value_heads=32,
    linear_key_head_dim=128,
    linear_value_head_dim=128,
    linear_conv_kernel_dim=4,
)
#: What the published configs of Gemma 4 26B-A4B and 31B have beyond the training options and transformers' defaults.
GEMMA4 = dict(
    attention_k_eq_v=True,
    final_logit_softcapping=30.0,
    hidden_size_per_layer_input=0,
    sliding_window=1024,
    rope_theta=None,
    rope_parameters={  # Miles compares --rotary-base with the first entry.
        "full_attention": dict(rope_type="proportional", partial_rotary_factor=0.25, rope_theta=1000000.0),
        "sliding_attention": dict(rope_type="default", rope_theta=10000.0),
    },
)
#: The checkpoints that use YaRN.
YARN = re.compile("DeepSeek|Kimi-K2")
#: The INT4 config that the frameworks' tools write and Kimi-K2-Thinking uses, with groups of 32.
INT4 = {
    "quant_method": "compressed-tensors",
    "format": "pack-quantized",
    "config_groups": {
        "group_0": {
            "targets": ["Linear"],
            "weights": {"num_bits": 4, "type": "int", "symmetric": True, "strategy": "group", "group_size": 128},
        }
    },
    "ignore": ["re:.*lm_head.*", "re:.*norm.*", "re:.*embed.*", "re:.*self_attn.*"],
}
#: `quantization_config` of checkpoints with such names.
QUANTIZED = {
    "(?i)fp8|DeepSeek-(R1|V3)$|Kimi-K2-Instruct$": {"quant_method": "fp8"},
    r"(?i)int4|Kimi-K2-Thinking$|Kimi-K2\.5": INT4,
    "gpt-oss-[0-9]+b$": {"quant_method": "mxfp4"},
}
#: The sizes of sparse attention's indexer, which no training option specifies.
INDEXER = dict(index_topk=2048, index_head_dim=128, index_n_heads=64)


def model_options(name: str) -> list[str]:
    """Return the training options that a file in Miles' scripts/models gives."""
    return framework_module("utils.external_utils.model_args_utils").load_model_args(name).split()


def config(words: list[str], checkout: Path) -> dict[str, Any]:
    """Reconstruct the model's config.json from the training options and the tables above."""
    if "--hf-checkpoint" not in words:
        raise ValueError("it names no --hf-checkpoint")
    name = Path(words[words.index("--hf-checkpoint") + 1]).name
    if nemotron := re.fullmatch("NVIDIA-Nemotron-3-(.*)-BF16(-4layer)?", name):  # No option has its pattern of layers.
        published = runpy.run_path(Path(__file__).parents[2] / "fast/support/published_models.py")["NEMOTRON"]
        sliced = {"layers_block_type": ["mamba", "moe", "attention", "moe"]} if nemotron[2] else {}
        return published[nemotron[1]] | sliced
    if "--num-layers" not in words:  # FSDP reads the sizes from the checkpoint.
        files = {path.stem.lower(): path.stem for path in (checkout / "scripts/models").iterdir()}
        words = model_options(files[name.lower()])

    def given(option: str) -> Any:
        if option not in words:
            return None
        text = words[len(words) - words[::-1].index(option)]
        return json.loads(text) if re.fullmatch(r"[\d.]+(e-\d+)?", text) else text

    kind = next((kind for start, kind in MODEL_TYPES.items() if re.match(f"(?i){start}", name)), name)
    quantized = next((config for names, config in QUANTIZED.items() if re.search(names, name)), None)
    heads, shared = given("--num-attention-heads"), given("--moe-shared-expert-intermediate-size")
    yarn = {"type": "yarn", "factor": given("--rotary-scaling-factor"), "original_max_position_embeddings": 4096}
    yarn |= {"mscale": given("--mscale"), "mscale_all_dim": given("--mscale-all-dim")}
    sizes = {
        "hidden_size": given("--hidden-size"),
        "num_hidden_layers": given("--num-layers"),
        "intermediate_size": given("--ffn-hidden-size"),
        "num_attention_heads": heads,
        "num_key_value_heads": given("--num-query-groups") or heads,
        "head_dim": given("--kv-channels"),
        "vocab_size": given("--vocab-size"),
        "rms_norm_eps": given("--norm-epsilon"),
        "rope_theta": given("--rotary-base") or 10000,
        "rope_scaling": yarn if YARN.match(name) else None,
        "partial_rotary_factor": given("--rotary-percent"),
        "num_experts": given("--num-experts"),
        "num_experts_per_tok": given("--moe-router-topk"),
        "moe_intermediate_size": given("--moe-ffn-hidden-size"),
        "n_shared_experts": shared and shared // given("--moe-ffn-hidden-size"),
        "n_group": given("--moe-router-num-groups"),
        "topk_group": given("--moe-router-group-topk"),
        "routed_scaling_factor": given("--moe-router-topk-scaling-factor"),
        "q_lora_rank": given("--q-lora-rank"),
        "kv_lora_rank": given("--kv-lora-rank"),
        "qk_nope_head_dim": given("--qk-head-dim"),
        "qk_rope_head_dim": given("--qk-pos-emb-head-dim"),
        "v_head_dim": given("--v-head-dim"),
    }

    found = {key: value for key, value in sizes.items() if value} | {
        "model_type": kind,
        "architectures": [MODEL_FOR_CAUSAL_LM_MAPPING_NAMES.get(kind, kind)],
        "tie_word_embeddings": "--untie-embeddings-and-output-weights" not in words,
        "max_position_embeddings": 131072,
    }
    if dense := re.match(r"\(?\[(?:0\]\s*\*\s*(\d+)|((?:0,\s*)+))", str(given("--moe-layer-freq"))):
        found["first_k_dense_replace"] = int(dense[1] or dense[2].count("0"))
    if kind in FAMILIES and FAMILIES[kind].sigmoid:  # Keys that are left out would get transformers' defaults.
        found = {"n_group": 1, "topk_group": 1, "n_routed_experts": found["num_experts"], "q_lora_rank": None} | found
        if FAMILIES[kind].latent:
            found.pop("head_dim", None)
    if kind == "deepseek_v32":
        found |= INDEXER
    if kind in ("kimi_k3", "kimi_k31"):
        found |= {"moe_layer_freq": 1, "num_shared_experts": found.get("n_shared_experts")}
        found |= INDEXER if kind == "kimi_k31" else {}
    if name.upper().startswith("GLM-5.2"):  # No training option says which layers have an indexer.
        found |= {"index_topk_freq": 4, "index_skip_topk_offset": 3}
    if kind.startswith(("qwen3_next", "qwen3_5")):
        found |= {"shared_expert_intermediate_size": shared} if shared else {}
        found |= DELTA
    if kind == "gemma4":
        found |= GEMMA4 | {"num_global_key_value_heads": found["num_key_value_heads"] // 4}
        found |= {"enable_moe_block": "num_experts" in found, "top_k_experts": found.pop("num_experts_per_tok", None)}
    if kind in MULTIMODAL:
        found = {
            "model_type": kind,
            "text_config": found | {"model_type": {"kimi_k25": "deepseek_v3"}.get(kind, f"{kind}_text")},
            "vision_config": {"depth": 2},
        }
    return found | ({"quantization_config": quantized} if quantized else {})


def write_checkpoint(model: dict[str, Any], directory: Path) -> None:
    """Write the files of a checkpoint that the options' checks read, and stand in for the code that it ships."""
    directory.mkdir()
    (directory / "config.json").write_text(json.dumps(model))
    (directory / "chat_template.jinja").write_text("{{ messages }}")
    (directory / "model.safetensors.index.json").write_text(json.dumps({"weight_map": {}}))
    if (kind := model["model_type"]) not in CONFIG_MAPPING:
        AutoConfig.register(kind, type("Own", (Qwen3Config,), {"model_type": kind}))
    elif kind == "nemotron_h" and "n_routed_experts" not in model:  # transformers' class would add experts' sizes.
        AutoConfig.register(kind, type("Own", (PretrainedConfig,), {"model_type": kind}), exist_ok=True)
