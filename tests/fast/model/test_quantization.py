"""FP8 and INT4 weights are dequantized, and other formats rejected, alike at the start and in updates."""

from __future__ import annotations

import contextlib
import json
import shutil
from pathlib import Path
from typing import Any

import pytest
from dist_utils import RankPool


def _in_blocks(weight: Any) -> tuple[Any, Any]:
    """Return the FP8 weight and the scale of each 128 x 128 block."""
    import torch

    rows, columns = (-(-size // 128) for size in weight.shape)
    scale = torch.empty(rows, columns)
    found = torch.empty_like(weight, dtype=torch.float8_e4m3fn)
    for i in range(rows):
        for j in range(columns):
            block = slice(128 * i, 128 * (i + 1)), slice(128 * j, 128 * (j + 1))
            scale[i, j] = weight[block].abs().max() / 448
            found[block] = (weight[block] / scale[i, j]).to(torch.float8_e4m3fn)
    return found, scale


def _fp8(name: str, weight: Any) -> tuple[dict[str, Any], Any]:
    """Return the block-quantized FP8 tensors that replace `weight`, and their dequantized value."""
    from megatron_rollout.model.quantization import dequantize

    fp8, scale = _in_blocks(weight)
    return {name: fp8, f"{name}_scale_inv": scale}, dequantize(fp8, scale)


def _fp8_whole(name: str, weight: Any) -> tuple[dict[str, Any], Any]:
    """Quantize like `_fp8`, but with one scalar scale."""
    import torch

    scale = weight.abs().max() / 448
    fp8 = (weight / scale).to(torch.float8_e4m3fn)
    return {name: fp8, f"{name}_scale": scale}, fp8.float() * scale


def _int4(name: str, weight: Any) -> tuple[dict[str, Any], Any]:
    """Quantize like `_fp8`, but to INT4 packed in the compressed-tensors format."""
    import torch

    groups = weight.unflatten(1, (-1, 16))
    scale = groups.abs().amax(-1) / 7
    numbers = (groups / scale[..., None]).round().flatten(1).long()
    # The last value occupies the sign bit.
    packed = sum((numbers[:, i::8] + 8) << 4 * i for i in range(8)).to(torch.int32)
    sent = {f"{name}_packed": packed, f"{name}_scale": scale, f"{name}_shape": torch.tensor(weight.shape)}
    return sent, numbers * scale.repeat_interleave(16, 1)


QUANTISED: dict[str, tuple[Any, dict[str, Any]]] = {
    "fp8": (_fp8, {"quant_method": "fp8", "weight_block_size": [128, 128]}),
    "fp8-whole": (_fp8_whole, {"quant_method": "fp8"}),
    "int4": (
        _int4,
        {
            "quant_method": "compressed-tensors",
            "format": "pack-quantized",
            "config_groups": {"0": {"weights": {"type": "int", "num_bits": 4, "symmetric": True, "group_size": 16}}},
        },
    ),
}


def _blocks(rank: int, world: int) -> tuple[float, list[bool]]:
    """Return the FP8 quantization error, and whether dequantized slices match the full tensor."""
    import torch

    from megatron_rollout.model.quantization import dequantize

    whole = torch.randn(200, 300)
    fp8, scale = _in_blocks(whole)
    numbers = dequantize(fp8, scale)
    parts = [(fp8.narrow(dim, 70, 100), scale, dim, 70) for dim in (0, 1)]
    same = [torch.equal(dequantize(*part), numbers.narrow(part[2], 70, 100)) for part in parts]
    return float((numbers - whole).abs().max() / whole.abs().max()), same


def test_fp8_blocks_are_dequantized(one_rank: RankPool) -> None:
    ((off, same),) = one_rank.run(_blocks)
    assert off < 0.05 and same == [True, True]


@pytest.mark.parametrize("kind", ["fp8", "int4"])
def test_weights_are_converted_on_the_target_device(tmp_path: Path, kind: str) -> None:
    import torch
    from safetensors.torch import save_file

    from megatron_rollout.model.checkpoint import HFReader
    from megatron_rollout.model.quantization import Fp8Matrix

    save_file(QUANTISED[kind][0]("a.weight", torch.randn(32, 64))[0], tmp_path / "model.safetensors")
    piece = HFReader(tmp_path).keeping_fp8("a.weight", 1, 16, 48, device="meta")
    piece = piece.dequantize() if isinstance(piece, Fp8Matrix) else piece
    assert piece.is_meta and piece.shape == (32, 32)


def _quantized(rank: int, world: int, checkpoint: str, directory: str, kind: str) -> dict[str, Any]:
    import torch
    from refit_payloads import _checksums, _payload, _said
    from refit_ranks import Layout, checksums, rollout_of
    from safetensors.torch import load_file, save_file

    from megatron_rollout.model.weights import save_hf

    result: dict[str, Any] = {}
    quantise, quantisation = QUANTISED[kind]
    weights = load_file(Path(checkpoint) / "model.safetensors")
    sent, expected = {}, {}
    for name, weight in weights.items():
        if name.endswith("_proj.weight"):
            tensors, expected[name] = quantise(name, weight)
            sent |= tensors
        else:
            sent[name] = expected[name] = weight
    if rank == 0:
        shutil.copytree(checkpoint, directory)
        save_file(sent, Path(directory) / "model.safetensors", metadata={"format": "pt"})
        config = json.loads((Path(directory) / "config.json").read_text())
        config["quantization_config"] = quantisation
        (Path(directory) / "config.json").write_text(json.dumps(config))
        (Path(directory) / "config.json").chmod(0o444)  # Shared checkpoints are often read-only.
    torch.distributed.barrier()
    rollout = rollout_of(directory, Layout(tp=2), load=True)
    result["loaded"] = checksums(rollout) == _checksums(expected)
    save_hf(rollout, f"{directory}-saved", source=directory)
    saved = Path(f"{directory}-saved/config.json")
    writable = saved.stat().st_mode & 0o200  # Check the mode, because root can write to any file.
    result["saved"] = writable and json.loads(saved.read_text()) == json.loads(
        (Path(checkpoint) / "config.json").read_text()
    )
    rollout.do_update_weights_from_tensor([_payload(list(sent.items()))], weight_version=1)
    rounded = {
        name: expected[name].bfloat16() if name.endswith("_proj.weight") else expected[name] for name in expected
    }
    result["sent"] = checksums(rollout) == _checksums(rounded), rollout.engine.version
    bare = [(name, tensor) for name, tensor in sent.items() if "_scale" not in name]
    result["refused"] = _said(rollout.do_update_weights_from_tensor, [_payload(bare)], weight_version=2)
    rollout.do_begin_weight_update()
    rollout.do_update_weights_from_tensor([_payload(bare)])
    result["incomplete"] = _said(rollout.do_end_weight_update)
    rollout.do_check_weights("reset_tensors")
    rollout.do_begin_weight_update()
    for one in sent.items():
        rollout.do_update_weights_from_tensor([_payload([one])])
    rollout.do_end_weight_update()
    result["one by one"] = checksums(rollout) == _checksums(rounded)
    return result


@pytest.mark.e2e
@pytest.mark.parametrize("kind", QUANTISED)
def test_checkpoints_and_updates_are_dequantized(
    two_ranks: RankPool, checkpoints: dict[str, Path], tmp_path: Path, kind: str
) -> None:
    for found in two_ranks.run(_quantized, str(checkpoints["qwen3"]), str(tmp_path / kind), kind):
        assert found["loaded"] and found["saved"] and found["sent"] == (True, 1)
        assert "is quantized, but model.layers.0.mlp.down_proj.weight_scale" in found["refused"]
        assert "without 14 of 25 tensors: model.layers.0" in found["incomplete"]
        assert found["one by one"]


def _packed(rank, world, directory, mode):
    from fp8_support import make_checkpoints
    from megatron_ranks import build_rank
    from refit_payloads import _payload
    from safetensors.torch import load_file

    sizes = dict(hidden_size=640, intermediate_size=200, head_dim=16)
    rollout = build_rank(str(make_checkpoints("qwen3", directory, sizes=sizes) / "fp8"), fp8_weights=mode)
    assert rollout.architecture.fp8 == (mode == "keep")
    stored = load_file(Path(__file__).with_name("packed_scales.safetensors"))
    weights = load_file(directory / "fp8/model.safetensors")
    checksums = [rollout.do_checksum()]
    for form in ("plain", "packed"):
        sent = []
        for projection in ("up_proj", "down_proj"):
            name = f"model.layers.0.mlp.{projection}.weight"
            scale = stored[f"{form} {list(weights[name].shape)}"].mT.contiguous().mT  # DeepGEMM's are column-major.
            sent += [(name, weights[name]), (f"{name}_scale_inv", scale)]
        rollout.do_update_weights_from_disk(str(directory / "fp8"))
        rollout.do_update_weights_from_tensor([_payload(sent)])
        checksums.append(rollout.do_checksum())
    return checksums


@pytest.mark.parametrize("mode", ["dequantize", "keep"])
def test_packed_scales_give_the_same_weights_as_plain_ones(one_rank, tmp_path, mode):
    """SGLang has packed the stored scales. tests/hosts/weight_updates/test_packed_scales.py checks that it still does so."""
    [(before, plain, packed)] = one_rank.run(_packed, tmp_path, mode)
    assert packed == plain != before


def _unsupported_formats(rank, world, checkpoint, directory):
    import torch
    from megatron_ranks import build_rank
    from refit_payloads import _payload
    from safetensors.torch import load_file, save_file

    name = "model.layers.1.mlp.down_proj.weight"
    others = {key: 2 * tensor for key, tensor in load_file(f"{checkpoint}/model.safetensors").items()}
    weight = others.pop(name)
    fp8, int4 = {name: weight.to(torch.float8_e4m3fn)}, _int4(name, weight)[0]
    zero_point = {f"{name}_zero_point": torch.ones(8, 8, dtype=torch.int32)}
    cases = {
        "Q1 blocks of 64": fp8 | {f"{name}_scale_inv": torch.ones(1, 2)},
        "Q2 zero point first": zero_point | int4,
        "Q2 zero point last": int4 | zero_point,
        "Q3 scale per row": fp8 | {f"{name}_scale": torch.ones(64, 1)},
        "Q4 no scale": fp8,
        "packed scale": fp8 | {f"{name}_scale_inv": torch.ones(1, 1, dtype=torch.int32)},
        "packed scale per row": fp8 | {f"{name}_scale_inv": torch.arange(64, dtype=torch.int32)[:, None]},
        "uneven groups": int4 | {f"{name}_scale": torch.ones(64, 3)},
        "integers": {name: weight.int()},
        "stray scale": {name: weight, f"{name}_scale": torch.ones(1)},
    }
    shutil.copy(f"{checkpoint}/config.json", directory)
    rollout = build_rank(checkpoint)
    before = rollout.do_checksum()
    for case, bad in cases.items():
        save_file(others | bad, f"{directory}/model.safetensors")
        for call, argument in (
            (build_rank, directory),
            (rollout.do_update_weights_from_disk, directory),
            (rollout.do_update_weights_from_tensor, [_payload(list((others | bad).items()))]),
        ):
            with pytest.raises(ValueError, match=name):  # The HTTP layer answers a ValueError with 400.
                call(argument)
            assert rollout.do_checksum() == before and rollout.has_weights and not rollout.engine.suspended, case

        # A mismatch across buckets is detected only after a write. The cell must not serve even if the sender ignores
        # it.
        rollout.do_begin_weight_update()
        for bucket in (list(others.items()), *([item] for item in bad.items())):
            with contextlib.suppress(ValueError):
                rollout.do_update_weights_from_tensor([_payload(bucket)])
        with pytest.raises(ValueError, match=name):
            rollout.do_end_weight_update()
        assert not rollout.has_weights and rollout.engine.suspended, case
        rollout.do_update_weights_from_disk(checkpoint)

    # Another block size can give scales of the same shape, so only the config reveals it.
    save_file(others | _fp8(name, weight)[0], f"{directory}/model.safetensors")
    config = {"quantization_config": {"quant_method": "fp8", "weight_block_size": [96, 128]}}
    Path(directory, "config.json").write_text(json.dumps(config))
    with pytest.raises(ValueError, match="quantization_config"):
        rollout.do_update_weights_from_disk(directory)


def test_unsupported_formats_are_rejected_and_never_served(one_rank, checkpoints, tmp_path):
    one_rank.run(_unsupported_formats, str(checkpoints["qwen3"]), str(tmp_path))
