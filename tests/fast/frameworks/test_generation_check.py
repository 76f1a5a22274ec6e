"""When the check that SGLang generates gives a server up. tests/hosts/servers/test_sglang_runs.py has real servers."""

import threading
from argparse import Namespace
from concurrent.futures import Future, ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from trainer_hooks.frameworks.servers import pinger

#: The supervisor checks this often, in seconds.
EVERY_S = 10


@pytest.fixture(autouse=True)
def no_earlier_requests(monkeypatch):
    monkeypatch.setattr(pinger, "_UNDER_WAY", set())


@pytest.fixture
def seconds_until_given_up(monkeypatch):
    def run(status_at, checked_at=range(0, 7200, EVERY_S), **options):
        """`status_at` returns the reply to a request at some time, or None if it never comes."""

        def ask(_):
            reply = Future()
            if status := status_at(now):
                reply.set_result(status)
            return reply

        monkeypatch.setattr(pinger, "in_daemon_thread", ask)
        monkeypatch.setattr(pinger, "time", SimpleNamespace(monotonic=lambda: now))
        check = pinger.GenerationCheck("http://127.0.0.1:1", Namespace(**options))
        for now in checked_at:
            if cause := check.check():
                assert "--sglang-watchdog-timeout" in cause
                return now

    return run


@pytest.mark.parametrize("status", [503, None])
@pytest.mark.parametrize(
    ("options", "limit_s"),
    [
        ({}, 300),
        ({"sglang_watchdog_timeout": 3600}, 3600),
        ({"sglang_watchdog_timeout": 20, "rollout_silence_timeout": 120}, 120),
    ],
)
def test_a_hang_lasts_as_long_as_the_longest_step(seconds_until_given_up, status, options, limit_s):
    assert seconds_until_given_up(lambda now: 200 if now < 100 else status, **options) == 100 + limit_s


def test_long_steps_do_not_add_up(seconds_until_given_up):
    assert seconds_until_given_up(lambda now: 503 if now % 300 else 200) is None


def test_a_long_pause_after_a_failed_request_is_no_hang(seconds_until_given_up):
    checked_at = [0, 10, *range(3600, 7200, EVERY_S)]
    assert seconds_until_given_up(lambda now: 503 if now == 10 else 200, checked_at) is None


def test_an_offload_waits_for_the_request_that_is_under_way(monkeypatch):
    answered = threading.Event()
    monkeypatch.setattr(pinger, "_get", lambda *_: answered.wait(60) and 200)
    check = pinger.GenerationCheck("http://127.0.0.1:1", Namespace())
    assert check.check() == ""
    pinger.finish_generation_checks(0.01)  # The wait is bounded.
    with ThreadPoolExecutor(1) as pool:
        finished = pool.submit(pinger.finish_generation_checks, 60)
        with pytest.raises(TimeoutError):
            finished.result(0.1)
        answered.set()
        finished.result(60)
