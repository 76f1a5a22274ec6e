"""What a Hugging Face `config.json` says of a model, checked: the families that the engine builds, and refusals.

Pure: reads a mapping or a directory's config.json; torch and megatron-core stay out.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from itertools import accumulate, pairwise
from typing import Any

from megatron_rollout.model.families import ExpertNames, Family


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
    rotary_scale: float = 1.0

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
