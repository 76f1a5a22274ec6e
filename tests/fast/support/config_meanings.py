"""What configs mean under the installed release of transformers.

As a program, it adds this release's configs to those on its standard input, and prints [release, configs, meanings] as JSON.
"""

import json
import sys
from copy import deepcopy

import transformers
from published_models import NEMOTRON, PUBLISHED

from megatron_rollout.model.families import FAMILIES
from megatron_rollout.model.hf_config import architecture_from_config

REJECTED = "rejected"
SIZES = dict(num_hidden_layers=6, hidden_size=256, num_attention_heads=32, vocab_size=128)


def configs():
    """Return the published configs, each family's defaults, and both as this release saves them."""
    found = deepcopy(PUBLISHED | NEMOTRON)
    for name, family in FAMILIES.items():
        sizes = SIZES | {"hidden_size_per_layer_input": 0}
        found[name] = {"model_type": name} | (sizes if family.text_only else {"text_config": sizes})
    for name, config in list(found.items()):
        if config["model_type"] in transformers.CONFIG_MAPPING:
            saved = transformers.AutoConfig.for_model(**deepcopy(config)).to_json_string(use_diff=False)
            found[f"{name} saved by {transformers.__version__}"] = json.loads(saved)
    for name, config in list(found.items()):
        text = config.get("text_config", config)
        for key in text.keys() - SIZES.keys() - {"model_type"}:
            rest = {other: value for other, value in text.items() if other != key}
            found[f"{name} without {key}"] = config | {"text_config": rest} if "text_config" in config else rest
    found["GLM with a share of its own"] = found["glm4"] | {"rope_parameters": {"partial_rotary_factor": 0.25}}
    found["GLM-5 with fewer experts"] = found["glm_moe_dsa"] | {"n_routed_experts": 64}
    return found


def meanings(configs):
    def meaning(config):
        try:
            return repr(architecture_from_config(config))
        except ValueError:
            return REJECTED

    return {name: meaning(config) for name, config in configs.items()}


if __name__ == "__main__":
    both = json.load(sys.stdin) | configs()
    print(json.dumps([transformers.__version__, both, meanings(both)]))
