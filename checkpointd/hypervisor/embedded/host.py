"""Hosts one embedded guest in this process: builds it, takes orders on a control socket, and ends when the guest ends.

The guest runs in threads of C (csrc/host.h). The Python thread only takes orders. At most one engine is attached. When
the engine's connection closes, because the engine detaches or dies, its mappings and the dirty log go, and the guest
runs on. The guest's output stays held or open, as it was (invariant 5).
"""

from __future__ import annotations

import os
import selectors
import signal
import socket
import time
from collections import deque
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any
from uuid import UUID

from checkpointd.daemon import paths
from checkpointd.hypervisor.base import DomainInfo, EndReason
from checkpointd.hypervisor.embedded import inputlog, protocol
from checkpointd.hypervisor.embedded.lib import HOST_POINTS, arm, check, ffi, lib
from checkpointd.hypervisor.embedded.volume import BLOCK, NAME, Volume
from checkpointd.util import failpoints
from checkpointd.util.errors import DomainBusyError, HypervisorError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from checkpointd.hypervisor.embedded.domain_dir import DomainDir
    from checkpointd.hypervisor.embedded.protocol import Message

# Bytes of output that a host holds at most until the engine releases it. At a thousand answers a second this lasts for
# minutes, if the standby does not ack.
OUTPUT_LIMIT = 16 << 20
# Seconds that an activated guest waits until its UDP address is free. The old host had that address, and the fence has
# seen the old host's process exit. The kernel may still be cleaning up after it.
BIND_TIMEOUT = 5.0
BIND_RETRY = 0.01  # seconds between two tries; no event tells that an address has become free

REASONS = {
    lib.END_POWEROFF: EndReason.POWEROFF,
    lib.END_REBOOT: EndReason.REBOOT,
    lib.END_CRASH: EndReason.CRASH,
    lib.END_DESTROYED: EndReason.DESTROYED,
}


def bind(address: str, timeout: float = 0.0) -> socket.socket:
    """Return a UDP socket that is bound to "HOST:PORT". Retries for `timeout` seconds while the address is taken."""
    host, _, port = address.rpartition(":")
    deadline = time.monotonic() + timeout
    try:
        family, kind, protocol_, _, target = socket.getaddrinfo(
            host.strip("[]"), int(port), type=socket.SOCK_DGRAM, flags=socket.AI_PASSIVE
        )[0]
        if not 0 <= int(port) <= 65535:  # getaddrinfo takes it modulo 65536
            raise ValueError(f"there is no port {port}")
    except (ValueError, OSError) as error:
        raise HypervisorError(f"the guest's address {address!r} is not HOST:PORT: {error}") from error
    udp = socket.socket(family, kind, protocol_)
    while True:
        try:
            udp.bind(target)
        except OSError as error:
            if time.monotonic() < deadline:
                time.sleep(BIND_RETRY)
                continue
            udp.close()
            raise HypervisorError(
                f"the guest's address {address} cannot be taken ({error.strerror}): "
                "end who uses it, or give the guest another with --listen"
            ) from error
        return udp


@dataclass(frozen=True, slots=True)
class Build:
    """What a Host is built from: the guest's description and memory. The Host fills in `info.host` and `info.domid`."""

    info: DomainInfo
    memory_fd: int  # file with the guest's RAM
    state_dir: str  # see BootConfig
    populated: bytes | None = None  # bitmap of the pages with memory behind them; None: all have
    base_step: int = 0  # step of the replica from which the guest goes on; 0: a fresh guest
    devices: bytes = b""  # the state of the replica's device; b"": as it is when the machine is switched on


class Host:
    """One embedded guest with its threads and its control socket. run() returns when the guest has ended."""

    def __init__(self, place: DomainDir, build: Build, bind_timeout: float = 0.0) -> None:
        config, nr_pfns = build.info.config, build.info.nr_pfns
        self.place = place
        self._selector = selectors.DefaultSelector()
        self._engine: socket.socket | None = None  # the attached engine's connection
        self._engines = 0  # how many engines have attached so far
        # Balloon orders that wait for their turn: who asked, whether the guest gets pages (or gives them), which pfns.
        self._orders: deque[tuple[socket.socket, bool, list[int]]] = deque()
        self._ordered: socket.socket | None = None  # who gets the answer to the order under way
        self._pointer: Any = None
        disk = build.info.disks.get(NAME, 0)
        self._volume: Volume | None = None
        # The log must be there before the guest consumes anything, the address after everything that can fail.
        start = inputlog.header(build.info.uuid, build.base_step, nr_pfns, str(config["program"]), disk // BLOCK)
        input_log = os.open(place.input_log, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND | os.O_CLOEXEC, 0o600)
        udp = None
        try:
            os.write(input_log, start)
            if disk:
                state_dir = Path(build.state_dir) if build.state_dir else paths.state_dir()
                self._volume = Volume(place.directory.parent, build.info.uuid, disk, state_dir)
            failpoints.point("host.before-bind")
            udp = bind(str(config["address"]), bind_timeout)
            populated = ffi.NULL if build.populated is None else ffi.from_buffer("uint64_t[]", build.populated)
            pointer = lib.host_new(
                build.memory_fd,
                nr_pfns,
                populated,
                UUID(build.info.uuid).int & (1 << 64) - 1,
                udp.fileno(),
                input_log,
                int(config["output_limit"]),
            )
            if pointer == ffi.NULL:
                raise HypervisorError(f"no memory for a guest of {nr_pfns} pages: {os.strerror(ffi.errno)}")
            if self._volume is not None:
                check(lib.host_add_disk(pointer, disk, *self._volume.hand_over()), "the guest's disk cannot be served")
            if build.base_step:
                taken = lib.guest_take_devices(pointer.machine, build.devices, len(build.devices))
                check(taken, "the replica is torn, because its device does not fit its memory; it must not be run")
        except BaseException:
            os.close(input_log)
            if udp is not None:
                udp.close()
            if self._volume is not None:
                self._volume.close()
            raise
        udp.detach()  # host_new() has taken over this descriptor, and that of the log
        self._pointer = pointer
        self.info = replace(build.info, domid=place.domid, host=place.identity())
        arm(
            HOST_POINTS, {"kill": os.getpid(), "stop": os.getpid()}, lambda rule: int(lib.host_add_fault(pointer, rule))
        )

    def boot(self) -> None:
        """Lay out the RAM of a fresh guest. Raises HypervisorError if the program does not fit."""
        program, uuid = str(self.info.config["program"]), UUID(self.info.uuid).bytes
        disk = f" with a disk of {self._pointer.disk.blocks} blocks" if self.info.disks else ""
        check(
            lib.host_boot(self._pointer, program.encode(), uuid),
            f"the program {program!r} does not fit a guest of {self.info.nr_pfns} pages{disk}",
        )

    @property
    def step(self) -> int:
        return int(lib.host_step(self._pointer))

    @property
    def ram_pages(self) -> int:
        return int(self._stats().ram_pages)

    def start(self, *, paused: bool = False) -> None:
        """Open the control socket, run the guest, and let others find it."""
        self._listener = protocol.listen(self.place.control)
        self._watch(self._listener, self._accept)
        self._watch_fd(self._pointer.done, self._guest_said)
        check(lib.host_start(self._pointer, paused), "the guest cannot be started")
        self.place.publish(self._info())
        failpoints.point("host.started")

    def run(self) -> EndReason:
        """Take orders until the guest ends. SIGTERM and SIGINT destroy it."""
        with self._signals():
            while (reason := self.ended()) is None:
                if self._pointer.failure:
                    raise HypervisorError(
                        "the guest's host cannot go on (its input log or its disk cannot be written, or its memory is "
                        f"no guest's): {os.strerror(-self._pointer.failure)}"
                    )
                for key, _ in self._selector.select():
                    key.data()
        return reason

    def ended(self) -> EndReason | None:
        return REASONS.get(self._stats().ended)

    def close(self) -> None:
        """Free the guest and all that it has. Output that was released is still sent; held output is lost."""
        lib.host_end(self._pointer, lib.END_DESTROYED)  # does nothing to a guest that has ended
        self._detach()  # first, because the engine looks for the reason as soon as its connection closes
        for key in list(self._selector.get_map().values()):
            if isinstance(key.fileobj, socket.socket):
                key.fileobj.close()
        self._selector.close()
        if self._volume is not None and lib.disk_settle(ffi.addressof(self._pointer.disk)) == 0:
            self._volume.stop()
        lib.host_free(self._pointer)
        self._pointer = None
        self.place.close()

    # ---- the loop ----

    def _watch(self, connection: socket.socket, ready: Callable[[], None]) -> None:
        connection.setblocking(False)
        self._selector.register(connection, selectors.EVENT_READ, ready)

    def _watch_fd(self, fd: int, ready: Callable[[], None]) -> None:
        self._selector.register(fd, selectors.EVENT_READ, ready)

    @contextmanager
    def _signals(self) -> Iterator[None]:
        """Let SIGTERM and SIGINT end the guest, and ignore SIGHUP, which a closing terminal sends. The signals come
        through a socket, because one that arrives just before select() would otherwise wait for the next event.
        """
        ours, theirs = socket.socketpair()
        theirs.setblocking(False)
        self._watch(ours, lambda: lib.host_end(self._pointer, lib.END_DESTROYED))
        wakeup = signal.set_wakeup_fd(theirs.fileno())
        before = [(n, signal.signal(n, lambda *_: None)) for n in (signal.SIGTERM, signal.SIGINT)]
        before.append((signal.SIGHUP, signal.signal(signal.SIGHUP, signal.SIG_IGN)))
        try:
            yield
        finally:
            for number, handler in before:
                signal.signal(number, handler)
            signal.set_wakeup_fd(wakeup)
            self._selector.unregister(ours)
            ours.close()
            theirs.close()

    def _accept(self) -> None:
        with suppress(OSError):  # whoever came has gone again
            connection, _ = self._listener.accept()
            self._watch(connection, lambda: self._serve(connection))

    def _serve(self, connection: socket.socket) -> None:
        try:
            message = protocol.receive(connection)
        except (OSError, ValueError, RecursionError):
            message = None
        if message is None:
            self._hung_up(connection)
            return
        request, descriptors = message
        for fd in descriptors:
            os.close(fd)  # no order has any
        try:
            self._obey(connection, request)
        except (HypervisorError, OSError) as error:
            # OSError: such as no descriptor left for one more engine.
            self._answer(connection, protocol.failure(error))
        except (KeyError, TypeError, ValueError, OverflowError) as error:
            self._answer(connection, {"error": f"not an order: {error!r}"})

    def _answer(self, connection: socket.socket, answer: Message, fds: tuple[int, ...] = ()) -> None:
        with suppress(OSError):  # it has gone; its end of file is on the way
            protocol.send(connection, answer, fds)

    def _hung_up(self, connection: socket.socket) -> None:
        if connection is self._engine:
            self._detach()
        if connection is self._ordered:
            self._ordered = None
        self._orders = deque(order for order in self._orders if order[0] is not connection)
        self._selector.unregister(connection)
        connection.close()

    # ---- orders ----

    def _obey(self, connection: socket.socket, request: Message) -> None:
        answer: Message = {}
        match request["op"]:
            case "info":
                answer = self._view()
            case "attach":
                self._attach(connection)
                return
            case "detach":
                self._need_engine(connection)
                self._detach()
            case "enable-log":
                self._need_engine(connection)
                check(lib.host_enable_log(self._pointer), "the dirty log is on already")
            case "watch-disk" | "copy-disk" as op:
                self._need_engine(connection)
                if self._volume is None:
                    raise HypervisorError("this guest has no disk")
                disk = ffi.addressof(self._pointer.disk)
                if op == "watch-disk":
                    lib.disk_watch(disk)
                else:
                    regions = [int(region) for region in request["regions"]]
                    lib.disk_copy(disk, regions, len(regions))
            case "next-era":
                if self._volume is None:
                    raise HypervisorError("this guest has no disk")
                answer = {"era": lib.disk_next_era(ffi.addressof(self._pointer.disk))}
            case "pause" | "unpause" as op:
                lib.host_pause(self._pointer, op == "pause")
            case "balloon":
                pfns = [int(p) for p in request["pfns"]]
                if not all(0 <= pfn < self.info.nr_pfns for pfn in pfns):
                    raise HypervisorError(
                        f"pfns of this guest are from 0 to {self.info.nr_pfns - 1}, not all of those given"
                    )
                self._orders.append((connection, bool(request["in"]), pfns))
                self._next_order()
                return
            case "destroy":
                lib.host_end(self._pointer, lib.END_DESTROYED)
            case other:
                raise HypervisorError(f"this host knows no order {other!r}: is it of another version?")
        self._answer(connection, answer)

    def _attach(self, connection: socket.socket) -> None:
        if self._engine is not None:
            raise DomainBusyError(
                f"domain {self.info.domid} is protected by another engine already: end that one first"
            )
        mapper = ffi.new("int *")
        check(lib.host_attach(self._pointer, mapper), "cannot attach")
        self._engine = connection
        self._engines += 1
        # Read-only from here on, whatever the engine asks for: it must not be able to write the guest.
        memory = _read_only(int(self._pointer.machine.fd))
        host = self._pointer
        disk = None if self._volume is None else _read_only(host.disk.fd)
        of_disk = () if disk is None else (disk, host.disk.wanted, host.disk.memory)
        try:
            self._answer(
                connection,
                {"info": asdict(self._info()), "era_file": self._volume and str(self._volume.era_file)},
                (memory, host.control_fd, host.kick, host.note, host.nic.leaves, host.nic.waits, mapper[0], *of_disk),
            )
        finally:
            for fd in (memory, mapper[0], *of_disk[:1]):
                os.close(fd)

    def _detach(self) -> None:
        lib.host_detach(self._pointer)
        self._engine = None

    def _need_engine(self, connection: socket.socket) -> None:
        if connection is not self._engine:
            raise HypervisorError("only the attached engine may ask for this")

    def _next_order(self) -> None:
        """Give the guest the next balloon order, unless one is under way. Each is a step of the guest."""
        if self._ordered is None and self._orders:
            connection, inwards, pfns = self._orders[0]
            if lib.host_balloon(self._pointer, inwards, pfns, len(pfns)) == 0:
                self._ordered = connection
                self._orders.popleft()

    def _guest_said(self) -> None:
        lib.event_drain(self._pointer.done)
        changed = lib.host_balloon_result(self._pointer)
        if changed >= 0:
            if self._ordered is not None:
                self._answer(self._ordered, {"changed": changed})
            self._ordered = None
            self._next_order()

    # ---- views ----

    def _stats(self) -> Any:
        stats = ffi.new("struct control_stats *")
        lib.control_read_stats(self._pointer.control, stats)
        return stats

    def _info(self) -> DomainInfo:
        return replace(self.info, ram_pages=self.ram_pages)

    def _view(self) -> Message:
        stats = self._stats()
        return {
            "info": asdict(self._info()),
            "engine": 0 if self._engine is None else self._engines,  # number of the attached engine; 0: none is
            "step": stats.step,
            "paused": bool(stats.paused),
            "shut": bool(stats.output.plugged),
            "held": stats.output.buffered_frames,
            "dropped": stats.output.dropped_frames,
        }


def _read_only(fd: int) -> int:
    """Open the file of a descriptor once more, for somebody who must not write to it."""
    return os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_CLOEXEC)
