"""The interfaces of a paused domain that can become a guest, and of the operations on local domains."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Protocol

from checkpointd.hypervisor.xen.core.migration_detect import SHELLS
from checkpointd.native import Bitmap
from checkpointd.util.proc import HostIdentity


@dataclass(frozen=True, slots=True)
class DomainEntry:
    """The domid, name and state of one Xen domain on this host."""

    domid: int
    name: str
    _: KW_ONLY
    paused: bool  # its pause count is above zero
    shut_down: bool = False  # or suspended; it would not run if it were unpaused

    @property
    def is_shell(self) -> bool:
        return self.name.endswith(SHELLS)

    @property
    def is_contained(self) -> bool:
        """Whether the domain is paused or a shell, and so can reach neither the network nor a volume. Only such a
        domain can be a leftover copy of a guest that is safe to destroy.
        """
        return self.paused or self.is_shell


class DomainControl(Protocol):
    """Operations on local domains. Implemented in domains.py, and by a fake in the tests."""

    def all_of(self, uuid: str) -> Sequence[DomainEntry]: ...
    def has_name(self, name: str) -> bool: ...
    def pause(self, domid: int) -> None: ...
    def unpause(self, domid: int) -> None: ...
    def resume_device_model(self, domid: int) -> None: ...
    def has_run(self, domid: int) -> bool: ...
    def nr_pfns(self, domid: int) -> int: ...
    def populate(self, domid: int, pfns: range) -> None: ...
    def map_pages(self, domid: int, pfns: range, address: int) -> None: ...
    def map_present(self, domid: int, pfns: range) -> tuple[int, bytes] | None: ...
    def free_pages(self, domid: int, pfns: Bitmap) -> None: ...
    def set_memory(self, domid: int, pages: int | None = None) -> None: ...
    def destroy(self, domid: int, timeout: float) -> None: ...
    def interfaces(self, domid: int) -> Mapping[str, str]: ...


class PausedDomain(Protocol):
    """A paused domain that holds a replica's memory, which the caller fills (memory.py), until finish() makes it the
    guest. It has no registers before that, so it executes nothing even if it is unpaused. Only interrupt() is
    thread-safe. The other methods raise CheckpointdError and OSError, after which only abort() is called.
    """

    @property
    def domid(self) -> int | None:
        """The domain's ID from create() until abort(); otherwise None."""
        ...

    @property
    def rings(self) -> Collection[int]:
        """The pfns of the xenstore and console rings, if dom0 maps them before finish(). Never write or free them."""
        ...

    def create(self, config: str, static_records: bytes, started: Callable[[HostIdentity | None], None]) -> None:
        """Create the domain from `config` (libxl's JSON), with the CPU policy in `static_records`. Its name is the
        guest's with a suffix. `started` is called with the xl or libxl process, before that process can create the
        domain.
        """
        ...

    def check(self) -> None:
        """Raise an error if the domain still exists, but finish() would fail, as after xl has exited. Never blocks."""
        ...

    def finish(self, context: bytes, devices: bytes) -> None:
        """Load an epoch's CPU state (`context`) and device model state, and connect the devices. The domain stays
        paused. It gets the guest's name last, which proves to a later process that it is complete.
        """
        ...

    def interrupt(self) -> None:
        """Make a create() or finish() that is in progress, and any later one, fail soon."""
        ...

    def abandon(self) -> None:
        """Leave the unfinished domain for the next secondary process (orphans.py). No method is called afterwards."""
        ...

    def abort(self) -> None:
        """Destroy the domain. Later calls do nothing."""
        ...
