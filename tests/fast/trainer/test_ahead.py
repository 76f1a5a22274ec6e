"""`--max-rollouts-ahead` in the built-in trainer's real loop, checkpoints and audit, around a model that is a hash."""

import json
import random
import threading
import zlib
from collections import Counter
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from trainer_hooks.audit.staleness import AheadRules
from trainer_hooks.cells.quorum import Arbiter, NoLiveCells
from trainer_hooks.events.log import Event, EventLog, read_events
from trainer_hooks.trainer import loop
from trainer_hooks.trainer.checkpoint import Checkpoints
from trainer_hooks.trainer.checkpoint_files import complete
from trainer_hooks.trainer.data import PromptData
from trainer_hooks.trainer.options import parse_args, validate
from trainer_hooks.trainer.report import Report
from trainer_hooks.trainer.rewards import RewardError
from trainer_hooks.trainer.spill import Spill

BATCH, LIMIT, ROLLOUTS = 6, 100, 8


class Tokenizer:
    eos_token_id = 1000

    def __call__(self, text, **_):
        return {"input_ids": list(text.encode())}

    def decode(self, ids, **_):
        return " ".join(map(str, ids))


def natural_length(index):
    """One sample of each rollout is 50 times as long as the others, or would exceed the limit."""
    return (100, 120, 100, 34)[index // BATCH % 4] if index % BATCH == 3 else 2


class Killed(BaseException):
    pass


class Job:
    """One driver. It is the run's job, runtime, trainer cell and server at once."""

    def __init__(self, directory, options, reward=lambda sample: None, interrupt=lambda: None):
        directory.mkdir(exist_ok=True)
        prompts = directory / "prompts.jsonl"
        prompts.write_text("".join(json.dumps({"input": f"q{i}", "label": i}) + "\n" for i in range(7)))
        given = f"""--output-dir {directory} --rollout-batch-size 3 --n-samples-per-prompt 2 --use-fault-tolerance
            --rollout-max-response-len {LIMIT} --rollout-max-context-len 999 --num-rollout {ROLLOUTS} --use-tis
            --global-batch-size {BATCH} {options}"""
        self.args = parse_args(given.split())
        self.args.load = str(directory / "checkpoints") if complete(directory / "checkpoints") else None
        self.prompts = PromptData(prompts, input_key="input", label_key="label", n_samples_per_prompt=2, shuffle=True)
        self.log = EventLog(directory / "events.jsonl")
        self.log.append("run_started", run="run", trainer_cells=1, rollout_cells=1)
        self.arbiter, self.tokenizer, self.rewards = Arbiter(self.log), Tokenizer(), self
        self.group = self.generation = self.profile = self.faults = self
        self.groups, self.spec = {"actor": self}, SimpleNamespace(with_reference=False)
        self.warmup = self.held_out = self.cells = None
        self.live = self.live_cells = [0]
        self.check_reward, self.interrupt = reward, interrupt
        #: What has been trained. It stands for the weights.
        self.trained = []
        self.is_sglang = False
        self.version, self.cache_tokens, self.serial_steps = 0, 10**6, []

    def point(self, *_):
        self.interrupt()

    begin = finish_generation = resumed = reached = check_failures = point

    def run(self, requests):
        self.interrupt()
        weights, outputs = zlib.crc32(repr(self.trained).encode()), []
        for request in requests:
            natural, start = natural_length(int(request.request_id.split("/")[1])), len(request.output_ids)
            end = min(natural, request.sampling.max_new_tokens)
            assert end > start
            new = [(request.sampling.seed + place + weights) % 1000 for place in range(start, end)]
            if self.is_sglang and end == natural:
                new[-1] = Tokenizer.eos_token_id
            grown = replace(request, output_ids=(*request.output_ids, *new), logprobs=(-1.0,) * end)
            grown = replace(grown, weight_versions=(*request.weight_versions, (start, self.version)))
            length_comes_first = self.is_sglang and end == request.sampling.max_new_tokens
            outputs.append(grown.ended("stop" if end == natural and not length_comes_first else "length", cell=0))
        grown = [
            len(output.output_ids) - len(request.output_ids) for request, output in zip(requests, outputs, strict=True)
        ]
        self.serial_steps.append(max(grown, default=0))
        return outputs

    def call_all(self, command):
        return {0: self.cache_tokens}

    def reward(self, samples):
        for sample in samples:
            self.check_reward(sample)
            sample.reward = float(sample.tokens[-1] + sample.label)

    def accept(self, rollout_id, samples):
        self.interrupt()
        self.log.append("accepted", rollout_id=rollout_id, samples=[one.index for one in samples], roles=["actor"])

    def train_step(self, rollout_id, index, data):
        at = dict(role="actor", rollout_id=rollout_id, step_index=index, quorum_id=0, attempt=0)
        self.log.append("attempt", **at, cells=[0])
        self.interrupt()
        rows = zip(data["sample_indices"], data["tokens"], data["raw_reward"], data["truncated"], strict=True)
        self.trained.append([[index, tokens.tolist(), *rest] for index, tokens, *rest in rows])
        self.arbiter.committed["actor"] = rollout_id, index
        return {"loss": 0.0}

    def refit(self):
        self.version += 1
        self.log.append("refit", version=self.version, trainer_cell=0, rollout_cell=0, ok=True)
        return [SimpleNamespace(ok=True, seconds=0.0)]

    def begin_save(self, directory, step):
        Path(directory, "weights").write_text(json.dumps(self.trained))
        return dict

    def restart_from(self, directory, digests):
        self.trained = json.loads(Path(directory, "weights").read_text())
        return 0.0, 0.0

    def train(self):
        self.checkpoints = checkpoints = Checkpoints(self.args, "run", self.groups, self.prompts)
        report = Report(self.args.output_dir, ROLLOUTS)
        report.note = lambda text: None
        try:
            loop.train(self, self, checkpoints, report)
        finally:
            checkpoints._thread.shutdown()
            self.log.close()
        self.rows = report.rows
        return self


def problems(events):
    rules = AheadRules(Counter())
    return [problem for event in events for problem in rules.see(event)]


def prompts_and_lengths(job):
    return [[(index, tokens[:2], len(tokens), cut) for index, tokens, _, cut in batch] for batch in job.trained]


def kill_in(rollout_id, job, error=Killed):
    def interrupt():
        if len(job.trained) == rollout_id:
            job.interrupt = lambda: None
            raise error

    job.interrupt = interrupt
    return job


@pytest.fixture(scope="module")
def synchronous(tmp_path_factory):
    return Job(tmp_path_factory.mktemp("synchronous"), "").train()


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    return Job(tmp_path_factory.mktemp("undisturbed"), "--max-rollouts-ahead 2").train()


@pytest.mark.parametrize("ahead", [1, 2, 3, ROLLOUTS, ROLLOUTS + 1])
def test_batches_are_those_of_the_synchronous_run(tmp_path, synchronous, ahead):
    """The dataset wraps around within the open rollouts, and ends of text and the limit fall on cuts."""
    rewarded = []
    job = Job(tmp_path, f"--max-rollouts-ahead {ahead}", lambda sample: rewarded.append(sample.index)).train()
    assert prompts_and_lengths(job) == prompts_and_lengths(synchronous)
    assert rewarded == list(range(ROLLOUTS * BATCH))
    assert max(row["rollout/staleness_max"] for row in job.rows) == min(ahead, ROLLOUTS - 1)
    assert problems(read_events(job.log.path)) == []


def test_an_eos_on_the_last_token_of_a_quota_ends_the_response_although_sglang_says_length(tmp_path):
    jobs = [Job(tmp_path / str(ahead), f"--max-rollouts-ahead {ahead}") for ahead in (0, 2)]
    for job in jobs:
        job.is_sglang = True
    assert prompts_and_lengths(jobs[0].train()) == prompts_and_lengths(jobs[1].train())


def test_the_quota_spreads_the_longest_response_over_the_steps(synchronous, undisturbed):
    assert synchronous.serial_steps == [100, 100, 100, 34] * 2
    assert undisturbed.serial_steps == [100, 66, 34, 34, 34, 34, 32, 0]
    # Rollout 2 has five samples of 2 tokens and one of 34 + 34 + 32.
    assert undisturbed.rows[2]["rollout/staleness_mean"] == pytest.approx((2 * 44 + 34) / 110)


@pytest.mark.e2e
@pytest.mark.parametrize("seed", range(2))
def test_a_driver_that_is_killed_20_times_trains_the_same_bits(tmp_path, seed):
    rng, options, kills = random.Random(seed), "--max-rollouts-ahead 2 --num-rollout 24 --save-interval 3", []

    def interrupt():
        if len(job.trained) > 3 and len(kills) < 20 and rng.random() < 0.07:
            kills.append(len(job.trained))
            job.checkpoints._thread.shutdown()  # The files that are lost must not depend on the writer's timing.
            for file in sorted(tmp_path.glob("spill/*")):
                if rng.random() < 0.2:
                    file.unlink(missing_ok=True)
            raise Killed

    while not hasattr(job := Job(tmp_path, options, interrupt=interrupt), "rows"):
        with suppress(Killed):
            job.train()
            break
    assert len(kills) == 20
    assert job.trained == Job(tmp_path / "whole", "--max-rollouts-ahead 2 --num-rollout 24").train().trained
    assert problems(read_events(job.log.path)) == []


def test_all_cells_die_while_three_rollouts_are_open(tmp_path, undisturbed):
    job = kill_in(5, Job(tmp_path, "--max-rollouts-ahead 2 --save-interval 3"), NoLiveCells("all died")).train()
    events = read_events(job.log.path)
    assert job.trained == undisturbed.trained and problems(events) == []
    assert [event["checkpoint"] for event in events if event.kind == "restored"] == ["rollout-0000002"]


@pytest.mark.parametrize(("before", "after"), [(2, 0), (2, 1), (2, 3), (0, 2)])
def test_a_run_resumes_with_another_limit(tmp_path, synchronous, before, after):
    with pytest.raises(Killed):
        kill_in(4, Job(tmp_path, f"--max-rollouts-ahead {before} --save-interval 3")).train()
    state = tmp_path / "checkpoints/rollout-0000002/run.json"
    if not before:  # Earlier releases did not write this field.
        state.write_text(
            json.dumps({name: own for name, own in json.loads(state.read_text()).items() if name != "open"})
        )
    job = Job(tmp_path, f"--max-rollouts-ahead {after} --save-interval 3").train()
    assert prompts_and_lengths(job) == prompts_and_lengths(synchronous)
    assert max(row.get("rollout/staleness_max", 0) for row in job.rows[3:]) == after
    assert problems(read_events(job.log.path)) == []


@pytest.mark.parametrize("change", ["--rollout-temperature 0.5", "template"])
def test_open_and_spilled_samples_are_generated_again_after_a_change(tmp_path, caplog, change):
    options = "--max-rollouts-ahead 2 --save-interval 3"
    with pytest.raises(Killed):
        kill_in(4, Job(tmp_path, options)).train()
    job = Job(tmp_path, f"{options} {change}".removesuffix("template"))
    if change == "template":
        job.prompts.prompts = [replace(one, prompt=f"<{one.prompt}") for one in job.prompts.prompts]
    job.train()
    flag = "--prompt-data" if change == "template" else change.split()[0]
    assert caplog.messages == [f"The open samples are drawn again, because of changes to {flag}."]
    assert [row["rollout/staleness_max"] for row in job.rows[3:6]] == [0, 1, 2]
    assert {row[1][0] for batch in job.trained[3:] for row in batch} == {ord("<" if change == "template" else "q")}
    assert problems(read_events(job.log.path)) == []


def test_training_does_not_wait_for_the_spill_of_open_samples(tmp_path, monkeypatch, undisturbed):
    """The spill of each of the first rollouts is written only when the next one has been trained."""
    write, trained = Spill.write, threading.Semaphore(0)

    def late(spill, rollout_id, *more):
        while len(job.trained) < min(rollout_id + 2, 3):
            assert trained.acquire(timeout=30)
        write(spill, rollout_id, *more)

    job = Job(tmp_path, "--max-rollouts-ahead 2 --save-interval 3")
    job.refit = lambda: trained.release() or Job.refit(job)
    with monkeypatch.context() as patched:
        patched.setattr(Spill, "write", late)
        patched.setattr(Spill, "forget_through", lambda *_: None)
        job.train()
    (first,) = json.loads(Spill(tmp_path / "spill", job.args).open_after(0))["groups"][0][1][1:]
    assert (first["index"], first["response_length"]) == (9, 34) and job.trained == undisturbed.trained


def test_a_failing_reward_ends_the_run_only_when_its_rollout_is_due(tmp_path, undisturbed):
    def reward(sample):
        if sample.index == 4 * BATCH:
            raise RewardError("it failed")

    job = Job(tmp_path, "--max-rollouts-ahead 2 --save-interval 1", reward)
    with pytest.raises(RewardError):
        job.train()
    assert len(job.trained) == 4
    assert Job(tmp_path, "--max-rollouts-ahead 2 --save-interval 1").train().trained == undisturbed.trained


@pytest.mark.parametrize(("cache_tokens", "warns"), [(100, True), (200, False)])
def test_a_full_cache_gets_a_warning(tmp_path, caplog, cache_tokens, warns):
    job = Job(tmp_path, "--max-rollouts-ahead 2 --num-rollout 1")
    job.cache_tokens = cache_tokens
    job.train()
    assert ("has 122 tokens, but the KV caches hold 100" in caplog.text) == warns == bool(caplog.text)


def _trained_twice(steps):
    steps[4]["ahead"]["trained"].append([0, 4, 4])


def _claims_an_old_token(steps):
    steps[4]["ahead"]["trained"][0][1] = 1


def _has_an_old_version(steps):
    steps[4]["trained"]["2"] = 1


def _goes_back(steps):
    steps[4]["ahead"]["trained"][0][1:] = [4, 3]


def _opens_out_of_order(steps):
    steps[0]["ahead"]["opened"].reverse()


def _opens_early(steps):
    steps[0]["ahead"]["opened"].append(steps[1]["ahead"]["opened"].pop())


def _trains_out_of_order(steps):
    steps[4]["rollout_id"] = 5


def _loses_a_prompt(steps):
    steps[4]["ahead"]["trained"].pop()


@pytest.mark.parametrize(
    ("forge", "message"),
    [
        (_trained_twice, "sample 0 is trained twice, in rollouts 0 and 4"),
        (_claims_an_old_token, "sample 24 has policies 1 to 2, but rollout 4 allows 2 to 4"),
        (_has_an_old_version, "weight version 2 is policy 1, but rollout 4 allows none before 2"),
        (_goes_back, "sample 24 has policies 4 to 3, but rollout 4 allows 2 to 4"),
        (_opens_out_of_order, "rollout 1 opens out of order: rollout 3 is next"),
        (_opens_early, "rollout 3 opens early, under policy 0"),
        (_trains_out_of_order, "rollout 5 is trained out of order: rollout 4 is due"),
        (_loses_a_prompt, "1 samples of rollout 4 are neither trained nor abandoned, such as 29"),
    ],
)
def test_the_audit_names_what_a_forged_log_breaks(undisturbed, forge, message):
    events = deepcopy(read_events(undisturbed.log.path))
    forge([event.fields for event in events if event.kind == "weight_versions"])
    assert problems(events)[0] == message


def test_the_audit_forgets_what_an_abandoned_attempt_of_a_rollout_carried():
    def step(rollout, opened, carried):
        trained = [[sample, rollout, rollout] for sample in opened if sample not in carried]
        record = dict(limit=2, opened=[[rollout, opened]], trained=trained, abandoned=[], carried=carried, group_size=1)
        return "weight_versions", {"rollout_id": rollout, "trained": {}, "ahead": record}

    steps = [step(0, [0, 1], [1]), ("restored", {}), step(0, [0, 1], []), step(1, [2], [])]
    assert problems([Event(seq, 0.0, *one) for seq, one in enumerate(steps, 1)]) == []


def test_the_audit_sees_a_resume_that_skips_the_open_prompts(tmp_path):
    with pytest.raises(Killed):
        kill_in(3, Job(tmp_path, "--max-rollouts-ahead 2 --save-interval 3")).train()
    path = tmp_path / "checkpoints/rollout-0000002/run.json"
    state = json.loads(path.read_text())
    path.write_text(json.dumps(state | {"open": "", "data": state["data"] | {"samples": 30, "groups": 15}}))
    job = Job(tmp_path, "--max-rollouts-ahead 2 --save-interval 3").train()
    assert problems(read_events(job.log.path)) == ["rollout 3 opens again without sample 18"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("", "add --use-tis or --use-rollout-logprobs"),
        ("--use-tis --use-rollout-logprobs", "choose one"),
        ("--use-tis --rollout-stop a --rollout-external-engine-addrs 127.0.0.1:1", "would miss a --rollout-stop"),
    ],
)
def test_what_cannot_work_is_rejected(options, message):
    with pytest.raises(ValueError, match=message):
        validate(parse_args(f"--max-rollouts-ahead 2 {options}".split()))
