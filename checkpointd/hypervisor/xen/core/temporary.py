"""The UUIDs of temporary domains, which belong to one process and never become a guest.

The UUID marks such a domain from its creation, before it has a name, so that it is never listed as a guest
(lib.each_domain()). It also identifies the process that owns the domain. A *handle* is a UUID as 16 bytes.
"""

from __future__ import annotations

import enum
import itertools
import os
import struct
from typing import Final

from checkpointd.util.proc import start_time

_OWNER: Final = struct.Struct(">IHH")  # the second half of a handle; see owner_of()

_serials = itertools.count()


class Kind(enum.Enum):
    """The purpose of a temporary domain. The value is the first half of its UUID: random, with the version digit 8."""

    SCRATCH = bytes.fromhex("c4ec6b01 5c7a 8c41")  # scratch/domain.py
    DRILL = bytes.fromhex("d2111c09 7e35 8b6a")  # drill/copy.py


def new_handle(kind: Kind) -> bytes:
    """Return a new UUID, as 16 bytes, for a temporary domain of this `kind` that this process owns."""
    pid = os.getpid()
    return bytes(kind.value) + _OWNER.pack(pid, _started(pid) or 0, next(_serials) & 0xFFFF)


def kind_of(handle: bytes) -> Kind | None:
    """Return which kind of temporary domain has this handle; None: the domain is not temporary."""
    return next((kind for kind in Kind if handle.startswith(kind.value)), None)


def is_drill_copy(uuid: str) -> bool:
    """Return whether `uuid`, in its usual text form, is that of a drill's copy."""
    return uuid.replace("-", "").startswith(Kind.DRILL.value.hex())


def owner_of(handle: bytes) -> tuple[int, ...]:
    """Decode a temporary domain's UUID into (its creator's pid, low bits of its start time, a serial number)."""
    return _OWNER.unpack(handle[-_OWNER.size :])


def is_orphan(handle: bytes) -> bool:
    """Return whether the process that owns the temporary domain with this UUID has exited."""
    pid, started, _ = owner_of(handle)
    return _started(pid) != started


def _started(pid: int) -> int | None:
    started = start_time(pid)
    return None if started is None else started & 0xFFFF
