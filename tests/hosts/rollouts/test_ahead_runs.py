"""`--max-rollouts-ahead` in the frameworks' own training scripts, with real servers."""

import asyncio
import json
import random
import zlib
from pathlib import Path

import httpx
import pytest
import torch
import transformers
from fake_rollouts import Servers
from framework_modules import framework_module
from framework_runs import LIMIT_S, PYTHON, lose_checkpoints, running
from moe_job import make_moe_job
from test_true_on_policy import INTERPRETED, interpreted_servers  # noqa: F401

from tests.chaos.slime import weights
from tests.chaos.testbed.job import make_job
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events

pytestmark = [pytest.mark.only("slime"), pytest.mark.timeout(2 * LIMIT_S)]
CONTEXT = 20


async def reward(args, sample):
    return zlib.crc32(bytes(sample.tokens)) % 3


async def reward_with_delays(args, sample):
    """Also hold back each later request for a random time."""
    module = framework_module("rollout.sglang_rollout")
    if not hasattr(post := module.post, "delays"):

        async def delayed(*given, **named):
            await asyncio.sleep(random.SystemRandom().random())
            return await post(*given, **named)

        delayed.delays, module.post = True, delayed
    return await reward(args, sample)


async def traits(client, router, context):
    """Return what the fake servers must have in common with a real router and its servers."""
    url = (await client.get(f"{router}/workers")).json()["workers"][0]["url"]
    infos = [(await client.get(f"{one}/get_server_info")).json() for one in (router, url)]
    params = dict(max_new_tokens=2, ignore_eos=True, sampling_seed=0, stop=None, skip_special_tokens=True)
    body = {"input_ids": [7] * context, "sampling_params": params, "return_logprob": True}
    meta = (await client.post(f"{router}/generate", json=body)).json()["meta_info"]
    return {
        "contexts": [info.get("context_length") for info in infos],
        "tell their cache": ["max_total_num_tokens" in info for info in infos],
        "beyond a full context": [len(meta["output_token_logprobs"]), meta["finish_reason"]["type"]],
    }


async def reward_that_marks_one_aborted(args, sample):
    """The verifier is unreachable for the first response that has ended by itself. The router is also examined then."""
    if sample.status == sample.Status.COMPLETED and not (path := Path(args.output_dir, "aborted")).exists():
        path.write_text(str(sample.index))
        async with httpx.AsyncClient(timeout=120, trust_env=False) as client:
            found = await traits(client, f"http://{args.sglang_router_ip}:{args.sglang_router_port}", CONTEXT)
        path.with_name("traits").write_text(json.dumps(found))
        sample.status = sample.Status.ABORTED
    return await reward(args, sample)


def has_verdicts(args, group):
    return all(sample.status != sample.Status.ABORTED for sample in group)


def train(directory, options, python=PYTHON):
    """Run or resume the training script with K = 2, and return all its events."""
    output, log = directory / "run", directory / "log"
    options = f"""--max-rollouts-ahead 2 --use-tis --rollout-python {python} --output-dir {output}
        --custom-rm-path {__name__}.reward --heartbeat-misses 120 {options}"""
    with running(directory / "job", log, *options.split()) as run:
        assert run.wait(LIMIT_S) == 0, log.read_text()[-4000:]
    events = read_events(output / "events.jsonl")
    assert audit(events).problems == []
    return events


def records(events):
    return {event["rollout_id"]: event["ahead"] for event in events if event.kind == "weight_versions"}


def test_batches_follow_the_rule_with_routing_replay(tmp_path):
    make_moe_job(tmp_path / "job", rollouts=0)
    options = "--num-rollout 3 --num-trainer-cells 1 --max-cell-restarts 0 --rollout-num-gpus 1"
    options += f" --save-debug-rollout-data {tmp_path}/samples-{{rollout_id}}.pt"
    events = train(tmp_path, f"{options} --use-rollout-routing-replay --colocate")
    quota = 24 // 3  # The responses have up to 24 tokens, and about half of them are that long.
    for rollout in range(3):
        lengths = {sample["index"]: sample["response_length"] for sample in trained_samples(tmp_path, rollout)}
        indices = range(16 * rollout, 16 * (rollout + 1))
        first_and_last_steps = [[index, 0, min(rollout, (lengths[index] - 1) // quota)] for index in indices]
        assert records(events)[rollout]["trained"] == first_and_last_steps
    assert [sorted(event["trained"]) for event in events if event.kind == "weight_versions"][-1] == ["1", "2", "3"]
    rows = map(json.loads, (tmp_path / "run/metrics.jsonl").read_text().splitlines())
    assert all(0 < row["train/ess"] <= 1.001 for row in rows)


def trained_samples(directory, rollout):
    return torch.load(directory / f"samples-{rollout}.pt", weights_only=False)["samples"]


def distance_from_transformers(models, sample):
    """Return the largest error of a sample's logprobs, each under the policy among `models` that fits it best."""
    tokens, length = torch.tensor(sample["tokens"]), sample["response_length"]
    with torch.no_grad():
        rows = torch.stack([model(tokens[None]).logits[0, -length - 1 : -1].log_softmax(-1) for model in models])
    errors = rows[:, range(length), tokens[-length:]] - torch.tensor(sample["rollout_log_probs"])
    return errors.abs().min(0).values.max().item()


def test_a_failed_reward_a_short_context_and_another_group_size_behind_the_real_router(tmp_path):
    make_job(tmp_path / "job", rollouts=0)
    options = f"""--num-rollout 4 --num-trainer-cells 1 --no-warm-spares --rollout-num-gpus 1 --colocate --lr 1e-2
        --custom-rm-path {__name__}.reward_that_marks_one_aborted --dynamic-sampling-filter-path {__name__}.has_verdicts
        --sglang-context-length {CONTEXT} --sglang-max-total-tokens 256 --micro-batch-size 4 --save {tmp_path}/saved
        --save-interval 1 --save-hf {tmp_path}/hf-{{rollout_id}} --override-opt_param-scheduler
        --save-debug-rollout-data {tmp_path}/samples-{{rollout_id}}.pt
        --data-source-path kept_warnings.SourceThatKeepsWarnings"""
    events = train(tmp_path, options)
    assert "but the KV caches hold" in (tmp_path / "warnings").read_text()
    aborted = int((tmp_path / "run/aborted").read_text())
    assert [aborted in record["abandoned"] for record in records(events).values()].count(True) == 1
    paths = [tmp_path / "job/hf", *(tmp_path / f"hf-{rollout}" for rollout in range(3))]
    models = [transformers.AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32) for path in paths]
    for rollout in range(4):
        samples, allowed = trained_samples(tmp_path, rollout), models[max(0, rollout - 2) : rollout + 1]
        assert max(len(sample["tokens"]) for sample in samples) == CONTEXT
        assert max(distance_from_transformers(allowed, sample) for sample in samples) < 1e-4

    fake = Servers("megatron")
    fake.context = CONTEXT
    client = httpx.AsyncClient(transport=httpx.MockTransport(fake.answer))
    assert asyncio.run(traits(client, "http://127.0.0.1:3", CONTEXT)) == json.loads(
        (tmp_path / "run/traits").read_text()
    )

    lose_checkpoints(tmp_path / "run/events.jsonl", tmp_path / "saved", 3)
    train(tmp_path, f"{options} --n-samples-per-prompt 8")
    assert "drawn again, because of changes to --n-samples-per-prompt." in (tmp_path / "warnings").read_text()
    assert len(trained_samples(tmp_path, 3)) == 4 * 8


def test_a_resume_with_delays_and_deaths_changes_no_bit(tmp_path, interpreted_servers):  # noqa: F811
    """The run goes back to its checkpoint of rollout 1, which has two open rollouts, and trains the rest again.

    One server dies in rollout 2, and both in rollout 3.
    """
    import launched

    make_job(tmp_path / "job", rollouts=0)
    options = f"""{INTERPRETED} --true-on-policy --deterministic --on-cell-failure wait --num-trainer-cells 2
        --num-rollout 5 --rollout-batch-size 2 --n-samples-per-prompt 2 --global-batch-size 4 --micro-batch-size 2
        --rollout-max-response-len 6 --no-warm-spares --save {tmp_path}/saved --save-interval 2"""
    calm = train(tmp_path, f"{options} --save-hf {tmp_path}/calm-{{rollout_id}}", launched.PYTHON)
    lose_checkpoints(tmp_path / "run/events.jsonl", tmp_path / "saved", 3, 4)
    options += f"""
        --custom-rm-path {__name__}.reward_with_delays --save-hf {tmp_path}/disturbed-{{rollout_id}}
        --inject-fault generate:SIGKILL:rollout:1@2 --inject-fault before_vote:SIGKILL:trainer:1@3
        --inject-fault generate:SIGKILL:rollout:0@3 --inject-fault generate:SIGKILL:rollout:1@3"""
    options += " --router-policy round_robin"  # A server dies only once it gets a request.
    disturbed = train(tmp_path, options, launched.PYTHON)[len(calm) :]
    assert [event["lost_rollouts"] for event in disturbed if event.kind == "restored"] == [[2, 3, 4]]
    assert sorted(event["side"] for event in disturbed if event.kind == "cell_dead") == [*["rollout"] * 3, "trainer"]
    assert records(disturbed) == {rollout: records(calm)[rollout] for rollout in (2, 3, 4)}
    saved, end, again = (weights(tmp_path / name) for name in ("calm-1", "calm-4", "disturbed-4"))
    assert end and all(torch.equal(end[name], again[name]) and not torch.equal(end[name], saved[name]) for name in end)
