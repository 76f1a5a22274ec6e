"""What the built-in trainer prints while it runs."""

import threading

from trainer_hooks.trainer.report import Report
from trainer_hooks.trainer.waiting import waiting_for


def test_a_log_file_gets_one_line_per_rollout(tmp_path, capsys):
    report = Report(str(tmp_path), 2)
    for rollout_id, tokens in enumerate((0, 100)):
        report.begin(rollout_id, live_cells=(2, 1))
        report.add({"rollout/reward": 0.25, "rollout/response_length": 12.5})
        report.end(tokens=tokens, version=1)
    kept, generated = capsys.readouterr().err.splitlines()
    assert kept.startswith("rollout 0: reward 0.250  length 12.5  cells 2+1") and kept.endswith(" s")
    assert generated.startswith("rollout 1: ") and "tokens/s" in generated
    assert Report(str(tmp_path), 2).bar.tasks[0].completed == 2


def test_a_slow_start_says_what_it_waits_for(capsys):
    stages, asked = iter(["Ray", "the cells"]), threading.Event()

    def what():
        return next(stages, None) or asked.set()

    with waiting_for(what, every_s=0.001):
        assert asked.wait(60)
    first, second, *_ = capsys.readouterr().err.splitlines()
    assert first.startswith("waiting for Ray (") and second.startswith("waiting for the cells (")
