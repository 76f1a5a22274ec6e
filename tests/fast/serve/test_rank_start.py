"""The supervisor names a rank that exits while it starts."""

from multiprocessing.connection import Pipe
from unittest import mock

import pytest

from megatron_rollout.serve.exits import CellEnded
from megatron_rollout.serve.rank_process import RankProcess
from megatron_rollout.serve.supervisor import _wait_until_up


@pytest.mark.parametrize("reads_task", [True, False])
def test_a_rank_that_is_killed_in_its_start_is_named_with_the_signal(reads_task):
    pipe, child_end = Pipe()
    with pipe:
        pipe.send({"rank": 3})
        if reads_task:
            child_end.recv()
        child_end.close()
        rank = RankProcess(mock.Mock(**{"wait.return_value": -9}), pipe)
        with pytest.raises(CellEnded, match=r"rank 3: it exited during startup \(signal SIGKILL\)"):
            _wait_until_up({3: rank}, 5.0)
