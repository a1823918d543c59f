"""Reads from the database of Open vSwitch which ports each bridge has. The kernel lists them all under one datapath."""

from __future__ import annotations

import csv
import subprocess
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from checkpointd.devices.net.topology import OVS, Interface

TIMEOUT: Final = 2.0  # s; a reply takes milliseconds, and the probe of the client network waits for it
_COMMAND: Final = (
    "ovs-vsctl --format=csv --data=bare --no-headings -- --columns=ports list Bridge "
    "-- --columns=_uuid,interfaces list Port -- --columns=_uuid,name,type,options list Interface"
)


def as_linux_bridges(interfaces: Mapping[int, Interface]) -> Mapping[int, Interface]:
    """Return `interfaces` with each Open vSwitch bridge and its ports described as if it were a Linux bridge.

    Added interfaces have negative indexes. Runs ovs-vsctl if the host has Open vSwitch, and returns `interfaces`
    unchanged if that fails.
    """
    if not any(each.kind == OVS for each in interfaces.values()):
        return interfaces
    try:
        listing = subprocess.check_output(_COMMAND.split(), stderr=subprocess.DEVNULL, timeout=TIMEOUT)
    except (OSError, subprocess.SubprocessError):
        return interfaces
    rows = list(csv.reader(listing.decode(errors="replace").splitlines()))  # each table has its own number of columns
    bridges = [row[0].split() for row in rows if len(row) == 1]
    ports = {row[0]: row[1].split() for row in rows if len(row) == 2}
    members = {row[0]: row[1:] for row in rows if len(row) == 4}
    indexes = {name: -at for at, (name, _, _) in enumerate(members.values(), len(bridges) + 1)}
    indexes |= {each.name: at for at, each in interfaces.items()}
    found = dict(interfaces)
    for number, bridge in enumerate(bridges, 1):
        found[-number] = Interface("", "bridge")
        for name, kind, options in (members[member] for port in bridge for member in ports[port]):
            at = indexes[name]
            if kind == "patch":
                if peer := indexes.get(options.partition("peer=")[2].partition(" ")[0]):
                    found[at] = Interface(name, "veth", master=-number, peer=peer)
            elif kind not in ("", "system", "internal"):  # a tunnel
                found[at] = Interface(name, kind, master=-number)
            elif at in interfaces and kind == "internal":  # such as the one with the bridge's name
                found[at] = replace(interfaces[at], kind="vlan", parent=-number)
            elif at in interfaces:
                found[at] = replace(interfaces[at], master=-number)
    return found
