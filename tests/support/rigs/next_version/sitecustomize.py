"""Turns a process that has this directory in PYTHONPATH into a later release, as CONTRIBUTING.md prescribes one.

NEXT_VERSION is the number of protocol versions by which it is ahead. It supports that version and the one before. Its
newest version adds a field to HELLO, HELLO_ACK, CHECK_REQUEST and START_REQUEST, which the present release would
reject.
"""

from __future__ import annotations

import dataclasses
import os
from typing import Any


def _install(ahead: int) -> None:
    from checkpointd.util.codec import serializable
    from checkpointd.wire import messages, versions
    from checkpointd.wire.frames import Kind

    newest = versions.SUPPORTED.newest + ahead
    versions.SUPPORTED = versions.VersionRange(newest - 1, newest)
    for kind in (Kind.HELLO, Kind.HELLO_ACK, Kind.CHECK_REQUEST, Kind.START_REQUEST):
        old = messages._CLASSES[kind]
        added = [("priority", int, dataclasses.field(default=7))]
        new: Any = serializable(dataclasses.make_dataclass(old.__name__, added, bases=(old,), frozen=True, slots=True))
        setattr(messages, old.__name__, new)
        messages._CLASSES[kind], messages._KINDS[new] = new, kind
        versions.ADDED_FIELDS.append(versions.AddedField(newest, kind.name, ("priority",), 0))


if "NEXT_VERSION" in os.environ:
    _install(int(os.environ["NEXT_VERSION"]))
    del os.environ["PYTHONPATH"]  # processes that the daemon starts do not use the protocol
