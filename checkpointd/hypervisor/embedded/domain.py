"""Connects an engine to an embedded guest. Implements Domain of hypervisor/base.py."""

from __future__ import annotations

import json
import os
import sys
import threading
from contextlib import closing, suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

from checkpointd.block.stall import PendingCalls
from checkpointd.block.tracking import era_map
from checkpointd.block.tracking.change_log import ChangeLog
from checkpointd.block.tracking.tracker import Tracker
from checkpointd.hypervisor.base import DomainInfo, EndReason, NullSupervisor, SavedConfig
from checkpointd.hypervisor.embedded import protocol, records, toolstack
from checkpointd.hypervisor.embedded.domain_dir import parse_info
from checkpointd.hypervisor.embedded.host import REASONS
from checkpointd.hypervisor.embedded.lib import ENGINE_POINTS, arm, ffi, lib
from checkpointd.hypervisor.embedded.volume import NAME
from checkpointd.native.write_log import REGION_BYTES, WriteLog
from checkpointd.net.base import OutputStats
from checkpointd.util import failpoints
from checkpointd.util.errors import HypervisorError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from checkpointd.block.stall import Stall
    from checkpointd.hypervisor.base import DomainInfo
    from checkpointd.hypervisor.embedded.protocol import Message
    from checkpointd.util.problem import Problem


# -------------------------------------------------------------------- disks
# The disk of an embedded guest, as the attached engine sees it. Implements Disks of hypervisor/base.py.
#
# The guest's host has the disk (csrc/disk.h). It shares the memory of its recorder with the engine.


IN_ORDER = 4096  # regions in one order, so that it is no longer than a message may be
ERA = 1.0  # s; the host flushes every batch of writes anyway, so short eras cost little


def tracker_of(info: DomainInfo, era_file: Path) -> Tracker:
    """Return the change tracking of a running guest's disk, whose host writes this era map."""
    return Tracker(
        ChangeLog.of(era_file),
        era_file,
        info.disks[NAME],
        ERA,
        lambda: era_map.read(era_file, era_map.EraMapFormat.FLAT),
        lambda: toolstack.next_era(info),
    )


class EmbeddedDisks:
    """The recorded disk of one embedded guest, until the domain is closed."""

    def __init__(
        self, order: Callable[[Message], Message], tracker: Tracker, memory: int, wanted: int, file: int, size: int
    ) -> None:
        """Take over the descriptors: the recorder's memory, the eventfd that says that it is half full, and the disk's
        file, which may be larger than the disk's `size` in bytes. `order` sends a command to the guest's host. Raises
        NativeError.
        """
        self.trackers = {0: tracker}
        self._order = order
        self._wanted = wanted
        self._file = file
        self._size = size
        self._calls = PendingCalls()
        try:
            self._recorder = WriteLog(memory)
        except BaseException:
            os.close(wanted)
            os.close(file)
            raise
        finally:
            os.close(memory)

    @property
    def recorder(self) -> WriteLog:
        return self._recorder

    def watch(self) -> None:
        self._order({"op": "watch-disk"})

    def copy(self, disk: int, regions: Sequence[int]) -> None:
        assert disk == 0, "an embedded guest has one disk"
        for at in range(0, len(regions), IN_ORDER):
            self._order({"op": "copy-disk", "regions": [*regions[at : at + IN_ORDER]]})

    def read(self, disk: int, region: int) -> bytes:
        assert disk == 0, "an embedded guest has one disk"
        at = region * REGION_BYTES
        with self._calls.timing("the guest's disk file"):
            return os.pread(self._file, min(REGION_BYTES, self._size - at), at)

    def stall(self) -> Stall | None:
        return self._calls.stall()  # the scrub reads continuously

    def fileno(self) -> int:
        return self._wanted

    def close(self) -> None:
        self._recorder.close()
        os.close(self._wanted)
        os.close(self._file)


# -------------------------------------------------------------------- output
# Holds and releases the output of an embedded guest. Implements OutputBuffer of net/base.py.
#
# The guest's host has the packets (hypervisor/embedded/csrc/nic.c). The engine shares the words that say which of them
# may leave (csrc/packet_ring.h). So a call changes a word there, and wakes the host.


class EmbeddedOutput:
    """The held output of one embedded guest. Any thread may call the methods until the domain is closed."""

    def __init__(self, client: Any) -> None:
        self._client = client

    @property
    def table(self) -> int:
        return int(ffi.cast("uintptr_t", lib.client_output(self._attached())))

    @property
    def depth(self) -> int:
        return sys.maxsize  # each packet carries the number of its epoch

    def plug(self) -> None:
        lib.client_hold(self._attached())

    def release(self, closed: int) -> None:
        lib.client_release(self._attached(), closed)

    def unplug(self) -> None:
        lib.client_open_output(self._attached())

    def fileno(self) -> int:
        return int(lib.client_waits(self._attached()))

    def stats(self) -> OutputStats:
        stats = ffi.new("struct control_stats *")
        lib.control_read_stats(lib.client_control(self._attached()), stats)
        return OutputStats.of(stats.output)

    def dropped(self) -> dict[str, int]:
        return {"udp": self.stats().dropped_packets}  # an embedded guest has one card, which is a UDP socket

    def detach(self) -> None:
        """Refuse all further calls, because the domain is closed. Packets that are held stay held."""
        self._client = None

    def _attached(self) -> Any:
        if self._client is None:
            raise HypervisorError("the output buffer is detached: its domain was closed")
        return self._client


# s that is_alive() waits for the host. A host answers within milliseconds. If it is stopped or gets no processor for
# longer, its guest does not run either.
ANSWER_TIME = 0.5


class EmbeddedDomain:
    """One embedded guest with the engine that is attached to it, as long as the connection to the guest's host is open.
    Any thread may call the methods, one at a time. Only the epoch loop may use the native table.
    """

    def __init__(self, info: DomainInfo) -> None:
        """Attach to the guest. Raises DomainBusyError, HostLostError or HypervisorError."""
        self._lock = threading.Lock()  # one order at a time on the connection
        try:
            self._connection = protocol.connect(Path(info.host.control))
        except OSError as error:
            raise HypervisorError(
                f"the host of domain {info.domid} (pid {info.host.pid}) does not answer: {error}"
            ) from error
        try:
            answer, descriptors = protocol.call(self._connection, {"op": "attach"})
            self._info = parse_info(answer["info"])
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
        self._output = EmbeddedOutput(self._client)
        self._disks: EmbeddedDisks | None = None
        try:
            if of_disk:
                tracker = tracker_of(self._info, Path(answer["era_file"]))
                self._disks = EmbeddedDisks(
                    self._call, tracker, of_disk[0], of_disk[1], of_disk[2], sum(self._info.disks.values())
                )
            self._arm_faults()
        except BaseException:
            self.close()
            raise

    def _connect(self, descriptors: list[int]) -> Any:
        client = lib.client_new(*descriptors)
        if client == ffi.NULL:
            reason = os.strerror(ffi.errno)
            for fd in descriptors:
                os.close(fd)
            raise HypervisorError(f"cannot attach to domain {self._info.domid}: {reason}")
        return client

    def _arm_faults(self) -> None:
        host = self._info.host.pid
        failpoints.register_target("host", host)
        arm(
            ENGINE_POINTS,
            {"kill": os.getpid(), "stop": os.getpid(), "kill-host": host, "fail": 0},
            lambda rule: int(lib.client_add_fault(self._client, rule)),
        )

    def _call(self, request: protocol.Message) -> protocol.Message:
        with self._lock:
            return protocol.call(self._connection, request)[0]

    @property
    def info(self) -> DomainInfo:
        return self._info

    @property
    def table(self) -> int:
        if self._client is None:
            raise HypervisorError("the domain is closed")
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
        """Begin the dirty log. Raises HypervisorError if it is on already, as the Xen adapter does."""
        self._call({"op": "enable-log"})

    def ended(self) -> EndReason | None:
        if self._ended is None and self._client is not None:
            # The host writes its reason before it hangs up, so this order of looking never misses one.
            hung_up = lib.client_hung_up(self._client)
            stats = ffi.new("struct control_stats *")
            lib.control_read_stats(lib.client_control(self._client), stats)
            self._ended = REASONS.get(stats.ended, EndReason.HOST_LOST if hung_up else None)
        return self._ended

    def is_alive(self) -> bool:
        try:
            with closing(protocol.connect(Path(self._info.host.control), ANSWER_TIME)) as connection:
                protocol.call(connection, {"op": "info"})
        except (OSError, HypervisorError):
            return False
        return self.ended() is None

    def fileno(self) -> int:
        """Return the descriptor of the connection to the host. Between orders it is readable only once the host hangs
        up.
        """
        return self._connection.fileno()

    def pause(self) -> None:
        self._call({"op": "pause"})

    def unpause(self) -> None:
        self._call({"op": "unpause"})

    def close(self) -> None:
        """Detach the engine. When this returns, the host has dropped the engine's mappings and the dirty log, unless
        the host itself is gone.
        """
        if self._connection.fileno() < 0:
            return
        self.ended()  # asked now, because our own detaching will look like a hang-up of the host
        client, self._client = self._client, None
        with suppress(HypervisorError):
            self._call({"op": "detach"})
        self._connection.close()
        self._output.detach()
        if self._disks is not None:
            self._disks.close()
        lib.client_free(client)
