"""A rollout that is trained again leaves no dump of an earlier attempt."""

from argparse import Namespace
from pathlib import Path

import pytest

from trainer_hooks.frameworks.driver.train_dumps import delete_dumps, dump_of_cell


@pytest.mark.parametrize(
    ("name", "dump_details"),
    [("{rollout_id}_{rank}.pt", "details"), ("{rollout_id}.pt", None), ("{rank:02d}/{rollout_id}.pt", None)],
)
def test_only_the_dumps_of_that_rollout_are_deleted(tmp_path, name, dump_details):
    args = Namespace(save_debug_train_data=f"{tmp_path}/[run]/{name}", dump_details=dump_details)
    delete_dumps(args, 1, 2)  # The folder does not exist yet.

    def dumps(rollout):
        templates = [dump_of_cell(args, cell) for cell in range(3)]
        return {Path(template.format(rollout_id=rollout, rank=rank)) for template in templates for rank in range(2)}

    kept = dumps(0) | dumps(10) | dumps(11) | {path.with_stem(f"{path.stem}_copy") for path in dumps(1)}
    for path in kept | dumps(1):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    delete_dumps(args, 1, 2)
    assert set(tmp_path.rglob("*.pt")) == kept
