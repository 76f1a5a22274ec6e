"""Problems with `--profile` never stop a run."""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from ray.exceptions import ActorDiedError

from megatron_rollout.runtime.tracing import Span
from trainer_hooks.trainer import profiling


def profile(output: Path) -> profiling.Profile:
    options = dict(profile=True, profile_step_start=2, profile_step_end=3, rollout_backend="megatron")
    return profiling.Profile(argparse.Namespace(**options, colocate=False, output_dir=str(output)))


def test_unresponsive_process_is_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def actor(answer: Any) -> Any:
        return SimpleNamespace(take_timeline=SimpleNamespace(remote=lambda: answer))

    def get(answers: list[Any], timeout_s: float) -> list[Any]:
        if isinstance(answers[0], Exception):
            raise answers[0]
        return answers

    monkeypatch.setattr(profiling, "get", get)
    answers = [ActorDiedError(), TimeoutError(), [Span("main", "train", 1.0, 2.0, {})]]
    cells = [SimpleNamespace(index=i, actors=[actor(answer)]) for i, answer in enumerate(answers)]
    group: Any = SimpleNamespace(live=cells)
    profile(tmp_path).reached(3, {"actor": group}, {})
    events = json.loads((tmp_path / "timeline.json").read_text())["traceEvents"]
    names = [event["args"]["name"] for event in events if event["name"] == "process_name"]
    assert names == ["driver", "trainer cell 2, rank 0"]


def test_resuming_after_the_profiled_rollouts_logs_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    late = profile(tmp_path)
    late.resumed(3)
    late.reached(3, None, None)  # type: ignore[arg-type]  # No process is queried.
    assert "the run resumes at rollout 3, but --profile-step-end is 3" in caplog.text
    assert not late.path.exists()
