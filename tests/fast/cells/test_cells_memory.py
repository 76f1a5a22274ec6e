"""The memory estimate that a run with trainer cells prints at its start."""

import pytest

from trainer_hooks.cells.memory import RankMemory, Usage, report_memory

GB = 10**9


def report(cells, gpu, cpu):
    """Report on one node of eight ranks. `gpu` and `cpu` are each rank's capacity, fixed and sharded GB."""
    rank = RankMemory("node", *(Usage(*(GB * size for size in sizes)) for sizes in (gpu, cpu)))
    report_memory("actor", {cell: [rank] * (8 // cells) for cell in range(cells)})


def test_the_cost_of_cells_is_printed(capsys, caplog):
    report(2, gpu=(80, 12, 12), cpu=(1000, 0, 12))  # Qwen3-4B with TP 2.
    text = capsys.readouterr().err
    assert "2 trainer cells need 24.0 of 80 GB per GPU and 96.0 of 1000 GB of CPU memory per node" in text
    assert "would need 18.0 of 80 GB per GPU and 48.0 of 1000 GB" in text
    assert not caplog.text


@pytest.mark.parametrize(
    ("gpu", "cpu", "remedy"),
    [
        ((80, 24, 48), (1000, 0, 0), "Use --num-trainer-cells 2, which needs 48.0 of 80 GB"),
        ((80, 24, 0), (1000, 0, 244), "Use --num-trainer-cells 1, which needs 24.0 of 80 GB per GPU and 488.0 of"),
        ((80, 70, 8), (1000, 0, 0), "No cell count fits"),
    ],
)
def test_the_warning_names_the_largest_count_that_fits(caplog, gpu, cpu, remedy):
    report(4, gpu, cpu)
    assert remedy in caplog.text
