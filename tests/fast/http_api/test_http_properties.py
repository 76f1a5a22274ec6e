"""Clients on all routes meet pauses, updates, adapter changes, aborts and sleeps at random, on a real server.

A seed fixes the trainer's calls and the clients' requests, but not the timing, so the rules hold for any timing.
"""

import collections
import contextlib
import itertools
import math
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import pytest
import torch
from dist_utils import wait_for
from live_server import TOLERANCE, WAIT_S, Call, Policies, live_server
from prometheus_client.parser import text_string_to_metric_families
from tiny_vlms import END, PAD, START, picture

pytestmark = pytest.mark.e2e
PICTURES = [picture(32, 32, seed=seed) for seed in range(3)]
#: The prompts begin alike, so that they meet in the prefix cache.
SYSTEM = "You are a careful assistant. Answer briefly, and say when you do not know."
ABORT_WAIT_S = 30


@dataclass
class Period:
    """A time in which `what` may have held on the server. It errs on the long side."""

    what: object
    start: float = field(default_factory=time.monotonic)
    end: float = math.inf

    def close(self):
        self.end = time.monotonic()

    def meets(self, other):
        return self.start <= other.end and other.start <= self.end


@dataclass
class Turn:
    """One call of a client. `life` lasts from before it connects until it has the reply."""

    rid: str
    adapter: str
    images: list
    count: int
    life: Period
    call: Call
    may_send: threading.Event = field(default_factory=threading.Event)
    ended: threading.Event = field(default_factory=threading.Event)
    must_abort: bool = False


class Episode:
    """A conversation of up to three turns on one route."""

    def __init__(self, seed, url, adapter):
        self.random, self.url, self.adapter = random.Random(seed), url, adapter
        self.path = self.random.choice(["/generate", "/generate", "/v1/completions", "/v1/chat/completions"])
        self.rids = (f"{self.random.choice('xy')}::{seed}/{i}" for i in itertools.count())
        self.ids = list(SYSTEM.encode())
        self.messages = [{"role": "system", "content": SYSTEM}]
        self.images = []

    def next_turn(self):
        """Extend the conversation, and begin a call that has yet to send its body."""
        choose = self.random.choice
        words = [self.random.randrange(97, 123) for _ in range(self.random.randint(1, 6))]
        images = [choose(PICTURES)] if self.path != "/v1/completions" and self.random.random() < 0.3 else []
        self.images = self.images + images
        self.ids = self.ids + words + [START, PAD, END] * len(images)
        parts = [{"type": "image_url", "image_url": {"url": image}} for image in images]
        self.messages = [
            *self.messages,
            {"role": "user", "content": [{"type": "text", "text": bytes(words).decode()}, *parts]},
        ]
        tokens, count, seed = choose([1, 4, 12, 24]), choose([1, 1, 2]), choose([None, 5, 6])
        body = {"rid": next(self.rids), "lora_path": self.adapter or None, "stream": choose([False, False, True])}
        if self.path == "/generate":
            scores = self.random.random() < 0.2
            sampling = {"max_new_tokens": 0 if scores else tokens, "n": count, "sampling_seed": seed}
            body |= {"input_ids": self.ids, "image_data": self.images, "sampling_params": sampling}
            body |= {"logprob_start_len": 0} if scores else {}
        else:
            body |= {"max_tokens": tokens, "n": count, "seed": seed}
            body |= {"prompt": self.ids} if self.path == "/v1/completions" else {"messages": self.messages}
        return Turn(body["rid"], self.adapter, self.images, count, Period(None), Call(self.url, self.path, body))

    def run(self, turn, turns):
        for remaining in reversed(range(self.random.randint(1, 3))):
            assert turn.may_send.wait(WAIT_S)
            call = turn.call.send().finish()
            turn.life.close()
            turn.ended.set()
            if call.status != 200 or not remaining or max(call.samples[0].ids, default=0) >= START:
                return
            self.ids = call.samples[0].prompt_ids + call.samples[0].ids
            self.messages = [*self.messages, {"role": "assistant", "content": "So it is."}]
            turn = self.next_turn()
            turn.may_send.set()
            turns.append(turn)


class Schedule:
    """Plays the trainer, and starts episodes between any two of its calls. `faults` has the broken rules by kind."""

    def __init__(self, seed, trainer, threads):
        self.random, self.trainer, self.threads = random.Random(seed), trainer, threads
        self.turns, self.episodes, self.aborts, self.failures = [], [], [], []
        self.adapter = self.wanted = ""
        self.stepping = [Period("")]  # When the server could take steps, and with which adapter.
        self.stopped_at = math.inf
        self.faults = collections.defaultdict(list)

    def gap(self):
        """Let clients in. Some of them hold their body back until the next gap."""
        self.release()
        for _ in range(self.random.choice([0, 1, 1, 2])):
            adapter = self.wanted if self.random.random() < 0.85 else self.random.choice(["", "a", "b"])
            episode = Episode(self.random.getrandbits(32), self.trainer.http.base_url, adapter)
            turn = episode.next_turn()
            self.turns.append(turn)
            self.episodes.append(self.threads.submit(episode.run, turn, self.turns))
            if self.trainer.load() == 0:
                self.faults["the load misses a request"].append(turn.rid)
            if self.random.random() < 0.7:
                turn.may_send.set()
        time.sleep(self.random.choice([0, 0.01, 0.05, 0.15]))
        if self.random.random() < 0.05:
            self.abort()

    def release(self):
        for turn in list(self.turns):
            turn.may_send.set()

    def abort(self):
        live = [turn.rid for turn in self.turns if not turn.ended.is_set()] or ["nobody"]
        rid = live[int(self.random.random() * len(live))]
        selected, body = self.random.choice(
            [("", {"abort_all": True}), ("x::", {"rid": "x::", "prefix": True}), (rid, {"rid": rid})]
        )
        with self.aborting(selected):
            self.trainer.post("/abort_request", **body)

    @contextlib.contextmanager
    def aborting(self, prefix):
        """Enclose an abort. The selected calls that cannot have run yet must end, even if the server stays paused."""
        live = [turn for turn in self.turns if turn.rid.startswith(prefix) and not turn.ended.is_set()]
        due = [turn for turn in live if not turn.may_send.is_set() or turn.life.start > self.stopped_at]
        self.aborts.append(period := Period(prefix))
        yield
        period.close()
        self.release()
        for turn in due:
            turn.must_abort = True
            if not turn.ended.wait(0 if "an abort is missed" in self.faults else ABORT_WAIT_S):
                self.faults["an abort is missed"].append(f"{turn.rid} on {turn.call.path} did not end")

    @contextlib.contextmanager
    def stopped(self, stop, start):
        stop()
        self.stepping[-1].close()
        self.stopped_at = time.monotonic()
        self.gap()
        yield
        self.stopped_at = math.inf
        self.stepping.append(Period(self.adapter))
        start()

    def paused(self):
        def pause():
            mode = self.random.choice(["in_place", "in_place", "retract", "abort"])
            with self.aborting("") if mode == "abort" else contextlib.nullcontext():
                self.trainer.pause(mode)

        return self.stopped(pause, self.trainer.resume)

    def asleep(self):
        def wake():
            self.trainer.post("/resume_memory_occupation", tags=["kv_cache"])

        return self.stopped(lambda: self.trainer.post("/release_memory_occupation"), wake)

    @contextlib.contextmanager
    def changing_to(self, adapter):
        """Enclose calls after which `adapter` is loaded."""
        self.adapter, old = adapter, self.stepping[-1]
        if steps := self.stopped_at == math.inf:
            self.stepping.append(Period(adapter))
        yield
        if steps:
            old.close()
        self.gap()

    def update(self):
        """Send new weights in one of three ways, and the adapter again, which they unload."""
        trainer, way = self.trainer, self.random.choice(["disk", "versioned", "delimited"])
        with self.changing_to(""):
            if way == "disk":
                trainer.update_from_disk()
            if way == "delimited":
                trainer.post("/begin_weight_update")
            for bucket in [] if way == "disk" else trainer.buckets(2):
                trainer.send(bucket)
                self.gap()
                if trainer.health() != 200:
                    self.faults["a request is turned away"].append("/health failed during an update")
            if way == "delimited":
                trainer.post("/end_weight_update")
        self.replace_adapter()

    def replace_adapter(self):
        if self.adapter:
            name = self.adapter
            with self.changing_to(""):
                self.trainer.unload_adapter(name)
        if self.wanted:
            with self.changing_to(self.wanted):
                self.trainer.load_adapter(self.wanted)

    def change_adapter(self):
        self.wanted = self.random.choice([name for name in ("", "a", "b") if name != self.wanted])
        self.replace_adapter()

    def fail_an_update(self):
        self.trainer.send(self.trainer.buckets(2)[0])
        self.adapter = ""
        self.gap()
        self.failures.append(period := Period(None))
        self.trainer.resume(status=400)
        assert self.trainer.health() == 503
        self.gap()
        time.sleep(self.random.choice([0, 0.4]))
        self.trainer.pause("in_place")
        self.update()
        period.close()

    def sleep(self):
        with self.asleep():
            self.trainer.post("/resume_memory_occupation", tags=["weights"])
            self.gap()
            if self.random.random() < 0.5:
                self.update()

    def run(self, rounds):
        """Take each action once per round, in a random order, and then wait for the clients."""
        paused = [self.update, self.update, self.change_adapter, self.replace_adapter, self.fail_an_update, self.abort]
        unpaused = [self.update, self.change_adapter, self.abort, self.sleep]
        actions = [
            *((action, self.paused) for action in paused),
            *((action, contextlib.nullcontext) for action in unpaused),
        ]
        for _ in range(rounds):
            for action, setting in self.random.sample(actions, len(actions)):
                self.gap()
                self.gap()
                with setting():
                    action()
        self.release()
        for episode in self.episodes:
            episode.result(WAIT_S)

    def judge(self, turn):
        """Yield the rules that a finished call breaks, each with its evidence."""
        call, policies = turn.call, self.trainer.policies
        displaced = any(period.what != turn.adapter and period.meets(turn.life) for period in self.stepping)
        aborted = any(turn.rid.startswith(period.what) and period.meets(turn.life) for period in self.aborts)
        if call.status != 200:
            failed = call.status == 503 and any(period.meets(turn.life) for period in self.failures)
            if not (failed or (call.status == 400 and displaced and call.message.startswith("lora_path"))):
                yield "a request is turned away", f"{call.status} {call.message}"
            return
        endings = [sample.endings for sample in call.samples]
        if [len(own) for own in endings] != [1] * turn.count:
            yield "a sample does not end exactly once", endings
        if turn.must_abort and endings != [["abort"]] * turn.count:
            yield "an abort is missed", endings
        if ["abort"] in endings and not (aborted or displaced):
            yield "an abort has no cause", endings
        for sample in call.samples:
            error = policies.error(sample, turn.images, turn.adapter)
            if sample.prompt_logprobs:
                ids, found = sample.prompt_ids, torch.tensor(sample.prompt_logprobs)
                expected = (policies.logprobs(ids, turn.images, turn.adapter, [v] * len(ids)) for v in range(3))
                error = min(float((one - found).abs().max()) for one in expected)
            if error > TOLERANCE:
                yield "the logprobs are of other weights or another adapter", f"{error:.2g} off, {sample.versions}"


def _metric(trainer, name):
    families = text_string_to_metric_families(trainer.http.get("/metrics").text)
    return sum(sample.value for family in families for sample in family.samples if sample.name == name)


@pytest.fixture(scope="module")
def policies(tmp_path_factory):
    return Policies(tmp_path_factory.mktemp("policies"))


@pytest.mark.parametrize(
    ("seed", "ranks", "rounds", "options"),
    [
        (0, "one_rank", 2, {"async_scheduling": True}),
        (1, "two_ranks", 1, {}),
        pytest.param(2, "one_rank", 4, {"kv_cache_management_mode": "persist"}, marks=pytest.mark.slow),
        pytest.param(3, "one_rank", 4, {"speculative_algorithm": "ngram"}, marks=pytest.mark.slow),
        pytest.param(
            4, "two_ranks", 3, {"kv_cache_management_mode": "offload", "async_scheduling": True}, marks=pytest.mark.slow
        ),
    ],
)
def test_every_request_ends_once_with_the_right_logprobs_or_a_documented_error(
    request, policies, seed, ranks, rounds, options
):
    with (
        live_server(request.getfixturevalue(ranks), policies, **options) as trainer,
        ThreadPoolExecutor(256) as threads,
    ):
        schedule = Schedule(seed, trainer, threads)
        schedule.run(rounds)
        wait_for(lambda: trainer.load() == 0)
        assert _metric(trainer, "megatron_rollout_outstanding_tokens") == 0
        assert _metric(trainer, "megatron_rollout_http_samples_in_flight") == 0
        answered = [sample for turn in schedule.turns if turn.call.status == 200 for sample in turn.call.samples]
        assert _metric(trainer, "megatron_rollout_samples_total") == len(answered)
    for turn in schedule.turns:
        for kind, evidence in schedule.judge(turn):
            schedule.faults[kind].append(f"{turn.rid} on {turn.call.path} with adapter {turn.adapter!r}: {evidence}")
    endings = collections.Counter(sample.endings[0] for sample in answered)
    statuses = collections.Counter(turn.call.status for turn in schedule.turns)
    print(f"{statuses}, {endings}, {sum(len(sample.versions) > 1 for sample in answered)} samples span versions")
    assert not schedule.faults, "\n".join(
        f"{kind}: {len(found)} times, last {found[-1]}" for kind, found in schedule.faults.items()
    )
    assert endings["length"] >= 10 and endings["abort"] and statuses[400]
