"""The drivers of a scripted virtio guest: a legacy NIC and a modern SCSI controller, with the features that Linux uses.

Their whole state is in guest memory, so a new VirtioGuest continues from a checkpoint. Section numbers are those of
VIRTIO 1.2.
"""

from __future__ import annotations

import select
import struct
import threading
from collections.abc import Callable
from typing import NamedTuple

from tests.support.harness.processes import until
from tests.support.rigs.virtio_qemu import PAGE, VCPUS, Space, VirtioQemu

SLOTS = 16  # buffers of a queue, which are used in turn
SLOT_BYTES, SLOT_DESCRIPTORS = 2 * PAGE, 4
RING_BYTES = 8 * PAGE  # for 1,024 entries in the legacy layout. The driver keeps their number in the last two bytes
QUEUE_BYTES = RING_BYTES + SLOTS * SLOT_BYTES
NEXT, WRITABLE = 1, 2  # flags of a descriptor (2.7.5)
ACKNOWLEDGED, DRIVER_OK, FEATURES_OK = 0x3, 0x4, 0x8  # the device status (2.1)

# Feature bits (5.1.3, 5.6.3 and 6).
CTRL_VLAN, EVENT_INDEX, VERSION_1, PACKED = 1 << 19, 1 << 29, 1 << 32, 1 << 34
NET_FEATURES = sum(1 << bit for bit in (5, 15, 16, 17, 18, 21, 27)) | EVENT_INDEX  # among them the control queue
SCSI_FEATURES = 0x6 | EVENT_INDEX | VERSION_1  # HOTPLUG and CHANGE

NET_HEADER = bytes(12)
ETHERNET_HEADER = b"\xff" * 6 + b"\x02" * 6 + b"\x88\xb5"  # a broadcast, with the EtherType for experiments
RECEIVE_BYTES = 2048
LUN = b"\x01\x00\x40\x00"  # target 0, unit 0 (5.6.6.1)
RESPONSE_AT, RESPONSE_BYTES, DATA_AT = 256, 108, PAGE  # in the slot of a SCSI request
BLOCK = 4096  # bytes in each read and write
SECTORS = BLOCK // 512
GOOD, CHECK_CONDITION = 0, 2  # SCSI status
WCE = 4  # the bit of the caching page that enables the write cache


class Device(NamedTuple):
    slot: int  # on the PCI bus
    ports: int  # BAR 0: the legacy interface (4.1.4.10)
    msix: int  # BAR 1
    modern: int  # BAR 4: QEMU has the common configuration (4.1.4.3) at its start, and the doorbells at 0x3000
    vector: int  # for changes of the configuration; those of the queues follow
    rings: int  # the guest-physical address of its first queue


# libxl gives the NIC no address, and no other device precedes it here.
NIC = Device(2, 0xC000, 0xF000_0000, 0, 0x40, 1 << 20)
SCSI = Device(0x10, 0xC100, 0xF100_0000, 0xF101_0000, 0x50, NIC.rings + 3 * QUEUE_BYTES)


class Part(NamedTuple):
    """A part of a buffer."""

    offset: int  # in its slot
    length: int
    flags: int = 0


def ring_addresses(descriptors: int, size: int) -> tuple[int, int]:
    """Return the addresses of the available and the used ring, in the legacy layout (2.7.2)."""
    available = descriptors + 16 * size
    return available, -(-(available + 6 + 2 * size) // PAGE) * PAGE


class Queue:
    """A split ring (2.7). `used_event` also serves as the count of the buffers that the driver has taken back."""

    def __init__(self, guest: VirtioGuest, device: Device, number: int) -> None:
        self._guest, self.device, self.number = guest, device, number
        self.descriptors = device.rings + number * QUEUE_BYTES
        self.vector = device.vector + 1 + number
        self.resize(guest.load_index(self.descriptors + RING_BYTES - 2))

    def resize(self, size: int) -> None:
        """Set the number of entries, which differs between releases of QEMU."""
        self._guest.store_index(self.descriptors + RING_BYTES - 2, size)
        self.size, (self.available, self.used) = size, ring_addresses(self.descriptors, size)
        self._used_event = self.available + 4 + 2 * size

    @property
    def added(self) -> int:
        return self._guest.load_index(self.available + 2)

    @property
    def completed(self) -> int:
        return self._guest.load_index(self.used + 2)

    @property
    def taken(self) -> int:
        return self._guest.load_index(self._used_event)

    def address(self, slot: int) -> int:
        return self.descriptors + RING_BYTES + slot * SLOT_BYTES

    @property
    def next_slot(self) -> int:
        return self.added % SLOTS

    def add(self, *parts: Part) -> None:
        """Make the next slot available, without a notification."""
        head = self.next_slot * SLOT_DESCRIPTORS
        for number, part in enumerate(parts, head):
            flags = part.flags | NEXT * (number + 1 < head + len(parts))
            descriptor = struct.pack(
                "<QIHH", self.address(self.next_slot) + part.offset, part.length, flags, number + 1
            )
            self._guest.store(self.descriptors + 16 * number, descriptor)
        self._guest.store_index(self.available + 4 + 2 * (self.added % self.size), head)
        self._guest.store_index(self.available + 2, self.added + 1)

    def notify(self) -> None:
        if self.device.modern:
            doorbell = Space.MEMORY, self.device.modern + 0x3000 + 4 * self.number
        else:
            doorbell = Space.PORT, self.device.ports + 16
        self._guest.qemu.io(*doorbell, 2, self.number, vcpu=self.added % VCPUS)

    def notify_if_asked(self) -> None:
        """Follow add(), unless the device has suppressed notifications by `avail_event` (2.7.10)."""
        with threading.Lock():  # a memory barrier
            if self._guest.load_index(self.used + 4 + 8 * self.size) == self.added - 1:
                self.notify()

    def take(self) -> tuple[int, int] | None:
        """Return the slot of the next used buffer, and the number of bytes that the device has written to it."""
        if self.taken == self.completed:
            return None
        head, length = struct.unpack("<II", self._guest.load(self.used + 4 + 8 * (self.taken % self.size), 8))
        self._guest.store_index(self._used_event, self.taken + 1)
        return head // SLOT_DESCRIPTORS, length

    def drain(self) -> None:
        """Wait until the device has used each buffer, and take them back."""
        until(lambda: self.completed == self.added, f"the requests of queue {self.number}")
        self._guest.store_index(self._used_event, self.added)


class VirtioGuest:
    """`on_write` is called with the pfn of each page that the guest writes."""

    def __init__(self, qemu: VirtioQemu, on_write: Callable[[int], object] = id) -> None:
        self.qemu, self._on_write = qemu, on_write
        self.filters_vlans = False  # known after start_nic()
        self.rx, self.tx, self.net_control = (Queue(self, NIC, number) for number in range(3))
        self.scsi_control, self.scsi_events, self.requests = (Queue(self, SCSI, number) for number in range(3))
        self.queues = self.rx, self.tx, self.net_control, self.scsi_control, self.scsi_events, self.requests

    # ------------------------------------------------------------ memory and registers

    def load(self, address: int, size: int) -> bytes:
        return self.qemu.memory[address : address + size]

    def store(self, address: int, data: bytes) -> None:
        """`data` must be within one page."""
        self.qemu.memory[address : address + len(data)] = data
        self._on_write(address // PAGE)

    def load_index(self, address: int) -> int:
        with memoryview(self.qemu.memory).cast("H") as words:  # one access, unlike a copy of two bytes
            return words[address // 2]

    def store_index(self, address: int, value: int) -> None:
        with memoryview(self.qemu.memory).cast("H") as words:
            words[address // 2] = value
        self._on_write(address // PAGE)

    def config(self, slot: int, offset: int, size: int, value: int | None = None) -> int:
        """Access the PCI configuration space of function 0 of a device."""
        return self.qemu.io(Space.CONFIG, slot << 35 | offset, size, value)

    def set_msix_control(self, device: Device, value: int) -> None:
        at = self.config(device.slot, 0x34, 1)
        while self.config(device.slot, at, 1) != 0x11:
            at = self.config(device.slot, at + 1, 1)
        self.config(device.slot, at + 2, 2, value)

    def mask(self, queue: Queue, *, masked: bool) -> None:
        self.qemu.io(Space.MEMORY, queue.device.msix + 16 * (queue.number + 1) + 12, 4, masked)

    # ------------------------------------------------------------ boot

    def boot(self) -> None:
        self.start_nic()
        self.start_controller()
        for _ in range(SLOTS):
            self.rx.add(Part(0, RECEIVE_BYTES, WRITABLE))
            self.scsi_events.add(Part(0, 16, WRITABLE))
        self.rx.notify()
        self.scsi_events.notify()
        self.take_unit_attention()

    def _enable(self, device: Device) -> None:
        assert self.config(device.slot, 0, 2) == 0x1AF4, f"slot {device.slot} has no virtio device"
        for bar, address in ((0, device.ports), (1, device.msix), (4, device.modern)):
            self.config(device.slot, 0x10 + 4 * bar, 4, address)
        self.config(device.slot, 4, 2, 0x7)  # ports, memory and DMA
        self.set_msix_control(device, 0x8000)
        for entry in range(4):
            for offset, value in ((0, 0xFEE0_0000), (8, device.vector + entry), (12, 0)):
                self.qemu.io(Space.MEMORY, device.msix + 16 * entry + offset, 4, value)

    def start_nic(self) -> None:
        def write(offset: int, size: int, value: int) -> None:
            self.qemu.io(Space.PORT, NIC.ports + offset, size, value)

        self._enable(NIC)
        self.set_nic_status(ACKNOWLEDGED)
        self.filters_vlans = bool(offered := self.qemu.io(Space.PORT, NIC.ports, 4) & CTRL_VLAN)
        write(4, 4, NET_FEATURES | offered)
        write(20, 2, 0)  # the entry of its configuration vector
        for queue in self.queues[:3]:
            write(14, 2, queue.number)
            queue.resize(self.qemu.io(Space.PORT, NIC.ports + 12, 2))
            write(8, 4, queue.descriptors // PAGE)
            write(22, 2, queue.number + 1)
        self.set_nic_status(ACKNOWLEDGED | DRIVER_OK)

    def set_nic_status(self, status: int) -> None:
        self.qemu.io(Space.PORT, NIC.ports + 18, 1, status)

    def start_controller(self, features: int = SCSI_FEATURES) -> None:
        def write(offset: int, size: int, value: int) -> None:
            self.qemu.io(Space.MEMORY, SCSI.modern + offset, size, value)

        self._enable(SCSI)
        write(20, 1, ACKNOWLEDGED)
        for half in range(2):
            write(8, 4, half)
            write(12, 4, features >> 32 * half & 0xFFFF_FFFF)
        write(20, 1, ACKNOWLEDGED | FEATURES_OK)
        write(16, 2, 0)  # the entry of its configuration vector
        for queue in self.queues[3:]:
            write(22, 2, queue.number)
            queue.resize(self.qemu.io(Space.MEMORY, SCSI.modern + 24, 2))
            write(26, 2, queue.number + 1)
            for offset, address in ((32, queue.descriptors), (40, queue.available), (48, queue.used)):
                write(offset, 4, address)
            write(28, 2, 1)
        write(20, 1, ACKNOWLEDGED | FEATURES_OK | DRIVER_OK)

    # ------------------------------------------------------------ the network

    def inject(self, payload: bytes) -> None:
        """Send a packet from the network to the guest."""
        frame = ETHERNET_HEADER + payload
        self.qemu.wire.sendall(len(frame).to_bytes(4) + frame)

    def receive(self) -> list[bytes]:
        """Return the payloads that have arrived, and give their buffers back to the NIC."""
        payloads = []
        while used := self.rx.take():
            slot, length = used
            assert slot == self.rx.next_slot, "the NIC has skipped or repeated a receive buffer"
            payloads.append(self.load(self.rx.address(slot), length)[len(NET_HEADER + ETHERNET_HEADER) :])
            self.rx.add(Part(0, RECEIVE_BYTES, WRITABLE))
        if payloads:
            self.rx.notify()
        return payloads

    def transmit(self, payload: bytes) -> None:
        if self.tx.next_slot == 0:
            self.tx.drain()
        packet = NET_HEADER + ETHERNET_HEADER + payload
        self.store(self.tx.address(self.tx.next_slot), packet)
        self.tx.add(Part(0, len(packet)))
        self.tx.notify_if_asked()

    def transmitted(self) -> list[bytes]:
        """Wait for the transmit queue. Return the payloads that have reached the network since the last call."""
        self.tx.drain()
        payloads = []
        while select.select([self.qemu.wire], [], [], 0)[0]:
            frame = self.qemu.wire.recv(int.from_bytes(self.qemu.wire.recv(4)))
            assert frame, "QEMU has exited; see its output"
            if frame.startswith(ETHERNET_HEADER):  # QEMU adds its own announcements
                payloads.append(frame.removeprefix(ETHERNET_HEADER))
        return payloads

    def control_nic(self, command: bytes) -> None:
        """Execute a command of the control queue (5.1.6.5): its class, its number and its data."""
        self.store(self.net_control.address(self.net_control.next_slot), command)
        self.net_control.add(Part(0, len(command)), Part(RESPONSE_AT, 1, WRITABLE))
        self.net_control.notify()
        self.net_control.drain()

    # ------------------------------------------------------------ the disk

    def submit(self, command: bytes, data: bytes = b"", *, reads: int = 0, parts: int = 1, notify: bool = True) -> int:
        """Start a SCSI command that sends `data` in one or two `parts`, or receives `reads` bytes. Returns its slot."""
        if (slot := self.requests.next_slot) == 0:
            self.requests.drain()
        header = struct.pack("<8sQ3x32s", LUN, slot, command)
        self.store(self.requests.address(slot), header)
        self.store(self.requests.address(slot) + DATA_AT, data)
        sent = (Part(DATA_AT + len(data) // parts * number, len(data) // parts) for number in range(parts))
        received = Part(RESPONSE_AT, RESPONSE_BYTES, WRITABLE), Part(DATA_AT, reads, WRITABLE)
        self.requests.add(*(part for part in (Part(0, len(header)), *sent, *received) if part.length))
        if notify:
            self.requests.notify_if_asked()
        return slot

    def status(self, slot: int) -> int:
        """Return the SCSI status of a completed command."""
        status, response = self.load(self.requests.address(slot) + RESPONSE_AT + 10, 2)
        assert response == 0, "the controller has not delivered the command"
        return status

    def take_unit_attention(self) -> None:
        self.submit(bytes(6))  # TEST UNIT READY
        self.requests.drain()

    def synchronize_cache(self) -> int:
        return self.submit(b"\x35")

    def write(self, block: int, data: bytes, *, parts: int = 1, notify: bool = True) -> int:
        return self.submit(struct.pack(">BxIxHx", 0x2A, block * SECTORS, SECTORS), data, parts=parts, notify=notify)

    def write_same(self, block: int, sector: bytes) -> int:
        return self.submit(struct.pack(">BxIxHx", 0x41, block * SECTORS, SECTORS), sector)

    def _execute(self, command: bytes, data: bytes = b"", *, reads: int = 0) -> bytes:
        """Wait for a command that must succeed, and return its data."""
        slot = self.submit(command, data, reads=reads)
        self.requests.drain()
        assert self.status(slot) == GOOD
        return self.load(self.requests.address(slot) + DATA_AT, reads)

    def read(self, block: int) -> bytes:
        return self._execute(struct.pack(">BxIxHx", 0x28, block * SECTORS, SECTORS), reads=BLOCK)

    def set_write_cache(self, *, enabled: bool, is_long: bool = False) -> None:
        """Send MODE SELECT (6), or (10) if `is_long`, with the caching page (SBC-3, section 6.5.5)."""
        pages = bytes(8 if is_long else 4) + bytes([0x08, 0x12, WCE * enabled]).ljust(20, b"\0")
        layout, code = (">BB5xHx", 0x55) if is_long else (">BBxxBx", 0x15)
        self._execute(struct.pack(layout, code, 0x10, len(pages)), pages)

    def has_write_cache(self) -> bool:
        """Send MODE SENSE (6) for the caching page, without block descriptors."""
        return bool(self._execute(struct.pack(">BBBxBx", 0x1A, 0x08, 0x08, 24), reads=24)[6] & WCE)

    def write_same_limit(self) -> int:
        """Return the maximum length of WRITE SAME in bytes, from the Block Limits page (SBC-3, section 6.6.3)."""
        return 512 * int.from_bytes(self._execute(struct.pack(">BBBHx", 0x12, 1, 0xB0, 64), reads=64)[36:44])

    def reset_disk(self) -> None:
        """Send the task management function LOGICAL UNIT RESET (5.6.6.2)."""
        request = struct.pack("<II8sQ", 0, 5, LUN, 0)
        self.store(self.scsi_control.address(self.scsi_control.next_slot), request)
        self.scsi_control.add(Part(0, len(request)), Part(RESPONSE_AT, 1, WRITABLE))
        self.scsi_control.notify()
        self.scsi_control.drain()
