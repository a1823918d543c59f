"""Loads the compiled half of the Xen adapter, which opens Xen's own libraries."""

from __future__ import annotations

import errno
import os
import threading
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from checkpointd.hypervisor.base import EndReason
from checkpointd.hypervisor.xen import versions
from checkpointd.native import check_up_to_date
from checkpointd.util.errors import REINSTALL_HINT, HypervisorError, NativeError

try:
    from checkpointd._xen import ffi, lib
except ImportError as error:
    raise NativeError(f"the compiled Xen adapter cannot be loaded ({error}): {REINSTALL_HINT}") from error

if TYPE_CHECKING:
    from collections.abc import Iterator

    Fired = list[tuple[str, str]]  # (path, token) of watches

__all__ = ["EMULATORS", "Xenstore", "check", "ffi", "lib", "open_libs"]

EMULATORS = b"/var/run/xen"  # where libxl puts the sockets of device models

_SOURCES = Path(__file__).parent / "csrc"
_PORT = _SOURCES.parents[2] / "csrc"
check_up_to_date(
    "checkpointd._xen",
    ffi.string(lib.CK_SOURCE_HASH).decode(),
    _SOURCES,
    _PORT / "hypervisor.h",  # whose struct it fills
    _PORT / "bitmap.h",
    _PORT / "clock.h",
    _PORT / "strict.h",
)

_lock = threading.Lock()
_opened: dict[str, Any] = {}  # opened libraries by directory; Xen's handles stay open until the process ends


def check(rc: int, doing: str) -> int:
    """Return `rc`, or raise HypervisorError if it is a negative errno; `doing` says what failed."""
    if rc < 0:
        said = ffi.string(lib.xen_libs_said()).decode(errors="replace")
        raise HypervisorError(f"{doing}: {os.strerror(-rc)}{f' ({said})' if said else ''}")
    return rc


def each_domain(libs: Any) -> Iterator[Any]:
    """Yield the `struct xen_dominfo *` of each domain except dom0. All share one piece of memory, so use each before
    the next. Raises HypervisorError.
    """
    info = ffi.new("struct xen_dominfo *")
    first = 1
    while (rc := lib.xen_domain_next(libs, first, info)) == 0:
        yield info
        first = info.domain + 1
    if rc != -errno.ESRCH:
        check(rc, "Xen does not list its domains")


def open_libs(*, untested: bool = False, directory: str = "") -> Any:
    """Open Xen's libraries and its interfaces, and return the `struct xen_libs *`, of which this process has only one.

    Raises HypervisorError if there is no Xen, an untested release (unless `untested`), no privilege, a library or
    function that is missing, or an answer of another layout than this adapter knows. `directory`: where the libraries
    are, for tests.
    """
    version = versions.running()
    versions.require_tested(version, untested=untested)
    with _lock:
        if directory not in _opened:
            _opened[directory] = _open(version, directory)
        return _opened[directory]


def _open(version: versions.XenVersion, directory: str) -> Any:
    error = ffi.new("char[512]")
    libs = lib.xen_libs_open(version.major, version.minor, directory.encode(), error, len(error))
    if libs == ffi.NULL:
        raise HypervisorError(
            f"Xen {version} is running, and its libraries cannot be used: {ffi.string(error).decode()}. "
            "Run as root in dom0, with the libxenctrl of the running release (Debian: xen-utils)"
        )
    try:
        _check_layout(libs)
    except BaseException:
        lib.xen_libs_close(libs)
        raise
    return libs


def _check_layout(libs: Any) -> None:
    """Check that Xen describes dom0 in the layout that libs.h declares."""
    info = ffi.new("struct xen_dominfo *")
    check(lib.xen_domain_state(libs, 0, info), "Xen does not describe dom0")
    sane = (
        info.domain == 0
        and not info.flags & (lib.XEN_STATE_DYING | lib.XEN_STATE_SHUTDOWN)
        and 0 < info.tot_pages <= info.max_pages
        and 0 < info.nr_online_vcpus <= info.max_vcpu_id + 1 <= 1 << 16
        and 32 <= info.gpaddr_bits <= 64
    )
    if not sane:
        raise HypervisorError(
            "Xen's description of dom0 makes no sense in the layout that this adapter was made for: "
            "its libraries are not of a release that checkpointd knows"
        )


class Xenstore:
    """A connection to xenstored. Any thread may call it, but only one may read which watches have fired."""

    def __init__(self, libs: Any) -> None:
        self._libs = libs
        self._handle = libs.xs_open(0)
        if self._handle == ffi.NULL:
            raise HypervisorError(
                f"xenstored does not answer ({os.strerror(ffi.errno)}): is it running, and are you root?"
            )

    @property
    def handle(self) -> Any:
        """The `struct xen_store *`, for functions of `lib`; valid until close()."""
        if self._handle is None:
            raise HypervisorError("the connection to xenstored is closed")
        return self._handle

    def read(self, path: str, transaction: int = 0) -> str | None:
        """Return the value at `path`, or None if there is none. A guest may have written any bytes: all are kept."""
        length = ffi.new("unsigned *")
        value = self._libs.xs_read(self.handle, transaction, path.encode(), length)
        if value == ffi.NULL:
            if ffi.errno in (errno.ENOENT, errno.EACCES):
                return None
            raise self._error(f"cannot read {path}")
        try:
            return bytes(ffi.buffer(value, length[0])).decode(errors="surrogateescape")
        finally:
            lib.free(value)

    def write(self, path: str, value: str, transaction: int = 0) -> None:
        data = value.encode(errors="surrogateescape")
        if not self._libs.xs_write(self.handle, transaction, path.encode(), data, len(data)):
            raise self._error(f"cannot write {path}")

    def list(self, path: str, transaction: int = 0) -> list[str]:
        """Return the names of the nodes right below `path`."""
        number = ffi.new("unsigned *")
        names = self._libs.xs_directory(self.handle, transaction, path.encode(), number)
        if names == ffi.NULL:
            if ffi.errno in (errno.ENOENT, errno.EACCES):
                return []
            raise self._error(f"cannot list {path}")
        try:
            return [ffi.string(names[i]).decode() for i in range(number[0])]
        finally:
            lib.free(names)

    @contextmanager
    def transaction(self) -> Iterator[Transaction]:
        """Make one transaction of the reads and writes in the `with` block. All its writes take effect at once, or none
        does if somebody else wrote meanwhile: Transaction.done says which.
        """
        number = self._libs.xs_transaction_start(self.handle)
        if number == 0:
            raise self._error("xenstored begins no transaction")
        transaction = Transaction(number)
        try:
            yield transaction
        except BaseException:
            self._libs.xs_transaction_end(self.handle, number, True)
            raise
        ok = self._libs.xs_transaction_end(self.handle, number, False)
        if not ok and ffi.errno != errno.EAGAIN:
            raise self._error("xenstored does not end a transaction")
        transaction.done = bool(ok)

    def watch(self, path: str, token: str) -> None:
        """Watch `path`: fired() returns (path, token) for each change at or below it, and once at the beginning."""
        if not self._libs.xs_watch(self.handle, path.encode(), token.encode()):
            raise self._error(f"cannot watch {path}")

    def unwatch(self, path: str, token: str) -> None:
        if not self._libs.xs_unwatch(self.handle, path.encode(), token.encode()):
            raise self._error(f"cannot stop watching {path}")

    def fileno(self) -> int:
        """Return a descriptor that is readable once a watch has fired."""
        return int(self._libs.xs_fileno(self.handle))

    def fired(self) -> Fired:
        """Return the watches that have fired since the last call, as (path, token). Does not wait."""
        found: Fired = []
        while True:
            pair = self._libs.xs_check_watch(self.handle)
            if pair == ffi.NULL:
                return found
            found.append((ffi.string(pair[0]).decode(), ffi.string(pair[1]).decode()))
            lib.free(pair)

    def close(self) -> None:
        if self._handle is not None:
            self._libs.xs_close(self._handle)
            self._handle = None

    def _error(self, doing: str) -> HypervisorError:
        return HypervisorError(f"xenstore: {doing}: {os.strerror(ffi.errno)}")


class Transaction:
    """A transaction of a Store. Give its `number` to each read and write in it. `done` says afterwards whether it took
    effect.
    """

    def __init__(self, number: int) -> None:
        self.number = number
        self.done = False


# -------------------------------------------------------------------- shutdown_reason
# Translates Xen's reasons for the end of a domain into those of the port. (Pure.)


_REASONS: Final = {
    lib.XEN_SHUTDOWN_POWEROFF: EndReason.POWEROFF,
    lib.XEN_SHUTDOWN_REBOOT: EndReason.REBOOT,
    lib.XEN_SHUTDOWN_CRASH: EndReason.CRASH,
    lib.XEN_SHUTDOWN_WATCHDOG: EndReason.CRASH,
    # The toolstack rebuilds the domain around the same memory, with another p2m: as good as a new one.
    lib.XEN_SHUTDOWN_SOFT_RESET: EndReason.REBOOT,
}


def end_reason(flags: int) -> EndReason | None:
    """Return why a domain with these flags (`struct xen_dominfo`) has ended. None: it lives, suspended or not."""
    if flags & lib.XEN_STATE_SHUTDOWN:
        code = flags >> 16 & 0xFF
        if code in _REASONS:
            return _REASONS[code]
        if code != lib.XEN_SHUTDOWN_SUSPEND:
            return EndReason.CRASH  # a reason that the guest has made up
    return EndReason.DESTROYED if flags & lib.XEN_STATE_DYING else None
