"""Refits during generation: the weight version of each token, and the state after a failure. The cell has TP 2."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from dist_utils import RankPool, loopback_store
from refit_ranks import Job, Layout, on_both
from tiny_models import load_reference, logprobs, random_prompts

# This timeout only bounds a hang, because peers notice a failed transfer immediately.
WITHIN_S = 60.0


@pytest.fixture(scope="module")
def store() -> Any:
    return loopback_store()


# -- requests in flight -----------------------------------------------------------------------------------------------


def _train_and_send(rank: int, world: int, job: Job, checkpoint: str, directory: str) -> None:
    """Take three optimizer steps, each followed by a refit."""
    from refit_ranks import Sender
    from training_support import _batch, _trainer

    from trainer_hooks.trainer.step.driver import OptimizerSpec

    trainer = _trainer(checkpoint, optimizer=OptimizerSpec(lr=2e-2))
    sender = Sender(job, rank, trainer)
    for version in (1, 2, 3):
        trainer.forward_backward(_batch(5, per_token=False))
        trainer.step()
        sender.send(version)
        trainer.save_hf(f"{directory}/v{version}")
    sender.member.leave()


def _generate_meanwhile(rank: int, world: int, job: Job, checkpoint: str, directory: str) -> Any:
    """Generate with a refit every few steps, and add two requests after each refit."""
    from megatron_ranks import drain
    from refit_ranks import join_as_destination, rollout_of

    from megatron_rollout.types import GenerationRequest, SamplingParams

    rollout = rollout_of(checkpoint, Layout(tp=2), load=True, kv_cache_management_mode="recompute")
    engine = rollout.engine
    join_as_destination(job, rollout)
    prompts = random_prompts(10)
    finished = {}

    def add(numbers: range) -> None:
        for i in numbers:
            engine.add(GenerationRequest(str(i), tuple(prompts[i]), SamplingParams(max_new_tokens=30, seed=i)))

    add(range(4))
    for version in (1, 2, 3):
        for _ in range(4 + version):
            finished |= {o.request_id: o for o in engine.step().finished}
        assert engine.holds_cache
        rollout.do_refit(version)
        add(range(2 + 2 * version, 4 + 2 * version))
    finished |= drain(engine)
    rollout.refit_member.leave()
    return {k: (o.output_ids, o.logprobs, o.weight_versions) for k, o in finished.items()}


def test_every_token_is_labeled_with_the_version_that_generated_it(
    one_rank: RankPool, two_ranks: RankPool, checkpoints: dict[str, Path], store: Any, tmp_path: Path
) -> None:
    """Each token's logprob must match transformers with the weights of its labeled version.

    Three refits follow three optimizer steps while requests are in flight. The versions differ widely, so stale or
    partly written weights would show.
    """
    job = Job(store.port, "in-flight", 1, 2)
    checkpoint = str(checkpoints["qwen3"])
    _, (outputs, others) = on_both(
        one_rank, _train_and_send, two_ranks, _generate_meanwhile, job, checkpoint, str(tmp_path)
    )
    assert outputs == others
    models = [load_reference(path) for path in (checkpoint, *(tmp_path / f"v{v}" for v in (1, 2, 3)))]
    prompts, apart, seen = random_prompts(10), [], set()
    assert len(outputs) == 10
    for key, (ids, found, spans) in outputs.items():
        starts = [start for start, _ in spans]
        assert starts[0] == 0 and starts == sorted(set(starts)) and starts[-1] < len(ids) == 30
        versions = [next(v for start, v in reversed(spans) if start <= t) for t in range(len(ids))]
        assert versions == sorted(versions)
        assert int(key) < 4 or versions[0] == int(key) // 2 - 1, "a request that came after a refit began with it"
        computed = [logprobs(model, prompts[int(key)], list(ids)) for model in models]
        for t, version in enumerate(versions):
            assert abs(found[t] - computed[version][t]) <= 1e-4, (key, t, version)
            apart += [abs(found[t] - c[t]) for v, c in enumerate(computed) if v != version]
        seen.add(tuple(v for _, v in spans))
    assert (0, 1, 2, 3) in seen
    assert sorted(apart)[len(apart) // 20] > 1e-3, "the versions must differ for this to show anything"


# -- buffers and derived tensors --------------------------------------------------------------------------------------


def _add_extras(model: Any, scale: float, dtype: str) -> Any:
    """Add a persistent buffer, and two modules that cache the norm's weight times two.

    One module watches the tensor's version counter, and the other is notified of refits.
    """
    import torch
    from megatron.core.transformer.module import MegatronModule

    norm = model.decoder.final_layernorm.weight

    class Doubled(MegatronModule):
        def __init__(self, looks: bool) -> None:
            super().__init__(config=model.config)
            self.looks, self.seen, self.kept = looks, -1, norm.detach() * 2

        def value(self) -> torch.Tensor:
            if self.looks and self.seen != norm._version:
                self.seen, self.kept = norm._version, norm.detach() * 2
            return self.kept

        def refresh_cache(self) -> None:
            if not self.looks:
                self.kept = norm.detach() * 2

    model.decoder.register_buffer("load_balance", torch.full((5,), scale, dtype=getattr(torch, dtype)))
    model.decoder.looking, model.decoder.told = Doubled(True), Doubled(False)
    return norm


def _send_extras(rank: int, world: int, job: Job, checkpoint: str) -> list[float]:
    from refit_ranks import Sender, load_scaled, shard_of

    shard = shard_of(checkpoint, Layout())
    norm = _add_extras(shard.model, 1 / 3, "float32")
    sender = Sender(job, rank, shard)
    for version in (1, 2):
        load_scaled(shard, checkpoint, 1.0 + version)
        shard.model.decoder.load_balance.mul_(version)
        sender.send(version)
    sender.member.leave()
    return [float(norm.detach().sum()), float(shard.model.decoder.load_balance[0])]


def _receive_extras(rank: int, world: int, job: Job, checkpoint: str) -> list[Any]:
    from refit_ranks import join_as_destination, rollout_of

    rollout = rollout_of(checkpoint, Layout(tp=2), load=True)
    norm = _add_extras(rollout.model, 0.0, "bfloat16")
    decoder = rollout.model.decoder
    join_as_destination(job, rollout)
    for version in (1, 2):
        decoder.looking.value()
        rollout.do_refit(version)
    rollout.refit_member.leave()
    derived = [float(part.value().sum()) / 2 for part in (decoder.looking, decoder.told)]
    return [float(norm.detach().sum()), float(decoder.load_balance[0]), *derived]


def test_a_refit_updates_buffers_and_tensors_derived_from_weights(
    one_rank: RankPool, two_ranks: RankPool, checkpoints: dict[str, Path], store: Any
) -> None:
    job = Job(store.port, "extras", 1, 2)
    [(norm, buffer)], received = on_both(
        one_rank, _send_extras, two_ranks, _receive_extras, job, str(checkpoints["llama"])
    )
    assert received == [[norm, buffer, norm, norm]] * 2
    assert buffer == pytest.approx(2 / 3, rel=1e-6)  # The buffer keeps the trainer's precision.


# -- prefix cache -----------------------------------------------------------------------------------------------------


def _send_scaled(rank: int, world: int, job: Job, checkpoint: str, directory: str) -> None:
    from refit_ranks import Sender, load_scaled, save, shard_of

    shard = shard_of(checkpoint, Layout())
    sender = Sender(job, rank, shard)
    load_scaled(shard, checkpoint, 1.5)
    sender.send(1)
    sender.member.leave()
    save(shard, directory, checkpoint)


def _ask_twice(rank: int, world: int, job: Job, checkpoint: str, directory: str) -> list[Any]:
    """Run one prompt twice before and twice after a refit, and return each (output, cached tokens)."""
    from megatron_ranks import drain
    from refit_ranks import join_as_destination, rollout_of

    from megatron_rollout.types import GenerationRequest, SamplingParams

    rollout = rollout_of(checkpoint, Layout(tp=2), load=True, enable_prefix_caching=True, block_size_tokens=16)
    join_as_destination(job, rollout)
    answers = []
    for i in range(4):
        if i == 2:
            rollout.do_refit(1)
        request = GenerationRequest(str(i), tuple(range(60)), SamplingParams(temperature=0, max_new_tokens=12))
        rollout.engine.add(request)
        output = drain(rollout.engine)[str(i)]
        answers.append((list(output.output_ids), output.cached_tokens))
    rollout.refit_member.leave()
    return answers


@pytest.mark.e2e
def test_a_refit_invalidates_the_prefix_cache(
    one_rank: RankPool, two_ranks: RankPool, checkpoints: dict[str, Path], store: Any, tmp_path: Path
) -> None:
    from tiny_models import greedy

    job, checkpoint, after = Job(store.port, "prefix", 1, 2), str(checkpoints["qwen3"]), str(tmp_path / "after")
    _, (answers, _) = on_both(one_rank, _send_scaled, two_ranks, _ask_twice, job, checkpoint, after)
    old, new = (greedy(load_reference(path), list(range(60)), 12) for path in (checkpoint, after))
    assert old != new
    assert [ids for ids, _ in answers] == [old, old, new, new]
    cached = [tokens for _, tokens in answers]
    assert cached[0] == cached[2] == 0 and cached[1] == cached[3] > 0


# -- failures ---------------------------------------------------------------------------------------------------------

# (version, injection point on rank 1 of the cell, the source's incarnation)
ATTEMPTS = [
    (1, "", 0),
    (2, "refit_planned", 0),  # A failure before the first write changes nothing.
    (3, "refit_middle", 0),  # The weights are partly written.
    (3, "refit_moved", 0),  # All weights have arrived, but not every rank knows it.
    (4, "", 0),
    (3, "", 1),  # A replaced source does not know the newest version.
    (5, "", 1),
]


def _send_attempts(rank: int, world: int, jobs: list[Job], checkpoint: str) -> list[str]:
    from refit_ranks import Sender, load_scaled, shard_of

    from megatron_rollout.distributed.cross_world import TransferFailed

    shard = shard_of(checkpoint, Layout())
    said = []
    for (version, _, _), job in zip(ATTEMPTS, jobs, strict=True):
        load_scaled(shard, checkpoint, 1 + 0.1 * version)
        try:
            sender = Sender(job, rank, shard)
            sender.send(version, WITHIN_S)
            sender.member.leave()
            said.append("")
        except TransferFailed as error:
            said.append(type(error).__name__)
    return said


def _receive_attempts(rank: int, world: int, jobs: list[Job], checkpoint: str) -> Any:
    """Return the cell's state after each attempt, with a request in flight throughout."""
    from megatron_ranks import drain
    from refit_ranks import checksums, join_as_destination, rollout_of

    from megatron_rollout.runtime.fault_injection import arm_fault
    from megatron_rollout.types import GenerationRequest, SamplingParams

    rollout = rollout_of(checkpoint, Layout(tp=2))
    engine = rollout.engine
    states = []
    for i, ((version, moment, _), job) in enumerate(zip(ATTEMPTS, jobs, strict=True)):
        join_as_destination(job, rollout)
        if moment and rank == 1:
            arm_fault(moment, "exception")
        cause = ""
        try:
            rollout.do_refit(version, WITHIN_S)
        except (RuntimeError, ValueError) as error:
            cause = f"{type(error).__name__}: {error}"
        rollout.refit_member.leave()
        states.append((rollout.has_weights, engine.suspended, engine.version, cause))
        if i == 0:
            engine.add(GenerationRequest("long", (1, 2, 3), SamplingParams(max_new_tokens=40, seed=1)))
        if not engine.suspended:
            for _ in range(3):
                engine.step()
    return states, checksums(rollout), drain(engine)["long"].weight_versions


def _expected(rank: int, world: int, checkpoint: str, factor: float) -> dict[str, str]:
    from refit_ranks import checksums, shard_of

    return checksums(shard_of(checkpoint, Layout(), factor=factor))


@pytest.mark.e2e
def test_a_failed_refit_leaves_all_ranks_consistent_and_the_next_one_works(
    one_rank: RankPool, two_ranks: RankPool, checkpoints: dict[str, Path], store: Any
) -> None:
    checkpoint = str(checkpoints["qwen2"])
    jobs = [Job(store.port, f"attempt-{i}", 1, 2, options={"window_bytes": 50_000}) for i in range(len(ATTEMPTS))]
    [said], received = on_both(one_rank, _send_attempts, two_ranks, _receive_attempts, jobs, checkpoint)
    serving, out = (True, False), (False, True)  # (weights are valid, engine is suspended)
    wanted = [(*serving, 1), (*serving, 1), (*out, 1), (*out, 1), (*serving, 4), (*serving, 4), (*serving, 5)]
    for states, checksums, spans in received:
        assert [state[:3] for state in states] == wanted
        assert [bool(state[3]) for state in states] == [False, True, True, True, False, True, False]
        assert "versions cannot decrease" in states[5][3]
        assert [v for _, v in spans] == [1, 4, 5]
        assert checksums == one_rank.run(_expected, checkpoint, 1.5)[0]
    assert "InjectedFault" in received[1][0][2][3] and "TransferFailed" in received[0][0][2][3]
    assert "InjectedFault" in received[1][0][3][3] and "another rank of the cell" in received[0][0][3][3]
    assert said[0] == said[4] == said[6] == "" and said[2] and said[5]
