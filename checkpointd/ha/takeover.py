"""Decides what happens to a guest that has been taken over, and does not start. Pure; times are nanoseconds.

A pair's secondary and a cluster's agent both use it (docs/design/switchover.md, "A takeover that fails or hangs"). An
*attempt* is one job that syncs the volumes for the claim, or that starts the guest.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

from checkpointd.daemon.units import SECOND

ATTEMPT_LIMIT: Final = 60 * SECOND  # an attempt then counts as hung, although the storage is not known to have failed
# The same, if a relinquish would lose the guest's memory. It exceeds the time that xl may take to restore a domain.
LAST_COPY_ATTEMPT_LIMIT: Final = 300 * SECOND
RETRY_GRACE: Final = 3 * SECOND  # for a retry after a short error, before a relinquish that loses the guest's memory


class Start(Enum):
    """The progress of the guest's start on its new owner."""

    PENDING = auto()  # an attempt is in progress, or is due
    FAILED = auto()  # the last attempt has failed, and a boot could work
    BLOCKED = auto()  # an attempt hangs, or the storage has failed; a boot would be blocked too


class FormerOwner(Enum):
    """What the former owner could run the guest from."""

    NOTHING = auto()  # it is down or unfit, or has not proved that it has every confirmed write
    DISKS = auto()
    DOMAIN = auto()  # so the guest keeps its memory


class Outcome(Enum):
    RETRY = auto()  # the replica stays, and the secondary keeps trying
    RELINQUISH = auto()
    BOOT = auto()  # on the new owner


def attempt_limit(*, loses_memory: bool) -> int:
    """Return the ns after which an attempt counts as hung. `loses_memory`: the former owner has lost its domain."""
    return LAST_COPY_ATTEMPT_LIMIT if loses_memory else ATTEMPT_LIMIT


def decide(start: Start, former: FormerOwner, waited: int, *, can_boot: bool) -> Outcome:
    """Return where the guest is to run. Its memory is kept if possible.

    `waited`: the ns for which the secondary has had the chance to retry. `can_boot`: this host has an agent, which can
    boot the guest without an operator.
    """
    if start is Start.PENDING:
        return Outcome.RETRY
    if former is FormerOwner.DOMAIN:
        return Outcome.RELINQUISH
    if start is Start.FAILED and can_boot:
        return Outcome.BOOT
    return Outcome.RELINQUISH if former is FormerOwner.DISKS and waited >= RETRY_GRACE else Outcome.RETRY
