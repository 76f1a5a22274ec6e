"""State transfers between cells are bitwise exact, and survive the death of either side."""

from __future__ import annotations

import pickle
import signal
from collections import OrderedDict
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import torch
from cells_processes import MemberError, Members, digest, sample_state, sent
from hypothesis import given, settings
from hypothesis import strategies as st

from trainer_hooks.cells.supervision.health import CellTimeouts

pytestmark = pytest.mark.timeout(600)
# These timeouts are far longer than `failure` waits, so a member that waits for one of them fails its test.
TIMES = CellTimeouts(configure_s=500, transfer_stall_s=500)


@pytest.fixture(scope="module")
def three() -> Iterator[Members]:
    members = Members(3, timeouts=TIMES)
    yield members
    members.close()


@pytest.fixture
def members(three: Members) -> Members:
    """Members 0 and 1 hold the state of seed 5; member 2 is to be healed."""
    alive = {member.index for member in three.live}
    for index in range(3):
        if index not in alive:
            three.replace(index)
    three.configure()
    for member in three.live[:2]:
        member.start("make_state", seed=5, mib=4)
        member.result()
    return three


EXPECTED = digest(sample_state(5, 4))


def failure(member: Any, timeout: float = 60.0) -> MemberError:
    with pytest.raises(MemberError) as error:
        member.result(timeout)
    return error.value


def run(member, what, **options):
    member.start(what, **options)
    member.result()


def start_failing_transfer(members, victim, how):
    """Start sending the state from member 0 to member 2. `victim` signals itself after 8 of about 20 pieces."""
    run(victim, "fail_after", pieces=8, how=how)
    members.live[0].start("send", peer=2, chunk_bytes=1 << 18)
    members.live[2].start("receive", peer=0, chunk_bytes=1 << 18)


@pytest.mark.parametrize("chunk_bytes", [1 << 20, 100_003, 1 << 26])
def test_a_state_arrives_bitwise(members: Members, chunk_bytes: int) -> None:
    members.live[1].start("send", peer=2, chunk_bytes=chunk_bytes)
    members.live[2].start("receive", peer=1, chunk_bytes=chunk_bytes)
    nbytes, _ = members.live[1].result()
    got, _ = members.live[2].result()
    assert got["digest"] == EXPECTED
    # The flat buffer is sent once, although three tensors are views of it. The rest is small.
    assert 4 << 20 <= got["nbytes"] == nbytes < (4 << 20) + 20_000


def test_a_failed_load_also_fails_on_the_source(members: Members) -> None:
    source, _, healing = members.live
    source.start("send", peer=2)
    healing.start("receive", peer=0, refuse=True)
    assert "'rest' has another shape" in failure(healing).message
    assert failure(source).end in ("lost a peer", "late")
    source.start("digest")
    assert source.result()[0] == EXPECTED, "the source is as before"
    members.configure()


@pytest.mark.e2e
@pytest.mark.parametrize("how", ["kill", "stop"])
def test_a_source_that_dies_midway_is_replaced_by_another(members: Members, how: str) -> None:
    source, other, healing = members.live
    if how == "stop":
        run(healing, "set_timeouts", transfer_stall_s=3)
    start_failing_transfer(members, source, signal.SIGKILL if how == "kill" else signal.SIGSTOP)
    assert ("failed: " if how == "kill" else "was not done after 3 s") in failure(healing).message
    run(healing, "set_timeouts", transfer_stall_s=TIMES.transfer_stall_s)
    members.drop(source)
    members.configure()
    other.start("send", peer=1)
    healing.start("receive", peer=0)
    other.result()
    assert healing.result()[0]["digest"] == EXPECTED


def test_the_source_survives_the_death_of_the_healing_cell(members: Members) -> None:
    source, other, healing = members.live
    start_failing_transfer(members, healing, signal.SIGKILL)
    healing.wait_until_down()
    members.drop(healing)
    assert failure(source).end == "lost a peer"
    members.configure()
    source.start("digest")
    assert source.result()[0] == EXPECTED
    for member in (source, other):
        member.start("reduce", elements=10)
    assert [member.result()[0] for member in (source, other)] == [3.0, 3.0]


@pytest.mark.parametrize("aborted, stopped", [(0, 2), (2, 0)], ids=["source", "destination"])
def test_an_abort_ends_a_transfer(members: Members, aborted: int, stopped: int) -> None:
    member, peer = members.live[aborted], members.live[stopped]
    start_failing_transfer(members, peer, signal.SIGSTOP)
    peer.wait_until_down()
    member.abort("cell 1 died", through=members.quorum_id)
    assert failure(member).end == "aborted"
    members.drop(peer)


def test_all_supported_types_are_transferred() -> None:
    state = sample_state(3)
    again = sent(state)
    assert digest(again) == digest(state)
    again["params"]["w"].zero_()
    assert digest(sample_state(3)) == digest(state), "what arrives is a copy"
    more = {
        "ordered": OrderedDict(b=1, a=2),
        "size": torch.Size([2, 3]),
        "dtype": torch.bfloat16,
        "scalar": np.float32(1.5),
        "array": np.arange(6, dtype=np.uint32).reshape(2, 3)[:, ::2],
        7: (1, (2.5, None)),
        True: float("-inf"),
    }
    back = sent(more)
    assert list(back["ordered"].items()) == [("b", 1), ("a", 2)]
    assert back["size"] == torch.Size([2, 3]) and back["dtype"] is torch.bfloat16
    assert type(back["scalar"]) is np.float32 and back["scalar"] == 1.5
    assert back["array"].tolist() == [[0, 2], [3, 5]] and back["array"].dtype == np.uint32
    assert back[7] == (1, (2.5, None)) and back[True] == float("-inf")


@given(st.data())
@settings(max_examples=60, deadline=None)
def test_any_views_of_any_dtype_arrive(data: st.DataObject) -> None:
    draw = data.draw
    dtype = draw(
        st.sampled_from([torch.float32, torch.bfloat16, torch.int64, torch.bool, torch.complex128, torch.uint8])
    )
    base = torch.arange(200).to(dtype)
    state = []
    for _ in range(draw(st.integers(1, 5))):
        begin = draw(st.integers(0, 199))
        view = base[begin : begin + draw(st.integers(0, 60)) : draw(st.integers(1, 4))]
        if view.numel() % 2 == 0:
            view = view.view(dtype).unflatten(0, (2, -1)).t() if view.numel() else view
        state.append(view)
    again = sent(state)
    for mine, theirs in zip(again, state, strict=True):
        assert mine.dtype == theirs.dtype and mine.shape == theirs.shape and torch.equal(mine, theirs)
        if mine.numel():
            assert mine.stride() == theirs.stride()
    overlap = [i for i, view in enumerate(state) if view.numel()]
    for i in overlap:
        mine, theirs = again[i], state[i]
        first = overlap[0]
        apart = theirs.data_ptr() - state[first].data_ptr()
        assert mine.data_ptr() - again[first].data_ptr() == apart, "what shared a storage shares it again"


def test_the_unpickler_rejects_other_callables() -> None:
    with pytest.raises(pickle.UnpicklingError, match=r"names builtins\.eval"):
        sent({"f": eval})
