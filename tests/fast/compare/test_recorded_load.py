"""`compare` replays the load of the recorded run, and names no winner if it has not."""

import argparse
import asyncio
import contextlib
import difflib
import itertools
import json
import re
import sys
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
import torch
from fake_framework import ADAPTERS
from stand_in_server import END, StandIn

from trainer_hooks.compare import cli
from trainer_hooks.compare.client import Client, Replay
from trainer_hooks.compare.dumps import find_dumps, read_settings
from trainer_hooks.compare.engines import Engine
from trainer_hooks.compare.episode import Episode, Turn
from trainer_hooks.compare.load import Load, OverSampling
from trainer_hooks.compare.planning import _tell_duration, comparison_of
from trainer_hooks.compare.report import report_of, summary
from trainer_hooks.compare.rounds import Round
from trainer_hooks.compare.servers import Process, _healthy_workers, free_ports
from trainer_hooks.frameworks.rollouts.run_settings import (
    COMMENT_KEY,
    add_comment,
    by_name,
    is_setting,
    log_rollout,
    record_settings,
)
from trainer_hooks.frameworks.seam.adapter import use_adapter
from trainer_hooks.frameworks.seam.settings import Settings

SAMPLES = StandIn().record(groups=32, turns=1)


@pytest.fixture(autouse=True)
def in_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def planned(words, gpus=8):
    return comparison_of(*cli._parse(words.split()), gpus)


def plain(options="", samples=SAMPLES):
    torch.save({"samples": samples}, "0.pt")
    return planned(f"0.pt --hf-checkpoint MODEL --rollout-num-gpus-per-engine 8 {options}")


def record(script, derived=(), seconds=(90.0, 10.0, 11.0), metrics=None, samples=SAMPLES):
    """Do what the launcher and the rollout manager do, with a small parser in place of the framework's."""
    parser = argparse.ArgumentParser()
    numbers = "rollout-num-gpus rollout-batch-size over-sampling-batch-size sglang-dp-size sglang-tp-size"
    texts = """hf-checkpoint custom-rollout-log-function-path rollout-backend sglang-router-policy sglang-api-key
        router-api-key sglang-cuda-graph-backend-prefill wandb-key"""
    switches = "colocate partial-rollout use-score-centering router-dp-aware sglang-enable-dp-attention"
    for names, kind in ((numbers, {"type": int}), (texts, {}), (switches, {"action": "store_true"})):
        for name in names.split():
            parser.add_argument(f"--{name}", **kind)
    parser.add_argument("--save-debug-rollout-data", default="run/rollout_data/{rollout_id}.pt")
    parser.add_argument("--rollout-temperature", type=float, default=1.0)
    parser.add_argument("--rollout-top-k", type=int, default=-1)
    parser.add_argument("--rollout-stop", nargs="+")
    parser.add_argument("--sglang-cuda-graph-bs", type=int, nargs="+")
    parser.add_argument("--sglang-model-override", type=json.loads)
    parser.add_argument("--sglang-page-size", type=int, default=1)
    words = ["--hf-checkpoint", "MODEL", *script]
    args = parser.parse_args(words)
    args.rollout_function_path = use_adapter(ADAPTERS["miles"]).rollout_functions[-1]
    vars(args).update(derived)
    record_settings(args, [parser], words)
    answers = []
    for number, one in enumerate(seconds):
        path = Path(args.save_debug_rollout_data.format(rollout_id=number))
        path.parent.mkdir(parents=True, exist_ok=True)
        torch.save({"samples": samples}, path)
        answers.append(log_rollout(number, args, [], metrics, one))
    return answers


@pytest.mark.parametrize(
    ("options", "groups"),
    [
        ("", 32),
        ("--rollout-num-gpus 32", 8),
        ("--colocate --actor-num-nodes 4 --actor-num-gpus-per-node 8", 8),
        ("--colocate --actor-num-nodes 4", 8),
        ("--actor-num-nodes 4 --rollout-num-gpus 16", 16),
        ("--colocate --actor-num-nodes 4 --rollout-num-gpus 16", 16),
        ("--colocate --actor-num-nodes 4 --rollout-num-gpus 16 --framework miles", 8),
    ],
)
def test_a_node_gets_its_share_of_the_groups_of_a_plain_dump(options, groups):
    assert plain(options).whole == groups


def test_a_log_function_may_lie_in_a_folder_with_a_hyphen(tmp_path, monkeypatch):
    (tmp_path / "search-r1").mkdir()
    (tmp_path / "search-r1/log.py").write_text("def log(rollout_id, *_):\n    return rollout_id == 1\n")
    monkeypatch.syspath_prepend(tmp_path)
    assert record(["--custom-rollout-log-function-path", "search-r1.log.log"]) == [False, True, False]


@pytest.mark.parametrize(
    "name",
    ["sglang-crash-dump-folder", "sglang-export-metrics-to-file", "sglang-delete-ckpt-after-loading", "router-log-dir"],
)
def test_a_recording_has_no_option_that_changes_files(name):
    assert not is_setting(f"--{name}")


@pytest.mark.parametrize(
    ("script", "without_graphs"),
    [
        ("", ()),
        ("--colocate", ("slime", "miles")),
        ("--colocate --no-offload-rollout", ("miles",)),
        ("--offload-rollout", ("slime",)),
    ],
)
@pytest.mark.parametrize("framework", ["slime", "miles"])
def test_sglang_loses_its_prefill_graphs_only_where_the_framework_takes_them(framework, script, without_graphs):
    args = argparse.Namespace(
        save_debug_rollout_data="a",
        hf_checkpoint=None,
        custom_rollout_log_function_path=None,
        sglang_cuda_graph_backend_prefill=None,
    )
    use_adapter(ADAPTERS[framework])
    record_settings(args, [], script.split())
    assert bool(Settings(args).recorded_options) == (framework in without_graphs)


def test_a_recording_needs_no_options():
    script = """--colocate --sglang-dp-size 2 --sglang-enable-dp-attention --sglang-cuda-graph-bs 1 2 --partial-rollout
        --rollout-batch-size 32 --over-sampling-batch-size 64 --rollout-temperature 0.7 --rollout-stop a b
        --use-score-centering
        --sglang-api-key SECRET --router-api-key SECRET --wandb-key SECRET --sglang-model-override"""
    # --debug-rollout-only resets `colocate`.
    derived = dict(colocate=False, rollout_num_gpus=32, router_dp_aware=True, sglang_router_policy="manual")
    drops = {"rollout/dynamic_filter/drop_zero_std_0": 6, "rollout/dynamic_filter/drop_zero_std_1": 2, "other": 9}
    record([*script.split(), '{"a": 1}'], derived | {"sglang_tp_size": 4}, metrics=drops)
    assert b"SECRET" not in Path("run/rollout_data/0.pt").read_bytes()
    comparison = planned("run")
    settings, (sglang, megatron) = comparison.settings, comparison.engines
    assert (len(comparison.recordings), comparison.whole, settings.checkpoint) == (3, 8, "MODEL")
    assert [settings.sampling[name] for name in ("temperature", "top_k", "stop")] == [0.7, -1, ["a", "b"]]
    assert settings.over_sampling == OverSampling(2.0, 0.25)
    assert settings.not_followed == ["--partial-rollout", "--use-score-centering"]
    assert by_name(sglang.router_flags) == {"--dp-aware": [], "--policy": ["manual"]}
    flags = by_name(sglang.flags)
    expected = {"--dp-size": ["2"], "--enable-dp-attention": [], "--cuda-graph-bs": ["1", "2"], "--tp-size": ["1"]}
    expected |= {"--cuda-graph-backend-prefill": ["disabled"], "--model-override": ['{"a": 1}']}
    assert {name: flags.get(name) for name in expected} == expected and "--page-size" not in flags
    assert by_name(megatron.flags) == flags | {"--speculative-by-default": []}
    assert " ".join(megatron.script_options) == "--rollout-backend megatron --rollout-num-gpus-per-engine 1"


def test_given_options_override_recorded_ones():
    record(["--rollout-num-gpus", "32", "--sglang-page-size", "16", "--rollout-temperature", "0.7"])
    comparison = planned("run --rollout-num-gpus 16 --sglang-page-size 64")
    assert (comparison.whole, comparison.settings.sampling["temperature"]) == (16, 0.7)
    assert by_name(comparison.engines[0].flags)["--page-size"] == ["64"]
    assert by_name(comparison.engines[0].script_options)["--sglang-page-size"] == ["64"]
    assert planned("run --no-recorded-settings --hf-checkpoint MODEL").whole == 32


def own_log(rollout_id, args, samples, metrics, seconds):
    return seconds == 10.0


def test_the_scripts_own_log_function_still_decides_also_if_the_settings_cannot_be_saved():
    script = ["--custom-rollout-log-function-path", f"{__name__}.own_log"]
    assert record(script) == [False, True, False]
    assert record([*script, "--rollout-stop", "x" * 70_000]) == [False, True, False]
    assert read_settings(Path("run/rollout_data/0.pt")) is None


def test_programs_that_read_dumps_notice_no_settings_also_if_their_write_was_cut_off():
    samples = [SAMPLES[0] | {"experts": torch.arange(9)}]
    record([], samples=samples, seconds=[1.0])
    (path,) = Path("run/rollout_data").iterdir()
    torch.save({"samples": samples}, "cut.pt")
    with open("cut.pt", "ab") as file:
        file.write(f'{{"{COMMENT_KEY}": {{"form'.encode())
    assert read_settings(path).seconds == 1.0 and read_settings(Path("cut.pt")) is None
    for dump, mmap in itertools.product((path, "cut.pt"), (False, True)):
        (sample,) = torch.load(dump, mmap=mmap)["samples"]
        assert sample.pop("experts").tolist() == [*range(9)] and sample == SAMPLES[0]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"format": 2}, "upgrade megatron-rollout"),
        ({"options": None}, "--no-recorded-settings"),
        ({"options": {"--sglang-python": ["program"]}}, "is not a setting"),
        ({"options": {"--rollout-python": ["program"]}}, "is not a setting"),
        ({"options": {"--rollout-stop": ["a", "--trust-dump"]}}, "is not a setting"),
    ],
)
def test_settings_that_cannot_be_used_get_one_line(change, message, capsys):
    torch.save({"samples": SAMPLES}, "0.pt")
    saved = dict(format=1, backend="sglang", seconds=1.0, dropped_groups=0, options={})
    add_comment(Path("0.pt"), json.dumps({COMMENT_KEY: saved | change}))
    assert cli.main(["0.pt"]) == 2
    assert [message in line and "0.pt" in line for line in capsys.readouterr().err.splitlines()] == [True]


def test_a_directory_gives_the_training_dumps_of_one_recording_in_order():
    names = "a/2.pt a/10.pt a/eval_0.pt b/x/0.pt b/y/0.pt c/log d/rollout_data/0.pt d/train_data/0_0.pt"
    for path in map(Path, names.split()):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    assert find_dumps([Path("a")]) == [Path("a/2.pt"), Path("a/10.pt")]
    assert find_dumps([Path("d")]) == [Path("d/rollout_data/0.pt")]
    for directory, message in (("b", "several recordings, such as b/x/0.pt and b/y/0.pt"), ("c", "it has no dumps")):
        with pytest.raises(ValueError, match=message):
            find_dumps([Path(directory)])


def test_no_option_of_a_framework_is_taken_for_a_misspelled_one():
    stored = Path(__file__).parents[2].glob("hosts/stored/options_*.txt")
    names = {f"--{name.replace('_', '-')}" for path in stored for name in path.read_text().split()}
    new = ("--colocate", "--actor-num-", "--rollout-batch", "--over-sampling", "--use-session", "--framework")
    known = cli.parser()._option_string_actions
    ours = [name for name in known if name.startswith(new)]
    assert len(names) > 1000
    assert [name for name in names - known.keys() if difflib.get_close_matches(name, ours, 1, 0.9)] == []


MILES = {"--balance-abs-threshold": ["64"], "--balance-rel-threshold": ["1.5"]}


@pytest.mark.parametrize(
    ("options", "from_miles", "router"),
    [
        ("--sglang-enable-dp-attention", False, {}),
        ("--sglang-enable-dp-attention", True, MILES | {"--dp-aware": []}),
        ("--sglang-router-policy round_robin --use-session-server", True, MILES | {"--policy": ["round_robin"]}),
        ("--use-session-server", False, MILES | {"--policy": ["manual"], "--assignment-mode": ["min_load"]}),
    ],
)
def test_the_router_follows_the_rules_of_miles(options, from_miles, router, capsys):
    samples = [sample | {"routing_key": None} for sample in SAMPLES] if from_miles else SAMPLES
    for engine in plain(options, samples).engines:
        assert by_name(engine.router_flags) == router and engine.has_router == ("--dp-aware" in router)
    assert "does not follow" not in capsys.readouterr().err


def test_a_drafting_engine_gets_no_forced_lengths_and_no_prompt_twice_in_one_start():
    without_drafts = plain("--no-rollout-drafts")
    assert without_drafts.forces_lengths and without_drafts._budget.rollouts == 2
    for options in ("", "--rollout-drafts", "--no-rollout-drafts --sglang-speculative-algorithm EAGLE"):
        assert not plain(options).forces_lengths and plain(options)._budget.rollouts == 1
        assert plain(f"{options} --rollout-num-gpus 16")._budget.rollouts == 2


@pytest.mark.parametrize(("more", "has_drafts"), [("", False), ("--partial-rollout", True), ("--rollout-drafts", True)])
def test_our_engine_drafts_as_the_launcher_would_with_over_sampling(more, has_drafts):
    _, ours = plain(f"--rollout-batch-size 2 --over-sampling-batch-size 4 {more}").engines
    assert ours.drafts == has_drafts and ("--no-rollout-drafts" in ours.flags) != has_drafts


@pytest.mark.parametrize(
    ("at_once", "dropped", "expected"),
    [
        (1, 0, (32, 0, 32)),
        (4, 0, (32, 96, 128)),
        (2, 0.5, (48, 16, 64)),
        (2, 1.25, (72, 56, 64)),
        (1, 0.25, (40, 24, 32)),
    ],
)
def test_over_sampling_adds_the_groups_that_the_run_has_drawn(at_once, dropped, expected):
    rollout = Load(plain().recording.groups, OverSampling(at_once, dropped)).rollout(0, 32, marked=False)
    assert (len(rollout.episodes) / 2, len(rollout.surplus) / 2, rollout.at_once / 2) == expected
    prompts = Counter(one.tokens[:10].tobytes() for one in (*rollout.episodes, *rollout.surplus))
    assert set(prompts.values()) == {2}, "only the samples of one group share a prompt"


def reported(comparison, seconds, cached=800, ratio=2):
    """Return the report of rounds in which the second engine is `ratio` times as fast. `seconds` may be by dump."""
    first, second = (engine.name for engine in comparison.engines)

    def replays(time):
        return [Replay(time, 1000, 1, Counter({0: 1000}), Counter({0: cached}))]

    comparison.rounds = [
        Round(32, {first: replays(time), second: replays(time / ratio)}, first_group=32 * number)
        for number, time in enumerate(np.resize(seconds, 6).tolist())
    ]
    return report_of(comparison, [])


@pytest.mark.parametrize(
    ("seconds", "cached", "mismatch"),
    [
        (8.0, 750, None),
        (15.0, 850, None),
        (21.0, 800, "took 21.0 s, and the recorded one at most 10.5 s"),
        (5.25, 800, "took 5.2 s, and the recorded one 10.5 s"),
        (11.0, 410, "found 41% of the prompt tokens in its cache, and the recorded run 80%"),
    ],
)
def test_a_baseline_that_is_far_from_the_recording_gives_no_winner(seconds, cached, mismatch):
    cache = {"prefix_cache_info": {"cached_tokens": 8, "total_prompt_tokens": 10}}
    record([], samples=[sample | cache for sample in SAMPLES])
    report = reported(planned("run"), seconds, cached)
    assert re.search(r"^the recorded run +10\.5 s +80%$", summary(report), re.MULTILINE)
    assert [mismatch in line for line in report["warnings"]] == ([True] if mismatch else [])
    expected = (None, "Keep the") if mismatch else ("megatron", "Options ")
    assert (report["winner"], report["advice"][:8]) == expected
    assert ("the replay is not the recorded load" in report["verdict"]) == bool(mismatch)


@pytest.mark.parametrize(
    "waits_in", [{"custom_generate_function_path": "a.b"}, {"custom_rm_path": "a.b"}, {"rm_url": "http://judge"}]
)
def test_a_time_with_tools_or_rewards_is_an_upper_bound_and_gives_the_gain_of_whole_rollouts(waits_in):
    record([], waits_in, seconds=[3.25] * 3)
    report = reported(planned("run"), 2.0)
    assert (report["winner"], report["warnings"]) == ("megatron", [])
    assert report["whole_rollout_ratio"] == pytest.approx(3.25 / (1.25 + 2.0 / 2))
    expected = "about 62% of a recorded rollout, so expect whole rollouts to be about 1.44 times as fast with megatron."
    assert expected in summary(report)
    assert reported(planned("run"), 6.5)["winner"] is None
    equal = reported(planned("run"), 2.0, ratio=1)
    assert (equal["winner"], equal["whole_rollout_ratio"]) == (None, None) and "equally fast" in equal["verdict"]


def test_each_replay_is_compared_with_its_own_dump():
    record([], seconds=[1.8, 2.0, 5.8])
    report = reported(planned("run"), [1.8, 2.0, 5.8])
    assert (report["winner"], report["whole_rollout_ratio"]) == ("megatron", pytest.approx(2))
    record([], seconds=[4.0, 5.0, 12.0])
    for load in (0.5, 2):
        assert reported(planned("run"), [load * 4.0, load * 5.0, load * 12.0])["winner"] is None


def test_the_engine_that_is_checked_is_of_the_recorded_kind():
    record(["--rollout-backend", "megatron"])
    assert reported(planned("run"), 22.0)["winner"] == "megatron"
    assert reported(planned("run"), 11.0)["winner"] is None


@pytest.mark.e2e
@pytest.mark.parametrize("flags", ["--policy manual", "--policy manual --assignment-mode min_load --dp-aware"])
def test_a_real_router_that_routes_by_session_keeps_each_conversation_on_its_server(flags):
    turns = [Turn(5 + 40 * turn, 25 + 40 * turn) for turn in range(6)]
    rng = np.random.default_rng(0)
    episodes = [Episode(rng.integers(END, size=turns[-1].end).astype(np.int32), turns) for _ in range(32)]
    engine = Engine("one", "sglang", router_python=[sys.executable], router_flags=flags.split())

    async def play(url, router):
        async with Client(url) as client, asyncio.timeout(120):
            while not await client.answers("/workers") or await _healthy_workers(client) < 4:
                router.check()
                await asyncio.sleep(0.1)
            return await client.replay(episodes, {"ignore_eos": True})

    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(StandIn().serving()) for _ in range(4)]
        (port,) = free_ports(1)
        router = Process("the router", engine.router_command([one.url for one in servers], port, port + 1))
        stack.callback(router.kill)
        replay = asyncio.run(play(f"http://127.0.0.1:{port}", router))
    assert sum(any(call["route"] == "/generate" for call in one.calls) for one in servers) > 1
    # Each turn finds all but the tool's tokens and the last answered one. Without keys, the share is about 0.4.
    assert (
        replay.cached_tokens.total() / replay.prompt_tokens.total()
        >= sum(turn.end - 1 for turn in turns[:-1]) / sum(turn.start for turn in turns)
        > 0.8
    )


@pytest.mark.parametrize(("rollout_s", "is_short"), [(None, False), (900.0, False), (901.0, True)])
def test_a_budget_without_room_for_two_rounds_gets_a_warning_with_one_that_has(capsys, rollout_s, is_short):
    _tell_duration(argparse.Namespace(rounds=6, rollouts=2, seconds=3600.0), 2, rollout_s)
    assert ("too short for whole rollouts; give --time-budget 21624" in capsys.readouterr().err) == is_short
