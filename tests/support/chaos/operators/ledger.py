"""The oracle of the storage operator: no acknowledged write disappears unless the operator has accepted that. Pure.

Each write is a key that is written once. The inputs are the client's acknowledgements, the keys found in the bytes of
each host's volume, and what the operator has done. No verdict or status of checkpointd is used.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    Volumes = Mapping[str, AbstractSet[int]]  # the keys on each host's volume


class Ledger:
    """The writes of one guest."""

    def __init__(self) -> None:
        self.acknowledged: set[int] = set()
        self._volumes: Volumes = {}  # at the last audit
        self._released: set[int] = set()  # on no volume, by the operator's decision
        self._discarded: dict[str, AbstractSet[int]] = {}  # by host: what its volume had when the operator discarded it

    def acknowledge(self, keys: Iterable[int]) -> None:
        self.acknowledged.update(keys)

    def moved_aside(self, keys: AbstractSet[int]) -> None:
        """These keys have just appeared on a volume that the operator has moved aside. That copy counts only for a key
        that neither host's volume has at the next audit, so it never excuses an overwrite.
        """
        self._released |= keys

    def discarded(self, host: str, keys: AbstractSet[int]) -> None:
        """The operator has discarded this host's volume, with these keys, or is about to remove it. The next resync may
        overwrite it.
        """
        self._discarded[host] = keys

    def reinstated(self, host: str) -> None:
        """This host's volume is in use again, so an earlier consent covers no further loss."""
        self._discarded.pop(host, None)

    def repaired(self) -> None:
        """The guest is protected again, so no earlier consent covers a further loss."""
        self._discarded = {}

    def missing(self, volumes: Volumes) -> set[int]:
        """Return the acknowledged keys that are on no volume, without an excuse. Changes nothing."""
        return self.acknowledged - self._excused(volumes) - {key for keys in volumes.values() for key in keys}

    def audit(self, volumes: Volumes) -> set[int]:
        """Return missing(), and take `volumes` as the basis of the next audit."""
        missing = self.missing(volumes)
        self._released, self._volumes = self._excused(volumes), volumes
        return missing

    def _excused(self, volumes: Volumes) -> set[int]:
        """Return the keys that are rightly on no volume. A discard covers a key only if no other volume had it."""
        excused = set(self._released)
        others = [keys for host, keys in self._volumes.items() if host not in self._discarded]
        for host, keys in self._discarded.items():
            excused |= set(keys & self._volumes.get(host, set())).difference(*others)
        return excused.difference(*volumes.values())
