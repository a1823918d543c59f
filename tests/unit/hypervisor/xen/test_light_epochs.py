"""Light epochs, with the real engine, interposer and QEMU, a fake Xen, and a scripted virtio guest.

The engine's limits are in real time, so a stall can turn any epoch into a full one. A test therefore repeats its steps
until it gets the expected kind of epoch, and fails at once for a kind that no stall explains.
"""

from __future__ import annotations

import errno
import itertools
import logging
import random
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from checkpointd.hypervisor.xen.core import lib as xen
from checkpointd.hypervisor.xen.devices import virtio
from checkpointd.hypervisor.xen.recovery import cleanup
from checkpointd.hypervisor.xen.recovery.cleanup import XenDomainOps
from tests.support.fakes.dom0 import RAM
from tests.support.harness.processes import becomes_true, until
from tests.support.oracles.device_state import differing_sections, index_offset
from tests.support.rigs import device_model
from tests.support.rigs import virtio_engine as words
from tests.support.rigs.virtio_engine import LIGHT, VirtioEngine, VirtioHost, interposer_page
from tests.support.rigs.virtio_guest import (
    ACKNOWLEDGED,
    BLOCK,
    DRIVER_OK,
    GOOD,
    NIC,
    PACKED,
    RECEIVE_BYTES,
    SCSI,
    SCSI_FEATURES,
    SLOTS,
    VirtioGuest,
)
from tests.support.rigs.virtio_qemu import DISK_BYTES, PAGE, Space, VirtioQemu

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(device_model.missing()), reason=device_model.missing())]

SHORT = 0.02  # s for a suspend that is expected to remain pending
CLOCKS = {"timer", "mc146818rtc"}  # the sections that change with time. The guest uses Xen's clocks
CD_DRIVE = "-drive", "if=ide,index=2,readonly=on,media=cdrom,id=ide-5632"
# The interposer's source, and a faulty replacement.
MISSES_CONFIG_ACCESSES = (
    "} else if (vcpu->at_doorbell) {",
    "} else if (vcpu->at_doorbell || requests[vcpu - vcpus].type == 2) {",
)
MISSES_IRQS = "count_access(XEN_ACCESS_ISA_IRQ, irq);", ""
DOES_NOT_PARK = "return page->request != XEN_LOOP_PARK;", "return true;"
HAS_NO_LIMIT = ".tv_sec = XEN_PARK_LIMIT", ".tv_sec = 3600"
OTHER_VERSION = "memfd_create(XEN_INTERPOSER_NAME,", 'memfd_create(XEN_INTERPOSER_NAME "0",'


@pytest.fixture
def host(virtio_host: VirtioHost) -> VirtioHost:
    return virtio_host


@pytest.fixture
def engine(host: VirtioHost) -> Iterator[VirtioEngine]:
    """The engine of a booted guest. No audit may fail."""
    engine = host.protect()
    yield engine
    assert engine.domain.device_model_warning() is None


class Load:
    """Packets in both directions and disk writes, which are not waited for."""

    def __init__(self, guest: VirtioGuest) -> None:
        self._guest, self._random = guest, random.Random(1)
        self._injected = self._received = 0

    def inject(self) -> None:
        self._guest.inject(b"%d" % self._injected)
        self._injected += 1

    def receive(self) -> bool:
        """Return whether all packets have arrived."""
        for payload in self._guest.receive():
            assert payload == b"%d" % self._received
            self._received += 1
        return self._received == self._injected

    def run(self) -> None:
        self._guest.transmitted()
        self.receive()
        for action in self._random.choices([self.inject, self._write, self._transmit], k=6):
            action()

    def _transmit(self) -> None:
        self._guest.transmit(b"reply")

    def _write(self) -> None:
        self._guest.write(self._random.randrange(DISK_BYTES // BLOCK), b"w" * BLOCK)

    def finish(self) -> None:
        until(self.receive, "all packets")
        self._guest.transmitted()
        self._guest.requests.drain()


def resize(qemu: VirtioQemu) -> None:
    """Grow the disk, as `checkpointd disk resize` does."""
    virtio.set_disk_sizes(
        device_model.sockets_in(qemu.directory)[0], {str(qemu.disk): qemu.disk.stat().st_size + BLOCK}
    )


def hold_write(guest: VirtioGuest) -> None:
    """Start a write that stays in flight until release_write()."""
    guest.qemu.hold_storage()
    guest.write(0, b"w" * BLOCK)
    until(lambda: guest.qemu.storage_call, "the write-back")


def release_write(qemu: VirtioQemu) -> None:
    qemu.hold_storage(held=False)
    qemu.end_storage_call()


def check_queues(guest: VirtioGuest) -> None:
    """Check that a new QEMU repeats no request, continues each queue at its next buffer, and sends its interrupts."""
    qemu, received = guest.qemu, []
    guest.receive()
    assert guest.transmitted() == [], "a packet was transmitted again"
    guest.requests.drain()
    assert not any(qemu.disk.read_bytes()), "a write was repeated"

    packets = [b"new %d" % number for number in range(SLOTS + 1)]
    for packet in packets:
        guest.inject(packet)
        guest.transmit(packet)

    def have_arrived() -> bool:
        received.extend(guest.receive())
        return len(received) >= len(packets)

    until(have_arrived, "the packets")
    assert received == guest.transmitted() == packets
    slot = guest.write(1, b"n" * BLOCK)
    guest.requests.drain()
    assert guest.status(slot) == GOOD
    assert guest.read(1) == b"n" * BLOCK
    guest.control_nic(b"\0\0\1")
    guest.reset_disk()
    resize(qemu)
    assert guest.scsi_events.take() == (0, 16), "the controller has skipped an event buffer"
    until(lambda: all(qemu.interrupts[queue.vector] for queue in guest.queues), "an interrupt of each queue")


def check_failover(engine: VirtioEngine) -> None:
    promoted = engine.fail_over()
    with closing(promoted.qemu):
        check_queues(promoted)


def light_epochs_under_load(engine: VirtioEngine, load: Load, count: int) -> None:
    def attempt() -> str:
        load.run()
        return engine.checkpoint(load.inject)

    for _ in range(count):
        engine.repeat_until(LIGHT, attempt)


# -------------------------------------------------------------------- light epochs


def test_new_qemu_continues_each_queue_from_a_light_epoch_under_load(engine: VirtioEngine) -> None:
    engine.settle()
    load = Load(engine.guest)
    for count in (1, 20, 150):  # in the end, each busy queue's index needs both of its bytes
        light_epochs_under_load(engine, load, count)
        check_failover(engine)
    assert min(queue.completed for queue in (engine.guest.rx, engine.guest.tx, engine.guest.requests)) > 256
    load.finish()
    engine.audit()


def test_index_that_resembles_a_section_header_passes_the_audit(engine: VirtioEngine) -> None:
    """The bytes 4 and 0, the queue's vector and the subsection after it have the form of a header."""
    requests = engine.guest.requests
    engine.settle()
    while requests.added < 0x400:
        engine.guest.submit(bytes(6))
    requests.drain()
    engine.audit()
    assert engine.status.mismatches == 0
    engine.repeat_until(LIGHT, engine.checkpoint)


def check_unchanged(engine: VirtioEngine) -> None:
    """Check that QEMU neither writes to the guest nor interrupts it in a light epoch, although packets arrive."""
    load, qemu = Load(engine.guest), engine.qemu
    samples = []

    def flood() -> None:
        for _ in range(4):
            samples.append((qemu.interrupts, [queue.completed for queue in engine.guest.queues]))
            load.inject()
            time.sleep(0.001)  # gives a faulty QEMU time; a correct one passes after any delay

    def attempt() -> str:
        load.finish()  # so that QEMU has buffers for the flood
        load.run()
        samples.clear()
        kind = engine.checkpoint(flood)
        assert kind != LIGHT or samples[0] == samples[-1], "QEMU has run in a light epoch"
        return kind

    engine.repeat_until(LIGHT, attempt)
    load.finish()


def test_rings_and_interrupts_do_not_change_in_a_light_epoch(engine: VirtioEngine) -> None:
    engine.settle()
    for _ in range(20):
        check_unchanged(engine)


def test_light_state_equals_the_next_full_state_except_for_clocks(engine: VirtioEngine) -> None:
    load = Load(engine.guest)
    engine.guest.transmit(b"sets the NIC's ISR")
    engine.guest.transmitted()

    def attempt() -> str:
        engine.audit()
        base = engine.state
        load.run()
        load.finish()
        kind, predicted = engine.checkpoint(), engine.state
        assert engine.checkpoint(keep_suspended=True) == "long-suspend"
        assert differing_sections(predicted, engine.state) <= CLOCKS
        assert differing_sections(base, engine.state) & {"virtio-net", "virtio-scsi"}
        return kind

    for _ in range(5):
        engine.repeat_until(LIGHT, attempt)


def test_light_epoch_waits_for_a_request_in_flight(engine: VirtioEngine) -> None:
    qemu, page = engine.qemu, interposer_page(engine.qemu)

    def end_write_when_asked_to_park() -> bool:
        """Return whether the engine has asked. A full epoch needs the flush too, so the wait is limited."""
        has_asked = becomes_true(lambda: page[words.REQUEST] != words.RUN, 0.1, (0.0002, 0.0002))
        release_write(qemu)
        return has_asked

    def attempt() -> str:
        engine.settle()
        hold_write(engine.guest)
        with ThreadPoolExecutor(1) as storage:
            has_asked = storage.submit(end_write_when_asked_to_park)
            kind = engine.checkpoint()
        return kind if has_asked.result() else "busy"

    engine.repeat_until(LIGHT, attempt)
    check_failover(engine)


def test_receive_queue_without_enough_buffers_allows_light_epochs(engine: VirtioEngine) -> None:
    guest = engine.guest
    engine.settle()
    for payload in (*[b"fits"] * (SLOTS - 1), bytes(2 * RECEIVE_BYTES)):
        guest.inject(payload)
    until(lambda: guest.rx.completed == SLOTS - 1, "the packets")
    engine.audit()
    engine.repeat_until(LIGHT, engine.checkpoint)
    check_failover(engine)


def test_epochs_of_a_writing_guest_are_light_however_slow_a_flush_is(engine: VirtioEngine) -> None:
    engine.settle()
    flushes = []

    def write() -> None:
        before = engine.qemu.shared.flushes
        engine.guest.write(0, b"w" * BLOCK)
        engine.guest.requests.drain()
        flushes.append(engine.qemu.shared.flushes - before)
        engine.guest.write(1, b"w" * BLOCK)  # it is in flight when the epoch begins

    for _ in range(SLOTS):
        engine.expect(LIGHT, write)
    assert not any(flushes)


def test_light_epoch_has_the_interrupt_of_each_completed_write(engine: VirtioEngine) -> None:
    """With `ioeventfd=on`, about one in ten would lack it, and the audit would not notice."""
    guest, counts = engine.guest, []

    def count() -> None:
        counts.append(guest.qemu.interrupts[guest.requests.vector])

    def attempt() -> str:
        guest.requests.drain()
        engine.settle()
        count()
        guest.write(0, b"w" * BLOCK)
        return engine.checkpoint(count)

    for _ in range(100):
        engine.repeat_until(LIGHT, attempt)
        assert counts[-1] > counts[-2]


def test_promoted_guest_gets_light_epochs_while_its_qemu_announces_it(host: VirtioHost) -> None:
    """A QEMU that has loaded a state sets the NIC's announce bit five times within a second, without an access."""
    engine = host.protect()
    engine.settle()
    light_epochs_under_load(engine, Load(engine.guest), 3)
    promoted = host.take_over(engine)
    for _ in range(5):
        promoted.guest.control_nic(b"\3\0")  # VIRTIO_NET_CTRL_ANNOUNCE_ACK
        promoted.settle()
        promoted.audit()
    assert promoted.status.mismatches == 0
    promoted.settle()
    check_failover(promoted)


@pytest.mark.parametrize(
    "devices",
    [
        ("-device", "VGA,vgamem_mb=16"),
        ("-device", "cirrus-vga,vgamem_mb=8"),
        CD_DRIVE,
        ("-device", "virtio-net,id=nic1,netdev=net1,mac=00:16:3e:00:00:03", "-netdev", "hubport,id=net1,hubid=0"),
    ],
    ids=["VGA", "Cirrus", "CD drive", "NIC without a driver"],
)
def test_idle_device_allows_light_epochs(host: VirtioHost, devices: tuple[str, ...]) -> None:
    engine = host.protect(devices)
    engine.settle()
    light_epochs_under_load(engine, Load(engine.guest), 3)
    engine.audit()
    assert engine.status.mismatches == 0


# -------------------------------------------------------------------- full epochs


ACCESSES: dict[str, tuple[str, Callable[[VirtioGuest], object]]] = {
    "read of the serial port": ("serial-port", lambda guest: guest.qemu.io(Space.PORT, 0x3FD, 1)),
    "write by the second vCPU": ("serial-port", lambda guest: guest.qemu.io(Space.PORT, 0x3FF, 1, 7, vcpu=1)),
    "status of the CD drive": ("cd-drive", lambda guest: guest.qemu.io(Space.PORT, 0x177, 1)),
    "PCI configuration": ("other-access", lambda guest: guest.config(NIC.slot, 0x3C, 1, 5)),
    "MSI-X table": ("other-access", lambda guest: guest.mask(guest.rx, masked=False)),
    "read of a doorbell": ("other-access", lambda guest: guest.qemu.io(Space.PORT, NIC.ports + 16, 2)),
    "port before a doorbell": ("other-access", lambda guest: guest.qemu.io(Space.PORT, NIC.ports + 14, 2, 1)),
    "port after a doorbell": ("other-access", lambda guest: guest.set_nic_status(ACKNOWLEDGED | DRIVER_OK)),
    "memory at a doorbell's port": ("other-access", lambda guest: guest.qemu.io(Space.MEMORY, NIC.ports + 16, 2, 0)),
    "memory before the doorbells": (
        "other-access",
        lambda guest: guest.qemu.io(Space.MEMORY, SCSI.modern + 0x2FFF, 1, 0),
    ),
    "memory after the doorbells": (
        "other-access",
        lambda guest: guest.qemu.io(Space.MEMORY, SCSI.modern + 0x4000, 1, 0),
    ),
    "buffered request": ("other-access", lambda guest: guest.qemu.change_rtc_offset()),
    "promiscuous mode": ("control-queue", lambda guest: guest.control_nic(b"\0\0\0")),
    "reset of the disk": ("control-queue", lambda guest: guest.reset_disk()),
    "query by libxl": ("monitor", lambda guest: guest.qemu.ask("query-cpus-fast")),
    "block_resize": ("monitor", lambda guest: resize(guest.qemu)),
}


def check_access(engine: VirtioEngine, name: str) -> None:
    cause, access = ACCESSES[name]

    def attempt() -> str:
        engine.settle()
        access(engine.guest)
        engine.guest.rx.notify()  # a later doorbell must not hide it
        kind = engine.checkpoint()
        assert kind != LIGHT, f"{name}: the access was missed"
        return kind

    engine.repeat_until(cause, attempt)


def test_each_access_causes_a_full_epoch(host: VirtioHost) -> None:
    engine = host.protect(CD_DRIVE)
    for name in ACCESSES:
        check_access(engine, name)
    engine.settle()
    engine.audit()
    assert engine.status.mismatches == 0


def check_serial_input(engine: VirtioEngine) -> None:
    """Input raises the port's IRQ without a request of the guest."""
    qemu = engine.qemu
    (terminal,) = (each["filename"] for each in qemu.ask("query-chardev") if each["label"] == "serial0")
    qemu.io(Space.PORT, 0x3F9, 1, 1)  # enables the interrupt for received data

    with open(terminal.removeprefix("pty:"), "wb", buffering=0) as console:

        def attempt() -> str:
            qemu.io(Space.PORT, 0x3F8, 1)
            engine.settle()
            before = qemu.shared.irq_changes
            console.write(b"x")
            until(lambda: qemu.shared.irq_changes > before, "the IRQ")
            kind = engine.checkpoint()
            assert kind != LIGHT, "the access was missed"
            return kind

        engine.repeat_until("serial-port", attempt)


def test_interrupt_line_causes_a_full_epoch(engine: VirtioEngine) -> None:
    check_serial_input(engine)


def test_first_epoch_is_full_and_so_is_a_long_suspend(engine: VirtioEngine) -> None:
    assert engine.checkpoint() == "periodic"
    engine.settle()
    assert engine.checkpoint(lambda: check_stopped(engine), keep_suspended=True) == "long-suspend"
    engine.settle()
    assert engine.attached.suspend() == 0  # as for the throttle, whose checkpoint follows
    assert engine.checkpoint(lambda: check_stopped(engine)) == "long-suspend"


def check_stopped(engine: VirtioEngine) -> None:
    assert not engine.qemu.runs


def test_request_without_its_doorbell_causes_full_epochs_until_it_is_served(engine: VirtioEngine) -> None:
    engine.settle()
    engine.guest.write(0, b"w" * BLOCK, notify=False)
    for _ in range(3):
        engine.repeat_until("busy", engine.checkpoint)
    engine.guest.requests.notify()
    engine.settle()


def finish_pending(engine: VirtioEngine, release: Callable[[], object]) -> str:
    """Take epochs until QEMU does not stop in time. Call `release`, and return the cause of that full epoch."""
    until(lambda: engine.pause(SHORT).status == -errno.EINPROGRESS, "a pending suspend")
    release()
    return engine.checkpoint()


def test_slow_write_causes_a_full_epoch_that_waits_for_it(engine: VirtioEngine) -> None:
    def attempt() -> str:
        engine.settle()
        light = engine.status.light
        hold_write(engine.guest)
        kind = finish_pending(engine, lambda: release_write(engine.qemu))
        assert engine.status.light == light
        return kind

    engine.repeat_until("busy", attempt)
    check_failover(engine)


def test_qemu_that_hangs_in_its_sleep_causes_a_full_epoch(engine: VirtioEngine) -> None:
    def attempt() -> str:
        engine.settle()
        engine.qemu.hang()
        return finish_pending(engine, engine.qemu.cont)

    engine.repeat_until("unresponsive", attempt)
    engine.settle()


def test_dead_qemu_ends_the_checkpoints(engine: VirtioEngine) -> None:
    engine.settle()
    engine.qemu.kill()
    until(lambda: engine.pause().status == -errno.ECONNRESET, "a failed checkpoint")
    assert not engine.dom0.suspended


def test_unready_driver_causes_full_epochs_and_is_named(engine: VirtioEngine) -> None:
    guest = engine.guest

    def check(name: str, change: Callable[[int], None], unready: int, ready: int) -> None:
        engine.settle()
        change(unready)
        assert [engine.checkpoint() for _ in range(3)] == ["other-access", "driver", "driver"]
        assert engine.domain._light is not None
        assert engine.domain._light._device == name
        change(ready)

    check("virtio-net", lambda masked: guest.mask(guest.rx, masked=bool(masked)), 1, 0)
    check("virtio-scsi", lambda masked: guest.mask(guest.requests, masked=bool(masked)), 1, 0)
    check("virtio-net", lambda control: guest.set_msix_control(NIC, control), 0xC000, 0x8000)  # all are masked
    check("virtio-scsi", lambda control: guest.set_msix_control(SCSI, control), 0, 0x8000)
    check("virtio-net", guest.set_nic_status, ACKNOWLEDGED, ACKNOWLEDGED | DRIVER_OK)
    engine.settle()


@pytest.mark.parametrize(
    ("devices", "name"),
    [
        (("-usb", "-usbdevice", "tablet"), "uhci"),
        (("-device", "nec-usb-xhci,id=usb"), "xhci"),
        (("-device", "e1000,romfile="), "e1000"),
        (("-device", "virtio-scsi-pci,num_queues=2"), "virtio-scsi"),
    ],
    ids=["USB 1", "USB 3", "emulated NIC", "multiqueue"],
)
def test_unknown_device_causes_full_epochs_and_is_named(host: VirtioHost, devices: tuple[str, ...], name: str) -> None:
    engine = host.protect(devices)
    kinds = [engine.checkpoint() for _ in range(xen.lib.XEN_RECENT_EPOCHS // 2 + 2)]
    assert set(kinds[1:]) == {"unknown-device"}
    assert f"its device `{name}`" in str(engine.status.advice)


def test_packed_ring_causes_full_epochs(host: VirtioHost) -> None:
    guest = host.start(("-global", "virtio-scsi-device.packed=on"))
    guest.start_controller(SCSI_FEATURES | PACKED)
    engine = host.attach(guest)
    assert [engine.checkpoint() for _ in range(2)] == ["periodic", "unknown-device"]


def test_changed_p2m_causes_a_full_epoch_which_maps_the_rings_again(engine: VirtioEngine) -> None:
    """The fake gives only the engine the new frame, so the page is that of an idle ring."""
    lib, queue = engine.dom0.lib, engine.guest.net_control
    pfn, spare = queue.available // PAGE, itertools.count(RAM)

    def change(action: Callable[[], object]) -> None:
        action()
        lib.fake_ask(0)
        until(lambda: not lib.fake_waits(0), "the reply to the invalidation request")

    def move_ring() -> None:
        lib.fake_take(pfn)
        assert lib.fake_give(pfn, 0)

    engine.expect("memory-map", lambda: lib.fake_give(next(spare), 1))
    engine.expect("memory-map", lambda: change(move_ring))
    engine.settle()
    lib.fake_page(pfn)[queue.available % PAGE + 2] = 1  # a request in the new frame
    engine.repeat_until("busy", engine.checkpoint, ["memory-map"])
    change(lambda: lib.fake_take(pfn))
    engine.checkpoint()
    assert [engine.checkpoint() for _ in range(4)] == ["memory-map"] * 4, "a ring in a hole cannot be mapped"


def receive_while_parked(engine: VirtioEngine) -> str:
    """Take an epoch that lasts until the parked QEMU has received a packet. Return its kind."""
    guest, page = engine.guest, interposer_page(engine.qemu)
    was_parked = False

    def stall() -> None:
        nonlocal was_parked
        if was_parked := page[words.REQUEST] == words.PARK:
            guest.inject(b"during the pause")
            until(lambda: guest.rx.completed != guest.rx.taken, "the packet")

    guest.receive()
    engine.settle()
    guest.store(PAGE, b"is copied twice")
    kind = engine.checkpoint(stall)
    assert not was_parked or kind != LIGHT
    return kind if was_parked else "busy"


def check_failover_has_the_packet(engine: VirtioEngine) -> None:
    promoted = engine.fail_over()
    with closing(promoted.qemu):
        assert promoted.receive()[-1:] == [b"during the pause"]
        check_queues(promoted)


def test_pause_beyond_the_limit_is_repeated_as_a_full_epoch_with_all_that_qemu_has_written(
    engine: VirtioEngine,
) -> None:
    engine.repeat_until("long-pause", lambda: receive_while_parked(engine))
    check_failover_has_the_packet(engine)
    engine.settle()


def test_cleanup_after_a_dead_engine_unparks_qemu(host: VirtioHost, ops: XenDomainOps) -> None:
    """The planted interposer never continues by itself."""
    engine = host.protect_with(HAS_NO_LIMIT)
    page, table = interposer_page(engine.qemu), engine.attached.table

    def is_parked() -> bool:
        engine.attached.resume()
        assert table.suspend_briefly(table.domain, 60 * 10**9) == 0
        return page[words.REQUEST] == words.PARK

    engine.settle()
    until(is_parked, "a light epoch")
    engine.guest.inject(b"while parked")
    assert engine.attached.state is not None
    assert "resumed the guest" in cleanup.clean_up(engine.attached.run_dir, engine.attached.state, ops).done
    assert not engine.dom0.suspended
    until(engine.guest.receive, "the packet")


@pytest.mark.parametrize("fault", [None, OTHER_VERSION], ids=["none", "another version"])
def test_qemu_without_this_interposer_gets_full_epochs(host: VirtioHost, fault: tuple[str, str] | None) -> None:
    engine = host.protect_with(fault) if fault else host.protect(interposer=None)
    load = Load(engine.guest)
    for _ in range(3):
        load.run()
        assert engine.checkpoint() == "no-interposer"
    check_failover(engine)


def test_hostile_page_neither_stalls_nor_crashes_the_engine(host: VirtioHost) -> None:
    engine = host.protect()
    page, numbers = interposer_page(engine.qemu), random.Random(1)
    engine.settle()
    engine.qemu.hang()
    page[words.SLEEPS] += 1  # its parity is now wrong: QEMU seems to work while it sleeps
    engine.qemu.cont()
    engine.repeat_until("busy", engine.checkpoint, [LIGHT])
    for _ in range(xen.lib.XEN_RECENT_EPOCHS // 2 + 1):
        for word in (words.ACCESSES, words.LAST_KIND, words.LAST_ADDRESS, *range(words.DOORBELLS, len(page))):
            page[word] = numbers.getrandbits(32)
        assert engine.checkpoint() != LIGHT
    assert "an emulated device" in str(engine.status.advice)


# -------------------------------------------------------------------- the audit


def test_full_epoch_audits_the_prediction_every_ten_seconds(engine: VirtioEngine) -> None:
    def attempt() -> str:
        time.sleep(0.2)
        return engine.checkpoint()

    def has_audited() -> bool:
        audits = engine.status.audits
        engine.repeat_until("periodic", attempt, [LIGHT])
        return engine.status.audits > audits

    engine.settle()
    until(has_audited, "a periodic audit")


def test_failed_audit_corrects_the_replica_warns_and_ends_light_epochs_for_each_engine(
    host: VirtioHost, caplog: pytest.LogCaptureFixture
) -> None:
    engine = host.protect_with(MISSES_CONFIG_ACCESSES)
    guest, lines = engine.guest, itertools.cycle(range(1, 16))

    def has_failed() -> bool:
        engine.settle()
        guest.config(NIC.slot, 0x3C, 1, next(lines))
        engine.checkpoint(keep_suspended=True)
        return engine.status.mismatches > 0

    until(has_failed, "a failed audit")
    promoted = engine.fail_over()
    with closing(promoted.qemu):
        assert promoted.config(NIC.slot, 0x3C, 1) == guest.config(NIC.slot, 0x3C, 1)
    assert [engine.checkpoint() for _ in range(2)] == ["mismatch"] * 2
    warning = engine.domain.device_model_warning()
    assert warning is not None
    assert (warning.code, "(virtio-net)" in warning.message, engine.status.mismatches) == (
        "light-epoch-mismatch",
        True,
        1,
    )
    until(lambda: engine.checkpoint() and caplog.messages, "the warning in the log")
    engine.close()
    assert [(each.levelno, each.message) for each in caplog.records] == [(logging.WARNING, str(warning))]

    successor = host.attach(guest)
    assert [successor.checkpoint() for _ in range(2)] == ["mismatch"] * 2
    warning = successor.domain.device_model_warning()
    assert warning is not None
    assert (warning.code, successor.status.mismatches) == ("light-epoch-mismatch", 0)


# -------------------------------------------------------------------- planted faults


def test_planted_interposer_that_misses_a_request_is_caught(host: VirtioHost) -> None:
    engine = host.protect_with(MISSES_CONFIG_ACCESSES)
    with pytest.raises(AssertionError, match=r"the access was missed|the epoch was mismatch"):
        check_access(engine, "PCI configuration")


def test_planted_interposer_that_misses_an_interrupt_is_caught(host: VirtioHost) -> None:
    """The audit omits the serial port."""
    engine = host.protect_with(MISSES_IRQS)
    with pytest.raises(AssertionError, match="the access was missed"):
        check_serial_input(engine)


def test_planted_interposer_that_does_not_park_is_caught_by_the_engine(host: VirtioHost) -> None:
    engine = host.protect_with(DOES_NOT_PARK)
    engine.settle()
    rings = 2 * len(engine.guest.queues)
    others = engine.dom0.guest.mapped - rings
    engine.repeat_until("mismatch", lambda: receive_while_parked(engine))
    assert "(virtio)" in str(engine.domain.device_model_warning())
    assert engine.dom0.guest.mapped == others, "the mapping of a ring keeps its frame charged to the guest"
    check_failover_has_the_packet(engine)


@pytest.mark.parametrize(("queue", "error"), [("rx", 1), ("rx", -1), ("tx", -1), ("requests", -1), ("scsi_events", 1)])
def test_planted_wrong_index_is_caught_by_a_failover(engine: VirtioEngine, queue: str, error: int) -> None:
    load = Load(engine.guest)
    for _ in range(5):
        load.run()
    load.finish()
    engine.settle()
    ring = getattr(engine.guest, queue)
    state, at = bytearray(engine.state), index_offset(engine.state, ring.descriptors, ring.size)
    state[at : at + 2] = (int.from_bytes(state[at : at + 2]) + error).to_bytes(2)
    engine.state = bytes(state)
    with pytest.raises(AssertionError, match=r"QEMU has exited|QEMU did not start|has skipped"):
        check_failover(engine)


def test_planted_wrong_index_is_caught_by_the_audit(host: VirtioHost) -> None:
    engine = host.protect()
    rx = engine.guest.rx

    def has_failed() -> bool:
        engine.guest.store_index(rx.used + 2, 0)
        engine.settle()
        engine.guest.store_index(rx.used + 2, 1)  # the source of the prediction
        engine.checkpoint(keep_suspended=True)
        return engine.status.mismatches > 0

    until(has_failed, "a failed audit")
    assert "(virtio-net)" in str(engine.domain.device_model_warning())
