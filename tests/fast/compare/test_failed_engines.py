"""An engine that fails neither wins a comparison nor passes the trial's report, and no result outlives a repeat."""

import asyncio
import contextlib
import json
import signal
from types import SimpleNamespace

import pytest
import torch
from stand_in_server import StandIn

from trainer_hooks.compare import report as compare_report
from trainer_hooks.compare import rounds
from trainer_hooks.compare.cli import main
from trainer_hooks.compare.client import ServerError
from trainer_hooks.compare.engines import Engine
from trainer_hooks.report import trial_report as report

TURN = rounds.Comparison._turn


async def die():
    raise ServerError("gpu-node-17 does not answer")


async def wait_for_ctrl_c():
    await asyncio.sleep(0.01)
    signal.raise_signal(signal.SIGINT)
    await asyncio.sleep(600)


@pytest.fixture
def compare(tmp_path, monkeypatch, capsys):
    """Return a function that compares two servers with fixed times, of which `failing` ends in round `in_round`."""
    torch.save({"samples": StandIn().record()}, tmp_path / "0.pt")

    def compare(*options, failing=None, in_round=3, ending=die, our_seconds=1.0):
        async def turn(comparison, engine, *others):
            if (engine.name, len(comparison.rounds) + 1) == (failing, in_round):
                await ending()
            return await TURN(comparison, engine, *others)

        seconds, path = {"sglang": 2.0, "megatron": our_seconds}, tmp_path / "compare.json"
        monkeypatch.setattr(rounds.Comparison, "_turn", turn)
        monkeypatch.setattr(compare_report, "times_of", lambda _: {name: [time] * 2 for name, time in seconds.items()})
        with contextlib.ExitStack() as stack:
            urls = [f"--url={name}={stack.enter_context(StandIn().serving()).url}" for name in seconds]
            status = main([f"{tmp_path}/0.pt", *urls, "--repeats=3", f"--report={path}", *options])
        text = path.read_text() if path.exists() else "null"
        assert "gpu-node-17" not in text
        (row,) = (line for line in report.page(tmp_path).splitlines() if line.startswith("| The engine is faster"))
        return SimpleNamespace(status=status, output=capsys.readouterr().out, result=json.loads(text), row=row)

    return compare


@pytest.mark.parametrize("in_round", [1, 3])
def test_the_faster_engine_dies_after_an_earlier_pass(compare, in_round):
    assert "| passed |" in compare().row
    ended = compare(failing="megatron", in_round=in_round)
    assert (ended.status, ended.result["winner"], ended.result["failed_engine"]) == (1, None, "megatron")
    assert "There is no winner, because megatron has failed" in ended.output and "Use the options" not in ended.output
    assert f"| **failed** | megatron has failed in round {in_round} |" in ended.row


def test_sglang_can_lose_after_its_failure_and_the_page_names_it(compare):
    ended = compare(failing="sglang")
    assert "warning: sglang has failed or hung in round 3" in ended.output
    assert "| passed | megatron is the fastest; sglang has failed;" in ended.row


@pytest.mark.parametrize(("in_round", "our_seconds"), [(1, 1.0), (3, 4.0)])
def test_the_failure_of_sglang_gives_our_engine_no_win(compare, in_round, our_seconds):
    ended = compare(failing="sglang", in_round=in_round, our_seconds=our_seconds)
    assert ended.result["winner"] is None and "Use the options" not in ended.output
    assert f"| not run | sglang has failed in round {in_round} |" in ended.row


@pytest.mark.parametrize(
    ("factor", "floor_s", "failed"), [(0.0, 0.0, "megatron"), (1e6, 0.0, None), (0.0, 1e6, None)], ids=str
)
def test_an_interrupted_turn_is_a_hang_only_if_it_was_far_too_long(compare, monkeypatch, factor, floor_s, failed):
    monkeypatch.setattr(rounds, "_HANG_FACTOR", factor)
    monkeypatch.setattr(rounds, "_HANG_FLOOR_S", floor_s)
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        ended = compare(failing="megatron", ending=wait_for_ctrl_c)
    finally:
        signal.signal(signal.SIGINT, before)
    assert (ended.status, ended.result["failed_engine"], "| passed |" in ended.row) == (130, failed, not failed)


def test_a_repeat_without_a_result_leaves_none_but_a_mistyped_one_keeps_the_last(compare, tmp_path):
    async def interrupt():
        raise ValueError("megatron has the wrong weights")

    first = compare().result
    assert compare("--repeat=2").result == first
    (tmp_path / "record.log").touch()
    ended = compare(failing="megatron", in_round=1, ending=interrupt)
    assert (ended.status, ended.result) == (2, None) and "| not run |" in ended.row


def test_a_link_to_the_report_stays(compare, tmp_path):
    (tmp_path / "elsewhere.json").write_text("{}")
    (tmp_path / "compare.json").symlink_to("elsewhere.json")
    assert compare().result == json.loads((tmp_path / "elsewhere.json").read_text())


@pytest.mark.parametrize(("failing", "winner"), [("megatron --tuned", "megatron"), ("sglang", None)])
def test_only_a_variant_of_the_same_kind_replaces_a_failed_leader(failing, winner):
    seconds = {"sglang": 3.0, "megatron": 2.0, "megatron --tuned": 1.5} | {failing: 1.0}
    engines = {name: Engine(name, name.split()[0]) for name in seconds}
    times = {name: [time] * 2 for name, time in seconds.items()}
    verdict = compare_report._decide(list(engines.values()), times, engines[failing])
    assert (verdict.winner and verdict.winner.name) == winner
