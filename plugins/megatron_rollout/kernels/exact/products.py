"""Matrix products with a fixed order of sums, for dense layers and experts.

The weight is the left operand, with at least 64 rows per tile. A decode step of one token therefore uses the same
tensor core instruction as a training batch.
"""

from __future__ import annotations

import functools

import torch
import triton
import triton.language as tl
from torch import Tensor

from megatron_rollout.kernels.moe import sort_pairs

_INNER = tl.constexpr(64)
#: The rows of the weight and the tokens that one program multiplies.
type Tile = tuple[int, int]


@triton.jit
def _columns(rows, start, LENGTH: tl.constexpr):
    """Load the `_INNER` columns from `start` of the `rows`, with zeros beyond LENGTH."""
    k = tl.arange(0, _INNER)[None]
    if LENGTH <= _INNER or (_INNER - 1) & LENGTH:  # The last tile is not full, or is padding.
        out = tl.load(rows[:, None] + k + start, mask=k < LENGTH - start, other=0.0)
    else:
        out = tl.load(rows[:, None] + k + start)
    return out


@triton.jit
def _dots(x, w, LENGTH: tl.constexpr, UP: tl.constexpr):
    """Multiply the rows at `w` by those at `x`, giving [outputs, tokens]. With UP, apply SwiGLU with the rows at w + UP."""
    out = tl.zeros([w.shape[0], x.shape[0]], tl.float32)
    up = out
    for start in range(0, LENGTH, _INNER):
        inputs = tl.trans(_columns(x, start, LENGTH))
        out = tl.dot(_columns(w, start, LENGTH), inputs, out, input_precision="ieee")
        if UP:
            up = tl.dot(_columns(w + UP, start, LENGTH), inputs, up, input_precision="ieee")
    if UP:
        out = out * tl.sigmoid(out) * up
    return out


@triton.jit
def _add(a, b):
    return (a.to(tl.float32) + b.to(tl.float32)).to(a.dtype)


@triton.jit
def _tree(x, w, LENGTH: tl.constexpr, COUNT: tl.constexpr, DTYPE: tl.constexpr):
    """Multiply COUNT consecutive slices of LENGTH inner columns, and add up the partial products as a binary tree.

    Each product and each sum is rounded to DTYPE.

    One loop covers all slices, so that its loads run ahead across their boundaries. `latest`, `two` and `four` are the
    subtrees that wait for their right halves.
    """
    # Triton 3.6 miscompiles a tensor core product that starts from zero in every step, so a short slice is padded.
    STEPS: tl.constexpr = max(2, (LENGTH + _INNER - 1) // _INNER)
    out = tl.zeros([w.shape[0], x.shape[0]], tl.float32)
    latest = out.to(DTYPE)
    two = latest
    four = latest
    for step in range(COUNT * STEPS):
        number = step // STEPS
        start = (step - number * STEPS) * _INNER
        inputs = tl.trans(_columns(x + number * LENGTH, start, LENGTH))
        out = tl.dot(_columns(w + number * LENGTH, start, LENGTH), inputs, out, input_precision="ieee")
        if start == (STEPS - 1) * _INNER:
            latest = _add(latest, out.to(DTYPE)) if number % 2 == 1 else out.to(DTYPE)
            if number % 4 == 1:
                two = latest
            elif number % 4 == 3:
                two = _add(two, latest)
            if number == 3:
                four = two
            out = tl.zeros_like(out)
    return latest if COUNT == 2 else two if COUNT == 4 else _add(four, two)


@triton.jit(do_not_specialize=["tokens"])
def _product(
    X, WEIGHT, BIAS, OUT, tokens,
    WIDTH: tl.constexpr, LENGTH: tl.constexpr, SLICE: tl.constexpr, SLICES: tl.constexpr, ACTIVATION: tl.constexpr,
    OUTPUTS: tl.constexpr, TOKENS: tl.constexpr,
):  # fmt: skip
    # Groups of 8 token tiles go through the weight together, which keeps both operands in the L2 cache.
    in_group: tl.constexpr = 8 * ((WIDTH + OUTPUTS - 1) // OUTPUTS)
    first, index = tl.program_id(0) // in_group * 8, tl.program_id(0) % in_group
    size = tl.minimum((tokens + TOKENS - 1) // TOKENS - first, 8)
    token = ((first + index % size) * TOKENS + tl.arange(0, TOKENS)).to(tl.int64)
    column = index // size * OUTPUTS + tl.arange(0, OUTPUTS)
    part = tl.program_id(1)
    x = X + tl.minimum(token, tokens - 1) * LENGTH + part * (SLICES * SLICE)
    w = WEIGHT + tl.minimum(column, WIDTH - 1).to(tl.int64) * LENGTH + part * (SLICES * SLICE)
    if SLICES > 1:
        out = _tree(x, w, SLICE, SLICES, OUT.dtype.element_ty)
    else:
        out = _dots(x, w, SLICE, WIDTH * LENGTH if ACTIVATION == "swiglu" else 0)
    if BIAS is not None:
        out += tl.load(BIAS + column, mask=column < WIDTH, other=0.0).to(tl.float32)[:, None]
    if ACTIVATION == "sigmoid":
        out = tl.sigmoid(out)
    at = OUT + (part.to(tl.int64) * tokens + token)[None] * WIDTH + column[:, None]
    tl.store(at, out.to(OUT.dtype.element_ty), mask=(token < tokens)[None] & (column < WIDTH)[:, None])


@functools.cache
def shared_memory(device: torch.device) -> int:
    """Return the bytes of shared memory that one program may use."""
    return torch.cuda.get_device_properties(device).shared_memory_per_block_optin if device.type == "cuda" else 1 << 20


@functools.cache
def multiprocessors(device: torch.device) -> int:
    """Return the number of SMs, which is 0 without a GPU."""
    return torch.cuda.get_device_properties(device).multi_processor_count if device.type == "cuda" else 0


def tiles(x: Tensor, *, plain: bool) -> list[Tile]:
    """Return the tile sizes that a matmul may use for inputs like `x`, the smallest first.

    Only a `plain` matmul, which has a single accumulator, can use the largest tile.
    """
    if triton.knobs.runtime.interpret:  # The interpreter's time follows the number of programs.
        return [(128, 16), (128, 128)]
    sizes = [(64, 16), (64, 32), (64, 64)]
    if x.element_size() == 2:
        sizes += [(128, 64), (128, 128)]
        if plain and shared_memory(x.device) > 160 * 1024:
            sizes.append((128, 256))
    return sizes


def _programs(tile: Tile, width: int, tokens: int) -> int:
    return triton.cdiv(width, tile[0]) * triton.cdiv(tokens, tile[1])


def _best_tile(x: Tensor, tokens: int, width: int, *, plain: bool = False) -> Tile:
    """Choose a matmul's tile size: the largest that keeps 90% of the SMs busy, or else the smallest without wasted reads."""
    possible = tiles(x, plain=plain and tokens > 1024)
    least = next(tile for tile in possible if tile[1] >= min(tokens, 64))
    larger = possible[possible.index(least) :] if tokens > 128 else []
    enough = 0.9 * multiprocessors(x.device)
    return max((tile for tile in larger if _programs(tile, width, tokens) >= enough), default=least)


def _options(tile: Tile, x: Tensor, weights: int) -> dict[str, int]:
    """Return Triton's launch options for a matmul with this tile size, whose programs read `weights` matrices at once."""
    outputs, tokens = tile
    fitting = shared_memory(x.device) // ((weights * outputs + tokens) * _INNER.value * x.element_size())
    stages = min(6 // weights if outputs == 64 else 4, fitting)
    return dict(OUTPUTS=outputs, TOKENS=tokens, num_warps=outputs // 16, num_stages=stages, enable_fp_fusion=False)


def _launch(
    x: Tensor, weight: Tensor, bias: Tensor | None, out: Tensor, activation: str, slices: int, tile: Tile
) -> None:
    (parts, tokens, width), length = out.shape, x.shape[1]
    _product[(_programs(tile, width, tokens), parts)](
        x.contiguous(), weight.contiguous(), bias, out, tokens, WIDTH=width, LENGTH=length, SLICE=length // slices,
        SLICES=slices // parts, ACTIVATION=activation, **_options(tile, x, len(weight) // width),
    )  # fmt: skip


def product(
    x: Tensor, weight: Tensor, bias: Tensor | None = None, *, activation: str = "", out: Tensor | None = None
) -> Tensor:
    """Return activation(x · weightᵀ + bias) for `x` [tokens, in] and `weight` [out, in], rounded once.

    `activation` is "", "sigmoid" or "swiglu". For the last, `weight` has the gate's rows and then as many more.
    `out` must be contiguous, and may be float32.
    """
    if out is None:
        out = x.new_empty(len(x), len(weight) // (2 if activation == "swiglu" else 1))
    _launch(x, weight, bias, out[None], activation, 1, _best_tile(x, *out.shape, plain=activation != "swiglu"))
    return out


def sliced_product(x: Tensor, weight: Tensor, slices: int) -> Tensor:
    """Return x · weightᵀ as a sum of `slices` partial products over the inner dimension, added in a fixed tree order."""
    tile = _best_tile(x, len(x), slices * len(weight))
    parts = 1  # The slices are spread over programs until there are two for each SM.
    while parts < slices and parts * _programs(tile, len(weight), len(x)) < 2 * multiprocessors(x.device):
        parts *= 2
    out = x.new_empty(parts, len(x), len(weight))
    _launch(x, weight, None, out, "", slices, tile)
    return tree_sum(out)


def probed_product(x: Tensor, weight: Tensor, activation: str, slices: int, tile: Tile) -> Tensor:
    """Run `product` or `sliced_product` with a forced tile size and in float32, to check that tiles give the same bits."""
    out = x.new_empty(1, len(x), len(weight) // (2 if activation == "swiglu" else 1), dtype=torch.float32)
    _launch(x, weight, None, out, activation, slices, tile)
    return out[0]


@triton.jit
def _load_tree(at, real, size, COUNT: tl.constexpr):
    if COUNT == 1:
        out = tl.load(at, mask=real)
    else:
        HALF: tl.constexpr = COUNT // 2
        out = _add(_load_tree(at, real, size, HALF), _load_tree(at + HALF * size, real, size, HALF))
    return out


@triton.jit
def _tree_sum(PARTS, OUT, size, COUNT: tl.constexpr, BLOCK: tl.constexpr):
    index = tl.program_id(0).to(tl.int64) * BLOCK + tl.arange(0, BLOCK)
    tl.store(OUT + index, _load_tree(PARTS + index, index < size, size.to(tl.int64), COUNT), mask=index < size)


def tree_sum(parts: Tensor) -> Tensor:
    """Add the 1, 2, 4 or 8 contiguous `parts` as ((0 + 1) + (2 + 3)) + ..., rounding each sum to their dtype."""
    if len(parts) == 1:
        return parts[0]
    out = torch.empty_like(parts[0])
    _tree_sum[(triton.cdiv(out.numel(), 2048),)](parts, out, out.numel(), COUNT=len(parts), BLOCK=2048)
    return out


@triton.jit
def _expert_product(
    X, WEIGHT, OUT, PAIR, ENDS, TILES,
    WIDTH: tl.constexpr, LENGTH: tl.constexpr, CHOSEN: tl.constexpr, GATED: tl.constexpr, PAD: tl.constexpr,
    OUTPUTS: tl.constexpr, TOKENS: tl.constexpr,
):  # fmt: skip
    """Multiply one tile of (token, expert) pairs, as `sort_pairs` has sorted them, by their expert's weight."""
    COLUMN_TILES: tl.constexpr = (WIDTH + OUTPUTS - 1) // OUTPUTS
    tile = tl.program_id(0) // COLUMN_TILES
    expert = tl.sum((tl.load(TILES + tl.arange(0, PAD)) <= tile).to(tl.int32), 0)
    if expert == PAD:  # This tile lies beyond the last expert's rows.
        return
    tile -= tl.load(TILES + expert - 1, mask=expert > 0, other=0)
    row = tl.load(ENDS + expert - 1, mask=expert > 0, other=0) + tile * TOKENS + tl.arange(0, TOKENS)
    end = tl.load(ENDS + expert)
    pair = tl.load(PAIR + tl.minimum(row, end - 1)).to(tl.int64)
    column = tl.program_id(0) % COLUMN_TILES * OUTPUTS + tl.arange(0, OUTPUTS)
    w = WEIGHT + (expert.to(tl.int64) * (WIDTH + GATED * WIDTH) + tl.minimum(column, WIDTH - 1)) * LENGTH
    out = _dots(X + pair // CHOSEN * LENGTH, w, LENGTH, GATED * WIDTH * LENGTH).to(OUT.dtype.element_ty)
    tl.store(OUT + pair[None] * WIDTH + column[:, None], out, mask=(row < end)[None] & (column < WIDTH)[:, None])


def expert_outputs(
    x: Tensor, chosen: Tensor, fc1: Tensor, fc2: Tensor, first: int, among: int, probed: Tile | None = None
) -> Tensor:
    """Return the unweighted outputs of each token's experts, [tokens, k, hidden]. Other ranks' experts give garbage.

    Args:
        x: [tokens, hidden].
        chosen: [tokens, k], contiguous.
        fc1, fc2: [experts, 2 F, hidden] with the gate rows first, and [experts, hidden, F].
        first: The index of the first of these experts.
        among: The number of experts over which `chosen` is spread.
        probed: One of the `tiles` to use instead of the best. The result is then float32.
    """
    (local_count, hidden, size), pairs = fc2.shape, chosen.numel()
    between, out = x.new_empty(pairs, size), x.new_empty(*chosen.shape, hidden, dtype=torch.float32 if probed else None)
    if not pairs:
        return out
    outputs, rows = tile = probed or _best_tile(x, 2 * pairs // among, local_count * size)
    pair, ends, tile_ends = sort_pairs(chosen, first, local_count, rows)
    for source, weight, target, rows_per_input in (
        (x.contiguous(), fc1, between, chosen.shape[1]),
        (between, fc2, out, 1),
    ):
        width = target.shape[-1]
        _expert_product[(min(pairs, pairs // rows + local_count) * triton.cdiv(width, outputs),)](
            source, weight, target, pair, ends, tile_ends, WIDTH=width, LENGTH=source.shape[1], CHOSEN=rows_per_input,
            GATED=int(target is between), PAD=len(ends), **_options(tile, x, 2),
        )  # fmt: skip
    return out


@triton.jit(do_not_specialize=["tokens", "first"])
def _weighted(
    X, SCORE, CHOSEN, OUT, tokens, first,
    WIDTH: tl.constexpr, COUNT: tl.constexpr, EXPERTS: tl.constexpr, RANGES: tl.constexpr, HERE: tl.constexpr,
    TOKENS: tl.constexpr, COLUMNS: tl.constexpr,
):  # fmt: skip
    token = (tl.program_id(0).to(tl.int64) * TOKENS + tl.arange(0, TOKENS))[:, None, None]
    part = tl.arange(0, HERE)[None, :, None]
    column = (tl.program_id(1) * COLUMNS + tl.arange(0, COLUMNS))[None, None, :]
    real = (token < tokens) & (column < WIDTH)
    out = tl.zeros([TOKENS, HERE, COLUMNS], tl.float32)
    for i in tl.static_range(COUNT):
        pair = token * COUNT + i
        own = tl.load(CHOSEN + pair, mask=token < tokens, other=0).to(tl.int32) * RANGES // EXPERTS - first
        x = tl.load(X + pair * WIDTH + column, mask=real & (own >= 0) & (own < HERE), other=0.0).to(tl.float32)
        out += tl.where(own == part, x * tl.load(SCORE + pair, mask=token < tokens, other=0.0), 0.0)
    tl.store(OUT + (part.to(tl.int64) * tokens + token) * WIDTH + column, out.to(OUT.dtype.element_ty), mask=real)


def weighted_sum(outputs: Tensor, scores: Tensor, chosen: Tensor, experts: int, here: range, ranges: int) -> Tensor:
    """Weight the experts' `outputs` [tokens, k, hidden] by `scores`, and sum them to [tokens, hidden] in a fixed order.

    The `experts` are split into `ranges` equal ranges. Within a range, outputs are added in the order of `chosen`. The
    result is the `tree_sum` of this rank's ranges, `here`.
    """
    tokens, count, width = outputs.shape
    parts = outputs.new_empty(len(here), tokens, width)
    columns = min(512, triton.next_power_of_2(width))
    at_once = 32 if triton.knobs.runtime.interpret else 1
    _weighted[(triton.cdiv(tokens, at_once), triton.cdiv(width, columns))](
        outputs, scores, chosen, parts, tokens, here.start, WIDTH=width, COUNT=count, EXPERTS=experts, RANGES=ranges,
        HERE=len(here), TOKENS=at_once, COLUMNS=columns, enable_fp_fusion=False,
    )  # fmt: skip
    return tree_sum(parts)
