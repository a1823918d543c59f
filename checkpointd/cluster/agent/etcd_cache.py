"""The agent's copy of etcd: the last read, with the results of the agent's own writes. Pure."""

from __future__ import annotations

from dataclasses import replace

from checkpointd.cluster.machine.actions import CompareAndSwap, UpdateSpec
from checkpointd.ha.schema import ClusterState, GuestSpec
from checkpointd.ha.term import TermRecord


class EtcdCache:
    """Merges the agent's reads of etcd with the results of its own writes, which arrive in any order, into `state`.

    A late read never undoes a write. A read that began after the write does, because then etcd was restored. Reads
    must not overlap each other. Times are those of any strictly increasing clock.
    """

    def __init__(self, state: ClusterState) -> None:
        self.state = state
        self._writes: list[tuple[int, CompareAndSwap | UpdateSpec]] = []  # results that the next read may predate

    def read(self, state: ClusterState, began: int) -> None:
        """Cache `state`, the result of a read of etcd that started at the time `began`. The agent's own writes that
        have ended since then are applied on top of it, because the read may have missed them.
        """
        self._writes = [(ended, write) for ended, write in self._writes if ended > began]
        self.state = state
        for _, write in self._writes:
            self._apply(write)

    def read_failed(self) -> None:
        """Record a failed read: drop the hosts' heartbeats from `state`, because their expiry would go unnoticed."""
        self.state = replace(self.state, heartbeats=())

    def record_updated(self, cas: CompareAndSwap, found: TermRecord, ended: int) -> None:
        """Cache the term record `found` in etcd by a compare-and-swap, won or lost, that finished at time `ended`."""
        self._add(replace(cas, new=found), ended)

    def updated(self, update: UpdateSpec, found: GuestSpec, ended: int) -> None:
        """Cache the guest's spec `found` in etcd after the write `update`, which finished at the time `ended`."""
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
