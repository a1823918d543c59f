"""Formats the part of `checkpointd status` that concerns guests in COLO mode."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from checkpointd.cli.tables import WIDTH, duration, table
from checkpointd.daemon.status import ColoStatus, GuestStatus, PrimaryStatus, ReplicaStatus
from checkpointd.daemon.units import SECOND

DESCRIPTION: Final = """\
Guests in COLO mode also have a row in a second table. Its counters start with the primary.

  MODE         the mode in effect: colo, or remus with the reason below the table
  COMPARED     share of the packets that were released by comparison, without waiting for a checkpoint
  CHECKPOINTS  mean time between the recent checkpoints in COLO mode
  ROLLBACK     time to roll the secondary VM back to a checkpoint
  DIVERGENCES  how often the two VMs have differed; the causes are below the table
  FALLBACKS    how often the guest has fallen back to Remus
  VM, BASE     on the secondary: the state of the secondary VM, and the epoch of its last rollback
  PROMOTES     the copy that a failover would promote: secondary-vm, checkpoint, or none without --force"""

PRIMARY_HEADS: Final = ("GUEST", "MODE", "COMPARED", "CHECKPOINTS", "ROLLBACK", "DIVERGENCES", "FALLBACKS")
SECONDARY_HEADS: Final = ("REPLICA", "VM", "BASE", "ROLLBACK", "PROMOTES")


def tables(guests: Iterable[GuestStatus], width: int = WIDTH) -> list[str]:
    """Format one table for each role that has a guest in COLO mode. An empty line precedes each."""
    primaries, replicas = [], []
    for guest in guests:
        if isinstance(guest, PrimaryStatus) and (colo := guest.colo):
            cells = (
                guest.name,
                colo.mode,
                compared(colo),
                duration(colo.checkpoint_interval_ns),
                duration(colo.rollback_ns),
                str(sum(colo.divergences.values())),
                str(colo.fallbacks),
            )
            primaries.append(dict(zip(PRIMARY_HEADS, cells, strict=True)))
        elif isinstance(guest, ReplicaStatus) and (vm := guest.secondary_vm):
            copy = "none" if vm.lost and guest.copy_to_promote != "disks" else guest.copy_to_promote or "-"
            row = (guest.name, vm.state, str(vm.base or "-"), duration(vm.rollback_ns), copy)
            replicas.append(dict(zip(SECONDARY_HEADS, row, strict=True)))
    both = ((PRIMARY_HEADS, primaries), (SECONDARY_HEADS, replicas))
    return [line for heads, rows in both if rows for line in ("", *table(heads, rows, width))]


def compared(colo: ColoStatus) -> str:
    """Format the share of packets that were released by comparison. It is rounded down, so 100% means all."""
    total = colo.released_by_comparison + colo.released_by_checkpoint
    return f"{1000 * colo.released_by_comparison // total / 10:g}%" if total else "-"


def why_remus(colo: ColoStatus) -> str:
    """Return why Remus is in effect, and when COLO is retried. Empty if COLO is in effect."""
    if colo.reason is None:
        return ""
    retry = "" if colo.retry_in_ns is None else f", and COLO is retried in {_seconds(colo.retry_in_ns)}"
    return f"Remus is in effect{retry}. {colo.reason}"


def notes(guest: GuestStatus) -> Iterator[str]:
    """Yield the notes on a guest. The guest's `not_ready` already describes an open window after a lost VM."""
    if isinstance(guest, PrimaryStatus) and (colo := guest.colo):
        if colo.reason and guest.state == "protected":
            yield why_remus(colo)
        if causes := Counter(colo.divergences).most_common():
            yield f"Divergences: {', '.join(f'{count} {cause}' for cause, count in causes)}."
        if colo.vm_lost_ns is not None:
            yield f"The guest's memory has been unprotected for {duration(colo.vm_lost_ns)}."
        elif colo.last_vm_lost_ns is not None:
            yield f"After the last lost secondary VM, memory was unprotected for {duration(colo.last_vm_lost_ns)}."
    elif isinstance(guest, ReplicaStatus) and (vm := guest.secondary_vm):
        if vm.lost_ns is not None:
            yield f"The guest's memory has been unprotected for {duration(vm.lost_ns)}."
        elif vm.problem:
            yield str(vm.problem)


def _seconds(nanoseconds: int) -> str:
    return duration(-(-nanoseconds // SECOND) * SECOND)
