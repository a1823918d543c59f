"""Records why the last domain of each guest has ended, because Xen keeps nothing of a domain that was destroyed.

RUN_DIR/xen/UUID.last exists for each guest whose domain was observed since the host booted. A domain that disappears
without a recorded reason was destroyed by an operator, or handled by xl's monitor process. The log of that process
then has the reason.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from checkpointd.hypervisor.base import DomainState, EndReason, LocalGuest
from checkpointd.hypervisor.xen.toolstack import xl_log
from checkpointd.util import codec
from checkpointd.util.fs import make_private_directory

log = logging.getLogger(__name__)

# s for which a guest without a domain may still get the next one. xl destroys a domain that reboots, sleeps for 2 s,
# and creates it again.
RECREATE_TIMEOUT: Final = 10.0


@codec.serializable
@dataclass(frozen=True, slots=True)
class _LastDomain:
    end: EndReason | None = None
    missing_since: float | None = None  # monotonic s, which all processes share; None: the domain was not found missing
    is_final: bool = False  # checkpointd has destroyed it, so xl creates no next one
    name: str = ""  # of the domain, if it was observed
    # The modification times of xl's logs when the domain was observed. The logs outlast a reboot, so only equality is
    # meaningful.
    logs: tuple[float, ...] = field(default=(), compare=False)

    def logged_end(self) -> EndReason | None:
        return xl_log.last_end(self.name, lambda modified: modified not in self.logs)


class LastDomains:
    """Stores why each guest's last domain has ended, in one file per guest. The agent and the engines write the files;
    a write that fails is only logged.
    """

    def __init__(self, directory: Path, clock: Callable[[], float] = time.monotonic) -> None:
        self._directory = directory
        self._clock = clock
        self._lock = threading.RLock()

    def listing(self) -> AbstractContextManager[object]:
        """Return the lock to hold from the start of a query of Xen's domains until complete() has stored its result.
        Otherwise an outdated result could recreate the record of a guest that clear() has just removed.
        """
        return self._lock

    def ended(self, uuid: str, reason: EndReason, *, is_final: bool = False) -> None:
        """Record why the guest's domain has ended. `is_final`: no toolstack is about to create the next one."""
        self._write(uuid, _LastDomain(reason, is_final=is_final))

    def clear(self, uuid: str) -> None:
        with self._lock:
            (self._directory / f"{uuid}.last").unlink(missing_ok=True)

    def complete(self, present: Mapping[str, LocalGuest]) -> dict[str, LocalGuest]:
        """Return the state of each guest by UUID: those in `present`, which have a domain, and those whose domain has
        disappeared. The latter are UNKNOWN while xl may still recreate the domain, and then have the reason for its
        end. Also updates each guest's file.
        """
        known, guests = self._read_all(), dict(present)
        for uuid, guest in present.items():
            current = _LastDomain(guest.end, name=guest.info.name if guest.info else "")
            if guest.state is DomainState.UNKNOWN:  # a domain that is built or destroyed does not change the reason
                if uuid not in known:
                    continue
                current = replace(known[uuid], missing_since=None)
            if known.get(uuid) != current:
                if guest.state is not DomainState.UNKNOWN:
                    current = replace(current, logs=xl_log.modification_times(current.name))
                self._write(uuid, current)
        for uuid in known.keys() - present.keys():
            last, now = known[uuid], self._clock()
            if last.missing_since is None:
                end = last.end or last.logged_end()
                if end is None and xl_log.is_truncated(last.name):  # nothing shows that an operator has requested it
                    end = EndReason.CRASH
                self._write(uuid, replace(last, end=end, missing_since=now))
            if not last.is_final and (last.missing_since is None or now - last.missing_since < RECREATE_TIMEOUT):
                guests[uuid] = LocalGuest(DomainState.UNKNOWN)
            else:
                guests[uuid] = LocalGuest(end=last.end or EndReason.DESTROYED)
        return guests

    def has_crashed(self, uuid: str, name: str, since: float) -> bool:
        """Return whether the last domain of a guest that now has none is known to have crashed, from the guest's file
        or xl's log. `since`: a Unix time before that domain was started.
        """
        last = self._read_all().get(uuid)
        if last and last.end and self._written_at(uuid) >= since:
            return last.end is EndReason.CRASH
        if last and last.name and not last.end:
            return last.logged_end() is EndReason.CRASH
        # No agent has observed the domain. A log with a future time is from an earlier boot.
        return xl_log.last_end(name, lambda modified: since <= modified <= time.time()) is EndReason.CRASH

    def _written_at(self, uuid: str) -> float:
        """Return the Unix time at which the guest's file UUID.last was written; the current time if it is missing."""
        try:
            return (self._directory / f"{uuid}.last").stat().st_mtime
        except OSError:
            return time.time()

    def _read_all(self) -> dict[str, _LastDomain]:
        found = {}
        for path in self._directory.glob("*.last"):
            with suppress(OSError, codec.CodecError):  # removed meanwhile
                found[path.stem] = codec.loads(_LastDomain, path.read_bytes(), lenient=True)
        return found

    def _write(self, uuid: str, last: _LastDomain) -> None:
        temporary = self._directory / f"{uuid}.{threading.get_native_id()}.new"
        try:
            make_private_directory(self._directory)
            temporary.write_bytes(codec.dumps(last))
            temporary.replace(self._directory / f"{uuid}.last")
        except OSError as error:
            log.warning(
                "Cannot record the state of the guest %s: %s. A cluster may mistake its next reboot for a shutdown. "
                "Free space in %s.",
                uuid,
                error.strerror,
                self._directory,
            )
