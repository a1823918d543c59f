"""Loads the C extension of the Xen backend, opens Xen's libraries, and wraps xenstore and domain queries."""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from checkpointd.hypervisor.base import EndReason
from checkpointd.hypervisor.xen.core import temporary, versions
from checkpointd.native import check_up_to_date
from checkpointd.util.errors import BUG_HINT, REINSTALL_HINT, HypervisorError, NativeError

try:
    from checkpointd._xen import ffi, lib
except ImportError as error:
    raise NativeError(f"Cannot load the C extension of the Xen backend: {error}. {REINSTALL_HINT}") from error

if TYPE_CHECKING:
    Fired = list[tuple[str, str]]  # (path, token) of watches

__all__ = ["EMULATORS", "Xenstore", "check", "ffi", "lib", "open_libs"]

EMULATORS = b"/var/run/xen"  # where libxl puts the sockets of device models

_SOURCES = Path(__file__).parents[1] / "csrc"
_COMMON = _SOURCES.parents[2] / "native" / "csrc"
check_up_to_date(
    "checkpointd._xen",
    ffi.string(lib.CK_SOURCE_HASH).decode(),
    _SOURCES,
    _COMMON / "hypervisor.h",  # the extension implements its function table
    _COMMON / "bitmap.h",
    _COMMON / "clock.h",
    _COMMON / "strict.h",
)

_lock = threading.Lock()
_opened: dict[str, Any] = {}  # opened libraries by directory; Xen's handles stay open until the process ends


def check(rc: int, failure: str) -> int:
    """Return `rc`, or raise HypervisorError if it is a negative errno. `failure` starts the message."""
    if rc < 0:
        logged = ffi.string(lib.xen_libs_last_error()).decode(errors="replace")
        cause = os.strerror(-rc) + (f" ({logged})" if logged else "")
        raise HypervisorError(f"{failure}: {cause}. If this persists, check `xl list` and `xl dmesg`.")
    return rc


def each_domain(libs: Any, kind: temporary.Kind | None = None) -> Iterator[Any]:
    """Yield the `struct xen_dominfo *` of each domain except dom0 and temporary domains; with `kind`, of each
    temporary domain of that kind. The buffer is reused between iterations. Raises HypervisorError.
    """
    info = ffi.new("struct xen_dominfo *")
    first = 1
    while (rc := lib.xen_domain_next(libs, first, info)) == 0:
        if temporary.kind_of(ffi.buffer(info.handle)[:]) is kind:
            yield info
        first = info.domain + 1
    if rc != -errno.ESRCH:
        check(rc, "Cannot list the Xen domains")


def hvm_context(libs: Any, domid: int) -> bytes:
    """Return the domain's current registers, as the body of HVM_CONTEXT. Raises HypervisorError."""
    failure = f"Cannot read the registers of domain {domid}"
    buffer = ffi.new("uint8_t[]", check(lib.xen_get_context(libs, domid, ffi.NULL, 0), failure))
    return bytes(ffi.buffer(buffer, check(lib.xen_get_context(libs, domid, buffer, len(buffer)), failure)))


def hvm_param(libs: Any, domid: int, index: int) -> int:
    """Return the domain's HVM parameter with this number in public/hvm/params.h. Raises HypervisorError."""
    value = ffi.new("uint64_t *")
    check(lib.xen_get_param(libs, domid, index, value), f"Cannot read HVM parameter {index} of domain {domid}")
    return int(value[0])


def open_libs(*, directory: str = "") -> Any:
    """Open Xen's libraries and interfaces, and return the process-wide `struct xen_libs *`.

    Raises HypervisorError without Xen or privileges, under XAPI, on a release before versions.OLDEST, if a
    library or function is missing, or if a structure has an unexpected layout. `directory`: the library path in tests.
    """
    version = versions.running()
    versions.refuse_xapi()
    versions.require_supported(version)
    with _lock:
        if directory not in _opened:
            _opened[directory] = _open(version, directory)
        return _opened[directory]


def _open(version: versions.XenVersion, directory: str) -> Any:
    error = ffi.new("char[512]")
    libs = lib.xen_libs_open(version.major, version.minor, directory.encode(), error, len(error))
    if libs == ffi.NULL:
        raise HypervisorError(
            f"Cannot use the libraries of the running Xen {version}: {ffi.string(error).decode()}. "
            "Run as root in dom0, and install the libxenctrl of the running release (Debian: xen-utils)."
        )
    try:
        _check_layout(libs)
    except BaseException:
        lib.xen_libs_close(libs)
        raise
    return libs


def _check_layout(libs: Any) -> None:
    """Raise HypervisorError if dom0's domain info is implausible, a sign that libs.h does not match this Xen."""
    info = ffi.new("struct xen_dominfo *")
    check(lib.xen_domain_state(libs, 0, info), "Cannot query dom0")
    sane = (
        info.domain == 0
        and not info.flags & (lib.XEN_STATE_DYING | lib.XEN_STATE_SHUTDOWN)
        and 0 < info.tot_pages <= info.max_pages
        and 0 < info.nr_online_vcpus <= info.max_vcpu_id + 1 <= 1 << 16
        and 32 <= info.gpaddr_bits <= 64
    )
    if not sane:
        raise HypervisorError(
            "Xen's domain info for dom0 has an unexpected layout. The installed Xen libraries are not supported. "
            "Install a supported Xen release."
        )


class Xenstore:
    """A connection to xenstored. Thread-safe, except that only one thread may call fired()."""

    def __init__(self, libs: Any) -> None:
        self._libs = libs
        self._handle = libs.xs_open(0)
        if self._handle == ffi.NULL:
            raise HypervisorError(
                f"Cannot connect to xenstored: {os.strerror(ffi.errno)}. Check that it is running, and run as root."
            )

    @property
    def handle(self) -> Any:
        """The `struct xen_store *`, for functions of `lib`; valid until close()."""
        if self._handle is None:
            raise HypervisorError(
                f"The connection to xenstored is closed. Using it afterwards is an internal error. {BUG_HINT}"
            )
        return self._handle

    def read(self, path: str, transaction: int = 0) -> str | None:
        """Return the value at `path`, or None. Preserves arbitrary bytes, which a guest may have written."""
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
        """Return the names of the children of `path`."""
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
        """Run the `with` block as one transaction. It is discarded on a conflicting write; Transaction.done reports
        whether it was committed.
        """
        number = self._libs.xs_transaction_start(self.handle)
        if number == 0:
            raise self._error("cannot start a transaction")
        transaction = Transaction(number)
        try:
            yield transaction
        except BaseException:
            self._libs.xs_transaction_end(self.handle, number, True)
            raise
        ok = self._libs.xs_transaction_end(self.handle, number, False)
        if not ok and ffi.errno != errno.EAGAIN:
            raise self._error("cannot commit a transaction")
        transaction.done = bool(ok)

    def watch(self, path: str, token: str) -> None:
        """Watch `path`: fired() returns (path, token) for each change at or below it, and once initially."""
        if not self._libs.xs_watch(self.handle, path.encode(), token.encode()):
            raise self._error(f"cannot watch {path}")

    def unwatch(self, path: str, token: str) -> None:
        if not self._libs.xs_unwatch(self.handle, path.encode(), token.encode()):
            raise self._error(f"cannot stop watching {path}")

    def introduce(self, domid: int, pfn: int, port: int) -> None:
        """Make xenstored serve the domain's ring at `pfn` through the event channel `port`."""
        if not self._libs.xs_introduce_domain(self.handle, domid, pfn, port):
            raise self._error(f"cannot introduce domain {domid}")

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
        return HypervisorError(
            f"xenstore: {doing}: {os.strerror(ffi.errno)}. If this persists, check that xenstored responds: "
            "`xenstore-ls /local/domain/0`."
        )


class Transaction:
    """A xenstore transaction. Pass `number` to each read and write. Afterwards, `done` is whether it was committed."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.done = False


_REASONS: Final = {
    lib.XEN_SHUTDOWN_POWEROFF: EndReason.POWEROFF,
    lib.XEN_SHUTDOWN_REBOOT: EndReason.REBOOT,
    lib.XEN_SHUTDOWN_CRASH: EndReason.CRASH,
    lib.XEN_SHUTDOWN_WATCHDOG: EndReason.CRASH,
    # The toolstack rebuilds the domain around the same memory, with a new p2m, which is equivalent to a reboot here.
    lib.XEN_SHUTDOWN_SOFT_RESET: EndReason.REBOOT,
}


def shutdown_reason(code: int) -> EndReason | None:
    """Translate Xen's shutdown code; None: a suspend. The guest may choose an unknown code, which counts as a crash."""
    return None if code == lib.XEN_SHUTDOWN_SUSPEND else _REASONS.get(code, EndReason.CRASH)


def end_reason(flags: int) -> EndReason | None:
    """Return why a domain with these `struct xen_dominfo` flags has terminated; None if it is running or suspended."""
    if flags & lib.XEN_STATE_SHUTDOWN and (reason := shutdown_reason(flags >> 16 & 0xFF)):
        return reason
    return EndReason.DESTROYED if flags & lib.XEN_STATE_DYING else None
