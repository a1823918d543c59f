"""A synthetic guest whose epochs are committed to a replica, for tests of the xl restorer on a fake host.

`xl_guest.py FOLDER` acts as a secondary process that tests kill at failpoints (see run_secondary()).
"""

from __future__ import annotations

import random
import struct
import sys
from dataclasses import replace
from pathlib import Path

from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.ownership import FailoverPhase, FailoverRecord
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import DomainInfo, HostIdentity
from checkpointd.hypervisor.xen.restore.receiver import XlTimeouts
from checkpointd.hypervisor.xen.restorer import XenRestorer
from checkpointd.native import DigestKey
from checkpointd.secondary.receive.budget import Budget
from checkpointd.secondary.receive.content import CONTEXT, DEVICES, PAGES, UNPOPULATED, ZERO
from checkpointd.secondary.replica import Replica
from checkpointd.util.proc import boot_id
from checkpointd.wire.stream.bodies import TscInfo
from checkpointd.wire.stream.libxl import Emulator, EmulatorId, LibxlType
from checkpointd.wire.stream.records import DomainType, RecordType
from checkpointd.wire.stream.writer import headers, record
from tests.support.fakes.page_parts import space_of
from tests.support.fakes.parts import part
from tests.support.fakes.xl import FakeDomains
from tests.support.harness.timeouts import LONG

UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
NR_PFNS = 1200  # three extents
KEY = DigestKey(bytes(range(32)))
XTAB = 0xF << 60
STATIC = headers(DomainType.HVM) + record(RecordType.STATIC_DATA_END)
CONFIG = f'{{"c_info":{{"name":"guest","uuid":"{UUID}"}}}}'
INFO = DomainInfo(UUID, 7, "guest", NR_PFNS, NR_PFNS, "xen", HostIdentity("boot", 0, 0), {"xl": CONFIG})
# PATIENT is for tests in which nothing hangs. Each of the others shortens only the timeout that a test waits for,
# because any other step may be slow on a busy machine.
PATIENT = XlTimeouts(LONG, LONG, LONG, LONG)
SHORT_DOMAIN = replace(PATIENT, domain=0.2)
SHORT_EXIT = replace(PATIENT, exit=0.2)
PATIENCE = 60.0  # s; for events that normally take milliseconds

Pages = dict[int, bytes]


def tail(epoch: int) -> bytes:
    tsc = TscInfo(0, 2_000_000, epoch * 1_000_000, 0).pack()
    return record(RecordType.X86_TSC_INFO, tsc) + record(RecordType.HVM_CONTEXT, b"registers" * 8)


def devices(epoch: int) -> bytes:
    """Return a device model state as large as QEMU's with many devices: 220 KB."""
    return record(LibxlType.EMULATOR_CONTEXT, Emulator(EmulatorId.QEMU_UPSTREAM, 0, b"%10d" % epoch * 22_000).pack())


class Guest:
    """Generates a guest's epochs, records its expected memory, and commits the epochs to a replica."""

    def __init__(self, replica: Replica, seed: int = 1) -> None:
        self.replica = replica
        self.random = random.Random(seed)
        self.memory: Pages = {}
        self.epoch = 0

    def page(self) -> bytes:
        return struct.pack("<Q", self.random.getrandbits(64)) * 512

    def run(self, pages: int = 40, *, precopy: int = 0) -> int:
        """Commit an epoch of `pages` written pages, and a tenth as many zeroed and unpopulated ones. `precopy`: pages
        in a pre-copy part.
        """
        self.epoch += 1
        for number, count in enumerate((precopy, pages) if precopy else (pages,)):
            data = {self.random.randrange(NR_PFNS): self.page() for _ in range(count)}
            zero = {self.random.randrange(NR_PFNS) for _ in range(count // 10)} - data.keys()
            gone = {self.random.randrange(NR_PFNS) for _ in range(count // 10)} - data.keys() - zero
            final = not precopy or number == 1
            made = part(self.epoch, number, final=final)
            if final:
                made.content[CONTEXT] = tail(self.epoch)
                made.content[DEVICES] = devices(self.epoch)
            if data:
                body = struct.pack(f"<II{len(data)}Q", len(data), 0, *data) + b"".join(data.values())
                made[PAGES].append(record(RecordType.PAGE_DATA, body))
            made[ZERO].append(struct.pack(f"<{len(zero)}Q", *zero))
            made[UNPOPULATED].append(struct.pack(f"<{len(gone)}Q", *(XTAB | pfn for pfn in gone)))
            for pfn in gone:
                self.memory.pop(pfn, None)
            self.memory |= dict.fromkeys(zero, bytes(4096)) | data
            self.replica.admit(made, KEY)
        assert self.replica.commit(made, KEY) == (0, ())
        return self.epoch


class Clock:
    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


def guest_of(restorer: XenRestorer, info: DomainInfo = INFO) -> Guest:
    """Return a guest without an epoch, whose replica is in a new domain. The caller closes the replica."""
    return Guest(Replica(UUID, NR_PFNS, space_of(Budget(1 << 24)), restorer.open_memory(info, STATIC)))


def maintain(restorer: XenRestorer, guest: Guest) -> None:
    """Call prepare(), and wait for the replacement of the domain that it may start."""
    assert restorer.prepare(guest.replica) is None
    restorer._opened._replacing.wait()


def assert_restored(xen: FakeDomains, guest: Guest) -> None:
    """Check that the domain has exactly the guest's pages, registers and device model state."""
    assert xen.the(UUID)["context"] == tail(guest.epoch).hex()
    assert xen.the(UUID)["qemu"] == "running"
    assert xen.pages(UUID) == guest.memory
    assert xen.devices(UUID) == devices(guest.epoch)


def runs(xen: FakeDomains) -> bool:
    domain = xen.get(UUID)
    return domain is not None and domain["pauses"] == 0


def failover_log_in(folder: Path) -> FailoverLog:
    return FailoverLog(OwnershipStore(folder))


def fenced(epoch: int, *, phase: FailoverPhase = FailoverPhase.RESTORING) -> FailoverRecord:
    """Return the record of a failover to `epoch` in term 2, after the old guest was stopped."""
    return FailoverRecord(UUID, "guest", "192.0.2.1", 2, epoch, phase, boot_id())


def run_secondary(folder: Path) -> None:
    """Resume a recorded failover. If there is none, commit three epochs and fail over."""
    domains, failover_log = FakeDomains(folder), failover_log_in(folder)
    restorer = XenRestorer(domains, folder / "incoming", failover_log, limits=PATIENT)
    left = failover_log.load(UUID)
    if left is not None:
        restorer.resume(left)
        return
    guest = with_three_epochs(guest_of(restorer))
    failover_log.begin(fenced(guest.epoch))
    restorer.start(INFO, guest.replica)


def with_three_epochs(guest: Guest) -> Guest:
    """Commit the epochs of run_secondary(). They are deterministic, so tests can recompute its memory."""
    for pages in (NR_PFNS, 30, 30):
        guest.run(pages)
    return guest


def main() -> None:
    run_secondary(Path(sys.argv[1]))


if __name__ == "__main__":
    main()
