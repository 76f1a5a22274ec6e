"""What the built-in trainer prints while it runs, and when it is interrupted."""

from concurrent.futures import Future

import pytest
from test_checkpoint import Run

from trainer_hooks.trainer.report import Report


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


@pytest.mark.parametrize("again", [False, True])
def test_an_interrupt_waits_for_the_checkpoint_unless_it_is_repeated(tmp_path, monkeypatch, again):
    run = Run(tmp_path, given={"output_dir"})
    run.rollout(0)
    run.written()
    run.group.fast.clear()
    run.rollout(1)
    notes = []

    def interrupt(*_):
        raise KeyboardInterrupt

    def note(text):
        notes.append(text)
        if again:
            patch.setattr(Future, "exception", interrupt)
        else:
            run.group.fast.set()

    with monkeypatch.context() as patch:
        run.checkpoints.interrupt(note)
    latest = tmp_path / f"rollout-{0 if again else 1:07d}"
    assert notes[0].startswith("waiting for the checkpoint")
    assert notes[1:] == [f"the latest checkpoint is {latest}; the same command resumes from it"]
    run.group.fast.set()
    run.written()
