"""What a Hugging Face `config.json` says of a model, checked: the families that the engine builds, and refusals.

Pure: reads a mapping or a directory's config.json; torch and megatron-core stay out.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Any


@dataclass(frozen=True)
class ExpertNames:
    """Hugging Face names of a sparse layer's tensors, below `model.layers.N.`

    parts: gate, up and down projection of one expert. shared: the expert that every token goes through, and what weighs
    its part; "" where there is none.
    """

    router: str = "mlp.gate"
    experts: str = "mlp.experts"
    parts: tuple[str, ...] = ("gate_proj", "up_proj", "down_proj")
    shared: str = ""
    shared_gate: str = ""


@dataclass(frozen=True)
class Family:
    """What a `model_type` means beyond its config.json. qkv_bias, qk_norm: or the name of the option that says so.

    normalized: the scores of a token's experts add up to 1, unless the config's `norm_topk_prob` says otherwise. sigmoid:
    each expert is scored on its own, and a bias that is no part of the score helps to choose. latent: see `Latent`.

    rotates_pairs: what the rotary embedding rotates together are neighbours, not numbers of a head's two halves.
    norms_after: what attention and feed-forward part put out is normalised, too. joint_gate_up: a checkpoint has these two
    projections of a dense layer as one tensor.

    prefix: of its tensors' names, but of the output layer, which is `head`. Where it is not the usual one, the model also
    sees: its text part generates and trains, the rest is only kept.

    delta: names of what `Delta` layers project their input by. Such a model also gates what its attention puts out, and
    its norms multiply by 1 + weight.
    """

    qkv_bias: bool | str = False
    qk_norm: bool | str = False
    experts: ExpertNames | None = None
    normalized: bool = False
    sigmoid: bool = False
    latent: bool = False
    rotates_pairs: bool = False
    norms_after: bool = False
    joint_gate_up: bool = False
    delta: tuple[str, ...] = ()
    prefix: str = "model."
    head: str = "lm_head.weight"

    @property
    def text_only(self) -> bool:
        return self.prefix == "model."


_SHARED = ExpertNames(shared="mlp.shared_experts")
_WEIGHED = ExpertNames(shared="mlp.shared_expert", shared_gate="mlp.shared_expert_gate")
_LATENT = Family(experts=_SHARED, normalized=True, sigmoid=True, latent=True)
_QWEN3_5 = Family(qk_norm=True, delta=("in_proj_qkv", "in_proj_z", "in_proj_b", "in_proj_a"))
_SEES = "model.language_model."

FAMILIES = {
    "llama": Family(),
    "qwen2": Family(qkv_bias=True),
    "mimo": Family(qkv_bias=True),
    "qwen3": Family(qk_norm=True),
    "glm": Family(qkv_bias="attention_bias", rotates_pairs=True, joint_gate_up=True),
    "glm4": Family(qkv_bias="attention_bias", rotates_pairs=True, joint_gate_up=True, norms_after=True),
    "qwen2_moe": Family(qkv_bias=True, experts=_WEIGHED),
    "qwen3_moe": Family(qk_norm=True, experts=ExpertNames()),
    "mixtral": Family(
        experts=ExpertNames("block_sparse_moe.gate", "block_sparse_moe.experts", ("w1", "w3", "w2")), normalized=True
    ),
    "glm4_moe": Family(
        qkv_bias="attention_bias", qk_norm="use_qk_norm", experts=_SHARED, normalized=True, sigmoid=True
    ),
    "glm4_moe_lite": _LATENT,
    "deepseek_v3": _LATENT,
    "joyai_llm_flash": _LATENT,
    "kimi_k2": _LATENT,
    "kimi_k25": replace(_LATENT, prefix="language_model.model.", head="language_model.lm_head.weight"),
    "qwen3_next": Family(qk_norm=True, experts=_WEIGHED, normalized=True, delta=("in_proj_qkvz", "in_proj_ba")),
    "qwen3_5_text": _QWEN3_5,
    "qwen3_5": replace(_QWEN3_5, prefix=_SEES),
    "qwen3_5_moe_text": replace(_QWEN3_5, experts=_WEIGHED, normalized=True),
    "qwen3_5_moe": replace(_QWEN3_5, experts=_WEIGHED, normalized=True, prefix=_SEES),
}
#: Kinds of rotary scaling, and what they cannot do without.
_ROPE_SCALINGS = {
    "default": (),
    "linear": ("factor",),
    "llama3": ("factor", "low_freq_factor", "high_freq_factor", "original_max_position_embeddings"),
    "yarn": ("factor", "original_max_position_embeddings"),
}
_LATENT_SIZES = ("kv_lora_rank", "qk_nope_head_dim", "qk_rope_head_dim", "v_head_dim")
_DELTA_SIZES = {
    "key_heads": "linear_num_key_heads",
    "value_heads": "linear_num_value_heads",
    "key": "linear_key_head_dim",
    "value": "linear_value_head_dim",
    "window": "linear_conv_kernel_dim",
}
_NUM_EXPERTS = ("num_experts", "num_local_experts", "n_routed_experts")


@dataclass(frozen=True)
class Experts:
    """The sparse layers `layers`, where each token goes through the `chosen` best of `count` experts.

    shared_size: of the expert that every token goes through, 0 without one. normalized, sigmoid: see `Family`. scale: of
    the scores. groups: (how many groups of experts there are, of how many of them a token's experts may be); None: one.
    """

    layers: frozenset[int]
    count: int
    chosen: int
    ffn_hidden_size: int
    shared_size: int
    normalized: bool
    sigmoid: bool
    scale: float
    groups: tuple[int, int] | None
    names: ExpertNames


@dataclass(frozen=True)
class Latent:
    """Multi-head latent attention: keys and values are made of one small vector a token, of size `kv_rank`.

    q_rank: as much for queries, None where they are made of the hidden state. A head's queries and keys have `content`
    numbers of their own and `rotated` ones with the position, which the keys of all heads share; its values `value`.
    """

    q_rank: int | None
    kv_rank: int
    content: int
    rotated: int
    value: int

    @property
    def key(self) -> int:
        return self.content + self.rotated


@dataclass(frozen=True)
class Delta:
    """The layers `layers` are gated delta layers instead of attention (see `gated_delta.py`).

    key, value: size of a key and of a value head. window: tokens that the convolution sees.
    """

    layers: frozenset[int]
    key_heads: int
    value_heads: int
    key: int
    value: int
    window: int

    @property
    def group(self) -> int:
        """Value heads of a key head."""
        return self.value_heads // self.key_heads

    @property
    def rows(self) -> tuple[int, int, int, int, int, int]:
        """What the input is projected to for each key head: query, key, values, and their gates z, beta and the step."""
        values = self.group * self.value
        return self.key, self.key, values, values, self.group, self.group

    def state_gb(self, stage: range, tp: int) -> float:
        """What a request keeps, in float32, on one of the `tp` ranks that have the layers `stage`."""
        return 4 * self.value_heads // tp * self.key * self.value * len(self.layers.intersection(stage)) / 2**30


@dataclass(frozen=True)
class Architecture:
    """A decoder. rope_scaling: what the config says of it, empty without. rotary_share: of a head's size. attention_scale:
    what scores are multiplied by, beside the usual division. kv_copies: ranks that have the same key-value head, see `over`.
    """

    num_layers: int
    hidden_size: int
    ffn_hidden_size: int
    num_heads: int
    num_kv_heads: int
    head_dim: int
    vocab_size: int
    max_positions: int
    norm_eps: float
    rope_theta: float
    tied_embeddings: bool
    qkv_bias: bool
    qk_norm: bool
    rope_scaling: tuple[tuple[str, Any], ...] = ()
    rotary_share: float = 1.0
    attention_scale: float = 1.0
    family: Family = Family()
    experts: Experts | None = None
    latent: Latent | None = None
    delta: Delta | None = None
    eos_token_ids: tuple[int, ...] = ()
    pad_token_id: int | None = None
    kv_copies: int = 1

    def over(self, tp: int) -> Architecture:
        """As a cell that only generates has it over `tp` ranks: those beyond the key-value heads have copies of them."""
        return self if tp % self.num_kv_heads else replace(self, kv_copies=tp // self.num_kv_heads)

    @property
    def active_ffn_size(self) -> int:
        """Width of the feed-forward parts that a token goes through, on average over the layers."""
        if self.experts is None:
            return self.ffn_hidden_size
        experts, sparse = self.experts, len(self.experts.layers)
        width = experts.chosen * experts.ffn_hidden_size + experts.shared_size
        return (sparse * width + (self.num_layers - sparse) * self.ffn_hidden_size) // self.num_layers

    def check_parallel(self, *, tp: int, pp: int, cp: int = 1, option_prefix: str = "--") -> None:
        """Raise one ValueError with everything that this model and a TP·PP·CP layout disagree on."""
        problems = []
        sizes = {
            "num_attention_heads": self.num_heads,
            "num_key_value_heads": self.num_kv_heads * self.kv_copies,
            "intermediate_size": self.ffn_hidden_size,
            "vocab_size": self.vocab_size,
        }
        if self.experts is not None:
            sizes |= {"number of experts": self.experts.count, "shared expert's size": self.experts.shared_size}
        if self.delta is not None:
            sizes["linear_num_key_heads"] = self.delta.key_heads
            if cp > 1:
                problems.append(f"{option_prefix}context-parallel-size {cp}: gated delta layers have none")
        for name, size in sizes.items():
            if size % tp:
                problems.append(
                    f"{option_prefix}tensor-model-parallel-size {tp} does not divide the model's {name} {size}"
                )
        if self.num_layers < pp:
            problems.append(f"{option_prefix}pipeline-model-parallel-size {pp}: the model has {self.num_layers} layers")
        if problems:
            raise ValueError("; ".join(problems))

    def stages(self, pp: int) -> list[range]:
        """The layers of each pipeline stage. As megatron-core has it, those in the middle have equally many, the first and
        the last what is left, at least one each."""
        sizes = [self.num_layers // pp] * pp
        if self.num_layers % pp:
            middle = min(sizes[0] + 1, (self.num_layers - 2) // max(1, pp - 2))
            ends = self.num_layers - middle * (pp - 2)
            sizes = [ends - ends // 2, *[middle] * (pp - 2), ends // 2]
        return [range(*bounds) for bounds in pairwise(accumulate(sizes, initial=0))]

    def check_context(self, option: str, length: int | None) -> None:
        """Raise ValueError if `length`, which `option` asks for, is none that the model has positions for."""
        if length is not None and not 1 <= length <= self.max_positions:
            raise ValueError(
                f"{option} {length}: the model has {self.max_positions} positions (max_position_embeddings)"
            )


def read_architecture(checkpoint: str | Path) -> Architecture:
    """Architecture of a Hugging Face checkpoint directory.

    Raises FileNotFoundError without config.json, ValueError for an unreadable one or a model that is refused; both name
    the file.
    """
    path = Path(checkpoint) / "config.json"
    if not path.is_file():
        raise FileNotFoundError(
            f"{path}: no such file; a Hugging Face checkpoint directory with a config.json is needed"
        )
    try:
        config = json.loads(path.read_text())
    except json.JSONDecodeError as error:
        raise ValueError(f"{path}: not valid JSON: {error}") from error
    if not isinstance(config, dict):
        raise ValueError(f"{path}: a JSON object is needed, got {type(config).__name__}")
    try:
        architecture = architecture_from_config(config)
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from error
    return replace(architecture, eos_token_ids=_end_ids(path.parent, architecture.eos_token_ids))


def _end_ids(directory: Path, known: tuple[int, ...]) -> tuple[int, ...]:
    """Those of config.json and of generation_config.json, where chat models name further ones."""
    path = directory / "generation_config.json"
    if not path.exists():
        return known
    try:
        more = _ids(json.loads(path.read_text()).get("eos_token_id"))
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from error
    return tuple(dict.fromkeys((*known, *more)))


def architecture_from_config(config: Mapping[str, Any]) -> Architecture:
    """Architecture of a Hugging Face config mapping; ValueError with every reason why it cannot be built."""
    family = config.get("model_type")
    if family not in FAMILIES:
        raise ValueError(f"model_type {family!r} is not supported; supported are {', '.join(sorted(FAMILIES))}")
    known = FAMILIES[family]
    if not known.text_only:
        whole = {name: config.get(name) for name in ("tie_word_embeddings", "quantization_config")}
        config = whole | config.get("text_config", {})
    if "intermediate_size" not in config:  # all layers are sparse
        config = dict(config) | {"intermediate_size": config.get("moe_intermediate_size")}
    problems = _refusals(config, family)
    required = ("num_hidden_layers", "hidden_size", "intermediate_size", "num_attention_heads", "vocab_size")
    problems += [f"{name} is missing" for name in required if not isinstance(config.get(name), int)]
    if problems:
        raise ValueError("; ".join(problems))
    rope = config.get("rope_parameters") or {}
    heads = config["num_attention_heads"]
    latent = _latent(config) if known.latent else None
    return Architecture(
        num_layers=config["num_hidden_layers"],
        hidden_size=config["hidden_size"],
        ffn_hidden_size=config["intermediate_size"],
        num_heads=heads,
        num_kv_heads=heads if latent else config.get("num_key_value_heads") or heads,
        head_dim=latent.key if latent else config.get("head_dim") or config["hidden_size"] // heads,
        vocab_size=config["vocab_size"],
        max_positions=config.get("max_position_embeddings", 2048),
        norm_eps=config.get("rms_norm_eps", 1e-6),
        rope_theta=float(rope.get("rope_theta") or config.get("rope_theta") or 10000.0),
        rope_scaling=() if _rope(config)[0] == "default" else tuple(_rope(config)[1].items()),
        tied_embeddings=bool(config.get("tie_word_embeddings", False)),
        qkv_bias=_is_set(config, known.qkv_bias),
        qk_norm=_is_set(config, known.qk_norm),
        rotary_share=latent.rotated / latent.key if latent else _rotary_share(config),
        attention_scale=_yarn_growth(config, known.latent)[1] ** 2,
        experts=_experts(config, known, known.experts) if known.experts else None,
        latent=latent,
        delta=_delta(config) if known.delta else None,
        family=known,
        eos_token_ids=_ids(config.get("eos_token_id")),
        pad_token_id=config.get("pad_token_id"),
    )


def _is_set(config: Mapping[str, Any], flag: bool | str) -> bool:
    return bool(config.get(flag)) if isinstance(flag, str) else flag


def _latent(config: Mapping[str, Any]) -> Latent:
    content, rotated, value = (config[name] for name in _LATENT_SIZES[1:])
    return Latent(config.get("q_lora_rank"), config[_LATENT_SIZES[0]], content, rotated, value)


def _delta(config: Mapping[str, Any]) -> Delta:
    every, count = config.get("full_attention_interval", 4), config["num_hidden_layers"]
    types = config.get("layer_types") or ["linear_attention" if (i + 1) % every else "" for i in range(count)]
    return Delta(
        frozenset(i for i, kind in enumerate(types) if kind == "linear_attention"),
        **{name: config[key] for name, key in _DELTA_SIZES.items()},
    )


def _experts(config: Mapping[str, Any], family: Family, names: ExpertNames) -> Experts:
    size = config.get("moe_intermediate_size") or config["intermediate_size"]
    dense, every = config.get("mlp_only_layers") or (), config.get("decoder_sparse_step", 1)
    layers = range(config.get("first_k_dense_replace", 0), config["num_hidden_layers"])
    return Experts(
        layers=frozenset(i for i in layers if i not in dense and (i + 1) % every == 0),
        count=next(config[key] for key in _NUM_EXPERTS if config.get(key)),
        chosen=config["num_experts_per_tok"],
        ffn_hidden_size=size,
        shared_size=config.get("shared_expert_intermediate_size") or size * config.get("n_shared_experts", 0),
        normalized=config.get("norm_topk_prob", family.normalized),
        sigmoid=family.sigmoid,
        scale=config.get("routed_scaling_factor", 1.0),
        groups=(config["n_group"], config["topk_group"]) if config.get("n_group", 1) > 1 else None,
        names=names,
    )


def _ids(value: int | list[int] | None) -> tuple[int, ...]:
    if value is None:
        return ()
    return tuple(value) if isinstance(value, list) else (value,)


def _rope(config: Mapping[str, Any]) -> tuple[str, Mapping[str, Any]]:
    """(kind, parameters) of the rotary scaling, from either of the two places transformers has kept it."""
    parameters = config.get("rope_parameters") or config.get("rope_scaling") or {}
    kind = parameters.get("rope_type") or parameters.get("type") or "default"
    return kind, {**parameters, "rope_type": kind}


def _rotary_share(config: Mapping[str, Any]) -> float:
    return float(_rope(config)[1].get("partial_rotary_factor") or config.get("partial_rotary_factor") or 1.0)


def _yarn_growth(config: Mapping[str, Any], latent: bool) -> tuple[float, float]:
    """By how much YaRN makes what is rotated larger (Peng et al. 2023, arXiv:2309.00071, section 3.4), and by how much whole
    queries and keys are larger then."""
    kind, parameters = _rope(config)
    if kind != "yarn":
        return 1.0, 1.0

    def growth(weight: float) -> float:
        return 1 + 0.1 * weight * math.log(max(1.0, parameters["factor"]))

    own, whole = parameters.get("mscale"), parameters.get("mscale_all_dim")
    rotated = parameters.get("attention_factor") or (growth(own) / growth(whole) if own and whole else growth(1))
    return rotated, growth(whole or 0) if latent else rotated


def _refusals(config: Mapping[str, Any], family: str) -> list[str]:
    known, problems = FAMILIES[family], []
    if known.experts:
        problems += _expert_refusals(config, known)
    else:
        problems += [f"{key}={config[key]}: {family} has no experts" for key in _NUM_EXPERTS if config.get(key)]
    if known.latent:
        problems += [f"{name} is missing" for name in _LATENT_SIZES if not isinstance(config.get(name), int)]
        if not problems and (latent := _latent(config)).value > latent.key:
            problems.append(f"v_head_dim {latent.value} is not supported, only up to a key's {latent.key}")
        if not config.get("rope_interleave", True):
            problems.append("rope_interleave=false is not supported")
    if known.delta:
        problems += [f"{name} is missing" for name in _DELTA_SIZES.values() if not isinstance(config.get(name), int)]
    if config.get("vision_config") or config.get("audio_config"):
        problems.append("multimodal models are not supported")
    if (quantised := config.get("quantization_config")) and not _is_read(quantised):
        problems.append(
            f"quantization_config: such weights by {quantised.get('quant_method')} are not supported, but FP8 in blocks of "
            f"128 and symmetric INT4 in groups by compressed-tensors (slime's converter: --is-symmetric); use the "
            f"checkpoint in bfloat16"
        )
    if config.get("hidden_act", "silu") != "silu":
        problems.append(f"hidden_act {config['hidden_act']!r} is not supported, only 'silu'")
    if config.get("mlp_bias"):
        problems.append("mlp_bias=true is not supported")
    if config.get("attention_bias") and not known.qkv_bias:
        problems.append(
            f"attention_bias=true is not supported for {family} (it also puts a bias on the output projection)"
        )
    if config.get("use_sliding_window", config.get("sliding_window")):
        problems.append(f"sliding_window {config.get('sliding_window')} is not supported, only full attention")
    kind, parameters = _rope(config)
    if kind not in _ROPE_SCALINGS:
        problems.append(f"rope scaling {kind!r} is not supported, only {', '.join(_ROPE_SCALINGS)}")
    elif missing := [name for name in _ROPE_SCALINGS[kind] if not parameters.get(name)]:
        problems.append(f"rope scaling {kind} lacks {', '.join(missing)}")
    elif (known.latent or _rotary_share(config) < 1) and _yarn_growth(config, known.latent)[0] != 1:
        problems.append("rope scaling yarn of a part of a head is supported only with equal mscale and mscale_all_dim")
    return problems


def _is_read(quantised: Mapping[str, Any]) -> bool:
    """Whether `checkpoint.py` knows the numbers behind such weights."""
    if quantised.get("quant_method") == "fp8":
        return list(quantised.get("weight_block_size") or (128, 128)) == [128, 128]
    groups = [group.get("weights") or {} for group in quantised.get("config_groups", {}).values()]
    return quantised.get("format") == "pack-quantized" and all(
        (weights.get("type"), weights.get("num_bits"), weights.get("symmetric")) == ("int", 4, True)
        and weights.get("group_size")
        and weights.get("actorder") in (None, False, "weight", "static")  # the others shuffle the columns
        and not quantised.get("transform_config")
        for weights in groups
    )


def _expert_refusals(config: Mapping[str, Any], family: Family) -> list[str]:
    """What megatron-core's routing would do otherwise."""
    problems = []
    chosen, groups, of_groups = config.get("num_experts_per_tok"), config.get("n_group", 1), config.get("topk_group", 1)
    if not any(config.get(key) for key in _NUM_EXPERTS):
        problems.append(f"the number of experts is missing ({' or '.join(_NUM_EXPERTS)})")
    if not isinstance(chosen, int):
        problems.append("num_experts_per_tok is missing")
    elif groups > 1 and chosen // of_groups != 2:
        problems.append(f"{chosen} experts of topk_group={of_groups} groups are not supported, only 2 a group")
    if family.sigmoid and not config.get("norm_topk_prob", family.normalized):
        problems.append("norm_topk_prob=false is not supported for scores by sigmoid")
    return problems
