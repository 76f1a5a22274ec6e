"""`--max-rollouts-ahead` with the framework's own parser, data source, `generate` and rewards. The server is a fake."""

import asyncio
import json
import pkgutil
import random
import sys
from collections import Counter
from dataclasses import replace
from itertools import chain
from types import SimpleNamespace

import pytest
import torch

from megatron_rollout.config import ConfigError
from trainer_hooks.audit.staleness import AheadRules
from trainer_hooks.chaos.testbed.job import options
from trainer_hooks.chaos.testbed.no_gpu import FRAMEWORK, framework_module
from trainer_hooks.chaos.testbed.train_host import live_options
from trainer_hooks.frameworks.checkpoints.data_position import with_early_position
from trainer_hooks.frameworks.checkpoints.open_samples import keep_open_samples
from trainer_hooks.frameworks.launch import install
from trainer_hooks.frameworks.servers.staleness import VersionCheck, flattened
from trainer_hooks.log import Event

pytestmark = [pytest.mark.only("slime", "miles-rl", "miles-0.1", "miles"), pytest.mark.timeout(120)]
AHEAD = "--max-rollouts-ahead 2 --use-tis"
#: Tokens are bytes. 0 ends a text, and 1 is a special token without text.
END = b"\0"
REWARDED = []


class Bytes:
    def encode(self, text, **_):
        return list(text.encode())

    def decode(self, ids, skip_special_tokens=False, **_):
        return bytes(token for token in ids if token > 1 or not skip_special_tokens).decode(errors="replace")


def response_of(prompt, seed):
    """Return the response that no limit ends. With a first quota of 8, many have something in them that spans a cut."""
    rng = random.Random(f"{prompt}/{seed}")
    start = rng.choice([b"\1" * 9, b"a" * rng.randrange(4, 9), b"a" * rng.randrange(20, 30), b""])
    return start + rng.choice(["", "</é>", "</é<</é>", "é答", "</b"]).encode() + b"z" * rng.randrange(3) + END


async def reward(args, sample):
    if isinstance(sample, list):
        return [await reward(args, one) for one in sample]
    REWARDED.append(sample.index)
    return float(len(sample.response))


async def reward_that_hangs_in_rollout_2(args, sample):
    if sample.index >= 2 * 16:
        await asyncio.Event().wait()
    return await reward(args, sample)


def keeps_some(args, group):
    return group[0].group_index % 5 in (0, 3)


async def episode(args, sample, sampling_params):
    return await framework_module("rollout.sglang_rollout").generate(args, sample, sampling_params)


class Run:
    """A rollout manager's data source and rollout function, in front of a server whose answers come in random order."""

    def __init__(self, job, directory, monkeypatch, more, script="train.py"):
        parser, self.module = framework_module("utils.arguments"), framework_module("rollout.sglang_rollout")
        prompts = directory / "prompts.jsonl"
        prompts.write_text("".join(json.dumps({"prompt": f"q{i:02d}", "answer": ""}) + "\n" for i in range(19)))
        given = f"""--prompt-data {prompts} --custom-rm-path {__name__}.reward --num-rollout 6 --rollout-shuffle
            --rollout-stop </é> --rollout-skip-special-tokens --save {directory} --save-interval 1 {more}"""
        monkeypatch.setenv("MILES_USE_LEGACY_ROLLOUT_V1", "1")  # Without it, v0.1.0 bypasses the module with the fake.
        with monkeypatch.context() as patched:
            patched.setattr(sys, "argv", [script, *options(job, *live_options(job), *given.split(), generates=True)])
            patched.setattr(parser, "parse_args", parser.parse_args)
            install(pkgutil.resolve_name(f"trainer_hooks.{FRAMEWORK}.FRAMEWORK"))
            self.args = args = parser.parse_args()
        vars(args).update(sglang_enable_deterministic_inference=True, load=str(directory))
        monkeypatch.setattr(type(self.module.GenerateState), "_instances", {})
        self.module.GenerateState(args).tokenizer = Bytes()
        monkeypatch.setattr(self.module, "post", self.post)
        monkeypatch.setattr(self.module, "get", self.get)
        monkeypatch.setattr(self.module, "abort", lambda *_: asyncio.sleep(0, []))
        self.source = pkgutil.resolve_name(args.data_source_path)(args)
        self.context, self.aborts, self.events = 999, 0.0, []
        REWARDED.clear()

    async def get(self, url):
        return {"context_length": self.context, "max_total_num_tokens": 40}

    async def post(self, url, body, **_):
        await asyncio.sleep(random.SystemRandom().random() / 500)
        ids, params = bytes(body["input_ids"]), body["sampling_params"]
        room = min(params["max_new_tokens"], max(1, self.context - len(ids)))
        new = response_of(ids[:3], params["sampling_seed"])[len(ids) - 3 :][:room]
        for stop in map(str.encode, params["stop"]):
            new = b"".join(new.partition(stop)[:2])
        reason = "stop" if new.endswith((END, *map(str.encode, params["stop"]))) else "length"
        if random.SystemRandom().random() < self.aborts:
            new, reason = new[: len(new) // 2], "abort"
        meta = {"finish_reason": {"type": reason}, "weight_version": str(self.version), "prompt_tokens": len(ids)}
        meta["output_token_logprobs"] = [[-float(self.version), token] for token in new]
        return {"text": Bytes().decode(new, True), "meta_info": meta}

    def rollouts(self, *numbers):
        """Return what is trained in each rollout. A token's logprob is minus the version that made it."""
        batches = []
        for number in range(*numbers):
            self.version = number + 1
            self.output = pkgutil.resolve_name(self.args.rollout_function_path)(self.args, number, self.source)
            fields = VersionCheck(self.args, False, lambda one: [str(int(-x)) for x in one.rollout_log_probs]).check(
                self.output.samples, self.version, self.version, False
            )
            self.events.append(Event(2 * number + 1, 0.0, "refit", {"version": self.version}))
            self.events.append(Event(2 * number + 2, 0.0, "weight_versions", {"rollout_id": number, **fields}))
            self.source.save(number)
            samples = chain(*self.output.samples)
            batches.append(
                [(s.index, s.tokens, s.response, s.status.value, s.reward, s.rollout_log_probs) for s in samples]
            )
        rules = AheadRules(Counter())
        assert [problem for event in self.events for problem in rules.see(event)] == []
        return batches


@pytest.fixture
def start(dense, tmp_path, monkeypatch):
    return lambda more, **named: Run(dense, tmp_path, monkeypatch, more, **named)


def without_versions(batches):
    return [[row[:-1] for row in batch] for batch in batches]


def ages(batches):
    return {number + 1 + int(logprob) for number, batch in enumerate(batches) for row in batch for logprob in row[-1]}


@pytest.mark.parametrize("more", ["", "--group-rm"])
@pytest.mark.parametrize("context", [999, 3 + 8])
def test_samples_end_as_in_the_synchronous_run(start, caplog, monkeypatch, more, context):
    """The end of text, a stop string, a character, the limit and the context fall on and across cuts."""
    monkeypatch.setattr("trainer_hooks.ahead.logger.handlers", [caplog.handler])  # The frameworks reset the root's.
    run = start(more)
    run.context = context
    expected = run.rollouts(6)
    run = start(f"{AHEAD} {more}")
    run.context = context
    batches = run.rollouts(6)
    assert without_versions(batches) == without_versions(expected)
    assert ages(batches) == {0, 1, 2} and sorted(REWARDED) == list(range(6 * 16))
    assert run.output.metrics["rollout/staleness_max"] == 2 and "the KV caches hold 80" in caplog.text
    assert run.args.eval_function_path == f"{FRAMEWORK}.rollout.sglang_rollout.generate_rollout"


@pytest.mark.parametrize(
    "more", ["", f"--dynamic-sampling-filter-path {__name__}.keeps_some --over-sampling-batch-size 6"]
)
def test_timing_aborts_and_a_resume_change_nothing(start, more):
    expected = start(f"{AHEAD} {more}").rollouts(6)
    run = start(f"{AHEAD} {more}")
    run.aborts = 0.1
    first = run.rollouts(4)
    run = start(f"{AHEAD} {more}")
    run.source.load(1)
    assert first == expected[:4] and run.rollouts(2, 6) == expected[2:]


def test_a_reward_that_hangs_holds_up_no_earlier_rollout_and_loses_nothing(start):
    expected = start(AHEAD).rollouts(6)
    first = start(f"{AHEAD} --custom-rm-path {__name__}.reward_that_hangs_in_rollout_2").rollouts(2)
    run = start(AHEAD)
    run.source.load(1)
    assert first + run.rollouts(2, 6) == expected


def test_a_filter_keeps_the_first_groups_that_pass(start):
    run = start(f"{AHEAD} --dynamic-sampling-filter-path {__name__}.keeps_some --over-sampling-batch-size 6")
    (batch,) = run.rollouts(1)
    # Groups 6 to 17 have opened the next two rollouts.
    assert sorted({row[0] // 4 for row in batch}) == [0, 3, 5, 18]
    assert sorted({index // 4 for index in run.events[-1]["ahead"]["abandoned"]}) == [1, 2, 4, 19, 20, 21, 22, 23]


@pytest.mark.parametrize(("before", "after"), [(2, 0), (2, 1), (2, 3), (0, 2)])
def test_a_run_resumes_with_another_limit(start, before, after):
    expected = start("").rollouts(6)
    first = start(f"--max-rollouts-ahead {before} --use-tis").rollouts(2)
    run = start(f"--max-rollouts-ahead {after} --use-tis")
    run.source.load(1)
    batches = first + run.rollouts(2, 6)
    assert without_versions(batches) == without_versions(expected) and max(ages([[], [], *batches[2:]])) == after


def test_an_episode_runs_whole_in_its_own_step(start):
    batches = start(f"{AHEAD} --custom-generate-function-path {__name__}.episode").rollouts(3)
    assert ages(batches) == {0} and batches == start("").rollouts(3)


def test_servers_that_abort_everything_end_the_run(start):
    run = start(f"{AHEAD} --rollout-batch-size 2 --num-rollout 1")
    run.aborts = 1.0
    with pytest.raises(RuntimeError, match="the servers have aborted sample"):
        run.rollouts(1)
    run.module.run(asyncio.sleep(0.5))  # The other samples fail too, while the fake server is there.


def test_a_partial_rollout_resumes_with_its_buffer(start):
    source = start("--partial-rollout").source
    _, aborted = source.get_samples(2)
    aborted[0].tokens = [7]
    source.add_samples([aborted])
    source.save(0)
    source = start("--partial-rollout").source
    source.load(0)
    assert [(group[0].group_index, group[0].tokens) for group in source.get_samples(2)] == [(1, [7]), (2, [])]


@pytest.mark.parametrize("drops", [False, True], ids=["slime", "miles"])
def test_a_fully_asynchronous_rollout_resumes_with_its_prompts_in_flight(start, drops):
    """Of four groups, 2 is trained, 1 is put back, and 0 runs. Nothing holds 3, which in Miles means that it was dropped."""
    args = start("").args
    vars(args).update(rollout_function_path="rollout.fully_async_rollout.f", num_trainer_cells=1, fully_async=drops)
    keep_open_samples(args)
    source = pkgutil.resolve_name(args.data_source_path)(args)
    groups = source.get_samples(4)[:3]
    source.add_samples([groups[1]])
    groups[0][0].tokens = [7]

    class Manager(SimpleNamespace):
        def _get_rollout_data(self, rollout_id):
            return [replace(sample) for sample in flattened(groups[2])], None

    with_early_position(Manager)(args=args, data_source=source)._get_rollout_data(0)
    source = pkgutil.resolve_name(args.data_source_path)(args)
    source.load(0)
    found = [(group[0].group_index, group[0].tokens) for group in source.get_samples(4)]
    assert found == [(index, []) for index in ((0, 1, 4, 5) if drops else (0, 1, 3, 4))]


def test_the_effective_sample_size_is_among_the_metrics_of_tis(start):
    args = start(AHEAD).args
    old = torch.tensor([0.5, 1.0, 4.0]).log()
    given = dict(pg_loss=torch.ones(3), train_log_probs=[old], rollout_log_probs=[0 * old], loss_masks=[torch.ones(3)])
    loss, _, metrics = pkgutil.resolve_name(args.custom_tis_function_path)(args=args, **given)
    assert loss.tolist() == pytest.approx([0.5, 1.0, 2.0]) and "tis_clipfrac" in metrics
    assert metrics["ess"].tolist() == pytest.approx([3.5**2 / (3 * 5.25)] * 3)


def test_what_cannot_work_is_rejected_at_once(start):
    wrong = "--partial-rollout --rollout-prefix-cache-versions 3 --update-weights-interval 2"
    with pytest.raises(ConfigError) as error:
        start(f"--max-rollouts-ahead 2 {wrong} --rollout-function-path {__name__}.episode", script="train_async.py")
    names = [
        "--use-tis or --use-rollout-logprobs",
        *wrong.split()[:2],
        "--update-weights-interval",
        "train.py",
        "episode",
    ]
    assert len(error.value.problems) == len(names) and all(name in str(error.value) for name in names)
