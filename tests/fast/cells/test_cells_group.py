"""Cross-cell collectives over gloo between real processes, which are killed or stopped during an all-reduce."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
import torch
from cells_processes import SIGNALS, Member, MemberError, Members, mixed_tensors
from dist_utils import listeners

from trainer_hooks.cells.ranks.collectives import CrossCellGroup, GroupError, StoreServer
from trainer_hooks.cells.supervision.health import CellTimeouts

pytestmark = pytest.mark.timeout(600)

# These timeouts are far longer than `failures` waits, so a member that waits for one of them fails its test.
TIMES = CellTimeouts(collective_s=500, configure_s=500, transfer_stall_s=500)
LARGE = 1 << 20  # This many float32 elements take 4 MiB, or 16 pieces.


@pytest.fixture(scope="module")
def four() -> Iterator[Members]:
    members = Members(4, timeouts=TIMES, piece_bytes=1 << 18)
    yield members
    members.close()


@pytest.fixture
def members(four: Members) -> Members:
    """Provide four live members in a new quorum, replacing any that the previous test killed."""
    alive = {member.index for member in four.live}
    for index in range(4):
        if index not in alive:
            four.replace(index)
    four.configure()
    return four


def each(members: list[Member], what: str, **kwargs: Any) -> list[Any]:
    for member in members:
        member.start(what, **kwargs)
    return [member.result()[0] for member in members]


def failures(members: list[Member], timeout: float = 60.0) -> list[MemberError]:
    """Assert that every member fails, and return the failures."""
    found = []
    for member in members:
        with pytest.raises(MemberError) as error:
            member.result(timeout)
        found.append(error.value)
    return found


@pytest.mark.e2e
def test_all_reduce_of_a_tensor_in_many_pieces(members: Members) -> None:
    assert each(members.live, "reduce", elements=LARGE) == [10.0] * 4


def test_every_dtype_shape_and_layout_bitwise_equal_everywhere(members: Members) -> None:
    results = each(members.live, "reduce_many", seed=7)
    assert all(result == results[0] for result in results[1:])
    parts = [mixed_tensors(7 + index) for index in range(4)]
    for got, tensors in zip(results[0], zip(*parts, strict=True), strict=True):
        expected = sum(tensor.double() for tensor in tensors)
        torch.testing.assert_close(torch.tensor(got, dtype=torch.float64), expected, rtol=1e-5, atol=1e-5)


def test_a_slow_cell_does_not_fail_the_all_reduce(members: Members) -> None:
    slow, *others = members.live
    for member in others:
        member.start("reduce", elements=5, deadline_s=1.0, attempt_s=60)
    time.sleep(1.5)
    slow.start("reduce", elements=5)
    assert [member.result()[0] for member in members.live] == [10.0] * 4


def test_a_tensor_mismatch_leaves_the_group_usable(members: Members) -> None:
    for member in members.live:
        member.start("reduce_shape", shape=[2, 3] if member.index == 1 else [3, 2])
    for error in failures(members.live):
        assert "the cells reduce different tensors" in error.message and "torch.float32" in error.message
    assert each(members.live, "reduce", elements=5) == [10.0] * 4


@pytest.mark.e2e
@pytest.mark.parametrize("how", ["SIGKILL", "SIGSTOP"])
@pytest.mark.parametrize("victim", [0, 2])
def test_an_abort_frees_survivors_during_an_all_reduce(members: Members, how: str, victim: int) -> None:
    """The survivors are aborted from another thread, even before a stopped member is killed, and form a new quorum."""
    lost = members.live[victim]
    survivors = [member for member in members.live if member is not lost]
    for member in members.live:
        member.start("reduce", elements=4 * LARGE, rounds=10_000)
    time.sleep(0.5)
    lost.signal(SIGNALS[how])
    time.sleep(0.2)
    for member in survivors:
        member.abort(f"cell {victim} is dead", through=members.quorum_id)
    errors = failures(survivors)
    assert {error.end for error in errors} <= {"aborted", "lost a peer"}
    if how == "SIGSTOP":  # The later survivors may notice the first one's abort before their own arrives.
        assert errors[0].end == "aborted", "a stopped process closes nothing"
    for member in survivors:
        member.start("reduce", elements=4)
    assert {error.end for error in failures(survivors)} <= {"aborted", "lost a peer"}, "unusable until the next quorum"
    # The next quorum is formed while the stopped process is still there.
    members.configure(survivors)
    expected = 10.0 - (victim + 1)
    assert each(survivors, "reduce", elements=LARGE) == [expected] * 3
    members.drop(lost)
    assert each(survivors, "reduce", elements=LARGE) == [expected] * 3


def test_without_an_abort_a_killed_member_frees_the_others_too(members: Members) -> None:
    """Each survivor that fails closes its connections, so that the failure travels round the ring."""
    for member in members.live:
        member.start("reduce", elements=4 * LARGE, rounds=10_000)
    time.sleep(0.5)
    lost = members.live[1]
    members.drop(lost)
    errors = failures(members.live)
    assert {error.end for error in errors} == {"lost a peer"}
    assert all("quorum" in error.message and "all-reduce" in error.message for error in errors)


def test_threads_of_a_timed_out_group_exit(members: Members) -> None:
    """The caller returns at its deadline, and the thread blocked in gloo exits soon afterwards."""
    lost, *survivors = members.live
    lost.signal(signal.SIGSTOP)
    for member in survivors:
        member.start("reduce", elements=LARGE, deadline_s=1.0)
    errors = failures(survivors)
    # A survivor that times out closes its connections, which another one may notice before its own deadline.
    assert {error.end for error in errors} - {"lost a peer"} == {"late"}
    assert all("1 s" in error.message for error in errors if error.end == "late")
    members.drop(lost)
    members.configure(survivors)
    until = time.monotonic() + 120
    while time.monotonic() < until:
        threads = each(survivors, "threads")
        if all(len(one) == 1 for one in threads):
            break
        time.sleep(0.5)
    assert all(len(one) == 1 for one in threads), f"threads of dead groups are still there: {threads}"
    assert each(survivors, "reduce", elements=10) == [9.0] * 3


def test_a_resumed_member_cannot_reach_the_new_quorum(members: Members) -> None:
    """A stopped process may resume after it was declared dead and before it is killed."""
    lost = members.live[3]
    survivors = members.live[:3]
    lost.signal(signal.SIGSTOP)
    members.configure(survivors)
    lost.start("reduce", elements=100, deadline_s=2.0)
    lost.signal(signal.SIGCONT)
    assert each(survivors, "reduce", elements=LARGE) == [6.0] * 3
    (error,) = failures([lost])
    assert error.end in ("late", "lost a peer")
    members.drop(lost)


def test_an_abort_interrupts_the_rendezvous(members: Members) -> None:
    """The driver aborts it long before its deadline."""
    members.quorum_id += 1
    present = members.live[:3]
    for rank, member in enumerate(present):
        member.start("configure", address=members.store.address, number=members.quorum_id, rank=rank, world=4)
    time.sleep(0.5)
    for member in present:
        member.abort("cell 3 died while the group was formed", through=members.quorum_id)
    assert {error.end for error in failures(present)} == {"aborted"}
    members.configure()
    assert each(members.live, "reduce", elements=10) == [10.0] * 4


def test_an_abort_can_precede_the_rendezvous(members: Members) -> None:
    member = members.live[0]
    member.abort("cell 1 died", through=members.quorum_id + 1)
    member.start("configure", address=members.store.address, number=members.quorum_id + 1, rank=0, world=4)
    (error,) = failures([member])
    assert error.kind == "GroupError" and "aborted before" in error.message
    members.quorum_id += 1
    members.configure()
    member.abort("old news", through=members.quorum_id - 1)
    assert each(members.live, "reduce", elements=10) == [10.0] * 4, "an abort of an older quorum touches nothing"


def test_a_group_is_not_formed_twice(members: Members) -> None:
    for rank, member in enumerate(members.live):
        member.start("configure", address=members.store.address, number=members.quorum_id, rank=rank, world=4)
    assert all("is not newer than" in error.message for error in failures(members.live))
    assert each(members.live, "reduce", elements=10) == [10.0] * 4


def test_shrink_to_one_and_grow_again(members: Members) -> None:
    first = members.live[0]
    members.configure([first])
    assert each([first], "reduce", elements=10) == [1.0]
    members.configure()
    assert each(members.live, "reduce", elements=10) == [10.0] * 4


def test_a_group_of_one_needs_no_store_and_can_be_aborted() -> None:
    group = CrossCellGroup("actor")
    with pytest.raises(GroupError, match="no quorum"):
        group.all_reduce([torch.ones(2)])
    group.configure("nowhere:1", 1, 0, 1)
    tensor = torch.arange(3.0)
    group.all_reduce([tensor])
    assert tensor.tolist() == [0.0, 1.0, 2.0]
    group.abort("the driver says so")
    with pytest.raises(GroupError, match="driver says so"):
        group.all_reduce([tensor])
    with pytest.raises(GroupError, match="not newer"):
        group.configure("nowhere:1", 1, 0, 1)
    group.configure("nowhere:1", 2, 0, 1)
    group.all_reduce([tensor])
    group.close()
    group.close()


def test_the_store_listens_on_one_address_only() -> None:
    with closing(StoreServer()) as server:
        assert server.address.startswith("127.0.0.1:")
        server.store.set("key", "value")
        port = int(server.address.rsplit(":", 1)[1])
        listening = listeners(os.getpid())
        assert ("127.0.0.1", port) in listening and ("0.0.0.0", port) not in listening
    assert ("127.0.0.1", port) not in listeners(os.getpid())


def test_members_listen_on_loopback_only(members: Members) -> None:
    for member in members.live:
        assert {address for address, _ in listeners(member.pid)} <= {"127.0.0.1"}
