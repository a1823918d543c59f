"""Limits the rate of new connections to a port (docs/design/floods.md). The kernel drops the excess."""

from __future__ import annotations

import ipaddress
import logging
import math
import socket
import time
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from checkpointd.util import socket_filter

log = logging.getLogger(__name__)

LOOPBACK: Final = frozenset({"127.0.0.1", "::1"})
KNOWN_RATE: Final = 512  # connections per s from each known address; a hundred guests may reconnect at once
UNKNOWN_RATE: Final = 64  # the same from all other addresses together; a handshake takes under 1 ms of CPU time
BLOCK_MAX: Final = 10.0  # s; also for how long the main sources of a flood are blocked
BLOCKED_MAX: Final = 32  # unknown addresses; the kernel limits a filter's size
LOG_INTERVAL: Final = 60.0  # s


def source_of(text: str) -> str | None:
    """Return an IP address in its canonical form, without a scope or the IPv4 mapping. None if `text` is not one."""
    try:
        return str(ipaddress.ip_address(text.partition("%")[0].removeprefix("::ffff:")))
    except ValueError:
        return None


class RateLimit:
    """Decides which IP addresses may connect to a port, from their rates of new connections. Pure. An address that
    exceeds its allowed rate n-fold is blocked for n seconds, up to BLOCK_MAX.
    """

    def __init__(self) -> None:
        self.counts: Counter[str | None] = Counter()  # the connections of the current second
        self._second = -math.inf  # its start
        # When each block ends: of known addresses, of unknown ones, and of all unknown ones.
        self._known: dict[str, float] = {}
        self._unknown: dict[str, float] = {}
        self._all_unknown = -math.inf

    def update(self, sources: Iterable[str | None], known: frozenset[str], now: float) -> tuple[bool, frozenset[str]]:
        """Count new connections by their source addresses, and return the filter rule that applies at `now`, in s.

        A source of None is a connection that has closed before its address was read. Each `known` address, a peer's,
        has its own allowed rate, and all others share one. The rule is (True, the only addresses that may connect) or
        (False, the addresses that may not).
        """
        if now >= self._second + 1:
            self._second, self.counts = now, Counter()
        self.counts.update(sources)
        for source in known:
            if self.counts[source] > KNOWN_RATE:
                self._known[source] = self._end_of_block(self.counts[source] / KNOWN_RATE)
        unknown = {each: count for each, count in self.counts.items() if each and each not in known}
        if (total := sum(unknown.values()) + self.counts[None]) > UNKNOWN_RATE:
            self._all_unknown = max(self._all_unknown, self._end_of_block(total / UNKNOWN_RATE))
            # The main sources stay blocked for longer, so that a peer at a new address can then connect.
            most = max(unknown.values(), default=0)
            self._unknown |= {each: self._all_unknown + BLOCK_MAX for each in unknown if 2 * unknown[each] > most}
        self._known = {each: end for each, end in self._known.items() if now < end}
        self._unknown = {each: end for each, end in list(self._unknown.items())[-BLOCKED_MAX:] if now < end}
        if now < self._all_unknown:
            return True, known.difference(self._known)
        return False, (frozenset(self._unknown) - known).union(self._known)

    def _end_of_block(self, excess: float) -> float:
        return self._second + min(math.ceil(excess), BLOCK_MAX)


class PortFilter:
    """Makes the kernel drop connections to one port from addresses that connect too often. Not thread-safe."""

    def __init__(self, listeners: list[socket.socket]) -> None:
        self._listeners, self._limit = listeners, RateLimit()
        self._applied: tuple[bool, frozenset[str]] = False, frozenset()
        self._logged = -math.inf

    @property
    def is_active(self) -> bool:
        """Whether the filter currently blocks any address. A block ends only in a call of update()."""
        return any(self._applied)

    def update(self, sources: Iterable[str | None], known: frozenset[str] = LOOPBACK) -> None:
        """Count new connections by source address, and update the kernel's filter on each socket. Raises nothing."""
        now = time.monotonic()
        if (rule := self._limit.update(sources, known, now)) == self._applied:
            return
        allow, addresses = self._applied = rule
        consequence = f"For some seconds, {'only these may' if allow else 'these may not'} connect: "
        consequence += ", ".join(sorted(addresses))
        for listener in self._listeners:
            try:
                socket_filter.attach(listener, socket_filter.by_source(addresses, allow=allow))
            except OSError as error:
                consequence = f"The kernel refuses the filter that would limit them: {error.strerror}"
                with suppress(OSError):  # the previous filter must not stay
                    socket_filter.attach(listener, [socket_filter.ACCEPT])
        if self.is_active and now >= self._logged + LOG_INTERVAL:
            self._logged = now
            log.warning(
                "Port %d receives too many connections, most from %s. %s. Stop the source, or block it in a firewall.",
                self._listeners[0].getsockname()[1],
                next((each for each, _ in self._limit.counts.most_common() if each), "an unidentified source"),
                consequence,
            )
