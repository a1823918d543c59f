"""Selects the link to one port of a peer that has several addresses (docs/design/links.md). Pure.

Each link is probed once per *round*. A link fails only by comparison: it delivers nothing in rounds in which another
link does. A stalled, overloaded or dead host affects every link, and so changes nothing here.

TCP turns a lost packet into a late reply. So a lossy link has many *gaps*: runs of such rounds that end with a reply.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Final

MISSES_MAX: Final = 3  # consecutive rounds; 0.3 s by default, within which TCP retransmits a lost packet
STABLE_ROUNDS: Final = 50  # before traffic returns to a preferred link; 5 s by default
GAP_WINDOW: Final = 100  # rounds; 10 s by default
# Gaps in that window, beyond those of the best link. A link is lossy from the first count until it falls to the second.
GAPS_LOSSY: Final = 10
GAPS_RECOVERED: Final = 2


@dataclass(slots=True)
class _Link:
    replied: bool = False  # in the current round
    misses: int = 0  # rounds since its last reply in which another link has replied
    stable: int = 0  # rounds with a reply since its last failure
    gaps: deque[bool] = field(default_factory=lambda: deque(maxlen=GAP_WINDOW))  # by round: whether a gap has ended
    lossy: bool = False

    @property
    def failed(self) -> bool:
        return self.misses >= MISSES_MAX or self.lossy


class LinkSelector:
    """Selects the `active` link to a peer, by which links reply to periodic probes. Links are numbered from 0, in order
    of preference.
    """

    def __init__(self, count: int) -> None:
        self.active = 0  # the link to use
        self._links = [_Link() for _ in range(count)]

    def has_failed(self, link: int) -> bool:
        return self._links[link].failed

    def is_stable(self, link: int) -> bool:
        return self._links[link].stable >= STABLE_ROUNDS

    def received(self, link: int) -> None:
        """Record a reply on this link."""
        self._links[link].replied = True

    def end_round(self) -> list[int]:
        """End a round of probes: update `active`, and return the links that have become unreachable in this round."""
        if not any(link.replied for link in self._links):
            return []
        for link in self._links:
            link.gaps.append(link.replied and link.misses > 0)
            link.misses = 0 if link.replied else link.misses + 1
        fewest = min(sum(link.gaps) for link in self._links if link.misses < MISSES_MAX)
        for link in self._links:
            excess = sum(link.gaps) - fewest
            link.lossy = excess > GAPS_RECOVERED if link.lossy else excess >= GAPS_LOSSY
            link.stable = 0 if link.failed else link.stable + link.replied
            link.replied = False
        working = [number for number, link in enumerate(self._links) if not (link.misses or link.failed)]
        stable = [number for number in working if self.is_stable(number)]
        self.active = (
            [*stable, *working, self.active][0] if self.has_failed(self.active) else min([self.active, *stable])
        )
        return [number for number, link in enumerate(self._links) if link.misses == MISSES_MAX]
