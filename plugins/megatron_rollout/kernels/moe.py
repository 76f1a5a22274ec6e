"""Triton kernels for MoE inference. They need no CPU sync, so they can be captured in CUDA graphs.

Decoding is bound by reading the selected experts' weights. Tokens are therefore sorted by expert and processed in
tiles, each of which reads its expert's weights once.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
import triton
import triton.language as tl
from torch import Tensor

from megatron_rollout.kernels.activations import activate, squared_relu
from megatron_rollout.kernels.fp8 import new_accumulator, quantize, scaled_dot
from megatron_rollout.kernels.fp8_tilings import expert_tiling

#: The number of (token, expert) pairs that a program handles at once.
_PAIRS = 1024


@triton.jit
def _count(
    CHOSEN, ENDS, TILES, NEXT, pairs, first,
    EXPERTS: tl.constexpr, PAD: tl.constexpr, ROWS: tl.constexpr, PAIRS: tl.constexpr, TIMES: tl.constexpr,
):  # fmt: skip
    """Compute where each expert's rows and tiles end, and store the start of its rows in NEXT."""
    counts = tl.zeros([PAD], tl.int32)
    for i in range(TIMES):
        pair = i * PAIRS + tl.arange(0, PAIRS)
        expert = tl.load(CHOSEN + pair, mask=pair < pairs, other=-1).to(tl.int32) - first
        counts += tl.histogram(tl.where((expert >= 0) & (expert < EXPERTS), expert, PAD - 1), PAD)
    expert = tl.arange(0, PAD)
    counts = tl.where(expert < EXPERTS, counts, 0)
    ends = tl.cumsum(counts, 0)
    tl.store(ENDS + expert, ends)
    tl.store(NEXT + expert, ends - counts)
    tl.store(TILES + expert, tl.cumsum((counts + ROWS - 1) // ROWS, 0))


@triton.jit
def _place(CHOSEN, NEXT, PAIR, pairs, first, EXPERTS: tl.constexpr, PAIRS: tl.constexpr):
    """Sort the (token, expert) pairs by expert. Rows are independent, so the sort need not be stable."""
    pair = tl.program_id(0) * PAIRS + tl.arange(0, PAIRS)
    expert = tl.load(CHOSEN + pair, mask=pair < pairs, other=-1).to(tl.int32) - first
    ours = (expert >= 0) & (expert < EXPERTS)
    row = tl.atomic_add(NEXT + expert, 1, mask=ours)
    tl.store(PAIR + row, pair, mask=ours)


@triton.jit
def _fp8_products(
    x, x_scale, x_rows, WEIGHT, W_SCALE, first,
    LENGTH: tl.constexpr, WIDTH: tl.constexpr, GATED: tl.constexpr, COLUMNS: tl.constexpr, STAGES: tl.constexpr,
):  # fmt: skip
    """Multiply the rows at `x` by COLUMNS weight rows from `first` on and, if GATED, by those WIDTH rows further."""
    ROWS: tl.constexpr = x.shape[0]
    BLOCKS: tl.constexpr = LENGTH // 128
    w = WEIGHT + first * LENGTH + tl.arange(0, COLUMNS)[:, None] * LENGTH + tl.arange(0, 128)[None]
    w_scale = W_SCALE + first // 128 * BLOCKS + tl.zeros([ROWS], tl.int32)  # Triton prefetches no scalars.
    out, up = new_accumulator(ROWS, COLUMNS), new_accumulator(ROWS, COLUMNS)
    for block in tl.range(BLOCKS, num_stages=STAGES):
        a, scale = tl.load(x + block * 128), tl.load(x_scale + block * x_rows)
        out += scaled_dot(a, tl.load(w + block * 128), scale * tl.load(w_scale + block))
        if GATED:
            up_scale = scale * tl.load(w_scale + WIDTH // 128 * BLOCKS + block)
            up += scaled_dot(a, tl.load(w + WIDTH * LENGTH + block * 128), up_scale)
    if ROWS < 64:
        out, up = out.T, up.T
    return out, up


@triton.jit(do_not_specialize=["x_rows"])
def _multiply(
    X, X_SCALE, x_rows, WEIGHT, W_SCALE, OUT, PAIR, ENDS, TILES, LOW, LORA_B, BIAS,
    GATHER: tl.constexpr, SCATTER: tl.constexpr, RANK: tl.constexpr,
    LENGTH: tl.constexpr, WIDTH: tl.constexpr, CHOSEN: tl.constexpr, PAD: tl.constexpr, GATED: tl.constexpr,
    ROWS: tl.constexpr, COLUMNS: tl.constexpr, INNER: tl.constexpr, STAGES: tl.constexpr,
    ACTIVATION: tl.constexpr, ALPHA: tl.constexpr, LIMIT: tl.constexpr,
):  # fmt: skip
    """Multiply one tile of an expert's rows, each of LENGTH, by COLUMNS of the WIDTH rows of its weight.

    Rows are sorted by expert, except that GATHER reads them by token and SCATTER writes them by pair. GATED applies
    ACTIVATION to x W_gate and x W_up, and "relu2" needs no gate. With a RANK, the LoRA term LOW · LORA_B is added in the
    accumulator. With scales, X and WEIGHT are in FP8 and INNER is 128.
    """
    tile = tl.program_id(1)
    experts = tl.arange(0, PAD)
    before = tl.load(TILES + experts) <= tile
    expert = tl.sum(before.to(tl.int32), 0)
    if expert == PAD:  # This tile lies beyond the last expert's rows.
        return
    tiles, rows = (
        tl.load(TILES + expert - 1, mask=expert > 0, other=0),
        tl.load(ENDS + expert - 1, mask=expert > 0, other=0),
    )
    row = rows + (tile - tiles) * ROWS + tl.arange(0, ROWS)
    real = row < tl.load(ENDS + expert)
    pair = tl.load(PAIR + row, mask=real, other=0)
    source, target = tl.where(real, row, 0), row
    if GATHER:
        source = pair // CHOSEN
    if SCATTER:
        target = pair
    column = tl.program_id(0) * COLUMNS + tl.arange(0, COLUMNS)
    inside = column < WIDTH
    k = tl.arange(0, INNER)
    x = X + source.to(tl.int64)[:, None] * LENGTH + k[None]
    matrix: tl.constexpr = WIDTH * LENGTH * (2 if GATED else 1)
    if W_SCALE is not None:
        first = expert.to(tl.int64) * (matrix // LENGTH) + tl.program_id(0) * COLUMNS
        out, up = _fp8_products(
            x, X_SCALE + source, x_rows, WEIGHT, W_SCALE, first, LENGTH, WIDTH, GATED, COLUMNS, STAGES
        )
    else:
        w = WEIGHT + expert.to(tl.int64) * matrix + tl.where(inside, column, 0)[None] * LENGTH + k[:, None]
        out = tl.zeros([ROWS, COLUMNS], tl.float32)
        up = tl.zeros([ROWS, COLUMNS], tl.float32)
        for start in range(0, LENGTH, INNER):
            there = k < LENGTH - start
            a = tl.load(x + start, mask=real[:, None] & there[None], other=0.0)
            out = tl.dot(a, tl.load(w + start, mask=there[:, None], other=0.0), out)
            if GATED:
                up = tl.dot(a, tl.load(w + start + WIDTH * LENGTH, mask=there[:, None], other=0.0), up)
    if RANK > 0:
        r = tl.arange(0, 16)
        low = LOW + row.to(tl.int64)[:, None] * RANK + r[None]
        b = LORA_B + (expert.to(tl.int64) * (matrix // LENGTH) + tl.where(inside, column, 0)[None]) * RANK + r[:, None]
        for offset in range(0, RANK, 16):
            shrunk = tl.load(low + offset, mask=real[:, None], other=0.0)
            out = tl.dot(shrunk, tl.load(b + offset), out)
            if GATED:
                up = tl.dot(shrunk, tl.load(b + offset + WIDTH * RANK), up)
    if BIAS is not None:
        bias = BIAS + expert * (matrix // LENGTH) + tl.where(inside, column, 0)[None]
        out += tl.load(bias).to(tl.float32)
        if GATED:
            up += tl.load(bias + WIDTH).to(tl.float32)
    if GATED:
        out = activate(out, up, ACTIVATION, ALPHA, LIMIT)
    elif ACTIVATION == "relu2":
        out = squared_relu(out)
    at = OUT + target.to(tl.int64)[:, None] * WIDTH + column[None]
    tl.store(at, out.to(OUT.dtype.element_ty), mask=real[:, None] & inside[None])


@triton.jit
def _add_up(
    X, SCORE, CHOSEN, OUT, first,
    WIDTH: tl.constexpr, EXPERTS: tl.constexpr, COUNT: tl.constexpr, PAD: tl.constexpr, COLUMNS: tl.constexpr,
):  # fmt: skip
    token = tl.program_id(0).to(tl.int64)
    number = tl.arange(0, PAD)
    column = tl.program_id(1) * COLUMNS + tl.arange(0, COLUMNS)
    expert = tl.load(CHOSEN + token * COUNT + number, mask=number < COUNT, other=-1).to(tl.int32) - first
    ours = (expert >= 0) & (expert < EXPERTS)  # The rows of other ranks' experts are uninitialized.
    score = tl.load(SCORE + token * COUNT + number, mask=ours, other=0.0)
    x = tl.load(
        X + (token * COUNT + number)[:, None] * WIDTH + column[None],
        mask=ours[:, None] & (column < WIDTH)[None],
        other=0.0,
    )
    out = tl.sum(x.to(tl.float32) * score[:, None], 0)
    tl.store(OUT + token * WIDTH + column, out.to(OUT.dtype.element_ty), mask=column < WIDTH)


def sort_pairs(chosen: torch.Tensor, first: int, here: int, rows: int) -> tuple[torch.Tensor, ...]:
    """Sort this rank's (token, expert) pairs by expert, for tiles of `rows` pairs.

    This rank has `here` experts, from index `first` on.

    Returns:
        The pairs' indices in `chosen`, and where each expert's pairs and tiles end, both padded to a power of two.
    """
    pairs = chosen.numel()
    pad = triton.next_power_of_2(here + 1)
    ends, tiles, following = torch.empty((3, pad), dtype=torch.int32, device=chosen.device)
    pair = torch.empty(pairs, dtype=torch.int32, device=chosen.device)
    times = triton.next_power_of_2(triton.cdiv(pairs, _PAIRS))  # Rounded up to limit recompilation.
    _count[(1,)](
        chosen, ends, tiles, following, pairs, first, EXPERTS=here, PAD=pad, ROWS=rows, PAIRS=_PAIRS, TIMES=times
    )
    _place[(triton.cdiv(pairs, 256),)](chosen, following, pair, pairs, first, EXPERTS=here, PAIRS=256)
    return pair, ends, tiles


def experts(
    tokens: Tensor,
    scores: Tensor,
    chosen: Tensor,
    fc1: Tensor,
    fc2: Tensor,
    first: int,
    lora1: tuple[Tensor, Tensor] | None = None,
    lora2: tuple[Tensor, Tensor] | None = None,
    *,
    scales: Sequence[Tensor | None] = (None, None),
    ranks: int = 1,
    biases: Sequence[Tensor | None] = (None, None),
    activation: tuple[str, float, float] = ("silu", 1.0, 0.0),
) -> Tensor:
    """Return the sum of score · fc2(activation(gate x, up x)) over each token's experts on this rank, as [T, H].

    Args:
        tokens: [T, H].
        scores, chosen: The float32 routing weights and the expert indices, each [T, k].
        fc1, fc2: [experts, 2 F, H] with the gate rows first, or [experts, F, H] without a gate, and [experts, H, F].
        first: The index of this rank's first expert.
        lora1, lora2: The LoRA matrices A [experts, rank, in] and B [experts, out, rank]. 16 must divide the rank.
        scales: For `fc1` and `fc2` in FP8, the scales of their 128 x 128 blocks.
        ranks: The number of ranks that the experts are sharded across.
        biases: Those of `fc1` and `fc2`, [experts, 2 F] and [experts, H].
        activation: The fields of an `Activation`.
    """
    (count, chosen_each), (local_count, hidden, size) = chosen.shape, fc2.shape
    pairs = chosen.numel()
    fp8 = any(scale is not None for scale in scales)
    launch = _tiles(pairs // (local_count * ranks), fp8=fp8)
    rows = launch["ROWS"]
    pair, ends, tiles = sort_pairs(chosen, first, local_count, rows)
    most = min(pairs, pairs // rows + local_count)
    between, parts = tokens.new_empty(pairs, size), tokens.new_empty(pairs, hidden)
    out = torch.empty_like(tokens)
    gated = fc1.shape[1] != size

    def multiply(
        x: Tensor,
        weight: Tensor,
        scale: Tensor | None,
        to: Tensor,
        bias: Tensor | None = None,
        low: Tensor | None = None,
        b: Tensor | None = None,
    ) -> None:
        width, kind = to.shape[1], activation[0] if to is between else None
        values, x_scale = (x, None) if scale is None else quantize(x)
        # A 16-bit product beside FP8 ones takes half as many channels at once, to fit the same shared memory.
        options = launch | {"INNER": 64} if fp8 and scale is None else launch
        _multiply[(triton.cdiv(width, launch["COLUMNS"]), most)](
            values, x_scale, len(x), weight, scale, to, pair, ends, tiles, low, b, bias,
            STAGES=launch["num_stages"], ACTIVATION=kind, ALPHA=activation[1], LIMIT=activation[2],
            GATHER=x is tokens, SCATTER=to is parts, RANK=0 if b is None else b.shape[2],
            LENGTH=x.shape[1], WIDTH=width, CHOSEN=chosen_each, PAD=len(ends), GATED=gated and to is between,
            **options,
        )  # fmt: skip

    for x, weight, scale, to, bias, lora in (
        (tokens, fc1, scales[0], between, biases[0], lora1),
        (between, fc2, scales[1], parts, biases[1], lora2),
    ):
        if lora is None:
            multiply(x, weight, scale, to, bias)
        else:
            low = x.new_empty(pairs, lora[0].shape[1])
            multiply(x, lora[0], None, low)
            multiply(x, weight, scale, to, bias, low, lora[1])
    _add_up[(count, triton.cdiv(hidden, 512))](
        parts, scores, chosen, out, first,
        WIDTH=hidden, EXPERTS=local_count, COUNT=chosen_each, PAD=triton.next_power_of_2(chosen_each), COLUMNS=512,
    )  # fmt: skip
    return out


def _tiles(rows_each: int, *, fp8: bool) -> dict[str, int]:
    """Return the tile sizes for an average number of rows per expert, as tuned on an H200."""
    if fp8:
        tile = expert_tiling(rows_each)
        return dict(ROWS=tile.tokens, COLUMNS=tile.outputs, INNER=128, num_warps=tile.warps, num_stages=tile.stages)
    if rows_each <= 32:
        return dict(ROWS=16 if rows_each <= 8 else 32, COLUMNS=64, INNER=128, num_warps=4, num_stages=3)
    return dict(ROWS=128, COLUMNS=128, INNER=64, num_warps=8, num_stages=3)


# -- the router ----------------------------------------------------------------------------------------------------------


@triton.jit
def _choose(
    LOGITS, BIAS, SCORE, CHOSEN, rows, scale,
    EXPERTS: tl.constexpr, PAD: tl.constexpr, COUNT: tl.constexpr, COUNT_PAD: tl.constexpr,
    SIGMOID: tl.constexpr, NORMALIZED: tl.constexpr, BIASED: tl.constexpr, ROWS: tl.constexpr,
):  # fmt: skip
    row = tl.program_id(0) * ROWS + tl.arange(0, ROWS)[:, None]
    expert, number = tl.arange(0, PAD)[None], tl.arange(0, COUNT_PAD)[None]
    real = (row < rows) & (expert < EXPERTS)
    score = tl.load(LOGITS + row * EXPERTS + expert, mask=real, other=-float("inf"))
    if SIGMOID:
        score = tl.where(real, tl.sigmoid(score), -float("inf"))
    left = score
    if BIASED:
        left += tl.load(BIAS + expert, mask=expert < EXPERTS, other=0.0)
    scores = tl.full([ROWS, COUNT_PAD], -float("inf"), tl.float32)
    chosen = tl.zeros([ROWS, COUNT_PAD], tl.int32)
    for i in tl.static_range(COUNT):
        best = tl.argmax(left, 1)[:, None]
        scores = tl.where(number == i, tl.max(tl.where(expert == best, score, -float("inf")), 1)[:, None], scores)
        chosen = tl.where(number == i, best, chosen)
        left = tl.where(expert == best, -float("inf"), left)
    if SIGMOID:
        scores = tl.where(number < COUNT, scores, 0.0)
        scores = scores / (tl.sum(scores, 1)[:, None] + 1e-20)
    else:
        top = tl.max(score, 1)[:, None]
        scores = tl.exp(scores - top)
        whole = scores if NORMALIZED else tl.exp(score - top)
        scores = scores / tl.sum(whole, 1)[:, None]
    there = (row < rows) & (number < COUNT)
    tl.store(SCORE + row * COUNT + number, scores * scale, mask=there)
    tl.store(CHOSEN + row * COUNT + number, chosen.to(tl.int64), mask=there)


def choose(
    logits: Tensor, count: int, *, sigmoid: bool, normalized: bool, bias: Tensor | None, scale: float
) -> tuple[Tensor, Tensor]:
    """Select the top `count` experts from float32 logits [T, experts], and return weights and indices [T, count].

    The weights are a softmax over the selected experts (`normalized`) or over all of them, or normalized sigmoids.
    `bias` affects only the selection.
    """
    rows, number = logits.shape
    scores = torch.empty(rows, count, dtype=torch.float32, device=logits.device)
    chosen = torch.empty(rows, count, dtype=torch.int64, device=logits.device)
    pad = triton.next_power_of_2(number)
    at_once = max(1, 512 // pad)
    _choose[(triton.cdiv(rows, at_once),)](
        logits, bias, scores, chosen, rows, scale,
        EXPERTS=number, PAD=pad, COUNT=count, COUNT_PAD=triton.next_power_of_2(count),
        SIGMOID=sigmoid, NORMALIZED=normalized, BIASED=bias is not None, ROWS=at_once,
    )  # fmt: skip
    return scores, chosen
