"""Finds the domains of a guest on this host, and pauses, unpauses, shrinks or destroys them."""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import subprocess
import uuid as uuids
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.hypervisor.xen.devices import interfaces_of
from checkpointd.hypervisor.xen.lib import Xenstore, check, each_domain, ffi, lib
from checkpointd.hypervisor.xen.toolstack.adjust_config import SLACK
from checkpointd.util.errors import HypervisorError

if TYPE_CHECKING:
    from collections.abc import Sequence

log = logging.getLogger(__name__)

# s; how long to wait for the end of an xl that was killed. It ends at once, unless it hangs in the kernel.
KILL = 1.0


@dataclass(frozen=True, slots=True)
class DomainEntry:
    """A domain that was found on this host."""

    domid: int
    name: str
    paused: bool  # by a toolstack, once or several times


class LocalXenDomains:
    """Looks at this host's domains and acts on them, through Xen, xenstored and xl. Every call raises HypervisorError
    if it fails.
    """

    def __init__(self, libs: Any) -> None:
        """Connect to xenstored. `libs`: what lib.open_libs() returns."""
        self._libs = libs
        self._store = Xenstore(libs)

    def all_of(self, uuid: str) -> list[DomainEntry]:
        """Return the domains with this UUID that are not dying, the oldest first. There may be several, because the
        toolstack lets anybody start another one under another name.
        """
        handle = uuids.UUID(uuid).bytes
        return [
            DomainEntry(info.domain, self._name(info), bool(info.flags & lib.XEN_STATE_PAUSED))
            for info in each_domain(self._libs)
            if bytes(ffi.buffer(info.handle)) == handle and not info.flags & lib.XEN_STATE_DYING
        ]

    def has_name(self, name: str) -> bool:
        """Tell whether any domain of this host has this name."""
        return any(self._name(info) == name for info in each_domain(self._libs))

    def _name(self, info: Any) -> str:
        return self._store.read(f"/local/domain/{info.domain}/name") or ""

    def pause(self, domid: int) -> None:
        """Pause the domain. Xen counts such pauses, and the domain runs only once each was taken back by unpause()."""
        check(lib.xen_pause(self._libs, domid), f"domain {domid} cannot be paused")

    def unpause(self, domid: int) -> None:
        """Take back one pause. The domain runs once none is left."""
        check(lib.xen_unpause(self._libs, domid), f"domain {domid} cannot be unpaused")

    def drop_pages(self, domid: int, pfns: Sequence[int]) -> None:
        """Take back the memory behind these pfns. Each of them must have memory (XENMEM_decrease_reservation)."""
        frames = ffi.new("unsigned long[]", list(pfns))
        check(
            lib.xen_take_pages(self._libs, domid, frames, len(pfns)),
            f"{len(pfns)} pages of domain {domid} cannot be taken back",
        )

    def interfaces(self, domid: int) -> dict[str, str]:
        """Return the domain's network interfaces in dom0, each with the MAC address of the guest behind it."""
        return interfaces_of(self._store, domid)

    def lower_target(self, domid: int, pages: int) -> None:
        """Lower the target of the guest's balloon to the `pages` that the guest has, so that it takes no more memory. A
        target that is higher only by rounding, and by what libxl allows beyond it, is left as it is.
        """
        text = self._store.read(f"/local/domain/{domid}/memory/target") or ""
        target = int(text) if text.isdecimal() else 0  # KiB; 0: nothing is said of it
        size = pages * PAGE_SIZE // 1024 // 1024 * 1024  # KiB, whole MiB: libxl builds guests of no other size
        if target > size + 2 * SLACK:
            self._store.write(f"/local/domain/{domid}/memory/target", str(size))
            log.warning(
                "domain %d stays at %d MiB: it had %d when its last session began, and `xl mem-set` gives them back",
                domid,
                size // 1024,
                target // 1024,
            )

    def destroy(self, domid: int, timeout: float) -> None:
        """Destroy the domain and all that libxl has for it, within `timeout` seconds. An xl that hangs is killed, and
        not waited for, because it may hang in the kernel for ever.
        """
        try:
            process = subprocess.Popen(
                ("xl", "destroy", str(domid)),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                start_new_session=True,  # a group of its own: its scripts are killed with it
            )
        except OSError as error:
            raise HypervisorError(f"cannot run xl ({error.strerror}): install xen-utils") from None
        assert process.stderr is not None, "asked for"
        try:
            _, said = process.communicate(timeout=timeout)
        except subprocess.TimeoutExpired:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(KILL)
            raise HypervisorError(
                f"`xl destroy {domid}` has not ended within {timeout:g} s: killed; try it by hand"
            ) from None
        finally:
            process.stderr.close()
        if process.returncode:
            text = said.decode(errors="replace").strip()
            raise HypervisorError(f"`xl destroy {domid}` failed: {text}")

    def close(self) -> None:
        self._store.close()
