"""An engine with wrong logprobs neither wins a comparison nor passes the trial's report, however fast it is."""

import contextlib
import json

import pytest
import torch
from stand_in_server import StandIn

from trainer_hooks.compare import report as compare_report
from trainer_hooks.compare.cli import main
from trainer_hooks.compare.tolerance import DECODING, PREFILL, tolerance_of
from trainer_hooks.report import trial_report as report

ROUNDING = 0.03


class Inexact(StandIn):
    """A server whose logprobs are too low by one error in decoding, and by another in prefill."""

    def __init__(self, decoding, prefill):
        super().__init__()
        self._errors = {"output_token_logprobs": decoding, "input_token_logprobs": prefill}

    def _generate(self, body):
        meta = super()._generate(body)
        for name, error in self._errors.items():
            for entry in meta.get(name, ()):
                if entry[0] is not None:
                    entry[0] -= error
        return meta


@pytest.fixture
def compare(tmp_path, monkeypatch, capsys):
    """Return a function that compares servers with fixed times, and returns the output and the report."""
    path, seconds = tmp_path / "compare.json", {"sglang": 2.0, "megatron": 1.0, "second": 1.5}
    monkeypatch.setattr(compare_report, "times_of", lambda _: {name: [time] * 2 for name, time in seconds.items()})

    def compare(status=0, **servers):
        torch.save({"samples": StandIn().record()}, tmp_path / "0.pt")
        with contextlib.ExitStack() as stack:
            urls = [f"--url={name}={stack.enter_context(server.serving()).url}" for name, server in servers.items()]
            assert main([f"{tmp_path}/0.pt", *urls, "--repeats=2", f"--report={path}"]) == status
        output = capsys.readouterr()
        return (output.err, None) if status else (output.out, json.loads(path.read_text()))

    return compare


def test_an_engine_that_rounds_like_sglang_wins(compare, tmp_path):
    _, result = compare(sglang=Inexact(0, ROUNDING), megatron=Inexact(ROUNDING, -ROUNDING))
    assert (result["winner"], result["warnings"]) == ("megatron", [])
    assert report.check_speed(tmp_path).status == "passed"


@pytest.mark.parametrize("order", [("sglang", "megatron"), ("megatron", "sglang")])
@pytest.mark.parametrize(
    ("decoding", "prefill", "columns"),
    [
        (0.6, 0, "0 0.6 (limit 0.09)"),
        (0, 0.6, "0.6 (limit 0.09) 0.6 (limit 0.09)"),
        (0.6, 0.6, "0.6 (limit 0.09) 0"),
    ],
    ids=["decoding", "prefill", "both"],
)
def test_a_faster_engine_with_wrong_logprobs_cannot_win(compare, tmp_path, order, decoding, prefill, columns):
    servers = {"sglang": Inexact(0, ROUNDING), "megatron": Inexact(decoding, prefill)}
    output, result = compare(**{name: servers[name] for name in order})
    assert result["winner"] is None and "only sglang has correct logprobs" in result["verdict"]
    assert "sglang" in result["advice"] and "the recording was made with" not in output
    row = next(line for line in output.splitlines() if line.startswith("megatron "))
    assert " ".join("0" if "e-0" in word else word for word in row.split()).endswith(columns)
    assert report.check_speed(tmp_path)[:2] == ("**failed**", "wrong logprobs in megatron")


class SometimesNaN(StandIn):
    def _generate(self, body):
        meta = super()._generate(body)
        for entry in meta["output_token_logprobs"][3::9]:
            entry[0] = None  # This is how NaN appears in JSON.
        return meta


def test_a_few_nans_among_the_generated_logprobs_end_the_comparison(compare):
    errors, _ = compare(status=1, sglang=StandIn(), megatron=SometimesNaN())
    assert "error: megatron: the server has generated tokens whose logprobs are not numbers" in errors


def test_the_correct_engines_still_compete(compare):
    _, result = compare(sglang=Inexact(0, ROUNDING), megatron=Inexact(0.6, 0), second=Inexact(0, ROUNDING))
    assert result["winner"] == "second"


@pytest.mark.parametrize(("our_error", "winner"), [(0.2, "megatron"), (0.6, None)])
def test_a_recording_with_other_weights_is_blamed_but_excuses_only_its_own_part(compare, our_error, winner):
    _, result = compare(sglang=Inexact(0.2, 0.2 + ROUNDING), megatron=Inexact(our_error, our_error + ROUNDING))
    assert result["winner"] == winner and "the recording was made with other weights" in result["warnings"][0]


def entry(prefill, decoding, **server):
    return {PREFILL: prefill, DECODING: decoding, "server": server}


def test_our_engine_sets_the_tolerance_only_if_there_is_no_other():
    ours = {"a": entry(0.6, 0.6, backend="megatron"), "megatron --variant": entry(0.6, 0.6)}
    assert tolerance_of(ours | {"b": entry(0.03, 0.03)}).reference == "b"
    assert tolerance_of(ours).reference == "a"


def test_deterministic_sglang_still_allows_the_rounding_of_bfloat16():
    tolerance = tolerance_of({"sglang": entry(0.0, 0.0, enable_deterministic_inference=True)})
    assert tolerance.exceeded_by(entry(0.04, 0.0)) == [] and tolerance.exceeded_by(entry(0.6, 0.0)) == [PREFILL]
    assert tolerance_of({"sglang": entry(0.0, 0.0)}).exceeded_by(entry(0.04, 0.0)) == [PREFILL]
