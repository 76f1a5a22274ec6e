"""Programs written against b584427 keep working, and get a DeprecationWarning."""

import argparse
import pickle
import queue
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import httpx
import pytest
import ray
import torch
from generation_support import WAIT_S, config, local_ray, model_with_tokenizer

from megatron_rollout import ConfigError, EngineConfig, GenerationOutput, LayoutConfig, RolloutConfig, sharding
from megatron_rollout.placement import Cluster, start_ray
from trainer_hooks.cells.collectives import StoreServer
from trainer_hooks.trainer import tiny_checkpoint

ARGS = argparse.Namespace(balance_data=True)
BATCH = {"tokens": [[1, 2], [3, 4, 5], [6]], "response_lengths": [1, 2, 1], "table": [7, 8, 9]}


def test_removed_config_fields_are_accepted_and_the_warning_names_the_caller():
    with pytest.warns(DeprecationWarning) as caught:
        layout = LayoutConfig(2, data_parallel_size=4, expert_model_parallel_size=2, transformer_impl="local")
    assert {warning.filename for warning in caught} == {__file__}
    assert pickle.loads(pickle.dumps(layout)).parallel.world_size == 8
    assert LayoutConfig(2).differs_from(layout) == ["expert_model_parallel_size"]
    with pytest.raises(ConfigError, match="data_parallel_size of a rollout cell must be 1, got 4"):
        RolloutConfig(layout=layout)
    old = dict(async_sched_mode="legacy", inference_cuda_graph_scope="none", use_cuda_graphs_for_non_decode_steps=True)
    assert EngineConfig.for_device("cpu", **old) == EngineConfig.for_device(
        "cpu", async_scheduling=False, cuda_graph_impl="none"
    )
    old = dict(trainer_num_ranks=4, keep_prefix_cache_on_refit=True, release_weights_on_sleep="discard")
    rollout = RolloutConfig(LayoutConfig(2), rollout_num_gpus=4, colocate=True, train_layout=LayoutConfig(4), **old)
    assert (rollout.grid.frontend_ranks, rollout.nvlink_span, rollout.transport) == ([0, 2], 4, "colocated")


def test_async_sched_mode_sets_async_scheduling():
    with pytest.warns(DeprecationWarning, match="async_sched_mode"):
        legacy = replace(EngineConfig(async_sched_mode="legacy"), max_requests=8)
    assert (legacy.async_scheduling, legacy.async_sched_mode) == (False, "legacy")
    assert replace(legacy, async_sched_mode="async") == EngineConfig(max_requests=8)
    with pytest.raises(ConfigError, match="async_sched_mode"):
        EngineConfig(async_sched_mode="fast")


def test_positional_arguments_keep_the_meaning_of_their_release():
    assert LayoutConfig(1, 1, 1, True).sequence_parallel
    assert not LayoutConfig(1, 1, 1, 2).sequence_parallel and LayoutConfig(1, 1, 1, 2).data_parallel_size == 2
    shared = (64, 4, None, 16, 1.0, "persist", False, "local")
    assert EngineConfig(*shared, "block", 3) == EngineConfig(*shared, 3)
    shared = (LayoutConfig(), EngineConfig(), None, 2, 2)
    assert RolloutConfig(*shared, None, False, True) == RolloutConfig(*shared, False, True)
    assert sharding.Normalisation((0,), [1.0], 1.0, 1) == sharding.Normalisation([1.0], 1.0, 1)
    shared = ("a", (1,), (), (), "error", None, (), (), None, 0)
    assert GenerationOutput(*shared, "why", 3) == GenerationOutput(*shared, None, "why", 3)


def test_the_disk_transport_survives_replace():
    rollout = replace(RolloutConfig(refit_transport="disk", update_weight_disk_dir="weights"), skip_weight_load=True)
    assert (rollout.transport, rollout.update_weight_disk_dir, rollout.uses_native_refit) == ("disk", "weights", False)
    with pytest.raises(ConfigError, match="needs update_weight_disk_dir"):
        RolloutConfig(refit_transport="disk")


def test_sharding_functions_take_their_old_arguments():
    schema = sharding.DEFAULT_SCHEMA.extend(batch_wide=["table"])
    with pytest.warns(DeprecationWarning, match="schema"):
        shards = sharding.split_train_data_by_dp(ARGS, BATCH, dp_size=2, schema=schema, samples=[0, 2])
    assert [(shard["partition"], shard["table"]) for shard in shards] == [([0], [7, 8, 9]), ([2], [7, 8, 9])]
    assert sharding.merge_shards(sharding.split_train_data_by_dp(ARGS, BATCH, dp_size=2)) == BATCH
    assert sharding.merge_batches(sharding.shard_by_batch_size(BATCH, 2)) == BATCH
    assert sharding.check_batch(BATCH, schema) == 3
    counts = sharding.normalisation(BATCH, samples=[1, 2], schema=schema)
    assert (counts.samples, counts.num_tokens) == ((1, 2), 3)
    assert sharding.plan_steps([5, 5, 6, 7], 2, keep_partial=True).steps == ((0, 1, 2), (3,))
    schedule = sharding.build_dp_schedule(ARGS, {"num_cells": 2}, [2, 3, 1], global_batch_size=3)
    assert schedule.partitions == [[0, 2], [1]]


def test_a_reward_function_sees_the_old_sample_members():
    from trainer_hooks.trainer.sample import Sample

    sample = Sample(tokens=[1, 2], response_length=2, loss_mask=[0, 1], weight_versions=[[0, 3]], session_id="s")
    assert (sample.effective_response_length, sample.oldest_weight_version, sample.session_id) == (1, 3, "s")


def test_the_tiny_checkpoint_command_writes_a_model(tmp_path, capsys):
    assert tiny_checkpoint.main([str(tmp_path), "--kind", "llama", "--layers", "1", "--untied"]) == 0
    assert '"tie_word_embeddings": false' in (tmp_path / "config.json").read_text()
    assert tiny_checkpoint.main([str(tmp_path), "--heads", "3"]) == 2
    assert "multiple of kv_heads" in capsys.readouterr().err


@pytest.mark.slow
def test_generation_with_the_old_cluster_and_callbacks(tmp_path):
    from megatron_rollout.generation import MegatronGeneration
    from megatron_rollout.lifecycle_states import Awake, Stale
    from megatron_rollout.requests import GenerationRequest, SamplingParams

    request = GenerationRequest("a", (5, 6), SamplingParams(max_new_tokens=8, ignore_eos=True, seed=1))
    seen, deltas = queue.Queue(), []
    with local_ray(2):
        cluster = Cluster([1], use_gpus=False, cpus_per_bundle=2, strategy="SPREAD", name="old")
        urls, ports, holders = MegatronGeneration.reserve_http_server_addresses(cluster, config=config())
        assert [group.bundle_specs for group in cluster.placement_groups] == [[{"CPU": 2}]]
        assert len(cluster.bundles) == cluster.world_size == 1 and cluster.relocate() == []
        generation = MegatronGeneration(
            config(),
            cluster=cluster,
            hf_checkpoint=str(model_with_tokenizer(tmp_path)),
            reserved_http_server_ports=ports,
            port_holders=holders,
            answer_timeout_s=WAIT_S,
            may_recover=lambda: False,
            on_cell_down=lambda index, cause: seen.put(index),
        )
        generation.verify_served_addresses(served=generation.dp_openai_server_base_urls, reserved=urls)
        (output,) = generation.run([request], timeout_s=WAIT_S, on_output=seen.put)
        assert seen.get_nowait() == output
        status = generation.cells[0].status(WAIT_S)
        assert (status.serving, status.tokens_generated, status.steps, status.outstanding) == (True, 8, 8, 0)
        generation.max_failed_fraction = 0.5
        generation.check_failures([output, replace(output, finish_reason="error")])
        generation.refit_failed(index=0, cause="test", version=0)
        assert isinstance(generation.states[0], Stale)
        generation.refitted(index=0, version=0)
        assert generation.states == {0: Awake(0)}
        generation.stream(replace(request, request_id="b"), deltas.append, seen.put)
        assert seen.get(timeout=WAIT_S).output_ids == output.output_ids
        streamed = tuple(token for delta in deltas for token in delta.output_ids)
        assert len(streamed) >= 7 and streamed == output.output_ids[: len(streamed)]
        ray.kill(generation.cells[0].leader)
        assert seen.get(timeout=WAIT_S) == 0
        generation.shutdown()
        cluster.shutdown(timeout_s=WAIT_S)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("release", ["b584427", "e1b3eb7"])
def test_the_example_in_the_manual_runs_unchanged(release, tmp_path, monkeypatch):
    """Ray reports eight GPUs, the model is tiny, and the "cuda" defaults are those of the CPU."""
    monkeypatch.chdir(tmp_path)
    tiny_checkpoint.make_checkpoint("Qwen/…", characters="abc", max_positions=8192)
    for_device = EngineConfig.for_device
    monkeypatch.setattr(
        EngineConfig, "for_device", lambda kind, **given: for_device("cpu", buffer_size_gb=0.02, **given)
    )
    names = {"ids": torch.tensor([[3, 4, 5], [5, 0, 0]]), "lengths": torch.tensor([3, 1])}
    start_ray(num_cpus=8, num_gpus=8, object_store_memory=100 << 20)
    try:
        exec((Path(__file__).with_name("doc_examples") / f"{release}.txt").read_text(), names)
        assert names["batch"]["output_ids"][0, :3].tolist() == [3, 4, 5] and names["batch"]["generation_lengths"].all()
        urls = names["generation"].dp_openai_server_base_urls
        assert [httpx.get(f"{url}/models", trust_env=False, timeout=WAIT_S).status_code for url in urls] == [200] * 4
        names["generation"].shutdown()
    finally:
        ray.shutdown()


def send_weights(rank, world, checkpoint, group, transport):
    """Run the trainer's side of a refit, and return the checksums of the weights that it sent."""
    from training_support import _trainer

    from megatron_rollout.weight_sync.member import RefitMember, as_source

    trainer, member = _trainer(checkpoint), RefitMember()
    for parameter in trainer.model.parameters():
        parameter.data += 0.5
    member.join([{**group, "rank": 0, **as_source(trainer, transport)}], transport=transport)
    member.prepare(trainer, None, version=1)
    member.move()
    member.leave()
    return trainer.checksums()


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["reshard", "broadcast", "disk"])
def test_a_refit_with_the_old_calls_on_both_sides(transport, one_rank, tmp_path):
    from megatron_rollout.generation import MegatronGeneration
    from megatron_rollout.refit_calls import refit_group

    model, weights = str(model_with_tokenizer(tmp_path / "model")), str(tmp_path / "weights")
    options = dict(directory=weights, checkpoint=model) if transport == "disk" else {}
    rollout = config(refit_transport=transport, update_weight_disk_dir=options.get("directory"))
    with local_ray(1), closing(StoreServer()) as store, ThreadPoolExecutor(1) as thread:
        generation = MegatronGeneration(rollout, cluster=Cluster([1], use_gpus=False), hf_checkpoint=model)
        ip, port = store.address.rsplit(":", 1)
        place = dict(ip=ip, port=int(port), world_size=2, train_world_size=1)
        sent = thread.submit(one_rank.run, send_weights, model, refit_group(**place, **options), transport)
        ray.get(generation.init_collective(**place), timeout=WAIT_S)
        generation.suspend_for_refit()
        ray.get(generation.update_weights_from_collective(), timeout=WAIT_S)
        generation.resume_after_refit()
        assert [generation.call_all("checksum")[0]] == sent.result(WAIT_S)
        generation.shutdown()


def test_use_rollouts_ahead_still_refuses_a_version_that_its_caller_calls_untested():
    from trainer_hooks.frameworks.launcher.ahead import use_rollouts_ahead

    with pytest.raises(ConfigError, match="this version of slime is not supported"):
        use_rollouts_ahead("slime", argparse.Namespace(max_rollouts_ahead=1), False)
