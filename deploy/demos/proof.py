"""Verifies a guest's memory and disk against a replay of its input log."""

from __future__ import annotations

import mmap
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from checkpointd import native
from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.hypervisor.embedded.records import GuestContext
from checkpointd.hypervisor.embedded.volume import NAME as DISK
from deploy.demos.image import read_image
from deploy.demos.replay import replay

# Pages of the buffer through which a guest is read: 16 MiB.
READ_PAGES = 4096
READ_BUDGET = 64 << 20  # bytes of mappings meanwhile


@dataclass(frozen=True, slots=True)
class ProofResult:
    """The result of a comparison with the replay, at one step of the guest."""

    step: int
    pages: int  # how many were compared
    difference: str  # "" if there is none

    @property
    def equal(self) -> bool:
        return not self.difference


class Snapshot:
    """A guest's memory as a flat image, with pfn p at byte p * PAGE_SIZE, and a bitmap of the pfns that have memory."""

    def __init__(self, nr_pfns: int) -> None:
        self.nr_pfns = nr_pfns
        self.image = mmap.mmap(-1, nr_pfns * PAGE_SIZE)
        self.populated = native.Bitmap(nr_pfns)
        self.devices: bytes | None = None  # the state of the guest's device; None: not known, and not compared

    def against(self, logs: Sequence[Path], step: int, volume: Path | None = None) -> ProofResult:
        """Compare the memory, the device, and the file `volume` with the guest's disk, if any, with a replay up to
        `step`.
        """
        with replay(logs, step) as oracle:
            difference = oracle.diff(self.image, self.bitmap())
            found = [str(difference)] if difference else []
            if volume is not None and (blocks := oracle.diff_disk(volume)):
                found.append(f"{len(blocks)} blocks of the disk different (first: block {blocks[0]})")
            if self.devices not in (None, oracle.devices):
                found.append("the device different")
            return ProofResult(step, self.populated.count(), ", ".join(found))

    def bitmap(self) -> bytes:
        data = bytearray((self.nr_pfns + 63) // 64 * 8)
        for pfn in self.populated:
            data[pfn // 8] |= 1 << pfn % 8
        return bytes(data)

    def close(self) -> None:
        self.image.close()


def read_guest(hypervisor: EmbeddedHypervisor, domid: int) -> tuple[Snapshot, int]:
    """Read the memory of an unprotected guest, and the number of its last step. Leaves the guest paused."""
    info = hypervisor.find(domid=domid)
    toolstack.pause(info)
    domain = hypervisor.attach(domid)
    mappings = native.Mappings(domain.table, info.nr_pfns, READ_BUDGET)
    arena = native.Arena(min(READ_PAGES, info.nr_pfns), info.nr_pfns)
    try:
        domain.enable_dirty_log()
        pending, carried = native.Bitmap(info.nr_pfns), native.Bitmap(info.nr_pfns)
        pending.fill()
        snapshot = Snapshot(info.nr_pfns)
        address = native.address_of(snapshot.image)
        cursor = 0
        while pending.count():
            outcome = native.precopy(domain.table, mappings, pending, carried, arena, cursor=cursor, detect_zero=False)
            if outcome.status:
                raise RuntimeError(f"Cannot read the memory of domain {domid} to verify it: {outcome.problem}")
            for record in arena.records:
                with record:
                    native.scatter(address, info.nr_pfns, snapshot.populated, record)
            carried.clear()
            cursor = outcome.cursor
        return snapshot, toolstack.query(info).step
    finally:
        arena.close()
        mappings.close()
        domain.close()


def prove_guest(run_dir: Path, domid: int, *, namespace: str = "secondary") -> ProofResult:
    """Apply prove_domain() to the guest of a pair, which has failed over at most once."""
    return prove_domain(EmbeddedHypervisor(namespace, run_dir), domid, pair_logs(run_dir, domid, namespace))


def prove_domain(hypervisor: EmbeddedHypervisor, domid: int, logs: Sequence[Path]) -> ProofResult:
    """Compare a running guest without an engine, and its disk if it has one, with a replay of `logs`, oldest first.
    Leaves the guest paused.
    """
    snapshot, step = read_guest(hypervisor, domid)
    volume = hypervisor.volumes(hypervisor.find(domid=domid)).get(DISK)
    try:
        return snapshot.against(logs, step, volume)
    finally:
        snapshot.close()


def prove_image(path: Path, logs: Sequence[Path], volume: Path | None = None) -> ProofResult:
    """Compare a committed replica, as the option keep-images writes it, with the replay up to its step. `volume`: the
    file with the guest's disk on the same host, if it has to be of the same step.
    """
    pages: dict[int, bytes | None] = {}

    def on_page(pfn: int, page_type: int, page: memoryview | None) -> None:
        pages[pfn] = None if page is None else bytes(page)

    context = GuestContext.parse(read_image(path, on_page).tail)
    snapshot = Snapshot(context.nr_pfns)
    try:
        for pfn, page in pages.items():
            if page is not None:
                snapshot.image[pfn * PAGE_SIZE : (pfn + 1) * PAGE_SIZE] = page
                snapshot.populated.add(pfn)
        return snapshot.against(logs, context.step, volume)
    finally:
        snapshot.close()


def pair_logs(run_dir: Path, domid: int, namespace: str = "secondary") -> list[Path]:
    """Return the input log of the last domain on each host of a pair, up to `namespace`. Unlike
    embedded.input_logs(), this omits earlier boots and abandoned promotions.
    """
    places = ["primary"] if namespace == "primary" else ["primary", namespace]
    return [run_dir / "embedded" / place / str(domid) / "input.log" for place in places]
