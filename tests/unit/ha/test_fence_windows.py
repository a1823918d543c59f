"""Two hosts that do not hear each other never have each other switched off at the same time."""

from __future__ import annotations

from bisect import bisect
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from checkpointd.ha.fencing.windows import SETTLE_NS, FenceWindows
from checkpointd.wire.contact import LastContact

MS = 1_000_000
S = 1000 * MS
TURNS = FenceWindows(peer_timeout_ns=1 * S, fence_ns=5 * S)
unsure = st.integers(0, 600 * MS)  # how much earlier or later than it was a side may take the last contact for


def test_the_standby_is_first_and_the_primary_waits_for_its_silence_its_fence_and_two_seconds() -> None:
    contact = LastContact(0, 0)
    assert TURNS.secondary_may_fence(contact, 1 * S)
    assert TURNS.secondary_may_fence(contact, 2 * S)
    assert not TURNS.secondary_may_fence(contact, 2 * S + 1), (
        "it would end less than a second before the primary's turn"
    )
    assert not TURNS.primary_may_fence(contact, 8 * S - 1)
    assert TURNS.primary_may_fence(contact, 8 * S)
    assert TURNS.primary_may_fence(contact, 9 * S)
    assert not TURNS.primary_may_fence(contact, 9 * S + 1)
    assert [TURNS.secondary_may_fence(contact, 15 * S - 1), TURNS.secondary_may_fence(contact, 15 * S)] == [False, True]


def test_who_knows_the_last_contact_badly_has_a_shorter_turn_or_a_later_one() -> None:
    def begins(unsure_ns: int) -> list[int]:
        return [at for at in range(0, 16 * S, 100 * MS) if TURNS.primary_may_fence(LastContact(0, unsure_ns), at)]

    assert (begins(0)[0], begins(0)[-1]) == (8 * S, 9 * S)
    assert (begins(400 * MS)[0], begins(400 * MS)[-1]) == (8400 * MS, 9 * S)
    assert begins(1100 * MS) == []


@pytest.mark.parametrize("unsure_ns", [0, 1 * S, 3 * S, 15 * S])
def test_each_side_has_a_turn_at_last_however_badly_it_knows_the_last_contact(unsure_ns: int) -> None:
    """A host that thrashes before it dies answers late, and its last answer stays all that the other side knows."""
    moments = range(0, 240 * S, 500 * MS)
    assert any(
        TURNS.secondary_may_fence(LastContact(-unsure_ns, 0), at) for at in moments if at > TURNS.peer_timeout_ns
    )
    assert any(TURNS.primary_may_fence(LastContact(-unsure_ns, 0), at) for at in moments)


def test_later_turns_are_not_much_longer() -> None:
    """A command that works again has its turn within half a minute, on either side."""
    contact, day = LastContact(0, 0), 86_400 * S
    moments = range(day, day + 90 * S, 500 * MS)
    for may in (TURNS.secondary_may_fence, TURNS.primary_may_fence):
        begins = [at for at in moments if may(contact, at)]
        assert max(b - a for a, b in pairwise(begins)) <= 30 * S


@given(
    silence=st.integers(100 * MS, 3 * S),
    fence=st.integers(100 * MS, 8 * S),
    secondary=st.tuples(unsure, unsure),
    primary=st.tuples(unsure, unsure),
    ahead=st.integers(-100 * S, 100 * S),
)
def test_no_two_commands_run_at_the_same_time(
    silence: int, fence: int, secondary: tuple[int, int], primary: tuple[int, int], ahead: int
) -> None:
    """Whatever each side knows of the last contact, which was at 0, and however far the primary's clock is ahead: a
    second passes from the end of one command to the beginning of the other.
    """
    turns = FenceWindows(silence, fence)
    moments = range(0, 6 * turns.first_window_ns, 100 * MS)
    ours = [at for at in moments if turns.secondary_may_fence(LastContact(-secondary[0], secondary[1]), at)]
    theirs = LastContact(ahead - primary[0], ahead + primary[1])
    for at in (at for at in moments if turns.primary_may_fence(theirs, at + ahead)):
        after = bisect(ours, at)
        assert all(abs(at - other) >= fence + SETTLE_NS for other in ours[max(0, after - 1) : after + 1])
