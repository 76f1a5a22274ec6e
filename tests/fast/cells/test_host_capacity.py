"""A rank's host memory is bounded by its own cgroup and by each one above it."""

import pytest

from trainer_hooks.cells.memory import cpu_capacity


@pytest.mark.parametrize(
    ("membership", "limits"),
    [
        ("0::/", {"memory.max": "1000"}),
        ("0::/slurm/job/task", {"slurm/job/memory.max": "1000", "slurm/job/task/memory.max": "max"}),
        ("5:cpu:/other\n4:memory:/job", {"memory/job/memory.limit_in_bytes": "1000", "memory/other/memory.max": "1"}),
        ("4:memory:/docker/id", {"memory/memory.limit_in_bytes": "1000"}),
    ],
    ids=["container", "Slurm", "Slurm with cgroups v1", "container with cgroups v1"],
)
def test_the_lowest_limit_counts(tmp_path, membership, limits):
    files = {"proc/self/cgroup": membership} | {f"sys/fs/cgroup/{name}": limit for name, limit in limits.items()}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert cpu_capacity(tmp_path) == 1000
