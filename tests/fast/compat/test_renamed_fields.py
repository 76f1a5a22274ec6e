"""Renamed classes and fields of the model description keep their released names."""

from dataclasses import replace

import pytest

from megatron_rollout.model.architecture import MLAConfig


def test_released_field_names_work_as_keywords_and_attributes():
    with pytest.deprecated_call():
        from megatron_rollout.engine.architecture import ExpertNames, Experts, Family, Latent

        mla = Latent(q_rank=1, kv_rank=2, content=3, rotated=4, value=5)
        assert mla == MLAConfig(1, 2, 3, 4, 5)
        assert (mla.q_rank, mla.kv_rank, mla.content, mla.rotated, mla.value) == (1, 2, 3, 4, 5)
        moe = replace(Experts(frozenset(), 8, 2, 32, 0, True, False, 1.0, None, ExpertNames()), chosen=4)
        assert (moe.count, moe.chosen, moe.top_k) == (8, 4, 4)
        assert Family(rotates_pairs=True).interleaved_rope


def _router_mismatch(rank, world):
    from megatron_rollout.engine.model import Router

    router = Router.__new__(Router)
    router.routing_mismatch = [True, False]
    return router.overruled


def test_router_overruled_is_an_alias_of_routing_mismatch(one_rank):
    assert one_rank.run(_router_mismatch) == [[True, False]]


def test_host_cells_cut_can_still_be_called_and_overridden():
    from trainer_hooks.frameworks.driver.cell_group import FrameworkCells

    class Current(FrameworkCells):
        def build_micro_batches(self):
            return ["current"]

    class Released(Current):
        def cut(self):
            return [*super().cut(), "released"]

    assert Released.__new__(Released).build_micro_batches() == ["current", "released"]


def test_start_host_can_still_be_overridden():
    from trainer_hooks.frameworks.driver.cell_group import FrameworkCells

    class Released(FrameworkCells):
        def start_host(self):
            return "released"

    assert Released.__new__(Released).start_actors() == "released"


def test_the_counts_of_the_engine_and_its_scheduler_can_still_be_assigned():
    from megatron_rollout.engine.counters import Counters
    from megatron_rollout.engine.engine import Engine
    from megatron_rollout.engine.scheduler import Scheduler
    from megatron_rollout.types import DraftCounts, PrefillCounts

    released = {
        Engine: {"tokens_generated": 7, "draft_counts": DraftCounts(1, 2, 3)},
        Scheduler: {"preemptions": 7, "prefill_counts": PrefillCounts(1, 2, 3, 4, 5, 6)},
    }
    for kind, values in released.items():
        owner = kind.__new__(kind)
        owner._counters = Counters()
        for name, value in values.items():
            setattr(owner, name, value)
        assert {name: getattr(owner, name) for name in values} == values


def test_attempt_s_still_bounds_the_waits_of_the_driver():
    from trainer_hooks.cells.supervision.health import CellTimeouts

    assert (CellTimeouts(attempt_s=60).outage_s, CellTimeouts().outage_s) == (60, 4 * 3600)
