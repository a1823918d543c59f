"""`checkpointd save`: writes a guest's image as `xl save` does, but suspends the guest for only one short pause."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from checkpointd import native
from checkpointd.admin.snapshot.writer import CaptureLimits, SnapshotWriter
from checkpointd.daemon.signals import exit_on_signal
from checkpointd.hypervisor.base import PAGE_SIZE, Domain, DomainInfo, UnsafeOptions
from checkpointd.hypervisor.factory import choose_hypervisor
from checkpointd.hypervisor.lookup import locate
from checkpointd.util.errors import StateError, UnsupportedGuestError, UsageError
from checkpointd.wire.stream import file_io
from checkpointd.wire.stream.records import BytesLike

PRECOPY_ITERATIONS = 10  # in multiples of the guest's memory. A guest that writes faster needs a larger arena
SUSPEND_TIMEOUT_NS = 60_000_000_000  # as in libxl
MAPPING_BUDGET = 256 << 20  # bytes of guest memory mapped at a time
RESENT_DIVISOR = 16  # an image is estimated to exceed the guest's memory by 1/16, for pages that are copied twice


@dataclass(frozen=True, slots=True)
class SaveResult:
    nbytes: int
    pause_ns: int  # from the suspend request for the final copy to its end


def save(
    domain: Domain,
    write: Callable[[BytesLike], object],
    limits: CaptureLimits,
    *,
    stay: bool,
    progress: Callable[[int, int], None],
) -> SaveResult:
    """Pass a domain's image to `write` as a migration stream, with pre-copy and one pause. `progress` is called with
    the pages copied and the total. With `stay`, the guest stays suspended until the domain is closed. Raises
    HypervisorError, ProtectionLostError and the errors of `write`; the guest then resumes, at the latest when the
    domain is closed.
    """
    nbytes = 0

    def count(part: BytesLike) -> None:
        nonlocal nbytes
        write(part)
        nbytes += memoryview(part).nbytes

    capture = SnapshotWriter(domain, count, limits, progress=progress)
    try:
        capture.begin()
        outcome = capture.take(stay=stay)
        capture.end()
    finally:
        capture.close()
    return SaveResult(nbytes, outcome.pause_ns)


class AfterSave(StrEnum):
    """What happens to the guest once the file is complete."""

    RUN = "run"
    PAUSE = "pause"
    DESTROY = "destroy"


@dataclass(frozen=True, slots=True, kw_only=True)
class SaveOptions:
    """The options of `checkpointd save`."""

    target: str
    guest: str  # name, domain ID or UUID
    after: AfterSave = AfterSave.RUN
    force: bool = False
    arena: int = 64 << 20  # bytes
    namespace: str = "primary"
    run_dir: Path = Path()
    unsafe_disk: bool = False
    unsafe_untested_xen: bool = False


def run_save(options: SaveOptions, progress: Callable[[int, int], None]) -> SaveResult:
    """Save a guest. Raises UsageError, HypervisorError, ProtectionLostError, StateError, StreamError.

    After an error the guest keeps running, unless it was saved and could not be destroyed. It then stays paused in the
    saved state.
    """
    native.self_test()
    stays = options.after is not AfterSave.RUN
    # The disks match the image as long as the guest does not run afterwards.
    allow = UnsafeOptions(disk=options.unsafe_disk or stays, output=False, untested=options.unsafe_untested_xen)
    hypervisor = choose_hypervisor("auto", options.run_dir, options.namespace, allow)
    domid, uuid = locate(options.guest, hypervisor.domains)
    info = hypervisor.find(domid=domid, uuid=uuid)
    if info.disks and not allow.disk:
        raise UnsupportedGuestError(
            f"{info.name} has writable disks ({', '.join(info.disks)}), but the file would contain only its memory. "
            "Restoring it with newer disks corrupts the guest's file systems. Use --pause or --destroy to keep the "
            "disks consistent with the file, or accept the risk with --unsafe-disk."
        )
    _check_target(options, info)
    hypervisor.keep_shutdown_actions(info.uuid)
    with ExitStack() as stack:
        stack.enter_context(exit_on_signal())
        domain = hypervisor.attach(info.domid)
        stack.callback(domain.close)  # resumes a suspended guest
        with ExitStack() as unless_named:
            with file_io.replacing(options.target, exist_ok=options.force) as sink:
                saved = save(
                    domain,
                    sink.write,
                    CaptureLimits(options.arena, MAPPING_BUDGET, SUSPEND_TIMEOUT_NS, PRECOPY_ITERATIONS),
                    stay=stays,
                    progress=progress,
                )
                if stays:
                    # Pause before the file gets its final name: a running guest would change its disks.
                    domain.pause()
                    unless_named.callback(domain.unpause)
            unless_named.pop_all()
        if options.after is AfterSave.DESTROY:
            hypervisor.destroy(info)
    return saved


def _check_target(options: SaveOptions, info: DomainInfo) -> None:
    path = options.target
    if path == "-":
        if sys.stdout.isatty():
            raise UsageError("Cannot write guest memory to a terminal. Redirect standard output.")
        if options.after is AfterSave.DESTROY:
            raise UsageError(
                "--destroy needs a file, because data written to a pipe can still be lost. Use --pause, and destroy "
                "the guest after you have verified the copy."
            )
        return
    if os.path.exists(path) and not options.force:
        raise UsageError(f"{path} already exists. Use --force to replace it.")
    directory = os.path.dirname(os.path.realpath(path))
    memory = info.ram_pages * PAGE_SIZE
    needed = memory + memory // RESENT_DIVISOR
    try:
        found = os.statvfs(directory)
    except OSError as error:
        raise UsageError(
            f"{directory}: {error.strerror}. Nothing was saved. Choose an existing directory that this user can access."
        ) from error
    free = found.f_bavail * found.f_frsize
    if free < needed and not path.endswith(".zst"):  # the compressed size is unknown
        raise StateError(
            f"{directory} has {free >> 20} MiB free, but the image of {info.name} takes about {needed >> 20} MiB. "
            "Free some space, or save to another file system."
        )
