"""Saves a running guest to a file, and then lets it run, leaves it paused or destroys it."""

from __future__ import annotations

import os
import sys
from contextlib import ExitStack
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd import native
from checkpointd.daemon.signals import exit_on_signal
from checkpointd.hypervisor.base import PAGE_SIZE, UnsafeOptions
from checkpointd.hypervisor.factory import choose_hypervisor
from checkpointd.hypervisor.lookup import locate
from checkpointd.snapshot.writer import CaptureLimits, SnapshotWriter, refuse_disks
from checkpointd.stream import files
from checkpointd.util.errors import StateError, UsageError

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.hypervisor.base import Domain, DomainInfo
    from checkpointd.stream.records import BytesLike


# -------------------------------------------------------------------- live_save
# `checkpointd save`: writes a guest's image as `xl save` does, but stops the guest only for one short pause.


@dataclass(frozen=True, slots=True)
class SaveResult:
    nbytes: int
    pause_ns: int  # how long the guest stood still; with `stay` it still does


def save(
    domain: Domain,
    write: Callable[[BytesLike], object],
    limits: CaptureLimits,
    *,
    stay: bool,
    progress: Callable[[int, int], None],
) -> SaveResult:
    """Write an attached domain as a plain stream: live rounds until little is dirty, then one pause. With `stay` the
    guest is left suspended, in the state that the image has, until the domain is closed. Raises as Capture.begin()
    does. The guest runs on after an error, at the latest once the domain is closed.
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


# How many times over a guest's memory may be copied while it runs. A guest that writes faster needs a larger arena.
LIVE_ROUNDS = 10
SUSPEND_TIMEOUT_NS = 60_000_000_000  # as long as libxl waits for a guest that saves itself
MAPPING_BUDGET = 256 << 20  # bytes of guest memory mapped at a time
# A stream is larger than the guest's memory by one part in so many: pages that were written to after they were copied.
REPEATED = 16


class AfterSave(StrEnum):
    """What happens to the guest once the file is whole."""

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
    hypervisor: str = "auto"
    namespace: str = "primary"
    run_dir: Path = Path()
    unsafe_disk: bool = False
    unsafe_untested_xen: bool = False


def run_save(wanted: SaveOptions, progress: Callable[[int, int], None]) -> SaveResult:
    """Save a guest. Raises UsageError, HypervisorError, ProtectionLostError, StateError, StreamError.

    After an error the guest runs on, with one exception: if it was saved and then could not be destroyed, it stays
    paused, in the state that its file has.
    """
    native.self_test()
    stays = wanted.after is not AfterSave.RUN
    # Disk and image fit each other as long as the guest does nothing after the image.
    allow = UnsafeOptions(disk=wanted.unsafe_disk or stays, output=False, untested=wanted.unsafe_untested_xen)
    hypervisor = choose_hypervisor(wanted.hypervisor, wanted.run_dir, wanted.namespace, allow)
    domid, uuid = locate(wanted.guest, hypervisor.domains)
    info = hypervisor.find(domid=domid, uuid=uuid)
    if not allow.disk:
        refuse_disks(
            info, "Give --pause or --destroy, so that disks and file fit each other; or accept it: --unsafe-disk"
        )
    _check_target(wanted, info)
    with ExitStack() as stack:
        stack.enter_context(exit_on_signal())
        domain = hypervisor.attach(info.domid)
        stack.callback(domain.close)  # which lets a suspended guest go on
        with ExitStack() as unless_named:
            with files.replacing(wanted.target) as sink:
                saved = save(
                    domain,
                    sink.write,
                    CaptureLimits(wanted.arena, MAPPING_BUDGET, SUSPEND_TIMEOUT_NS, LIVE_ROUNDS),
                    stay=stays,
                    progress=progress,
                )
                if stays:
                    # Before the file gets its name: a guest that goes on beside its image would change its disks.
                    domain.pause()
                    unless_named.callback(domain.unpause)
            unless_named.pop_all()
        if wanted.after is AfterSave.DESTROY:
            hypervisor.destroy(info)
        else:
            ended = domain.ended()
    if wanted.after is not AfterSave.DESTROY:
        hypervisor.handle_shutdown(info, ended)
    return saved


def _check_target(wanted: SaveOptions, info: DomainInfo) -> None:
    path = wanted.target
    if path == "-":
        if sys.stdout.isatty():
            raise UsageError("a guest's memory does not go to a terminal: redirect standard output")
        if wanted.after is AfterSave.DESTROY:
            raise UsageError(
                "--destroy needs a file: what left by a pipe may not have arrived when the guest is gone. Give "
                "--pause, and destroy it once you have seen that the copy is whole"
            )
        return
    if os.path.exists(path) and not wanted.force:
        raise UsageError(f"{path} exists already: --force replaces it")
    directory = os.path.dirname(os.path.realpath(path))
    memory = info.ram_pages * PAGE_SIZE
    needed = memory + memory // REPEATED
    try:
        found = os.statvfs(directory)
    except OSError as error:
        raise UsageError(f"{directory}: {error.strerror}") from error
    free = found.f_bavail * found.f_frsize
    if free < needed and not path.endswith(".zst"):  # what compression leaves nobody knows
        raise StateError(
            f"{directory} has {free >> 20} MiB free, and the image of {info.name} takes about "
            f"{needed >> 20} MiB: free some, or save elsewhere"
        )
