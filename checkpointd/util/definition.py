"""The types with which `configure` and `protect --restart` change a guest's definition, such as its disks."""

from __future__ import annotations

from dataclasses import dataclass

from checkpointd.util.check_result import CheckResult
from checkpointd.util.codec import serializable
from checkpointd.util.domain_info import DomainInfo


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class Edit:
    """The change that an operator requests: a new xl file for a Xen guest, or settings of an embedded one.

    A field is None if the operator has not specified it.
    """

    xl_config: str | None = None  # the content of the file, in the format of xl.cfg(5)
    memory: int | None = None  # bytes
    disk: int | None = None  # bytes; 0: no disk
    listen: str | None = None  # HOST:PORT


@serializable
@dataclass(frozen=True, slots=True)
class Definition:
    """A guest's definition after an Edit, and how it differs from the present one."""

    info: DomainInfo  # enough to boot the guest, and to check a standby for it
    differences: tuple[str, ...]  # from the present definition, such as "memory: 1GiB -> 2GiB"; empty: none


@serializable
@dataclass(frozen=True, slots=True)
class Conversion:
    """The planned changes by which `protect --restart` makes a running guest suitable for protection, before it joins
    the cluster: its new configuration, and whether it must be restarted.
    """

    info: DomainInfo | None  # the guest afterwards, for the check of a standby; None: it cannot be converted
    changes: tuple[str, ...] = ()  # for the operator; empty: there is nothing to do
    restarts: bool = False  # the guest cannot be protected without the changes
    file: str = ""  # the path of its configuration
    text: str = ""  # the new content of that file; "": it is unchanged
    advice: str = ""  # which other type of guest suits it
    refusals: tuple[CheckResult, ...] = ()  # of the guest's host, which the changes do not resolve
    effects: tuple[str, ...] = ()  # of the changes on the parsed configuration, such as "type: pv -> pvh"
    autostarts: tuple[str, ...] = ()  # the paths to remove
