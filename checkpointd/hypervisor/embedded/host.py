"""Hosts one embedded guest in this process, and serves its control socket until the guest ends.

The guest runs in native threads (csrc/host.h); the Python thread only serves requests. At most one engine is attached.
When the engine detaches or dies, its mappings and the dirty log are dropped and the guest continues. The output stays
plugged or unplugged as it was (invariant 5).
"""

from __future__ import annotations

import os
import selectors
import signal
import socket
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from uuid import UUID

from checkpointd.daemon import host_config
from checkpointd.daemon.options import HostNameError, ip_host
from checkpointd.devices.block.regions import RegionSet
from checkpointd.hypervisor.base import DomainInfo, EndReason
from checkpointd.hypervisor.embedded import inputlog, protocol
from checkpointd.hypervisor.embedded.domain_dir import DomainDir
from checkpointd.hypervisor.embedded.lib import HOST_POINTS, arm, check, ffi, lib
from checkpointd.hypervisor.embedded.protocol import Message
from checkpointd.hypervisor.embedded.volume import BLOCK, NAME, EmbeddedVolume
from checkpointd.util import codec, failpoints
from checkpointd.util.errors import BUG_HINT, ENGINE_ATTACHED_HINT, DomainBusyError, HypervisorError

# The default size of the output buffer in bytes. At 1000 replies per second it lasts for minutes without an ack.
OUTPUT_LIMIT = 16 << 20
BIND_RETRY = 0.01  # seconds between attempts; there is no event for an address becoming free
# Seconds to wait for the output buffer to empty before an isolated guest releases its address. Released datagrams
# leave within a millisecond, and the others never do.
DRAIN_TIMEOUT = 0.1
DRAIN_POLL = 0.001  # seconds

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
            ip_host(host.strip("[]")), int(port), type=socket.SOCK_DGRAM, flags=socket.AI_PASSIVE
        )[0]
        if not 0 <= int(port) <= 65535:  # getaddrinfo takes it modulo 65536
            raise ValueError(f"there is no port {port}")
    except (ValueError, OSError, HostNameError) as error:
        raise HypervisorError(
            f"The guest's address {address!r} is not HOST:PORT: {error}. Correct --listen."
        ) from error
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
                f"Cannot bind the guest's address {address}: {error.strerror}. "
                "Choose another address with --listen, or stop the process that uses it. "
                "`checkpointd guest list` shows whether that is a guest."
            ) from error
        return udp


@dataclass(frozen=True, slots=True)
class HostConfig:
    """The description, memory and initial state from which a GuestHost builds its guest. The GuestHost fills in
    `info.host` and `info.domid`.
    """

    info: DomainInfo
    memory_fd: int  # file with the guest's RAM
    state_dir: str  # see BootConfig
    populated: bytes | None = None  # bitmap of the populated pages; None: all
    base_step: int = 0  # the replica's step, at which the guest resumes; 0: a new guest
    devices: bytes = b""  # the replica's device state; b"": the power-on state
    inputs: bytes = b""  # a secondary VM: the input log entries of its steps since `base_step`


class GuestHost:
    """One embedded guest with its threads and its control socket. run() returns when the guest has ended."""

    def __init__(self, domain_dir: DomainDir, build: HostConfig, bind_timeout: float = 0.0) -> None:
        config, nr_pfns = build.info.config, build.info.nr_pfns
        self.domain_dir = domain_dir
        self._selector = selectors.DefaultSelector()
        self._engine: socket.socket | None = None  # the attached engine's connection
        self._engines = 0  # how many engines have attached so far
        # Queued balloon requests: the connection, whether to populate (or release) the pages, and the pfns.
        self._balloon_queue: deque[tuple[socket.socket, bool, list[int]]] = deque()
        self._balloon_client: socket.socket | None = None  # the connection that waits for the current balloon request
        self._pointer: Any = None
        self._isolated = False  # the guest has released its address
        disk = build.info.disks.get(NAME, 0)
        self._volume: EmbeddedVolume | None = None
        # Create the log before the guest receives any input. Bind the address after everything else that can fail.
        start = inputlog.header(build.info.uuid, build.base_step, nr_pfns, str(config["program"]), disk // BLOCK)
        input_log = os.open(
            domain_dir.input_log, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND | os.O_CLOEXEC, 0o600
        )
        udp = None
        try:
            with os.fdopen(input_log, "ab", closefd=False) as file:
                file.write(start + build.inputs)
            if disk:
                state_dir = Path(build.state_dir) if build.state_dir else host_config.state_dir()
                self._volume = EmbeddedVolume(domain_dir.directory.parent, build.info.uuid, disk, state_dir)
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
                raise HypervisorError(
                    f"Cannot create a guest of {nr_pfns} pages: {os.strerror(ffi.errno)}. Free memory on this host, "
                    "or use a smaller --memory."
                )
            if self._volume is not None:
                check(lib.host_add_disk(pointer, disk, *self._volume.hand_over()), "Cannot serve the guest's disk")
            if build.base_step or build.devices:
                taken = lib.guest_load_devices(pointer.machine, build.devices, len(build.devices))
                check(taken, "The replica is torn: its device state does not match its memory")
        except BaseException:
            os.close(input_log)
            if udp is not None:
                udp.close()
            if self._volume is not None:
                self._volume.close()
            raise
        udp.detach()  # host_new() has taken over this descriptor, and that of the log
        self._pointer = pointer
        self.info = replace(build.info, domid=domain_dir.domid, host=domain_dir.identity())
        arm(
            HOST_POINTS, {"kill": os.getpid(), "stop": os.getpid()}, lambda rule: int(lib.host_add_fault(pointer, rule))
        )

    def boot(self) -> None:
        """Initialise the RAM of a new guest. Raises HypervisorError if the program does not fit."""
        program, uuid = str(self.info.config["program"]), UUID(self.info.uuid).bytes
        disk = f" with a disk of {self._pointer.disk.blocks} blocks" if self.info.disks else ""
        check(
            lib.host_boot(self._pointer, program.encode(), uuid),
            f"The program {program!r} does not fit a guest of {self.info.nr_pfns} pages{disk}",
        )

    @property
    def step(self) -> int:
        return int(lib.host_step(self._pointer))

    @property
    def ram_pages(self) -> int:
        return int(self._stats().ram_pages)

    def start(self, *, paused: bool = False) -> None:
        """Open the control socket, start the guest, and write domain.json, by which other processes find it."""
        self._listener = protocol.listen(self.domain_dir.control)
        self._watch(self._listener, self._accept)
        self._watch_fd(self._pointer.done, self._on_guest_event)
        self.domain_dir.keep_input_log(self.info.uuid)
        check(lib.host_start(self._pointer, paused), "Cannot start the guest")
        self.domain_dir.publish(self._info())
        failpoints.point("host.started")

    def run(self) -> EndReason:
        """Serve requests until the guest ends. SIGTERM and SIGINT destroy it."""
        with self._signals():
            while (reason := self.ended()) is None:
                if self._pointer.failure:
                    raise HypervisorError(
                        f"The guest's host has failed: {os.strerror(-self._pointer.failure)}. Its input log cannot be "
                        "written, its disk cannot be read, or its memory holds no guest. The guest has stopped. Check "
                        "the free space in the run directory, then start the guest again."
                    )
                for key, _ in self._selector.select():
                    key.data()
        return reason

    def ended(self) -> EndReason | None:
        return REASONS.get(self._stats().ended)

    def close(self) -> None:
        """Free the guest. Released output is still sent; buffered output is lost."""
        with suppress(OSError):  # without the reason, the guest counts as lost with its host
            self.domain_dir.record(self.info.uuid, self.ended())
        lib.host_end(self._pointer, lib.END_DESTROYED)  # does nothing to a guest that has ended
        self._detach()  # first, because the engine reads the reason as soon as its connection closes
        for key in list(self._selector.get_map().values()):
            if isinstance(key.fileobj, socket.socket):
                key.fileobj.close()
        self._selector.close()
        if self._volume is not None and lib.disk_drain(ffi.addressof(self._pointer.disk)) == 0:
            self._volume.stop()
        lib.host_free(self._pointer)
        self._pointer = None
        self.domain_dir.close()

    # ---- the loop ----

    def _watch(self, connection: socket.socket, ready: Callable[[], None]) -> None:
        connection.setblocking(False)
        self._selector.register(connection, selectors.EVENT_READ, ready)

    def _watch_fd(self, fd: int, ready: Callable[[], None]) -> None:
        self._selector.register(fd, selectors.EVENT_READ, ready)

    @contextmanager
    def _signals(self) -> Iterator[None]:
        """Destroy the guest on SIGTERM and SIGINT, and ignore SIGHUP from a closing terminal. Signals arrive through a
        socket, because one that arrives just before select() would otherwise be delayed until the next event.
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
        with suppress(OSError):  # the client has already disconnected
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
        try:
            self._handle(connection, request, descriptors)
        except (HypervisorError, OSError) as error:
            # OSError: for example, no descriptor left for another engine.
            self._answer(connection, protocol.failure(error))
        except (KeyError, TypeError, ValueError, OverflowError) as error:
            self._answer(connection, {"error": f"Malformed request: {error!r}."})
        finally:
            for fd in descriptors:
                os.close(fd)

    def _answer(self, connection: socket.socket, answer: Message, fds: tuple[int, ...] = ()) -> None:
        with suppress(OSError):  # the client has disconnected; end of file follows
            protocol.send(connection, answer, fds)

    def _hung_up(self, connection: socket.socket) -> None:
        if connection is self._engine:
            self._detach()
        if connection is self._balloon_client:
            self._balloon_client = None
        self._balloon_queue = deque(request for request in self._balloon_queue if request[0] is not connection)
        self._selector.unregister(connection)
        connection.close()

    # ---- requests ----

    def _handle(self, connection: socket.socket, request: Message, descriptors: list[int]) -> None:
        answer: Message = {}
        match request["op"]:
            case "info":
                answer = self._view()
            case "attach":
                self._attach(connection)
                return
            case "open-volume" if self._volume is not None:
                with open(_read_only(self._pointer.disk.fd), "rb", buffering=0) as file:
                    self._answer(connection, {}, (file.fileno(),))
                return
            case "open-memory":
                with open(_read_only(self._pointer.machine.fd), "rb", buffering=0) as file:
                    self._answer(connection, {}, (file.fileno(),))
                return
            case "detach":
                self._require_engine(connection)
                self._detach()
            case "enable-log":
                self._require_engine(connection)
                check(lib.host_enable_log(self._pointer), "The dirty log is already enabled")
            case "disable-log":
                self._require_engine(connection)
                lib.host_disable_log(self._pointer)
            case "feed":
                self._require_engine(connection)
                (feed,) = descriptors
                lib.host_set_feed(self._pointer, os.dup(feed))
            case "watch-disk":
                self._require_engine(connection)
                lib.disk_watch(self._disk())
            case "copy-disk":
                self._require_engine(connection)
                _, first, bitmap = RegionSet.unpack(bytes.fromhex(request["regions"]))
                lib.disk_copy(self._disk(), first, bitmap, len(bitmap))
            case "next-era":
                answer = {"era": lib.disk_next_era(self._disk())}
            case "disk-batch":
                answer = {"batch": check(lib.disk_batch(self._disk()), "Cannot write to the guest's disk")}
            case "pause":
                lib.host_pause(self._pointer, True)
            case "isolate":
                lib.host_pause(self._pointer, True)
                self._release_address()
            case "unpause":
                if self._isolated:
                    self._replace_socket(bind(str(self.info.config["address"])))
                    self._isolated = False
                lib.host_pause(self._pointer, False)
            case "balloon":
                pfns = [int(p) for p in request["pfns"]]
                if not all(0 <= pfn < self.info.nr_pfns for pfn in pfns):
                    raise HypervisorError(
                        f"Invalid pfn: the pfns of this guest are from 0 to {self.info.nr_pfns - 1}. The balloon "
                        "request was ignored. Repeat it with pfns in that range."
                    )
                self._balloon_queue.append((connection, bool(request["in"]), pfns))
                self._next_balloon()
                return
            case "shutdown":
                lib.host_end(self._pointer, lib.END_POWEROFF)
            case "destroy":
                lib.host_end(self._pointer, lib.END_DESTROYED)
            case other:
                raise HypervisorError(
                    f"Unknown request {other!r}. The guest's host may be of another version. Restart the guest with "
                    "the installed release."
                )
        self._answer(connection, answer)

    def _disk(self) -> Any:
        if self._volume is None:
            raise HypervisorError(
                f"This guest has no disk. The engine's request for a disk is an internal error. {BUG_HINT}"
            )
        return ffi.addressof(self._pointer.disk)

    def _release_address(self) -> None:
        """Unbind the guest's UDP address, so that its next host process on this machine can bind it."""
        deadline = time.monotonic() + DRAIN_TIMEOUT
        while not self._isolated and self._stats().output.buffered_frames and time.monotonic() < deadline:
            time.sleep(DRAIN_POLL)
        self._replace_socket(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))  # can neither send nor receive
        self._isolated = True

    def _replace_socket(self, new: socket.socket) -> None:
        """Close the guest's socket, and put `new` under its descriptor, which the native threads keep using."""
        with new:
            os.dup2(new.fileno(), self._pointer.nic.udp, inheritable=False)

    def _attach(self, connection: socket.socket) -> None:
        if self._engine is not None:
            raise DomainBusyError(f"Domain {self.info.domid} is in use by another engine. {ENGINE_ATTACHED_HINT}")
        mapper = ffi.new("int *")
        check(lib.host_attach(self._pointer, mapper), "Cannot attach")
        self._engine = connection
        self._engines += 1
        # Pass a read-only descriptor, so that the engine cannot write to guest memory.
        memory = _read_only(int(self._pointer.machine.fd))
        host = self._pointer
        disk = None if self._volume is None else _read_only(host.disk.fd)
        of_disk = () if disk is None else (disk, host.disk.wanted, host.disk.memory)
        try:
            self._answer(
                connection,
                {"info": codec.encode(self._info()), "era_file": self._volume and str(self._volume.era_file)},
                (
                    memory,
                    host.control_fd,
                    host.kick,
                    host.notify,
                    host.nic.wake_fd,
                    host.nic.pending_fd,
                    mapper[0],
                    *of_disk,
                ),
            )
        finally:
            for fd in (memory, mapper[0], *of_disk[:1]):
                os.close(fd)

    def _detach(self) -> None:
        lib.host_detach(self._pointer)
        self._engine = None

    def _require_engine(self, connection: socket.socket) -> None:
        if connection is not self._engine:
            raise HypervisorError(
                f"Only the attached engine may send this request. The request was ignored. {BUG_HINT}"
            )

    def _next_balloon(self) -> None:
        """Pass the next queued request to balloon pages in or out to the guest, unless one is still in progress."""
        if self._balloon_client is None and self._balloon_queue:
            connection, inwards, pfns = self._balloon_queue[0]
            if lib.host_balloon(self._pointer, inwards, pfns, len(pfns)) == 0:
                self._balloon_client = connection
                self._balloon_queue.popleft()

    def _on_guest_event(self) -> None:
        lib.event_drain(self._pointer.done)
        changed = lib.host_balloon_result(self._pointer)
        if changed >= 0:
            if self._balloon_client is not None:
                self._answer(self._balloon_client, {"changed": changed})
            self._balloon_client = None
            self._next_balloon()

    # ---- status ----

    def _stats(self) -> Any:
        stats = ffi.new("struct control_stats *")
        lib.control_read_stats(self._pointer.control, stats)
        return stats

    def _info(self) -> DomainInfo:
        return replace(self.info, ram_pages=self.ram_pages)

    def _view(self) -> Message:
        stats = self._stats()
        return {
            "info": codec.encode(self._info()),
            "engine": 0 if self._engine is None else self._engines,  # number of the attached engine; 0: none is
            "step": stats.step,
            "paused": bool(stats.paused),
            "buffering": bool(stats.output.plugged),
            "buffered": stats.output.buffered_frames,
            "dropped": stats.output.dropped_frames,
        }


def _read_only(fd: int) -> int:
    """Reopen the file of a descriptor read-only."""
    return os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_CLOEXEC)
