"""Cross-cell groups over NCCL: one of three cells fails, and the survivors must recover promptly and stay alive."""

import signal
import time
from contextlib import closing

import pytest
from cells_processes import MemberError, Members, digest, mixed_tensors, sample_state
from gpu_ranks import GPUS, devices

from trainer_hooks.cells.supervision.health import CellTimeouts

pytestmark = [pytest.mark.gpus(3), pytest.mark.timeout(300)]

ELEMENTS = 4_500_001  # Two pieces, the second of odd size.
#: Far below the group's own deadlines, so that a timeout cannot pass for an abort.
PROMPT_S = 10


@pytest.fixture
def members():
    timeouts = CellTimeouts(collective_s=120, configure_s=120, transfer_stall_s=120)
    with closing(Members(3, devices=devices(3), timeouts=timeouts)) as members:
        each(members.live, "use_device")
        yield members


def start(members, what, **arguments):
    for member in members:
        member.start(what, **arguments)


def each(members, what, **arguments):
    start(members, what, **arguments)
    return [member.result()[0] for member in members]


def fail_during_all_reduce(members, how, **survivors):
    members.configure()
    assert each(members.live, "reduce", elements=8) == [6.0] * 3
    start(members.live[:2], "reduce", elements=2 * ELEMENTS, **survivors)
    members.live[2].start("fail_in_reduce", elements=2 * ELEMENTS, how=how)
    members.live[2].wait_until_down()


def abort(members, survivors):
    time.sleep(1.5)  # This simulates the delay of the driver's heartbeat.
    for member in survivors:
        member.abort("a cell is dead", through=members.quorum_id)


def check_recovery(members, survivors, within_s=PROMPT_S):
    """Check that the survivors raise, release the old group, and can all-reduce and heal in a new one."""
    ends = set()
    for member in survivors:
        with pytest.raises(MemberError, match="GroupError") as error:
            member.result(within_s)
        ends.add(error.value.end)
    if GPUS:  # gloo cannot interrupt a rendezvous.
        each(survivors, "wait_until_released", seconds=PROMPT_S)
    each(survivors, "use_device")
    members.configure(survivors)
    assert each(survivors, "reduce", elements=1000) == [sum(member.index + 1 for member in survivors)] * 2
    source, healing = survivors
    each([source], "make_state", seed=5)
    source.start("send", peer=1)
    healing.start("receive", peer=0, leave=True)
    assert healing.result()[0]["digest"] == digest(sample_state(5))
    source.result(PROMPT_S)
    return ends


def test_all_reduce_of_every_dtype_with_a_slow_cell(members):
    members.configure()
    results = each(members.live, "reduce_many", seed=7)
    assert results[0] == results[1] == results[2]
    for found, *parts in zip(results[0], *(mixed_tensors(7 + index) for index in range(3)), strict=True):
        expected = sum(part.double() for part in parts)
        assert expected.allclose(expected.new_tensor(found), atol=1e-5)
    assert each(members.live, "reduce", elements=ELEMENTS) == [6.0] * 3
    start(members.live[:2], "reduce", elements=8, deadline_s=3, attempt_s=60)
    time.sleep(5)
    start(members.live[2:], "reduce", elements=8)
    assert [member.result()[0] for member in members.live] == [6.0] * 3


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP], ids=["kill", "stop"])
def test_abort_frees_survivors_during_an_all_reduce(members, how):
    fail_during_all_reduce(members, how)
    abort(members, members.live[:2])
    check_recovery(members, members.live[:2])


def test_death_before_the_first_all_reduce(members):
    members.configure()
    members.drop(members.live[2])
    start(members.live, "reduce", elements=ELEMENTS)
    abort(members, members.live)
    check_recovery(members, members.live)


@pytest.mark.parametrize("victim", [0, 2], ids=["root", "peer"])
def test_a_forming_communicator_can_be_aborted(members, victim):
    members.configure()  # Loads NCCL, so that the next rendezvous starts at once.
    members.drop(members.live[victim])
    members.quorum_id += 1
    for member in members.live:
        member.start("configure", address=members.store.address, number=members.quorum_id, rank=member.index, world=3)
    time.sleep(5)
    abort(members, members.live)
    assert check_recovery(members, members.live) == {"aborted"}


def test_a_stalled_all_reduce_meets_its_deadline_without_an_abort(members):
    members.configure()
    each(members.live[1:2], "pause_between_pieces", seconds=0.02)  # The link's thread gets ahead of this caller.
    fail_during_all_reduce(members, signal.SIGSTOP, deadline_s=10)
    assert "late" in check_recovery(members, members.live[:2], 10 + PROMPT_S)


@pytest.mark.real_gpu("a CUDA library", "the monitor of torch's NCCL groups")
def test_torchs_monitor_does_not_terminate_survivors(members):
    each(members.live, "init_world", monitor_s=6)
    fail_during_all_reduce(members, signal.SIGKILL)
    abort(members, members.live[:2])
    check_recovery(members, members.live[:2])
    time.sleep(14)
    assert each(members.live[:2], "use_device") == [4.0, 4.0]
