"""The agent's copy of etcd: the last read, with the results of the agent's own writes. Pure."""

from __future__ import annotations

from dataclasses import replace

from checkpointd.cluster.machine.actions import CompareAndSwap, UpdateSpec
from checkpointd.ha.schema import ClusterState, GuestSpec
from checkpointd.ha.term import TermRecord


class EtcdCache:
    """Reads and writes are concurrent, so their results arrive in any order. `state` never goes back because of that.

    It does go back if a read that began after a write shows less, because then etcd was restored. Reads must not
    overlap each other. Times are those of any strictly increasing clock.
    """

    def __init__(self, state: ClusterState) -> None:
        self.state = state
        self._writes: list[tuple[int, CompareAndSwap | UpdateSpec]] = []  # results that the next read may predate

    def read(self, state: ClusterState, began: int) -> None:
        """Take the result of a read."""
        self._writes = [(ended, write) for ended, write in self._writes if ended > began]
        self.state = state
        for _, write in self._writes:
            self._apply(write)

    def record_updated(self, cas: CompareAndSwap, found: TermRecord, ended: int) -> None:
        """Take the record that was in etcd after a compare-and-swap, whether that has won or lost."""
        self._add(replace(cas, new=found), ended)

    def updated(self, update: UpdateSpec, found: GuestSpec, ended: int) -> None:
        """Take the spec that was in etcd after an update."""
        self._add(replace(update, new=found), ended)

    def _add(self, write: CompareAndSwap | UpdateSpec, ended: int) -> None:
        self._writes.append((ended, write))
        self._apply(write)

    def _apply(self, write: CompareAndSwap | UpdateSpec) -> None:
        guest = self.state.guests.get(write.uuid)
        if guest and isinstance(write, CompareAndSwap) and write.new.term > guest.record.term:
            guest = replace(guest, record=write.new)
        elif guest and isinstance(write, UpdateSpec) and guest.spec == write.old:
            guest = replace(guest, spec=write.new)
        else:
            return
        self.state = replace(self.state, guests={**self.state.guests, write.uuid: guest})
