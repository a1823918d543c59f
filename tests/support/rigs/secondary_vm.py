"""An embedded guest and its secondary VM, without the daemons. The test takes the checkpoints and relays the feed."""

from __future__ import annotations

import os
import select
import signal
from contextlib import ExitStack, closing
from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd.devices.net.packet_feed import MAX_RECORD, FeedRecord, RecordKind, decode_records
from checkpointd.ha.failover_log import FailoverLog
from checkpointd.hypervisor.base import PAGE_SIZE, DomainInfo
from checkpointd.hypervisor.embedded.secondary_host import ADDRESS_BYTES
from checkpointd.hypervisor.local_memory import LocalMemory
from checkpointd.native import Bitmap
from checkpointd.util.closing import Closing
from deploy.demos.kv import UdpTransport
from deploy.demos.proof import ProofResult, prove_domain
from tests.support.rigs.backends import Table
from tests.support.rigs.embedded_guests import Image, Side, capture
from tests.support.rigs.host_processes import PATIENCE, wait_exit

if TYPE_CHECKING:
    from checkpointd.devices.block.overlay import DiskOverlay


class ImageReplica:
    """A ReplicaView whose epochs are complete images of the guest."""

    def __init__(self, nr_pfns: int, memory: LocalMemory) -> None:
        self.nr_pfns = nr_pfns
        self.epoch: int | None = None
        self.context = self.devices = b""
        self.populated = Bitmap(nr_pfns)
        self.lock = memory.lock
        self.changed: Bitmap | None = None
        self.is_complete = True
        self.fd, self.address = memory.fd, memory.address

    def commit(self, image: Image) -> None:
        populated = Bitmap.from_bytes(self.nr_pfns, image.populated)
        with self.lock:
            for pfn in range(self.nr_pfns):
                page = image.memory[pfn * PAGE_SIZE : (pfn + 1) * PAGE_SIZE]
                ballooned = (pfn in populated) != (pfn in self.populated)
                if ballooned or page != os.pread(self.fd, PAGE_SIZE, pfn * PAGE_SIZE):
                    os.pwrite(self.fd, page, pfn * PAGE_SIZE)
                    if self.changed is not None:
                        self.changed.add(pfn)
            self.populated, self.context, self.devices = populated, image.context, image.devices
            self.epoch = (self.epoch or 0) + 1


class BothVms(Closing):
    """Attaches to the running guest `info`, and starts its secondary VM from a first checkpoint."""

    def __init__(
        self, sides: tuple[Side, Side], info: DomainInfo, state_dir: Path, overlay: DiskOverlay | None = None
    ) -> None:
        self._primary, self._secondary = sides
        self.info = info
        with ExitStack() as stack:
            self.domain = stack.enter_context(closing(self._primary.hypervisor.attach(info.domid)))
            self._feed = stack.enter_context(self.domain.output.open_feed())
            self.client = stack.enter_context(closing(UdpTransport(str(info.config["address"]))))
            hypervisor = self._secondary.hypervisor
            self.restorer = hypervisor.restorer(FailoverLog(hypervisor.records(state_dir)))
            self.memory = stack.enter_context(closing(self.restorer.open_memory(info, b"")))
            self.replica = ImageReplica(info.nr_pfns, self.memory)
            self.vm = stack.enter_context(closing(self.restorer.secondary_vm(info, overlay)))
            self.checkpoint()
            self.vm.rollback(self.replica)
            self._stack = stack.pop_all()
        self._sequence = 0

    @property
    def vm_pid(self) -> int:
        assert self.vm._process is not None
        return self.vm._process.pid

    def checkpoint(self) -> None:
        """Commit the primary VM's state, and skip the feed's records up to it."""
        self.replica.commit(capture(self.domain, resume=False))
        table = Table(self.domain)
        table.close_output()
        while select.select([self._feed], [], [], 0)[0]:
            self._feed.recv(MAX_RECORD)
        assert table.resume() == 0

    def record(self) -> FeedRecord:
        """Wait for the next record of the packet feed."""
        assert select.select([self._feed], [], [], PATIENCE)[0], "no record"
        (record,) = decode_records(self._feed.recv(MAX_RECORD))
        return record

    def request(self, text: str, *, relay: bool = True) -> bytes:
        """Send a request to the primary VM, and return its reply as a frame. `relay`: pass the input on."""
        self._sequence += 1
        self.client.send(f"c {self._sequence} {text}".encode())
        while (record := self.record()).kind is RecordKind.INPUT:
            assert not relay or self.vm.send(record.interface, record.data)
        return record.data

    def output(self) -> bytes:
        """Wait for the secondary VM's only frame."""
        assert select.select([self.vm], [], [], PATIENCE)[0], "no output"
        ((interface, frame),) = self.vm.receive()
        assert interface == 0
        return frame

    def compare(self, text: str) -> str:
        """Check that both VMs send the same reply to a request, and return the reply from "ok" on."""
        frame = self.request(text)
        assert self.output() == frame
        return frame[ADDRESS_BYTES:].decode().split(" ", 3)[3]

    def kill_primary(self) -> None:
        wait_exit(self.info.host.pid, signal.SIGKILL)

    def prove(self, promoted: DomainInfo) -> ProofResult:
        """Compare the promoted guest with the replay of both input logs."""
        logs = [self._primary.log(self.info), self._secondary.log(promoted)]
        return prove_domain(self._secondary.hypervisor, promoted.domid, logs)

    def close(self) -> None:
        self._stack.close()
