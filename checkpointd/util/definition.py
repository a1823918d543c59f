"""The types with which `checkpointd configure` changes a guest's definition: its memory, disks and networks."""

from __future__ import annotations

from dataclasses import dataclass

from checkpointd.util.codec import serializable
from checkpointd.util.domain_info import DomainInfo


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class Edit:
    """The operator's input: a file for a Xen guest, or the options of `checkpointd guest`. None: not given."""

    xl_config: str | None = None  # the content of the file, in the format of xl.cfg(5)
    memory: int | None = None  # bytes
    disk: int | None = None  # bytes; 0: no disk
    listen: str | None = None  # HOST:PORT


@serializable
@dataclass(frozen=True, slots=True)
class Definition:
    """The result of an Edit."""

    info: DomainInfo  # enough to boot the guest, and to check a standby for it
    differences: tuple[str, ...]  # from the present definition, such as "memory: 1GiB -> 2GiB"; empty: none
