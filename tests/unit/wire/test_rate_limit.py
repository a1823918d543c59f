"""Which sources may connect during a flood."""

from __future__ import annotations

import errno
from collections.abc import Callable
from unittest.mock import Mock

import pytest

from checkpointd.util import socket_filter
from checkpointd.wire import rate_limit
from checkpointd.wire.rate_limit import BLOCK_MAX, BLOCKED_MAX, KNOWN_RATE, UNKNOWN_RATE, PortFilter, RateLimit

KNOWN = frozenset({"alpha", "beta"})
SECONDS, STEPS = 60, 16


@pytest.mark.parametrize("burst", [50, 500])
@pytest.mark.parametrize(
    ("source", "rate", "open_part"),
    [
        pytest.param(lambda _: "one", UNKNOWN_RATE, 0.4, id="one"),
        pytest.param(lambda n: str(n % 10), UNKNOWN_RATE, 0.4, id="ten"),
        pytest.param(str, UNKNOWN_RATE, 0, id="changing"),
        pytest.param(lambda _: None, UNKNOWN_RATE, 0, id="unidentified"),
        pytest.param(lambda _: "beta", KNOWN_RATE, 1, id="known"),
    ],
)
def test_flood_is_limited_and_never_blocks_another_known_address(
    source: Callable[[int], str | None], rate: int, open_part: float, burst: int
) -> None:
    """`open_part`: of the time, in which a peer at a new address can connect."""
    limit, accepted, open_steps = RateLimit(), 0, 0
    allow, listed = limit.update([], KNOWN, 0)
    for step in range(SECONDS * STEPS):
        passed = list(map(source, range(accepted, accepted + burst))) if (source(accepted) in listed) == allow else []
        allow, listed = limit.update([*passed, "alpha"], KNOWN, step / STEPS)
        accepted += len(passed)
        open_steps += not allow
        assert ("alpha" in listed) == allow
        assert len(listed) <= BLOCKED_MAX
    assert rate < accepted <= rate * (SECONDS + BLOCK_MAX)
    assert open_steps >= open_part * SECONDS * STEPS
    assert limit.update([], KNOWN, SECONDS + 2 * BLOCK_MAX) == (False, frozenset())


def test_block_spares_minor_sources_and_ends_when_the_address_is_known() -> None:
    limit = RateLimit()
    limit.update(["prometheus", *["joining"] * UNKNOWN_RATE], KNOWN, 0)
    assert limit.update([], KNOWN, 2) == (False, frozenset({"joining"}))
    assert limit.update([], KNOWN | {"joining"}, 2) == (False, frozenset())


def test_refused_filter_is_logged_and_blocks_no_source(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    attach, listener = Mock(side_effect=[OSError(errno.ENOMEM, "too large"), None]), Mock(getsockname=lambda: ("", 1))
    monkeypatch.setattr(socket_filter, "attach", attach)
    PortFilter([listener]).update([None] * 2 * UNKNOWN_RATE)
    attach.assert_called_with(listener, [socket_filter.ACCEPT])
    assert "too large" in caplog.text


def test_source_has_one_form() -> None:
    texts = ("::ffff:192.0.2.1", "FE80:0::1%eth0", "beta.lan")
    assert list(map(rate_limit.source_of, texts)) == ["192.0.2.1", "fe80::1", None]
