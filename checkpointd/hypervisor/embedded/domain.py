"""The Domain, Disks and OutputBuffer interfaces (hypervisor/base.py, devices/net/base.py) for an embedded guest."""

from __future__ import annotations

import json
import os
import socket
import struct
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from checkpointd.devices.block import sparse
from checkpointd.devices.block.io_stall import Progress, Stall
from checkpointd.devices.block.regions import RegionSet
from checkpointd.devices.block.tracking import era_map
from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.devices.block.tracking.storage_probe import volume_problem
from checkpointd.devices.block.tracking.tracker import Tracker
from checkpointd.devices.net.base import OutputStats
from checkpointd.devices.net.packet_feed import feed_socket_pair
from checkpointd.hypervisor.base import (
    EXTENT_PAGES,
    PAGE_SIZE,
    DomainInfo,
    EndReason,
    NullSupervisor,
    SavedConfig,
    SuspendState,
)
from checkpointd.hypervisor.embedded import protocol, records, toolstack
from checkpointd.hypervisor.embedded.host import REASONS
from checkpointd.hypervisor.embedded.lib import ENGINE_POINTS, arm, ffi, lib
from checkpointd.hypervisor.embedded.protocol import Message
from checkpointd.hypervisor.embedded.volume import NAME
from checkpointd.native.write_log import REGION_BYTES, WriteLog
from checkpointd.util import codec, failpoints
from checkpointd.util.errors import BUG_HINT, HypervisorError
from checkpointd.util.fitness import OK, Evidence
from checkpointd.util.problem import Problem

ERA = 1.0  # s; the host flushes every batch of writes anyway, so short eras cost little
# s; timeout of is_alive(). A host replies within milliseconds. If it is stopped or starved, so is its guest.
ALIVE_TIMEOUT = 0.5
MAP_TIMEOUT = 1.0  # s; a host maps an extent within microseconds, and the engine must not hang with a stopped one
_VOLUME = "the guest's disk file"  # for messages


def tracker_of(info: DomainInfo, era_file: Path, volume: Path) -> Tracker:
    """Return the Tracker for a running guest's disk. It reads the era map `era_file`, in which the guest's host process
    records when each region was written.
    """
    return Tracker(
        ChangeLog.of(era_file),
        era_file,
        volume=volume,
        size=info.disks[NAME],
        period=ERA,
        read=lambda: era_map.read(era_file, era_map.EraMapFormat.FLAT),
        next_era=lambda: toolstack.next_era(info),
    )


class EmbeddedDisks:
    """The disk of an embedded guest. Its host process serves it (csrc/disk.h), and shares the write log."""

    stable_writes = True  # the guest leaves a request's page unchanged until it completes
    retries_errors = True

    def __init__(
        self,
        info: DomainInfo,
        send: Callable[[Message], Message],
        tracker: Tracker,
        memory: int,
        wanted: int,
        file: int,
    ) -> None:
        """Take ownership of three descriptors: the write log (`memory`), the eventfd that signals when it is half full
        (`wanted`), and the disk's `file`. `send` sends a request to the guest's host process. Raises NativeError.
        """
        self.trackers = {0: tracker}
        self._request = send
        self._wanted = wanted
        self._file = file
        self._info = info
        self._size = info.disks[NAME]
        self._progress = Progress(_VOLUME)
        try:
            self._recorder = WriteLog(memory)
        except BaseException:
            os.close(wanted)
            os.close(file)
            raise
        finally:
            os.close(memory)

    @property
    def write_log(self) -> WriteLog:
        return self._recorder

    def watch(self) -> None:
        self._request({"op": "watch-disk"})
        toolstack.await_writes(self._info)

    def copy(self, regions: RegionSet) -> None:
        assert regions.disk == 0, "an embedded guest has one disk"
        self._request({"op": "copy-disk", "regions": regions.pack().hex()})

    def data_regions(self, disk: int, first: int, count: int) -> bytes:
        return sparse.data_regions(self.trackers[disk].volume, first, count)

    def read(self, disk: int, region: int) -> bytes:
        assert disk == 0, "an embedded guest has one disk"
        at = region * REGION_BYTES
        length = min(REGION_BYTES, self._size - at)
        return bytes(length) if sparse.is_hole(self._file, at, length) else os.pread(self._file, length, at)

    def stall(self) -> Stall | None:
        steps = self._recorder.io_steps
        return self._progress.observe(steps, time.monotonic(), busy=steps % 2 == 1)

    def io_error(self) -> Problem | None:
        number = self._recorder.io_error
        return volume_problem(_VOLUME, number) if number else None

    def fileno(self) -> int:
        return self._wanted

    def close(self) -> None:
        self._recorder.close()
        os.close(self._wanted)
        os.close(self._file)


class EmbeddedOutput:
    """The output buffer of an embedded guest. Any thread may call the methods until the domain is closed.

    The packets are in the guest's host process (csrc/nic.c). Each call updates shared memory and wakes that process.
    """

    def __init__(self, client: Any, send: Callable[[Message, Sequence[int]], Message]) -> None:
        """Wrap `client`, the C handle of the engine's attachment to a guest. `send` sends a request, with descriptors,
        to the guest's host process.
        """
        self._client = client
        self._request = send
        self._feed: socket.socket | None = None  # the writing end, which the guest's host shares

    @property
    def table(self) -> int:
        return int(ffi.cast("uintptr_t", lib.client_output(self._attached())))

    def plug(self) -> None:
        lib.client_plug(self._attached())

    def release(self, closed: int) -> None:
        lib.client_release(self._attached(), closed)

    def release_frames(self, output_epoch: int, count: int) -> None:
        lib.client_release_frames(self._attached(), output_epoch, count)

    def open_feed(self) -> socket.socket:
        self._attached()
        self.close_feed()
        try:
            reading, self._feed = feed_socket_pair()
        except OSError as error:
            raise HypervisorError(
                f"Cannot open the packet feed: {error.strerror}. Check this process's limit of open files."
            ) from error
        try:
            self._request({"op": "feed"}, [self._feed.fileno()])
        except BaseException:
            reading.close()
            self.close_feed()
            raise
        return reading

    def close_feed(self) -> None:
        feed, self._feed = self._feed, None
        if feed is not None:
            with feed:
                feed.shutdown(socket.SHUT_WR)  # the host's next record fails, which ends its forwarding

    def unplug(self) -> None:
        lib.client_unplug(self._attached())

    def fileno(self) -> int:
        return int(lib.client_pending_fd(self._attached()))

    def quiet_ns(self) -> int | None:
        quiet_ns = int(lib.client_quiet_ns(self._attached()))
        return None if quiet_ns < 0 else quiet_ns

    def stats(self) -> OutputStats:
        stats = ffi.new("struct control_stats *")
        lib.control_read_stats(lib.client_control(self._attached()), stats)
        return OutputStats.of(stats.output)

    def dropped(self) -> dict[str, int]:
        return {"udp": self.stats().dropped_packets}  # an embedded guest has one card, which is a UDP socket

    def detach(self) -> None:
        """Refuse further calls, because the domain is closed. Buffered packets stay buffered."""
        self.close_feed()
        self._client = None

    def _attached(self) -> Any:
        if self._client is None:
            raise HypervisorError(
                f"The output buffer is detached: its domain is closed. This is an internal error. {BUG_HINT}"
            )
        return self._client


class EmbeddedDomain:
    """An engine's attachment to an embedded guest, which lasts while the connection to the guest's host process is
    open. Calls must be serialised. Only the epoch loop may use the C functions in `table`.
    """

    memory_problem: Problem | None = None  # the memory of every embedded guest can be replicated

    def __init__(self, info: DomainInfo) -> None:
        """Attach to the guest. Raises DomainBusyError, HostLostError or HypervisorError."""
        self._lock = threading.Lock()  # one request at a time on the connection
        try:
            self._connection = protocol.connect(Path(info.host.control))
        except OSError as error:
            raise HypervisorError(
                f"Cannot connect to the host of domain {info.domid} (pid {info.host.pid}): {error}. Check `checkpointd "
                "guest list`."
            ) from error
        try:
            answer, descriptors = protocol.call(self._connection, {"op": "attach"})
            self._info = codec.decode(DomainInfo, answer["info"])
            of_disk = [descriptors.pop() for _ in range(3 * bool(self._info.disks))]
            try:
                self._client: Any = self._connect(descriptors)  # None once closed
            except BaseException:
                for fd in of_disk:
                    os.close(fd)
                raise
        except BaseException:
            self._connection.close()
            raise
        self._ended: EndReason | None = None
        self._output = EmbeddedOutput(self._client, self._call)
        self._disks: EmbeddedDisks | None = None
        try:
            if of_disk:
                tracker = tracker_of(self._info, Path(answer["era_file"]), Path(f"/proc/self/fd/{of_disk[2]}"))
                self._disks = EmbeddedDisks(self._info, self._call, tracker, *of_disk)
            self._arm_faults()
        except BaseException:
            self.close()
            raise

    def _connect(self, descriptors: list[int]) -> Any:
        mapper = socket.socket(fileno=descriptors[-1])
        timeval = struct.pack("ll", *divmod(round(MAP_TIMEOUT * 1e6), 1_000_000))
        mapper.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, timeval)
        mapper.detach()
        client = lib.client_new(*descriptors)
        if client == ffi.NULL:
            reason = os.strerror(ffi.errno)
            for fd in descriptors:
                os.close(fd)
            raise HypervisorError(
                f"Cannot attach to domain {self._info.domid}: {reason}. Check that `checkpointd guest list` shows the "
                "guest, then retry."
            )
        return client

    def _arm_faults(self) -> None:
        host = self._info.host.pid
        failpoints.register_target("host", host)
        arm(
            ENGINE_POINTS,
            {"kill": os.getpid(), "stop": os.getpid(), "kill-host": host, "fail": 0},
            lambda rule: int(lib.client_add_fault(self._client, rule)),
        )

    def _call(self, request: protocol.Message, descriptors: Sequence[int] = ()) -> protocol.Message:
        with self._lock:
            return protocol.call(self._connection, request, descriptors)[0]

    @property
    def info(self) -> DomainInfo:
        return self._info

    @property
    def table(self) -> int:
        if self._client is None:
            raise HypervisorError(f"The domain is closed. Using it afterwards is an internal error. {BUG_HINT}")
        return int(ffi.cast("uintptr_t", lib.client_table(self._client)))

    @property
    def output(self) -> EmbeddedOutput:
        return self._output

    @property
    def disks(self) -> EmbeddedDisks | None:
        return self._disks

    @property
    def problem(self) -> None:
        return None

    @property
    def unsafe(self) -> list[Problem]:
        return []

    def mapping_limit(self, wanted: int | None) -> int:
        """Return how many bytes of the guest's memory the engine may keep mapped: `wanted`, or all of it if None."""
        return max(self.info.nr_pfns, EXTENT_PAGES) * PAGE_SIZE if wanted is None else wanted

    @property
    def unlogged(self) -> frozenset[int]:
        return frozenset()

    @property
    def supervisor(self) -> NullSupervisor:
        return NullSupervisor()

    def configuration(self) -> SavedConfig:
        return SavedConfig(json.dumps({"checkpointd": asdict(self._info)}))

    def static_records(self) -> bytes:
        return records.static_records()

    def enable_dirty_log(self) -> None:
        """Enable the dirty log. Raises HypervisorError if it is already enabled, as the Xen backend does."""
        self._call({"op": "enable-log"})

    def disable_dirty_log(self) -> None:
        self._call({"op": "disable-log"})

    def ended(self) -> EndReason | None:
        if self._ended is None and self._client is not None:
            # The host writes the reason before it hangs up, so checking in this order never misses one.
            hung_up = lib.client_hung_up(self._client)
            stats = ffi.new("struct control_stats *")
            lib.control_read_stats(lib.client_control(self._client), stats)
            self._ended = REASONS.get(stats.ended, EndReason.HOST_LOST if hung_up else None)
        return self._ended

    def suspend_state(self) -> SuspendState:
        return SuspendState.RUNNING  # the host suspends the guest without its cooperation

    def suspends_itself(self) -> bool:
        return False

    @property
    def has_device_model(self) -> bool:
        return False

    def device_model_evidence(self) -> Evidence:
        return OK  # it is part of the guest's process

    def device_model_needs_renewal(self) -> bool:
        return False

    def device_model_warning(self) -> Problem | None:
        return None

    def light_epochs(self) -> None:
        return None

    def vcpu_times_ns(self) -> list[int]:
        try:
            return [time.clock_gettime_ns(~self._info.host.pid << 3 | 2)]  # Linux's result of clock_getcpuclockid(3)
        except OSError:
            return []

    def has_runnable_vcpu(self) -> bool:
        return False  # its programs reply within microseconds, so their output shows their work

    def is_alive(self) -> bool:
        try:
            with closing(protocol.connect(Path(self._info.host.control), ALIVE_TIMEOUT)) as connection:
                protocol.call(connection, {"op": "info"})
        except (OSError, HypervisorError):
            return False
        return self.ended() is None

    def fileno(self) -> int:
        """Return the descriptor of the connection to the guest's host process. Between requests, it becomes readable
        only when the host closes the connection.
        """
        return self._connection.fileno()

    def pause(self) -> None:
        self._call({"op": "pause"})

    def isolate(self) -> None:
        self._call({"op": "isolate"})

    def unpause(self) -> None:
        self._call({"op": "unpause"})

    def close(self) -> None:
        """Detach the engine from the guest, and wait until the guest's host process, if it is still alive, has dropped
        the engine's mappings and the dirty log.
        """
        if self._connection.fileno() < 0:
            return
        self.ended()  # now, because after detaching the host would appear to have hung up
        client, self._client = self._client, None
        with suppress(HypervisorError):
            self._call({"op": "detach"})
        self._connection.close()
        self._output.detach()
        if self._disks is not None:
            self._disks.close()
        lib.client_free(client)
