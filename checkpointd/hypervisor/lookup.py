"""Translates a guest's name, domain ID or UUID into the arguments of Hypervisor.find()."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, NamedTuple

from checkpointd.hypervisor.base import DomainInfo, Hypervisor
from checkpointd.util import selector
from checkpointd.util.errors import NoSuchDomainError

if TYPE_CHECKING:
    from checkpointd.daemon.config import PrimaryOptions


class DomainKey(NamedTuple):
    domid: int | None
    uuid: str | None


def locate(
    guest: str,
    domains: Callable[[], Iterable[DomainInfo]],
    records: Callable[[], Iterable[selector.Identified]] = tuple,
) -> DomainKey:
    """Return the domain ID or the UUID that `guest` specifies. Raises NoSuchDomainError, or UsageError if ambiguous.

    A name is searched in `domains`, then in `records`, which cover a guest that has no domain while it reboots.
    """
    key = DomainKey(selector.as_domid(guest), selector.as_uuid(guest))
    if key != (None, None):
        return key
    existing = list(domains())
    if info := selector.select(guest, existing):
        return DomainKey(info.domid, None)
    if record := selector.select(guest, records()):
        return DomainKey(None, record.uuid)
    names = ", ".join(f"{info.name} (domain {info.domid})" for info in existing) or "none"
    raise NoSuchDomainError(
        f"No guest is named {guest}. Guests on this host: {names}. Specify one of them, or start the guest first."
    )


def locate_guest(hypervisor: Hypervisor, options: PrimaryOptions) -> DomainKey:
    """Return the domain ID or the UUID of the guest that a primary's options select. Raises NoSuchDomainError, or
    UsageError if the guest's name is ambiguous.
    """
    if options.guest is None:
        return DomainKey(options.domid, options.uuid)
    return locate(options.guest, hypervisor.domains, lambda: hypervisor.records(options.state_dir).records())
