"""The protocol versions of this release, their differences, and their negotiation (docs/reference/wire-protocol.md,
section 9). Pure.

A client starts in its newest version, and the server replies in the version of the request. If the server does not
support that version, it replies with a VERSIONS notice, and the client repeats the request in the highest common one.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from checkpointd.util.errors import WireError

MAGIC: Final = 0x314B4843  # "CHK1" as bytes

# These two layouts are the same in all versions.
_PREFIX: Final = struct.Struct("<IH")  # of every message: magic, version
_NOTICE: Final = struct.Struct("<IHHH")  # magic, 0 in place of a version, oldest, newest


class VersionRange(NamedTuple):
    oldest: int
    newest: int  # inclusive

    def includes(self, version: int) -> bool:
        return self.oldest <= version <= self.newest

    def __str__(self) -> str:
        return str(self.newest) if self.oldest == self.newest else f"{self.oldest} to {self.newest}"


class AddedField(NamedTuple):
    """A field that a later protocol version has added to a JSON message, and that an older supported version lacks."""

    version: int  # the first that has it
    kind: str  # the name of the message's Kind
    path: tuple[str, ...]  # such as ("info", "name")
    assumed: Any  # its JSON value in a message of an earlier version


# A release supports its own version and the one before it. 17 is the first that can be negotiated.
SUPPORTED = VersionRange(17, 18)
# What the versions after SUPPORTED.oldest have added. Remove an entry when all supported versions have it.
# The first version that has each Kind, by name.
ADDED_KINDS = {"MEMORY_REQUEST": 18, "MEMORY_REPORT": 18}
ADDED_FIELDS = [
    AddedField(18, "HELLO", ("mirrors",), assumed=False),
    AddedField(18, "HELLO", ("disks_only",), assumed=False),
    AddedField(18, "SETTINGS", ("disks_only",), assumed=False),
    AddedField(18, "CHECK_REQUEST", ("disks_only",), assumed=False),
    AddedField(18, "HELLO_ACK", ("mirrors",), assumed=False),
    AddedField(18, "HELLO_ACK", ("has_memory",), assumed=True),
]


class IncompatibleVersionError(WireError):
    """The two hosts have no protocol version in common."""


def has_kind(kind: str, version: int) -> bool:
    return ADDED_KINDS.get(kind, 0) <= version


def downgrade(document: dict[str, Any], kind: str, version: int) -> None:
    """Convert a JSON message of this `kind` to an older protocol `version` in place, by removing the later fields."""
    for parent, field in _missing_fields(document, kind, version):
        del parent[field.path[-1]]


def upgrade(document: dict[str, Any], kind: str, version: int) -> None:
    """Convert a JSON message of this `kind` from an older protocol `version` in place, by adding each later field with
    the value that is assumed for older peers.
    """
    for parent, field in _missing_fields(document, kind, version):
        parent[field.path[-1]] = field.assumed


def _missing_fields(document: dict[str, Any], kind: str, version: int) -> Iterator[tuple[dict[str, Any], AddedField]]:
    for field in ADDED_FIELDS:
        if field.kind == kind and field.version > version:
            parent: Any = document
            for name in field.path[:-1]:
                parent = parent.get(name) if isinstance(parent, dict) else None
            if isinstance(parent, dict):  # otherwise the object is null, or the decoder rejects it
                yield parent, field


def version_of(header: bytes | bytearray | memoryview) -> int | None:
    """Return the protocol version in a message's first part, from any release; None for another protocol's message."""
    if memoryview(header).nbytes < _PREFIX.size:
        return None
    magic, version = _PREFIX.unpack_from(header)
    return int(version) if magic == MAGIC else None


def notice() -> bytes:
    """Return the VERSIONS notice: the range of supported versions, in reply to a message of an unsupported one."""
    return _NOTICE.pack(MAGIC, 0, *SUPPORTED)


def negotiate(parts: Sequence[bytes | bytearray | memoryview]) -> int | None:
    """If `parts` is the secondary's VERSIONS notice, return the highest protocol version that both hosts support, and
    otherwise None. Raises IncompatibleVersionError if they have none in common.
    """
    if len(parts) != 1 or memoryview(parts[0]).nbytes != _NOTICE.size or version_of(parts[0]) != 0:
        return None
    theirs = VersionRange(*_NOTICE.unpack(parts[0])[2:])
    common = min(SUPPORTED.newest, theirs.newest)
    if not (SUPPORTED.includes(common) and theirs.includes(common)):
        older = "the secondary" if theirs.newest < SUPPORTED.newest else "this host"
        raise IncompatibleVersionError(
            f"The secondary supports protocol {theirs}, and this host supports {SUPPORTED}. The hosts cannot "
            f"communicate. Upgrade checkpointd on {older}, so that their releases are the same or adjacent."
        )
    return common
