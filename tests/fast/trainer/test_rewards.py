"""Built-in and custom reward functions, and their error messages."""

from __future__ import annotations

import argparse
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trainer_hooks.trainer.data import Prompt, Sample
from trainer_hooks.trainer.rewards import (
    RewardError,
    RewardProcess,
    check_types,
    exact_match,
    position_match,
)


def options(**values: Any) -> argparse.Namespace:
    return argparse.Namespace(
        **{"rm_type": None, "custom_rm_path": None, "reward_key": None, "rm_timeout": 600.0, **values}
    )


def answered(response: str, label: Any = "abc", **values: Any) -> Sample:
    return Sample(response=response, label=label, **values)


def rewarded(function: str, *samples: Sample, **values: Any) -> list[Any]:
    """Return the rewards that a function of `reward_functions.py` gives to `samples`."""
    with closing(RewardProcess(options(custom_rm_path=f"reward_functions.{function}", **values))) as process:
        process.reward(samples)
    return [sample.reward for sample in samples]


@pytest.mark.parametrize(
    ("response", "label", "exact", "position"),
    [
        ("abc", "abc", 1, 1),
        (" abc\n", "abc", 1, 1),
        ("12", 12, 1, 1),
        ("abd", "abc", 0, 2 / 3),
        ("ab", "abc", 0, 2 / 3),
        ("abcx", "abc", 0, 3 / 4),
        ("", "abc", 0, 0),
        ("cab", "abc", 0, 0),
        ("", "", 1, 0),
    ],
)
def test_built_in_rewards(response: str, label: Any, exact: float, position: float) -> None:
    sample = answered(response, label)
    assert exact_match(options(), sample) == exact
    assert position_match(options(), sample) == pytest.approx(position)


@pytest.mark.parametrize(
    ("response", "label", "exact"),
    [
        ("42", 42.0, 1),
        ("42.0", 42, 1),
        ("4", 42, 0),
        ("x", 1, 0),
        ("None", None, 0),
        ("b", ["a", "b"], 1),
        ("c", ["a"], 0),
    ],
)
def test_a_label_may_be_a_number_a_list_or_missing(response: str, label: Any, exact: float) -> None:
    assert exact_match(options(), answered(response, label)) == exact


@given(st.text("ab ", max_size=6), st.text("ab ", max_size=6))
def test_built_in_rewards_are_between_zero_and_one(response: str, label: str) -> None:
    sample = answered(response, label)
    assert 0 <= position_match(options(), sample) <= 1
    if label.strip():
        assert (position_match(options(), sample) == 1) == (exact_match(options(), sample) == 1)


def test_rm_type_and_its_override_in_metadata() -> None:
    args = options(rm_type="exact_match")
    prompts = [Prompt("p", "abc", {}), Prompt("q", "abc", {"rm_type": "position_match"})]
    check_types(args, prompts)
    samples = [answered("abd", metadata=p.metadata) for p in prompts]
    with closing(RewardProcess(args)) as process:
        process.reward(samples)
    assert [sample.reward for sample in samples] == [0, pytest.approx(2 / 3)]


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({}, "--rm-type or --custom-rm-path is needed"),
        ({"rm_type": "exactmatch"}, "--rm-type 'exactmatch' is unknown; choose from exact_match, position_match"),
    ],
)
def test_unknown_rm_type_is_rejected(values: dict[str, Any], expected: str) -> None:
    with pytest.raises(ValueError, match=expected):
        check_types(options(**values), [])


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("fn", "--custom-rm-path 'fn' must be module.function"),
        ("no_such_module.fn", "--custom-rm-path no_such_module.fn: importing no_such_module"),
        ("reward_functions.missing", "module reward_functions has no function 'missing'"),
        ("reward_functions.NUMBER", "module reward_functions has no function 'NUMBER'"),
        ("reward_functions.one_argument", "it must take \\(args, sample\\): too many positional"),
        ("broken_rewards.fn", "importing broken_rewards: ZeroDivisionError: division by zero"),
    ],
)
def test_import_errors_name_the_function(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str, expected: str
) -> None:
    (tmp_path / "broken_rewards.py").write_text("fn = 1 / 0\n")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(ValueError, match=expected) as error:
        RewardProcess(options(custom_rm_path=path))
    assert "\n" not in str(error.value)


def test_an_unknown_type_in_metadata_is_found_before_the_run() -> None:
    with pytest.raises(ValueError, match="--prompt-data, prompt 2: rm_type 'magic' in its metadata"):
        check_types(options(rm_type="exact_match"), [Prompt("p", 1, {}), Prompt("q", 1, {"rm_type": "magic"})])


def test_custom_rewards_may_be_sync_or_async() -> None:
    assert rewarded("plain", answered("abcde"), scale=10) == [0.5]
    samples = [answered("abc"), answered("x")] * 20
    assert rewarded("together", *samples, rm_timeout=60) == [1.0, 0.0] * 20


def test_stop_iteration_is_reported_as_an_error() -> None:
    with pytest.raises(RewardError, match="of sample 0: StopIteration"):
        rewarded("ends", answered("x"))


def test_a_mapping_needs_the_reward_key() -> None:
    sample = answered("x", metadata={"level": 1})
    assert rewarded("both", sample, reward_key="score") == [0.5]
    assert sample.metadata == {"level": 1, "reward": {"score": 0.5, "format": True}}
    with pytest.raises(RewardError, match="mapping of score, format; --reward-key is None"):
        rewarded("both", answered("x"))


def test_rewards_may_have_any_numeric_type() -> None:
    assert rewarded("valued", answered("True"), answered("numpy.float32(0.5)")) == [1.0, 0.5]


@pytest.mark.parametrize("value", ["None", "'0.5'", "float('nan')", "float('inf')", "10**400", "[1.0, 2.0]"])
def test_invalid_reward_values_are_rejected(value: str) -> None:
    with pytest.raises(RewardError, match="of sample 7 is .*; a finite number is needed"):
        rewarded("valued", answered(value, index=7))


def test_a_failing_function_is_named_with_its_cause() -> None:
    with pytest.raises(RewardError, match="reward picky of sample 1: ZeroDivisionError: ") as error:
        rewarded("picky", answered("x", index=0), answered("", index=1))
    summary, *story = str(error.value).splitlines()
    assert "return 1.0 / len(sample.response)" in "".join(story) and "Traceback" not in summary


@pytest.mark.e2e
@pytest.mark.parametrize(
    "never",
    [
        "endless",
        "backtracking",
        "retrying",
        "running",
        "waiting",
        "blocking",
        "blocking_child",
        "never_cancelled",
        "with_an_alarm_of_its_own",
    ],
)
def test_hanging_reward_times_out(never: str) -> None:
    expected = rf"reward {never}: none arrived for 0.05 s \(--rm-timeout\); 2 of 2 .* sample 5"
    with pytest.raises(RewardError, match=expected):
        rewarded(never, answered("x", index=5), answered("x", index=6), rm_timeout=0.05)


@pytest.mark.e2e
def test_the_timeout_restarts_with_each_reward() -> None:
    """The samples run in turn and together exceed the timeout. On a slow machine the test ends early but passes."""
    samples = [answered("x", index=i) for i in range(5)]
    with pytest.raises(RewardError, match="the first is that of sample"):
        rewarded("one_after_the_other", *samples, rm_timeout=0.5)
    returned = max(sample.metadata.get("returned", 0.0) for sample in samples)
    assert time.monotonic() - returned >= 0.5


def test_a_plain_function_may_run_an_event_loop() -> None:
    assert rewarded("with_a_loop_of_its_own", answered("x"), answered("xy")) == [1.0, 2.0]


@pytest.mark.parametrize("function", ["exits", "exits_in_a_child"])
def test_a_reward_that_calls_exit_is_an_error(function: str) -> None:
    with pytest.raises(RewardError, match=f"reward {function}.*: SystemExit: 0"):
        rewarded(function, answered("x"))


def test_a_reward_that_kills_its_process_is_an_error() -> None:
    with pytest.raises(RewardError, match="reward dies: its process ended with status 3"):
        rewarded("dies", answered("x"))


def test_a_timeout_inside_the_reward_is_reported_as_its_error() -> None:
    with pytest.raises(RewardError, match="its_own_timeout of sample 0: TimeoutError: judge"):
        rewarded("its_own_timeout", answered("x"))


def test_event_loop_persists_across_rollouts() -> None:
    """An asyncio semaphore is bound to the first event loop that waits on it."""
    with closing(RewardProcess(options(custom_rm_path="reward_functions.limited"))) as process:
        for _ in range(2):
            samples = [answered("x"), answered("y")]
            process.reward(samples)
            assert [sample.reward for sample in samples] == [1.0, 1.0]


_INTERRUPTED = """
import argparse, runpy, signal
from contextlib import closing
from trainer_hooks.trainer import loop, options, setup
from trainer_hooks.trainer.data import Sample
from trainer_hooks.trainer.rewards import RewardProcess

def run(job, keeps_ray):
    args = argparse.Namespace(rm_timeout=600, custom_rm_path="reward_functions.interrupts", reward_key=None)
    with closing(RewardProcess(args)) as process:
        process.reward([Sample()])

signal.signal(signal.SIGINT, signal.default_int_handler)  # what a shell starts in the background ignores it
job = argparse.Namespace(args=argparse.Namespace(output_dir="nowhere", stop_by=None))
options.parse_args = setup.prepare = lambda _: job
loop.run = run
runpy.run_module("trainer_hooks.trainer", run_name="__main__")
"""


@pytest.mark.e2e
def test_an_interrupted_run_ends_although_a_reward_is_stuck_in_a_thread() -> None:
    """The reward process must exit too, because it keeps the output pipe open."""
    here = str(Path(__file__).parents[1] / "support")
    ended = subprocess.run(
        [sys.executable, "-c", f"import sys; sys.path.insert(0, {here!r})\n{_INTERRUPTED}"],
        capture_output=True,
        text=True,
        timeout=180,
    )
    assert ended.returncode == 130, ended.stderr
