"""The changes of the ownership record that decide a failover on the standby, and their results. Pure.

The driver stores `write.apply(record, boot_id)`, where `boot_id` is this host's. A write that has failed may still have
replaced the record, so each can be repeated.
"""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass, field, replace

from checkpointd.ha.ownership import Copy, LastYield, Ownership
from checkpointd.ha.term import TermRecord


@dataclass(frozen=True, slots=True)
class AdoptTerm:
    """Raise the term in the ownership record to that of a primary's HELLO.

    The recorded owner stays until the secondary has verified that it may overwrite the volumes.
    """

    term: int
    next_epoch: int

    def apply(self, record: Ownership, _boot_id: str) -> Ownership:
        return replace(record, next_epoch=max(record.next_epoch, self.next_epoch)).in_term(self.term)


@dataclass(frozen=True, slots=True)
class SetUpToDate:
    """Store whether the standby's disks have every confirmed write (Ownership.up_to_date), unless `term` has ended."""

    term: int
    value: bool
    epoch: int = 0  # whose ack waits for it

    def apply(self, record: Ownership, _boot_id: str) -> Ownership:
        if record.term != self.term:
            return record
        value = self.value and record.is_standby and record.copy is Copy.STALE
        return replace(record, up_to_date=value, up_to_date_epoch=self.epoch)


@dataclass(frozen=True, slots=True)
class StoreClaim:
    """Sync the replica's disks, and then store this host's claim to the guest, as the standby of `term`."""

    term: int
    epoch: int
    next_epoch: int
    _: KW_ONLY
    secondary_vm: bool = False  # merge the secondary VM's disk overlay before the sync
    complete: bool = True
    handover: bool = False
    proof: str = ""
    last_yield: LastYield | None = None  # see Ownership
    position: int | None = None  # without a replica of the memory: recover the disks, which must have this epoch

    def apply(self, record: Ownership, boot_id: str) -> Ownership:
        """Return `record` with this host's claim added, or unchanged if it is already in a later term.

        Raises OwnershipError if this host is not the standby of the claim's term.
        """
        if record.term > self.term:
            return record
        last_yield = self.last_yield and replace(self.last_yield, boot_id=boot_id)
        return replace(record, next_epoch=max(record.next_epoch, self.next_epoch), last_yield=last_yield).claimed(
            self.term, self.epoch, boot_id, complete=self.complete, proof=self.proof, handover=self.handover
        )


@dataclass(frozen=True, slots=True)
class AdoptRecord:
    """Adopt `successor`, the record that ends a pending claim or a cancelled promotion of `term`."""

    term: int
    successor: TermRecord

    def apply(self, record: Ownership, _boot_id: str) -> Ownership:
        """Return `record` with the term, owner and standby of `self.successor`, if `record` has a claim or a cancelled
        promotion in `self.term`.

        Any other record is returned unchanged, and so is one that was restored or copied.
        """
        unresolved = record.term == self.term and (record.has_claim or record.is_promotion_cancelled)
        return record.adopted(self.successor) if unresolved and record.copy is not Copy.UNKNOWN else record


@dataclass(frozen=True, slots=True)
class CancelPromotion:
    """Cancel the start of a guest that this host has claimed in `term`, unless it may already have run here.

    Before it stores the cancellation, the driver destroys the unfinished domain, which would count as the guest.
    """

    term: int
    epoch: int | None = None  # of the primary's HANDOVER; None: that host has lost the guest, and asks to boot it
    _: KW_ONLY
    interrupts: bool = False  # a job on the replica hangs, so the domain is destroyed only after that job

    def applies_to(self, record: Ownership) -> bool:
        failover = record.failover
        if failover is None or not record.never_ran or failover.term != self.term + 1:
            return False
        return self.epoch is None or (failover.handover and failover.epoch == self.epoch)

    def apply(self, record: Ownership, _boot_id: str) -> Ownership:
        return record.promotion_cancelled() if self.applies_to(record) else record


RecordWrite = AdoptTerm | SetUpToDate | StoreClaim | AdoptRecord | CancelPromotion


@dataclass(frozen=True, slots=True)
class RecordStored:
    """An event: the change `write` to the ownership record is on stable storage, and `record` is the result."""

    write: RecordWrite
    record: Ownership = field(repr=False)


@dataclass(frozen=True, slots=True)
class RecordFailed:
    write: RecordWrite
    text: str
    now_ns: int
    record: Ownership | None = field(default=None, repr=False)  # as read afterwards; None: not known
