"""SGLang's weight update commands, sent with plain torch from one trainer process to a TP 2 cell."""

from __future__ import annotations

import pickle
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from dist_utils import RankPool, find_free_port
from refit_payloads import _checksums, _payload, _said, _weights
from refit_ranks import Layout, on_both

GROUP = "slime-pp_0"
NORM = "model.norm.weight"


@dataclass
class FlattenedTensorMetadata:
    """A stand-in with the class name that senders use in their pickles."""

    name: str
    shape: Any
    dtype: Any
    start_idx: int
    end_idx: int
    numel: int = 0


def _buckets(names: list[str], size: int = 5) -> list[list[str]]:
    return [names[i : i + size] for i in range(0, len(names), size)]


# -- over a group -----------------------------------------------------------------------------------------------------


def _foreign_trainer(rank: int, world: int, port: int, checkpoint: str) -> Any:
    """Act as an external trainer on rank 0: broadcast bf16 tensors one by one, and then as one flat bucket."""
    from datetime import timedelta

    import torch
    import torch.distributed as dist
    from torch.distributed.distributed_c10d import PrefixStore, _new_process_group_helper, _world
    from torch.distributed.rendezvous import rendezvous

    limit = timedelta(seconds=120)
    store, _, _ = next(rendezvous(f"tcp://127.0.0.1:{port}", 0, 3, timeout=limit))
    store = PrefixStore(GROUP, store)
    group, _ = _new_process_group_helper(3, 0, [], "gloo", store, group_name=GROUP, timeout=limit)
    _world.pg_group_ranks[group] = {i: i for i in range(3)}
    found = []
    for factor in (2.0, 3.0):
        weights = _weights(checkpoint, factor)
        for bucket in _buckets(sorted(weights)):
            if factor == 2.0:
                works = [dist.broadcast(weights[name], 0, group=group, async_op=True) for name in bucket]
                for work in works:
                    work.wait()
            else:
                dist.broadcast(torch.cat([weights[n].reshape(-1).view(torch.uint8) for n in bucket]), 0, group=group)
        found.append(_checksums(weights))
    for factor in (4.0, 5.0):  # The first update is rejected.
        dist.broadcast(weights[NORM] * factor, 0, group=group)
    dist.destroy_process_group(group)
    return found


def _cell_on_the_wire(rank: int, world: int, port: int, checkpoint: str) -> Any:
    from refit_ranks import checksums, rollout_of

    rollout = rollout_of(checkpoint, Layout(tp=2))  # float32
    shapes = {name: list(tensor.shape) for name, tensor in _weights(checkpoint, 1).items()}
    rollout.do_init_weights_update_group("127.0.0.1", port, 1, 3, GROUP, "gloo").result(120)
    found, states = [], []
    for version, load_format in ((1, None), (2, "flattened_bucket")):
        rollout.do_pause()
        for bucket in _buckets(sorted(shapes)):
            states.append((rollout.has_weights, rollout.engine.version))
            rollout.do_update_weights_from_distributed(
                bucket, ["bfloat16"] * len(bucket), [shapes[n] for n in bucket], GROUP, load_format, version
            )
        rollout.do_resume()
        states.append((rollout.has_weights, rollout.engine.version))
        found.append(checksums(rollout))
    norm = ([NORM], ["bfloat16"], [shapes[NORM]], GROUP)
    refused = _said(rollout.do_update_weights_from_distributed, ["other"], *norm[1:])
    before = rollout.model.decoder.final_layernorm.weight.detach().clone()
    rollout.do_update_weights_from_distributed(*norm)
    grown = float(rollout.model.decoder.final_layernorm.weight.detach().mean() / before.mean())
    rollout.do_destroy_weights_update_group(GROUP)
    return found, states, refused, grown


@pytest.mark.e2e
@pytest.mark.parametrize("family", ["qwen2", "qwen3-tied", "qwen3_moe"])
def test_a_plain_torch_trainer_refits_over_a_process_group(
    one_rank: RankPool, two_ranks: RankPool, checkpoints: dict[str, Path], family: str
) -> None:
    [sent], received = on_both(
        one_rank, _foreign_trainer, two_ranks, _cell_on_the_wire, find_free_port(), str(checkpoints[family])
    )
    for found, states, refused, grown in received:
        assert found == sent
        buckets = len(states) // 2
        assert states[buckets - 1] == (True, 1) and states[-1] == (True, 2)
        assert not any(landed for landed, _ in states[: buckets - 1]), "nothing is served before all tensors are there"
        assert states[buckets + 1] == (False, 1), "half of an update is of no version"
        assert "unknown names: other" in refused
        assert grown == pytest.approx(5.0, rel=0.02), (
            "the refused bucket was received, and the next one is the next one"
        )


def test_running_out_of_memory_for_a_bucket_aborts_the_group() -> None:
    from concurrent.futures import Future

    from megatron_rollout.refit.sglang_updates import SGLangUpdates

    reasons: list[str] = []
    link = SimpleNamespace(within=lambda seconds: None, abort=reasons.append, close=lambda: None)
    joined: Future[None] = Future()
    joined.set_result(None)
    rank: Any = SGLangUpdates()
    rank.cell_rank, rank.cell_group = 0, SimpleNamespace(size=lambda: 1)
    rank._start_wire()
    rank._joined = {"group": (link, joined)}
    receive = rank._broadcast("group", ["a"], ["float32"], [[1 << 60]])
    with pytest.raises(RuntimeError):
        receive()
    assert len(reasons) == 1 and reasons[0].startswith("receiving weights failed")
    assert not rank._joined, "it was left"
    rank.do_destroy_weights_update_group("group")  # slime 0.4.0 kills an engine that rejects this.


def _tied_updates(rank: int, world: int, checkpoint: str) -> dict[tuple[str, str, str], str]:
    """Send a tied model several output layers, in every position and protocol. Return each update's first error."""
    from refit_ranks import rollout_of

    rollout = rollout_of(checkpoint, Layout(tp=2), load=True)
    errors = {}
    cases = product(("equal", "rounded", "other", "one row"), ("before", "with", "after"), ("slime", "miles"))
    for version, (kind, position, protocol) in enumerate(cases, 1):
        weights = _weights(checkpoint, version + 1.0, "float32")
        embedding = weights["model.embed_tokens.weight"]
        one_row = torch.cat([embedding[:-1], embedding[-1:] + embedding.std()])
        heads = {"equal": embedding, "rounded": embedding.bfloat16(), "other": embedding.flip(0), "one row": one_row}
        head, rest = [("lm_head.weight", heads[kind])], list(weights.items())
        if protocol == "miles":
            rollout.do_begin_weight_update()
        buckets = {"before": [head, rest], "with": [head + rest], "after": [rest, head]}[position]
        said = [_said(rollout.do_update_weights_from_tensor, [_payload(b)], weight_version=version) for b in buckets]
        if protocol == "miles":
            said.append(_said(rollout.do_end_weight_update))
        errors[kind, position, protocol] = next(filter(None, said), "")
        rollout.do_begin_weight_update()  # A correct update repairs a rejected one.
        rollout.do_update_weights_from_tensor([_payload(rest)], weight_version=version)
        rollout.do_end_weight_update()
    alone = [_payload([("lm_head.weight", embedding.flip(0))])]
    return errors | {("other", "alone", "no version"): _said(rollout.do_update_weights_from_tensor, alone)}


@pytest.mark.e2e
def test_an_update_cannot_give_a_tied_model_another_output_layer(
    two_ranks: RankPool, checkpoints: dict[str, Path]
) -> None:
    first, second = two_ranks.run(_tied_updates, str(checkpoints["qwen3-tied"]))
    for case in first:
        errors = first[case], second[case]
        if case[0] in ("equal", "rounded"):
            assert errors == ("", ""), case
        else:
            assert all(errors) and "lm_head.weight differs from model.embed_tokens.weight" in "".join(errors), case


def _flat(weights: dict[str, Any]) -> bytes:
    import torch

    metadata, parts, at = [], [], 0
    for name, tensor in weights.items():
        data = tensor.reshape(-1).view(torch.uint8)
        metadata.append(FlattenedTensorMetadata(name, tensor.shape, tensor.dtype, at, at + data.numel()))
        parts.append(data)
        at += data.numel()
    return pickle.dumps({"flattened_tensor": torch.cat(parts), "metadata": metadata})


def _payloads(rank: int, world: int, checkpoint: str) -> dict[str, Any]:
    from refit_ranks import checksums, rollout_of

    result: dict[str, Any] = {}
    rollout = rollout_of(checkpoint, Layout(tp=2), load=True)
    update = rollout.do_update_weights_from_tensor
    weights = _weights(checkpoint, 2.0, "float32")

    def state() -> tuple[bool, int, bool]:
        return rollout.has_weights, rollout.engine.version, rollout.engine.suspended

    # The sources are transposed views, which are not contiguous.
    views = [(n, t.t().contiguous().t() if t.ndim == 2 else t) for n, t in weights.items()]
    assert not all(t.is_contiguous() for _, t in views)
    update([_payload(views)], weight_version=1)
    result["views"] = checksums(rollout) == _checksums(weights), state()

    # One rank gets an empty bucket and the other gets a replicated norm, so the ranks differ afterwards.
    norm = "model.norm.weight"
    update([_payload([]), _payload([(norm, weights[norm] * 2)])])
    result["uneven"] = (
        float(rollout.model.decoder.final_layernorm.weight.detach().mean() / weights[norm].mean()),
        state(),
    )
    update([_payload([])])
    result["empty"] = state()

    weights = _weights(checkpoint, 3.0)
    update([_flat(weights)], load_format="flattened_bucket", weight_version=2)
    result["flat"] = checksums(rollout) == _checksums(weights), state()

    # A bucket with mismatched tensors is rejected as a whole, and the error names all of them.
    before = checksums(rollout)
    wrong = [("model.foo", weights[norm]), ("model.bar", weights[norm]), (norm, weights[norm][:3])]
    result["refused"] = _said(update, [_payload(wrong)], weight_version=3), state(), checksums(rollout) == before
    result["evil"] = _said(update, [pickle.dumps(_Evil())], weight_version=3), state()
    odd = [[1], [("a",)], [("a", 1)], 5]
    odd_buckets = [{"flattened_tensor": weights[norm], "metadata": [1]}, {"metadata": None, "flattened_tensor": None}]
    said = [_said(update, [pickle.dumps(o)]) for o in odd]
    said += [_said(update, [pickle.dumps(o)], load_format="flattened_bucket") for o in odd_buckets]
    result["no tensors"] = [text.partition(":")[0] for text in said]

    # After an update with missing tensors, the cell does not serve until a complete one arrives.
    first, *rest = list(weights.items())
    rollout.do_begin_weight_update()
    update([_payload(rest)], weight_version=4)
    result["missing"] = _said(rollout.do_end_weight_update), state(), first[0]
    result["resumed too early"] = _said(rollout.do_resume)
    rollout.do_begin_weight_update()
    update([_payload(rest)], weight_version=4)
    update([_payload([first])], weight_version=4)
    rollout.do_end_weight_update()
    result["complete"] = state()

    # Memory is resumed tag by tag, and the engine wakes with the last one.
    rollout.do_release_memory()
    seen = []
    for tag in ("weights", "kv_cache"):
        rollout.do_resume_memory((tag,))
        seen.append(rollout.engine.suspended)
    rollout.do_release_memory(("weights",))
    seen.append(rollout.engine.suspended)
    rollout.do_resume_memory(("weights",))
    result["memory"] = [*seen, rollout.engine.suspended]

    # An update from a directory writes every weight.
    rollout.do_check_weights("snapshot")
    rollout.do_check_weights("reset_tensors")
    result["differs"] = _said(rollout.do_check_weights, "compare"), state()
    rollout.do_update_weights_from_disk(checkpoint, weight_version=5)
    result["disk"] = checksums(rollout) == _checksums(_weights(checkpoint, 1.0, "float32")), state()
    result["no directory"] = _said(rollout.do_update_weights_from_disk, f"{checkpoint}-none", weight_version=6), state()

    # A sender dies midway. The next one pauses and sends everything again under the same version.
    first, *rest = list(weights.items())
    result["pushed again"] = []
    for pauses, bucket in ((True, rest), (True, [first]), (False, rest)):
        if pauses:
            rollout.do_pause()
        update([_payload(bucket)], weight_version=6)
        result["pushed again"].append(state())
    rollout.do_resume()

    # An abandoned update gets no end call, so the cell must not keep waiting for scales.
    rollout.do_begin_weight_update()
    rollout.do_resume()
    result["no scale"] = _said(update, [_payload([(norm, weights[norm].char())])])
    return result


class _Evil:
    def __reduce__(self) -> Any:
        import os

        return os.system, ("touch /tmp/never",)


def test_payloads_are_applied_whole_or_rejected_with_the_tensor_names(
    two_ranks: RankPool, checkpoints: dict[str, Path]
) -> None:
    serving = lambda version: (True, version, False)  # noqa: E731
    for rank, found in enumerate(two_ranks.run(_payloads, str(checkpoints["qwen3"]))):
        assert found["views"] == (True, serving(1))
        assert found["uneven"] == (pytest.approx(2.0 if rank else 1.0), serving(1))
        assert found["empty"] == serving(1)
        assert found["flat"] == (True, serving(2))
        message, state, untouched = found["refused"]
        assert "unknown names: model.foo, model.bar" in message
        assert "model.norm.weight has shape [3], the model's is [64]" in message
        assert state == serving(2) and untouched
        assert "system" in found["evil"][0] and "refused" in found["evil"][0] and found["evil"][1] == serving(2)
        message, state, name = found["missing"]
        assert f"without 1 of 25 tensors: {name}" in message and state == (False, 2, True)
        assert name in found["resumed too early"]
        assert found["complete"] == serving(4)
        assert found["memory"] == [True, False, True, False]
        assert "differ from the snapshot" in found["differs"][0] and found["differs"][1] == (False, 4, True)
        assert found["disk"] == (True, serving(5))
        assert found["no directory"] == (
            f"ValueError: {checkpoints['qwen3']}-none cannot be read: No such file or directory",
            serving(5),
        )
        assert found["no tensors"] == ["BadWeights"] * 6
        assert found["pushed again"] == [(False, 5, True), (False, 5, True), serving(6)]
        assert f"{NORM} has the unsupported dtype torch.int8" in found["no scale"]


def test_ipc_handles_of_a_newer_torch_are_accepted_if_only_their_version_differs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    import inspect

    from torch.multiprocessing import reductions

    from megatron_rollout.refit.payload import _rebuild_cuda_tensor

    signature = inspect.signature(reductions.rebuild_cuda_tensor)
    monkeypatch.setattr(reductions, "rebuild_cuda_tensor", signature.bind)
    monkeypatch.setattr(torch, "__version__", torch.torch_version.TorchVersion("2.11.0"))

    def opened(handle: bytes | None) -> bytes | None:
        given = dict.fromkeys(signature.parameters, 0) | {"storage_handle": handle}
        return _rebuild_cuda_tensor(*given.values()).arguments["storage_handle"]

    assert [opened(handle) for handle in (b"\x03c..", b"\x02e..", None)] == [b"\x02c..", b"\x02e..", None]
    with pytest.raises(ValueError, match="expandable_segments"):
        opened(b"\x03e..")
    assert opened(b"\x04c" + bytes(64)) == b"\x02c" + bytes(64)
    with pytest.raises(ValueError, match="unknown version 4"):
        opened(b"\x04c" + bytes(72))


def test_payload_memory_is_freed_without_garbage_collection() -> None:
    import gc
    import time
    import weakref

    import torch

    from megatron_rollout.refit.sglang_updates import within

    gc.disable()
    try:
        kept = weakref.ref(within(60.0, "reading", lambda: torch.ones(1)))
        until = time.monotonic() + 60.0
        while kept() is not None and time.monotonic() < until:
            time.sleep(0.01)  # Wait for the threads to exit.
        assert kept() is None
    finally:
        gc.enable()


def _without_memory(rank: int, world: int, checkpoint: str) -> dict[str, Any]:
    from dataclasses import replace

    from refit_ranks import greedy, rollout_of, rollout_spec

    from megatron_rollout.rank.rollout_rank import RolloutRank

    before = greedy(rollout_of(checkpoint, Layout(), load=True))
    rollout = RolloutRank(replace(rollout_spec(checkpoint, Layout(), load=True), releasable_weights=True))
    rollout.do_release_memory()
    calls = (rollout.do_begin_weight_update, rollout.do_check_weights, rollout.do_checksum)
    said = [_said(call) for call in calls]
    said.append(_said(rollout.do_update_weights_from_disk, checkpoint, weight_version=1))
    rollout.do_resume_memory()
    rollout.do_begin_weight_update()
    rollout.do_release_memory()
    rollout.do_resume()  # Generation is resumed while the weights are still released.
    waits = rollout.engine.suspended
    rollout.do_resume_memory()
    return {"said": said, "waits": waits, "serves": not rollout.engine.suspended, "same": greedy(rollout) == before}


def test_released_weights_are_neither_read_nor_written(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    [found] = one_rank.run(_without_memory, str(checkpoints["qwen3"]))
    assert all("the memory of the weights is released" in text for text in found["said"]), found["said"]
    assert found["waits"] and found["serves"] and found["same"]


def test_released_weights_come_back_from_their_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    import torch

    from megatron_rollout.engine.cache import memory

    monkeypatch.setattr(memory, "_PIECE", 64)
    model = torch.nn.Linear(7, 5)
    before, weights = [p.detach().clone() for p in model.parameters()], memory.WeightMemory(model)
    assert weights.release() == 4 * 40 and model.weight.untyped_storage().nbytes() == 0
    weights.restore()
    assert all(map(torch.equal, before, model.parameters()))


def _silent_peers(rank: int, world: int, checkpoint: str) -> dict[str, Any]:
    """Use a socket that accepts connections but never replies, as a group's address and in a payload."""
    import socket
    from multiprocessing import resource_sharer

    import torch
    from megatron_ranks import end, start_loop
    from refit_ranks import rollout_of
    from torch.multiprocessing.reductions import rebuild_storage_fd

    from megatron_rollout.refit import sglang_updates
    from megatron_rollout.types import GenerationRequest, SamplingParams

    silent = socket.create_server(("127.0.0.1", 0))
    host, port = silent.getsockname()

    class Handle:
        def __reduce__(self) -> Any:
            descriptor = resource_sharer.DupFd.__new__(resource_sharer.DupFd)
            descriptor._id = ((host, port), 1)
            return rebuild_storage_fd, (torch.UntypedStorage, descriptor, 16)

    sglang_updates.PAYLOAD_TIMEOUT_S = 0.5
    loop = start_loop(rollout_of(checkpoint, Layout(), load=True))
    group = dict(master_address=host, master_port=port, rank_offset=1, world_size=2, backend="gloo")
    waiting = loop.call("init_weights_update_group", group_name="long", timeout_s=3600.0, **group)
    answer = loop.submit([GenerationRequest("meanwhile", (1, 2, 3), SamplingParams(max_new_tokens=4))])[0].result(100)
    result = {"tokens": len(answer.output_ids), "waits": not waiting.done()}
    bucket = dict(group_name="long", names=[NORM], dtypes=["float32"], shapes=[[64]])
    result["early"] = str(loop.call("update_weights_from_distributed", **bucket).exception(120))
    late = loop.call("init_weights_update_group", group_name="short", timeout_s=0.5, **group)
    result["group"] = str(late.exception(100))
    payload = loop.call("update_weights_from_tensor", serialized_named_tensors=[pickle.dumps([("a", Handle())])])
    result["payload"] = str(payload.exception(100))
    end(loop)
    return result


def test_an_unresponsive_sender_does_not_block_generation(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    [found] = one_rank.run(_silent_peers, str(checkpoints["qwen3"]))
    assert found["tokens"] == 4 and found["waits"]
    assert found["group"].startswith("group short at 127.0.0.1:") and "not done within 0.5 s" in found["group"]
    assert found["early"] == "group 'long' was not joined, or is not formed yet"
    assert found["payload"] == "reading the payload: not done within 0.5 s"
