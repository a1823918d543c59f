"""A fence device, as the configuration file describes it (daemon/fence_tables.py) and ha/fencing uses it."""

from __future__ import annotations

from dataclasses import dataclass
from ipaddress import IPv6Address, ip_address
from pathlib import Path


@dataclass(frozen=True, slots=True)
class FenceDevice:
    """One way to power off a peer host."""

    addresses: tuple[str, ...]  # of the host on the replication links, as normalized_address() returns them
    agent: str  # the name or path of a fence agent
    options: tuple[Path, ...]  # files of name=value lines; one for each power supply, all of which are powered off


def normalized_address(text: str) -> str | None:
    """Return the canonical form of an IP address, without its zone; None if `text` is not an IP address."""
    try:
        address = ip_address(text.partition("%")[0])
    except ValueError:
        return None
    return str(address.ipv4_mapped or address) if isinstance(address, IPv6Address) else str(address)
