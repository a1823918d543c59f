"""Two disconnected hosts never fence each other at the same time."""

from __future__ import annotations

from bisect import bisect
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from checkpointd.ha.fencing.fence_windows import SETTLE_NS, FenceWindows
from checkpointd.wire.contact import LastContact

MS = 1_000_000
S = 1000 * MS
WINDOWS = FenceWindows(peer_timeout_ns=1 * S, fence_ns=5 * S)
errors = st.integers(0, 600 * MS)  # the error in a side's estimate of the last contact


def test_secondary_has_first_window_and_primary_waits_for_it() -> None:
    contact = LastContact(0, 0)
    assert WINDOWS.secondary_may_fence(contact, 1 * S)
    assert WINDOWS.secondary_may_fence(contact, 2 * S)
    assert not WINDOWS.secondary_may_fence(contact, 2 * S + 1), (
        "it would end less than a second before the primary's window"
    )
    assert not WINDOWS.primary_may_fence(contact, 8 * S - 1)
    assert WINDOWS.primary_may_fence(contact, 8 * S)
    assert WINDOWS.primary_may_fence(contact, 9 * S)
    assert not WINDOWS.primary_may_fence(contact, 9 * S + 1)
    assert [WINDOWS.secondary_may_fence(contact, 15 * S - 1), WINDOWS.secondary_may_fence(contact, 15 * S)] == [
        False,
        True,
    ]


def test_imprecise_contact_shortens_or_postpones_window() -> None:
    def begins(error_ns: int) -> list[int]:
        return [at for at in range(0, 16 * S, 100 * MS) if WINDOWS.primary_may_fence(LastContact(0, error_ns), at)]

    assert (begins(0)[0], begins(0)[-1]) == (8 * S, 9 * S)
    assert (begins(400 * MS)[0], begins(400 * MS)[-1]) == (8400 * MS, 9 * S)
    assert begins(1100 * MS) == []


@pytest.mark.parametrize("error_ns", [0, 1 * S, 3 * S, 15 * S])
def test_imprecise_contact_eventually_has_window_on_both_sides(error_ns: int) -> None:
    """A host that thrashes before it dies replies late, and its last reply is all that the peer has."""
    moments = range(0, 240 * S, 500 * MS)
    assert any(
        WINDOWS.secondary_may_fence(LastContact(-error_ns, 0), at) for at in moments if at > WINDOWS.peer_timeout_ns
    )
    assert any(WINDOWS.primary_may_fence(LastContact(-error_ns, 0), at) for at in moments)


def test_late_windows_recur_within_30_seconds() -> None:
    """A repaired command gets a window within half a minute, on either side."""
    contact, day = LastContact(0, 0), 86_400 * S
    moments = range(day, day + 90 * S, 500 * MS)
    for may in (WINDOWS.secondary_may_fence, WINDOWS.primary_may_fence):
        begins = [at for at in moments if may(contact, at)]
        assert max(b - a for a, b in pairwise(begins)) <= 30 * S


@given(
    timeout=st.integers(100 * MS, 3 * S),
    fence=st.integers(100 * MS, 8 * S),
    secondary=st.tuples(errors, errors),
    primary=st.tuples(errors, errors),
    ahead=st.integers(-100 * S, 100 * S),
)
def test_fence_commands_never_overlap(
    timeout: int, fence: int, secondary: tuple[int, int], primary: tuple[int, int], ahead: int
) -> None:
    """For any estimates of the last contact, which was at 0, and any offset of the primary's clock, a second passes
    between the end of one command and the start of the other.
    """
    windows = FenceWindows(timeout, fence)
    moments = range(0, 6 * windows.first_window_ns, 100 * MS)
    ours = [at for at in moments if windows.secondary_may_fence(LastContact(-secondary[0], secondary[1]), at)]
    theirs = LastContact(ahead - primary[0], ahead + primary[1])
    for at in (at for at in moments if windows.primary_may_fence(theirs, at + ahead)):
        after = bisect(ours, at)
        assert all(abs(at - other) >= fence + SETTLE_NS for other in ours[max(0, after - 1) : after + 1])
