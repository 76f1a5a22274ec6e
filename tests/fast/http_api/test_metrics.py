"""A real server has exactly the series that the manual lists, and they follow the engine's counters."""

from prometheus_client.parser import text_string_to_metric_families
from rank_server import cache_of, rank_server

from megatron_rollout.http.metrics import all_series


def test_a_crowded_server_counts_its_preemptions_and_has_the_listed_series(one_rank, checkpoints):
    path = checkpoints["llama"]
    with rank_server(one_rank, path, speculative_algorithm="ngram", **cache_of(8, path)) as http:
        body = dict(input_ids=[[1], [2], [3], [4]], sampling_params=dict(max_new_tokens=60, ignore_eos=True))
        replies = http.post("/generate", json=body).raise_for_status().json()
        families = list(text_string_to_metric_families(http.get("/metrics").text))
    values = {sample.name: sample.value for family in families for sample in family.samples}
    preemptions = sum(reply["meta_info"]["num_retractions"] for reply in replies)
    assert values["megatron_rollout_preemptions_total"] == preemptions > 0
    assert values["megatron_rollout_generated_tokens_total"] == 240
    served = {(one.type, one.name, one.documentation) for one in families if not one.name.endswith("_created")}
    assert served == {(kind, name.removesuffix("_total"), text) for kind, name, text, _ in all_series()}
