"""Selects the link to one port of a peer that has several addresses (docs/design/links.md). Pure.

Each link is probed once per *round*. A link fails only by comparison: it delivers nothing in rounds in which another
link does. A stalled, overloaded or dead host affects every link, and so changes nothing here.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

MISSES_MAX: Final = 3  # consecutive rounds; 0.3 s by default, within which TCP retransmits a lost packet
STABLE_ROUNDS: Final = 50  # before traffic returns to a preferred link; 5 s by default


@dataclass(slots=True)
class _Link:
    replied: bool = False  # in the current round
    misses: int = 0  # rounds since its last reply in which another link has replied
    stable: int = 0  # rounds with a reply since its last failure


class LinkSelector:
    """Links are numbered from 0, in order of preference."""

    def __init__(self, count: int) -> None:
        self.active = 0  # the link to use
        self._links = [_Link() for _ in range(count)]

    def has_failed(self, link: int) -> bool:
        return self._links[link].misses >= MISSES_MAX

    def is_stable(self, link: int) -> bool:
        return self._links[link].stable >= STABLE_ROUNDS

    def received(self, link: int) -> None:
        """Record a reply on this link."""
        self._links[link].replied = True

    def end_round(self) -> list[int]:
        """Update `active`, and return the links that have failed in this round."""
        working = [number for number, link in enumerate(self._links) if link.replied]
        if not working:
            return []
        for link in self._links:
            link.misses = 0 if link.replied else link.misses + 1
            link.stable = 0 if link.misses >= MISSES_MAX else link.stable + link.replied
            link.replied = False
        stable = [number for number in working if self.is_stable(number)]
        self.active = (stable or working)[0] if self.has_failed(self.active) else min([self.active, *stable])
        return [number for number, link in enumerate(self._links) if link.misses == MISSES_MAX]
