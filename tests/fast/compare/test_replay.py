"""`compare` against running stand-in servers: the work that each gets, and what it finds out about them."""

import asyncio
import contextlib
import json
import re
import signal
from collections import Counter
from unittest import mock

import pytest
import torch
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from stand_in_server import END, LETTERS, StandIn

from trainer_hooks.compare.budget import Budget
from trainer_hooks.compare.cli import main
from trainer_hooks.compare.client import Client, ServerError
from trainer_hooks.compare.recording import read_recording
from trainer_hooks.compare.rounds import Comparison
from trainer_hooks.compare.scoring import as_sampled


@pytest.fixture
def compare(tmp_path, monkeypatch, capsys):
    """Return a function that compares the servers `a` and `b`, and returns the status, the output and the report."""
    monkeypatch.chdir(tmp_path)

    def compare(a, b, *options, samples=None, more_dumps=0):
        dumps = [f"{number}.pt" for number in range(1 + more_dumps)]
        for dump in dumps:
            torch.save({"samples": samples or StandIn().record()}, dump)
        with contextlib.ExitStack() as stack:
            urls = [f"--url={name}={stack.enter_context(one.serving()).url}" for name, one in (("a", a), ("b", b))]
            status = main([*dumps, *urls, "--repeats", "2", *options])
        report = tmp_path / "compare.json"
        return status, capsys.readouterr(), json.loads(report.read_text()) if report.exists() else None

    return compare


def errors(output):
    return [line for line in output.err.splitlines() if line.startswith("error: ")]


def test_turns_have_the_recorded_lengths_and_none_goes_past_its_end(tmp_path):
    server = StandIn()
    torch.save({"samples": StandIn().record(groups=6, turns=3)}, tmp_path / "0.pt")
    episodes = read_recording(tmp_path / "0.pt").episodes

    async def play():
        async with Client(server.url) as client:
            return await client.replay(episodes, {"temperature": 0.9}, concurrency=1, keep=len(episodes))

    with server.serving():
        replay = asyncio.run(play())
    calls = iter(server.calls)
    ended_early = differing = 0
    for number, episode in enumerate(episodes):
        recorded, history = episode.tokens.tolist(), []
        for start, end in episode.turns:
            history += recorded[len(history) : start]  # The prompt, or a tool's tokens.
            done = start
            while done < end:
                call = next(calls)
                assert call["body"]["input_ids"] == history + recorded[start:done]
                assert call["body"]["sampling_params"] == {"temperature": 0.9, "max_new_tokens": end - done}
                if done == start and (start, end) != episode.turns[0]:
                    assert call["meta"]["cached_tokens"] >= start - 4, "all but the tool's tokens and the last answered"
                answer = [entry[1] for entry in call["meta"]["output_token_logprobs"]]
                assert END not in call["body"]["input_ids"][start:] + answer[:-1]
                done += len(answer)
                ended_early += done < end
            history = call["body"]["input_ids"] + answer
        assert replay.answered[number].tokens.tolist() == history
        differing += history != recorded
    assert next(calls, None) is None
    assert replay.continuations == ended_early > 5 and differing > 5
    assert replay.tokens == sum(episode.generated for episode in episodes)


def test_the_limit_on_requests_being_sent_is_none_on_those_that_wait(monkeypatch):
    monkeypatch.setattr("trainer_hooks.compare.client._WRITERS", 2)

    async def play():
        all_arrived = asyncio.Barrier(20)

        async def answer(request):
            assert request.content_length == len(await request.read()), "as from slime, the body comes in no chunks"
            await all_arrived.wait()
            return web.json_response(await request.json())

        async with RawTestServer(answer) as server, Client(str(server.make_url(""))) as client, asyncio.timeout(60):
            return await asyncio.gather(*(client.call("/generate", {"number": number}) for number in range(20)))

    assert [json.loads(reply)["number"] for reply in asyncio.run(play())] == list(range(20))


def test_running_servers_get_equal_work_on_a_cold_cache_and_are_not_changed(compare, tmp_path):
    a, b = StandIn(), StandIn()
    samples = StandIn().record()
    status, output, report = compare(a, b, "--rollout-top-k", "50", "--prompt-data", "x.jsonl", samples=samples)
    assert status == 0 and "does not follow these options: --prompt-data" in output.err
    assert {call["route"] for call in a.calls + b.calls} == {"/health", "/server_info", "/generate"}
    assert {call["body"]["sampling_params"].get("top_k") for call in a.calls if call["body"]} == {50, None}
    rounds = [one for entry in report["engines"].values() for one in entry["rounds"]]
    assert [one["tokens"] for one in rounds] == [sum(sum(sample["loss_mask"]) for sample in samples)] * 4
    assert len({tuple(one["prompt_tokens_by_turn"]) for one in rounds}) == 1
    # Each group's second sample finds the prompt. A first one finds at most the first token and the mark.
    assert all(3 * 9 <= one["cached_tokens_by_turn"][0] <= 3 * 9 + 3 * 3 for one in rounds)
    assert [entry["logprob_diff"] < 1e-6 for entry in report["engines"].values()] == [True, True]
    assert report["warnings"] == [] and [one["continuations"] for one in rounds] == [0] * 4
    assert output.out.splitlines()[-2:] == [report["verdict"], report["advice"]]
    assert "Method:" not in output.out
    shared = json.dumps(report)
    assert not any(text in shared for text in ("SECRET", "127.0.0.1", samples[0]["response"][:8]))
    assert sorted(path.name for path in tmp_path.iterdir()) == ["0.pt", "compare.json"]


def generated(server):
    """Return the calls in which a server has generated tokens."""
    return [call for call in server.calls if call.get("meta", {}).get("output_token_logprobs")]


def test_lengths_are_forced_with_stops_that_never_match(compare):
    a = StandIn()
    status, _, report = compare(a, StandIn(), "--rollout-stop", "</a>", "--rollout-stop-token-ids", "3")
    assert status == 0 and report["forced_lengths"]
    for sampling in (call["body"]["sampling_params"] for call in generated(a)):
        assert (sampling["ignore_eos"], sampling["stop_token_ids"], sampling["stop"]) == (
            True,
            None,
            ["</a>\U0010fffd"],
        )


def test_if_one_running_server_drafts_no_timed_answer_goes_past_its_end(compare):
    a, samples = StandIn(drafts=True), StandIn().record()
    b = StandIn()  # It has its turn first, and must have it again.
    status, _, report = compare(a, b, "--flush-cache", samples=samples)
    assert status == 0 and not report["forced_lengths"] and report["groups_by_round"] == [3, 3]
    (warning,) = report["warnings"]
    assert warning.startswith("running servers got the same prompts") and warning.endswith("give 3 dumps")
    for server in (a, b):
        flushes = [number for number, call in enumerate(server.calls) if call["route"] == "/flush_cache"]
        timed = [call["body"] for call in server.calls[flushes[-2] :] if call["route"] == "/generate"]
        assert len(flushes) == 3 and not any(body["sampling_params"].get("ignore_eos") for body in timed)
    rounds = [one for entry in report["engines"].values() for one in entry["rounds"]]
    assert {one["tokens"] for one in rounds} == {sum(sum(sample["loss_mask"]) for sample in samples)}


def test_continued_answers_are_stated_once_as_the_method_and_cause_no_warning(compare):
    status, output, report = compare(StandIn(drafts=True), StandIn(), "--flush-cache", more_dumps=2)
    rounds = [entry for engine in report["engines"].values() for entry in engine["rounds"]]
    ratio = sum(entry["continuation_prefill_tokens"] for entry in rounds) / sum(entry["tokens"] for entry in rounds)
    assert status == 0 and report["warnings"] == [] and ratio > 0.1
    assert output.out.count("Method:") == 1 and f"{ratio:.2f} tokens per generated token" in output.out


def test_each_episode_has_a_routing_key_of_its_own(compare):
    a = StandIn()
    assert compare(a, StandIn(), "--repeats", "1", "--flush-cache", samples=StandIn().record(turns=3))[0] == 0
    flush = [call["route"] for call in a.calls].index("/flush_cache")
    keys = Counter(call["key"] for call in a.calls[flush:] if call in generated(a))
    assert None not in keys and list(keys.values()) == [3] * 6


def test_a_rollout_that_overruns_begins_again_with_fewer_groups(compare, monkeypatch):
    monkeypatch.setattr(Budget, "limit_s", lambda budget, *_: 0.0 if budget.groups == 64 else None)
    status, output, report = compare(StandIn(), StandIn(), samples=StandIn().record(groups=64, samples=1, turns=1))
    assert (status, report["groups_by_round"]) == (0, [2, 2])
    assert "warning: a rollout had only 2 of 64 groups" in output.out


def test_options_that_change_the_load_get_a_warning_in_the_report(compare):
    options = "--partial-rollout --lora-rank 8 --dynamic-sampling-filter-path f --lr 1"
    names = ["--partial-rollout", "--lora-rank", "--dynamic-sampling-filter-path"]
    _, output, report = compare(StandIn(), StandIn(), *options.split())
    assert f"does not follow these options: {' '.join(names)} --lr" in output.err
    assert [re.findall(r"--[\w-]+", line) for line in report["warnings"]] == [names]


class Crowded(StandIn):
    """After a flush, it answers only once `crowd` requests are there together."""

    def __init__(self, crowd):
        super().__init__()
        self._missing, self._crowd, self._all_there = 0, crowd, asyncio.Event()

    async def _handle(self, request):
        if request.path == "/flush_cache":
            self._missing = self._crowd
        elif self._missing:
            self._missing -= 1
            if not self._missing:
                self._all_there.set()
            await self._all_there.wait()
        return await super()._handle(request)


def test_the_servers_have_the_concurrency_of_over_sampling_and_only_kept_groups_count(compare):
    samples = StandIn().record(turns=1)
    options = "--rollout-batch-size 3 --over-sampling-batch-size 12 --flush-cache --repeats 1 --time-budget 300"
    status, _, report = compare(Crowded(24), Crowded(24), *options.split(), samples=samples)
    assert (status, report["groups_by_round"]) == (0, [3])
    assert report["engines"]["a"]["rounds"][0]["tokens"] == report["recording"]["generated_tokens"]


def test_no_round_meets_the_cache_of_an_earlier_one_although_the_vocabulary_is_small(compare):
    """There are 256 marks here, so 60 that were drawn independently would almost surely have a pair."""
    samples = StandIn().record(groups=1, samples=1, turns=1)
    status, _, report = compare(StandIn(), StandIn(), "--repeats", "60", samples=samples)
    cached = [one["cached_tokens_by_turn"][0] for entry in report["engines"].values() for one in entry["rounds"]]
    assert status == 0 and len(cached) == 120 and max(cached) <= 2


def test_with_permission_the_cache_is_flushed_and_the_prompts_are_the_recorded_ones(compare):
    a, samples = StandIn(), StandIn().record(turns=1)
    assert compare(a, StandIn(), "--flush-cache", samples=samples)[0] == 0
    flushes = [number for number, call in enumerate(a.calls) if call["route"] == "/flush_cache"]
    prompts = {tuple(call["body"]["input_ids"][:10]) for call in a.calls[flushes[-1] + 1 :]}
    assert len(flushes) == 2 and prompts == {tuple(sample["tokens"][:10]) for sample in samples}


@pytest.mark.parametrize("temperature", [1.0, 0.7])
def test_weights_that_have_moved_a_little_are_reported(compare, temperature):
    samples = StandIn().record(temperature=temperature)
    options = "--rollout-temperature", str(temperature)
    status, output, report = compare(StandIn(), StandIn(drift=0.02), *options, samples=samples)
    a, b = (entry["logprob_diff"] for entry in report["engines"].values())
    assert status == 0 and a < 1e-5 and 0.005 < b < 0.05
    assert "warning: the logprobs of b differ from the recorded ones" in output.out


@pytest.mark.parametrize(
    ("server", "change", "message"),
    [
        (dict(drift=5.0), {}, "b has the wrong weights"),
        (dict(drift=5.0, letters=LETTERS[::-1]), {}, "b decodes the recorded tokens to other text"),
        ({}, {"tokens": [1, 900, 2], "response_length": 1, "loss_mask": None}, "has the token 900, but the vocabulary"),
    ],
)
def test_another_model_gets_one_line_before_any_rollout(compare, server, change, message):
    b, samples = StandIn(**server), StandIn().record()
    status, output, report = compare(StandIn(), b, samples=[*samples, samples[0] | change])
    assert (status, output.out, report) == (2, "", None)
    assert [message in line for line in errors(output)] == [True]
    assert not any(call["body"]["sampling_params"]["max_new_tokens"] for call in b.calls if call["body"])


@pytest.mark.parametrize("spare", [2, 0], ids=["recorded by SGLang", "recorded by our server"])
def test_a_sample_that_fills_the_context_is_scored_and_replayed(compare, spare):
    samples = sorted(StandIn().record(groups=6), key=lambda sample: len(sample["tokens"]))
    context = len(samples[-1]["tokens"]) + spare
    status, _, report = compare(StandIn(context=context), StandIn(context=context), samples=samples)
    assert status == 0 and all(entry["logprob_diff"] < 1e-6 for entry in report["engines"].values())


def test_a_context_that_is_too_short_for_the_recording_is_an_error(compare):
    status, output, _ = compare(StandIn(), StandIn(context=20))
    assert status == 1 and ["HTTP 400" in line for line in errors(output)] == [True]


@pytest.fixture
def fail_in_round_2(monkeypatch):
    play = Comparison._round

    def arrange(fail):
        async def round_or_failure(comparison):
            if comparison.rounds:
                fail()
                await asyncio.sleep(600)
            await play(comparison)

        monkeypatch.setattr(Comparison, "_round", round_or_failure)

    return arrange


@pytest.mark.parametrize(("error", "expected"), [(ServerError, 1), (OSError, 2), (KeyboardInterrupt, 130)])
def test_the_finished_rounds_are_reported_at_any_ending(compare, fail_in_round_2, error, expected):
    fail_in_round_2(mock.Mock(side_effect=error("gone")))
    status, output, report = compare(StandIn(), StandIn())
    assert (status, report["groups_by_round"]) == (expected, [3])
    assert "warning: only 1 of 2 rounds have finished" in output.out


def test_the_finished_rounds_are_reported_after_an_unexpected_error(compare, fail_in_round_2, tmp_path):
    fail_in_round_2(mock.Mock(side_effect=ZeroDivisionError))
    with pytest.raises(ZeroDivisionError):
        compare(StandIn(), StandIn())
    assert json.loads((tmp_path / "compare.json").read_text())["groups_by_round"] == [3]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_the_finished_rounds_are_reported_after_a_signal(compare, fail_in_round_2, number):
    def send():
        assert signal.getsignal(number) != signal.SIG_DFL, "the signal would end pytest"
        signal.raise_signal(number)

    fail_in_round_2(send)
    before = signal.signal(number, signal.SIG_DFL)
    try:
        status, _, report = compare(StandIn(), StandIn())
    finally:
        signal.signal(number, before)
    assert (status, report["groups_by_round"]) == (128 + number, [3])


def test_a_server_that_is_not_there_gets_one_line(tmp_path, capsys):
    with StandIn().serving() as gone:
        torch.save({"samples": gone.record()}, tmp_path / "0.pt")
    path = tmp_path / "compare.json"
    assert main([str(tmp_path / "0.pt"), f"--url=a={gone.url}", f"--url=b={gone.url}", f"--report={path}"]) == 1
    assert json.loads(path.read_text())["failed_engine"] == "a"
    assert [line.startswith("error: a: the server does not answer") for line in errors(capsys.readouterr())] == [True]


@pytest.mark.e2e
def test_a_server_that_hangs_ends_with_the_budget(compare):
    status, output, _ = compare(StandIn(), StandIn(token_s=1000), "--time-budget", "5")
    assert status == 2 and ["--time-budget 5 has run out while b" in line for line in errors(output)] == [True]


@pytest.mark.parametrize(("temperature", "top_p"), [(0.6, 1.0), (0.8, 1.0), (1.0, 0.9), (0.8, 0.95)])
def test_the_likeliest_tokens_give_the_logprob_of_a_tempered_nucleus(temperature, top_p):
    logits = -2.0 * torch.arange(1, 50_001, dtype=torch.float64).log()  # The tail of a language model is as long.
    tempered = (logits / temperature).softmax(0)
    kept = tempered[tempered.cumsum(0) - tempered < top_p]
    expected = (kept[1] / kept.sum()).log().item()
    plain = logits.log_softmax(0).numpy()
    assert as_sampled(plain[1], plain[:64], temperature, top_p) == pytest.approx(expected, abs=1e-3)
