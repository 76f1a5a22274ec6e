"""A release of megatron-core that changes what the engine relies on is refused, and the supported ones behave alike."""

import ast
import gc
import importlib.util
import inspect
import re
import sys
from pathlib import Path
from unittest import mock

import pytest
from engine_scenarios import gpu_like_engine

from megatron_rollout.patches import PatchError
from megatron_rollout.types import GenerationRequest, SamplingParams


def _location(rank=0, world=1):
    return importlib.util.find_spec("megatron.core").origin


def test_ranks_use_the_release_that_the_tests_were_started_with(one_rank):
    assert one_rank.run(_location) == [_location()]


def _unchecked_names(rank, world, checkpoint):
    """Return the members of megatron-core's classes that our subclasses use or override, and that no check names."""
    from megatron_rollout.engine import megatron_checks
    from megatron_rollout.engine.speculation.context import SpeculativeContext
    from megatron_rollout.patches import megatron_versions

    engine = gpu_like_engine(checkpoint, 16)
    used, upstream = set(), set()
    for cls in {
        *SpeculativeContext.__mro__,
        *type(engine.scheduler).__mro__,
        *type(engine.context.kv_block_allocator).__mro__,
    }:
        if cls.__module__.startswith("megatron."):
            upstream |= {
                *vars(cls),
                *re.findall(r"self\.(\w+)(?::.*)? = ", inspect.getsource(sys.modules[cls.__module__])),
            }
        elif cls.__module__.startswith("megatron_rollout.engine."):
            nodes = ast.walk(ast.parse(inspect.getsource(cls)))
            used |= {*vars(cls), *(node.attr for node in nodes if isinstance(node, ast.Attribute))}
    checks = "".join(Path(module.__file__).read_text() for module in (megatron_checks, megatron_versions))
    shared = {name for name in used & upstream if not name.startswith(("__", "_abc"))}
    return len(shared), sorted(shared - set(re.findall(r"\w+", checks)))


def test_every_member_that_the_subclasses_share_with_megatron_core_is_checked(one_rank, checkpoints):
    [(shared, unchecked)] = one_rank.run(_unchecked_names, str(checkpoints["qwen3"]))
    assert shared > 30 and unchecked == []


def _start_with_change(rank, world, checkpoint, change):
    gpu_like_engine(checkpoint, 16)
    from megatron.core.inference.contexts import DynamicInferenceContext as Context
    from megatron.core.inference.contexts.kv_block_allocator import KVBlockAllocator as Allocator
    from megatron.core.inference.engines.dynamic_engine import DynamicInferenceEngine as Engine

    from megatron_rollout.engine.megatron_checks import check_names

    def after(owner, name, action):
        original = getattr(owner, name)

        def changed(self, *args, **kwargs):
            result = original(self, *args, **kwargs)
            action(self)
            return result

        changed.__wrapped__ = original
        return owner, name, changed

    changes = {
        "a hook is not called": (Engine, "schedule_chunked_prefill", lambda self: None),
        "a table is not moved": (Context, "_move_book_keeping_tensors", lambda s, src_idxs, dst_idxs, next_tokens: 0),
        "an argument is renamed": (Context, "_find_kv_match_count", lambda self, request, first, last: None),
        "admission writes the cache": after(Context, "add_request", lambda self: self.memory_buffer.zero_()),
        "admission counts differently": after(Context, "add_request", lambda self: self.request_output_lengths.add_(1)),
        "admission keeps a block": after(Context, "add_request", lambda s: s.kv_block_allocator.allocate_memory_blocks(1)),
        "a release drops the cache": after(Allocator, "release_memory_blocks", lambda s: s.kv_hash_to_block_id.clear()),
    }  # fmt: skip
    with mock.patch.object(*changes[change]), pytest.raises(PatchError) as refused:
        check_names()
        gpu_like_engine(checkpoint, 16)
    return str(refused.value)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ("a hook is not called", "schedule_chunked_prefill no longer uses _can_schedule_chunked_prefill"),
        ("a table is not moved", "no longer uses request_ids"),
        ("an argument is renamed", "_find_kv_match_count takes (self, request, first, last)"),
        ("admission writes the cache", "memory_buffer"),
        ("admission counts differently", "the final length of a request: 3 instead of 2"),
        ("admission keeps a block", "the free blocks after a request"),
        ("a release drops the cache", "the cached blocks after a release: [] instead of"),
    ],
)
def test_a_changed_release_is_refused_at_the_start(one_rank, checkpoints, change, message):
    [error] = one_rank.run(_start_with_change, str(checkpoints["qwen3"]), change)
    assert message in error and "docs/compatibility.md" in error


def _full_collection_threshold(rank, world, checkpoint):
    gpu_like_engine(checkpoint, 16)
    return gc.get_threshold()[2]


def test_an_engine_leaves_full_garbage_collections_on(one_rank, checkpoints):
    assert one_rank.run(_full_collection_threshold, str(checkpoints["qwen3"])) == [gc.get_threshold()[2]]


def _first_batch(rank, world, checkpoint):
    engine = gpu_like_engine(checkpoint, 64)
    for name in ("a0", "a1", "a2", "b0", "b1", "c0"):
        prompt = (ord(name[0]),) * (engine.config.block_size_tokens + 2)
        engine.add(GenerationRequest(name, prompt, SamplingParams(max_new_tokens=4)))
    return [sample.request.request_id for sample in engine.scheduler.next_batch()[1]]


@pytest.mark.parametrize(("family", "admitted"), [("qwen3", "a0 a1 a2 b0 b1 c0"), ("qwen3_5_text", "a0")])
def test_no_request_overtakes_one_that_waits_for_its_prefix(one_rank, checkpoints, family, admitted):
    assert one_rank.run(_first_batch, str(checkpoints[family])) == [admitted.split()]


def _first_chunk(rank, world, checkpoint):
    engine = gpu_like_engine(checkpoint, 16, tp=world, max_tokens=37)
    engine.add(GenerationRequest("long", (1,) * 100, SamplingParams(max_new_tokens=4)))
    return len(engine.scheduler.next_batch()[0].tokens)


def test_the_token_budget_need_not_be_a_multiple_of_tp(two_ranks, checkpoints):
    assert two_ranks.run(_first_chunk, str(checkpoints["qwen3"])) == [37, 37]
