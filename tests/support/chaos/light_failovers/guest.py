"""A guest under load, its epochs, its failovers, and the checks after them."""

from __future__ import annotations

import itertools
import random
import re
import shutil
import signal
import socket
import time
from collections import Counter
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from checkpointd.util.closing import Closing
from tests.support.chaos.light_failovers.clients import (
    CLIENT,
    GUEST,
    BlockClient,
    Client,
    Committer,
    DatabaseError,
    Session,
)
from tests.support.chaos.light_failovers.engine import Engine
from tests.support.chaos.light_failovers.machine import HERE, TIMEOUT, Machine, mac_of, with_context
from tests.support.harness.processes import stop_process
from tests.support.lab import ramdisk, requirements
from tests.support.lab.paths import Place
from tests.support.tour import debian

MODULES = ("virtio_pci", "virtio_scsi", "sd_mod", "virtio_net", "crc32c_generic", "ext4")
BUSYBOX_LIBRARIES = (
    "lib64/ld-linux-x86-64.so.2",
    "lib/x86_64-linux-gnu/libc.so.6",
    "lib/x86_64-linux-gnu/libresolv.so.2",
)
DISCARD_PORT = 9
COMMITTERS = 3
MAX_RUN_TIME = 0.02  # s between two epochs; a few requests
MAX_FURTHER_EPOCHS = 128  # before a failover; their number is log-uniform, so that a few base states get old
BOOT_POLL = 1.0  # s; a refused connection takes the booting guest's time
HARMLESS_MESSAGE = re.compile(r"hrtimer: interrupt took \d+ ns")  # the machine was busy
COUNTERS = "grep -H . /proc/sys/kernel/tainted /sys/block/sda/device/ioerr_cnt /sys/block/sda/device/iotmo_cnt"


@dataclass(frozen=True, slots=True, kw_only=True)
class Checkpoint:
    """The light epoch in which QEMU was killed."""

    base: bytes  # the state of the last full epoch
    predicted: bytes
    present: bytes  # the state that QEMU really had
    age: int  # light epochs since the base state, including this one
    moved: dict[str, int]  # buffers of each queue since the base state
    had_requests: bool  # in flight when the vCPUs had stopped


def _write_ramdisk(initrd: Path, root: Path) -> None:
    tree = initrd.with_name("tree")
    ramdisk.plant(tree, root, HERE / "init", MODULES)
    for library in BUSYBOX_LIBRARIES:
        (tree / library).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(root / "lib/x86_64-linux-gnu" / Path(library).name, tree / library)
    requirements.compile_static(HERE / "block_server.c", tree / "block_server")
    initrd.write_bytes(ramdisk.pack(tree))


class Guest(Closing):
    """Boots the tour's guest and starts its clients. Builds its image if necessary.

    A failed check raises AssertionError, and a lost connection OSError.
    """

    def __init__(self, directory: Path, seed: int) -> None:
        self._random = random.Random(seed)
        self._base, self._age = b"", 0
        self._image, self._initrd = debian.ensure(Place.open(), print), directory / "initrd"
        _write_ramdisk(self._initrd, self._image / "root")
        with ExitStack() as stack:
            self.machine = stack.enter_context(Machine(directory))
            self.disk = self.machine.add_disk("hda")
            with (self._image / "storage.img").open("rb") as storage, self.disk.open("wb") as disk:
                storage.seek(debian.FIRST_EXTENT + debian.PARTITION)
                shutil.copyfileobj(storage, disk)
            host, numbers = self.machine.host, itertools.count()
            host.ip(f"address add {CLIENT}/24 dev tap0")
            host.ip(f"neighbour add {GUEST} lladdr {mac_of(0)} dev tap0")
            self._datagrams = stack.enter_context(host.socket_of(socket.AF_INET, socket.SOCK_DGRAM))
            self.engine = Engine(directory, self.machine.memory)
            stack.callback(self.engine.detach)
            self._session = stack.enter_context(self._boot())
            self._kernel_log, self._counters = self._session.shell("dmesg"), self._session.shell(COUNTERS)
            self._committers = [stack.enter_context(Committer(host, numbers)) for _ in range(COMMITTERS)]
            self._block_client = stack.enter_context(BlockClient(host, seed))
            self._clients: list[Client] = [*self._committers, self._block_client]
            self.engine.attach(self.machine.process.pid)
            self._stack = stack.pop_all()

    def _boot(self) -> Session:
        self.machine.boot(self._image / "vmlinuz", self._initrd)
        deadline = time.monotonic() + TIMEOUT
        while self.machine.process.poll() is None and time.monotonic() < deadline:
            with suppress(OSError, DatabaseError):
                return Session(self.machine.host, connect_timeout=BOOT_POLL)
            time.sleep(BOOT_POLL)
        raise AssertionError(f"the guest has not booted:\n{self.machine.console()}")

    def kill_in_light_epoch(self) -> Checkpoint:
        """Take epochs at random instants, and kill QEMU in a light one.

        Before that, each client must get the reply to a new request, and a random number of epochs must follow. Then
        the first light epoch is used in which the index of each queue that carries data differs from the base state's.
        """
        deadline = time.monotonic() + TIMEOUT
        for client, replies in [(each, each.replies + 2) for each in self._clients]:  # one may be on its way
            while client.replies < replies:
                assert time.monotonic() < deadline, f"a {type(client).__name__} gets no reply"
                self._epoch(may_kill=False)
        for _ in range(int(MAX_FURTHER_EPOCHS ** self._random.random())):
            self._epoch(may_kill=False)
        while not (checkpoint := self._epoch(may_kill=True)):
            assert time.monotonic() < deadline, f"there is no suitable light epoch: {self.engine.epochs.status()}"
        return checkpoint

    def _epoch(self, *, may_kill: bool) -> Checkpoint | None:
        time.sleep(self._random.uniform(0, MAX_RUN_TIME))
        for client in self._clients:
            client.check()
        self.machine.suspend()
        had_requests = self.engine.has_requests(self._base)
        is_parked = self.engine.park()
        self._datagrams.sendto(b"", (GUEST, DISCARD_PORT))  # a parked QEMU must not receive it
        predicted = self.engine.state() if is_parked else None
        if predicted and may_kill and all((moved := self.engine.moved(self._base, predicted)).values()):
            present = self.machine.present_state()
            stop_process(self.machine.process.pid)  # or it might continue by itself between the last check and the kill
            if predicted := self.engine.state():
                self.machine.kill()
                self.engine.detach()
                return Checkpoint(
                    base=self._base,
                    predicted=predicted,
                    present=present,
                    age=self._age + 1,
                    moved=moved,
                    had_requests=had_requests,
                )
            self.machine.process.send_signal(signal.SIGCONT)
        if predicted:
            self._age += 1
        else:
            self.engine.stop()
            self._base, self._age = self.engine.state() or b"", 0
        self.engine.run()
        self.machine.resume()
        assert not (mismatch := self.engine.epochs.mismatch()), mismatch
        return None

    def fail_over(self, devices: bytes, present: bytes) -> None:
        """Continue the guest in a new QEMU, from the device state `devices` and the context in `present`."""
        self.machine.restore(with_context(devices, present))
        self.engine.attach(self.machine.process.pid)

    def replies(self) -> dict[str, int]:
        """Return how many requests of each kind were confirmed."""
        return {"commits": sum(each.replies for each in self._committers), "blocks": self._block_client.replies}

    def verify(self) -> None:
        """End the load, and check the kernel and the data. Then cut the guest's power, and check what its disk has."""
        for client in self._clients:
            client.finish()
        self._verify_kernel()
        self._verify_database(self._session)
        self.machine.kill()
        self.engine.detach()
        requirements.run("e2fsck", "-p", "-E", "journal_only", self.disk)
        requirements.run("e2fsck", "-fn", self.disk)
        with self._boot() as session:
            self._verify_database(session)
        self._block_client.verify_all(self.machine.host)

    def _verify_kernel(self) -> None:
        messages = [line for line in self._session.shell("dmesg") if line not in self._kernel_log]
        assert all(map(HARMLESS_MESSAGE.search, messages)), "\n".join(["the kernel has logged:", *messages])
        counters = self._session.shell(COUNTERS)
        assert counters == self._counters, f"the kernel's counters were {self._counters}, and are {counters}"

    def _verify_database(self, session: Session) -> None:
        confirmed = Counter(number for each in self._committers for number in each.confirmed)
        stored = Counter(map(int, session.query("SELECT number FROM commits")))
        assert not confirmed - stored, f"lost commits: {sorted(confirmed - stored)}"
        assert not stored - confirmed, f"repeated or unknown commits: {sorted(stored - confirmed)}"
        session.query("SELECT bt_index_check('commits_pkey', heapallindexed => true)")
        assert not (errors := session.query("SELECT msg FROM verify_heapam('commits')")), errors

    def close(self) -> None:
        self._stack.close()
