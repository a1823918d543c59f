"""The SecondaryVm interface (hypervisor/base.py) for an embedded guest. The VM's process is in secondary_host.py.

A rollback pauses that process, and copies pages from the image to the VM's memory file in this process. The replica's
lock is therefore never held while the VM's process has to reply.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import threading
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd.devices.net.packets import Datagram
from checkpointd.ha.failover_log import FailoverLog
from checkpointd.hypervisor.base import PAGE_SIZE, DomainInfo, ReplicaView
from checkpointd.hypervisor.embedded import incoming, protocol, volume
from checkpointd.hypervisor.embedded.lib import ffi, lib
from checkpointd.hypervisor.embedded.protocol import Message
from checkpointd.hypervisor.embedded.secondary_host import ADDRESS_BYTES, FRAME_MAX, discard_frames
from checkpointd.native import Bitmap
from checkpointd.util import codec, failpoints, syscalls
from checkpointd.util.errors import BUG_HINT, HypervisorError, StateError
from checkpointd.util.spawn import module_command
from checkpointd.util.threads import JobThread

if TYPE_CHECKING:
    from checkpointd.devices.block.overlay import DiskOverlay

RECEIVE_BATCH = 64  # frames per call of receive(), so that the main thread keeps serving heartbeats
QUEUE_BYTES = 4 << 20  # of each direction of the NIC, if net.core.wmem_max allows it; a frame takes about 1 KiB
COPY_PAGES = 16384  # 64 MiB, about 50 ms; an interrupt takes effect after that many pages
LOCKED_PAGES = 256  # a rollback copies up to this many pages under the replica's lock, in about 0.5 ms
UNLOCKED_ROUNDS = 4  # rounds of copying without the lock, after which the rest is copied under it, however large
AUDIT_PAGES = 64  # compared with the image in each rollback, in about 0.1 ms; the next one continues after them


class EmbeddedSecondaryVm:
    """Implements SecondaryVm: controls the process of an embedded secondary VM, which the first rollback starts."""

    def __init__(
        self, info: DomainInfo, image: int, overlay: DiskOverlay | None, namespace: Path, failover_log: FailoverLog
    ) -> None:
        """Store the arguments, without starting the VM. `image`: the descriptor of the replica's memory file. Pages are
        read through it, because reading them through a mapping would allocate the file's holes.
        """
        self._image = image
        self._info, self._overlay, self._namespace, self._failover_log = info, overlay, namespace, failover_log
        self._resources = ExitStack()
        self._process: subprocess.Popen[bytes] | None = None
        self._replica: ReplicaView | None = None  # whose commits are tracked
        self._unanswered: str | None = None  # the request whose reply has timed out
        self._audit_from = 0  # pfn
        self._interrupted = False
        self._rolling_back = threading.Lock()
        self._hung_up = False
        self._promoted = False
        self.ready = False
        self.closed = False

    # ------------------------------------------------------------ the rollback

    def rollback(self, replica: ReplicaView) -> int:
        self.ready = False
        if self._process is None:
            self._start_process()
        with self._rolling_back:
            self._check_interrupt()
            written = self._pause()
            discard_frames(self._frames)
            epoch, state = self._restore(replica, Bitmap.from_bytes(self._info.nr_pfns, written))
            failpoints.point("secondary-vm.restored")
            self._send({"op": "run"}, state)
            self._reply()
        self.ready = True
        return epoch

    def _start_process(self) -> None:
        self._memory = syscalls.memfd_create("checkpointd-secondary-vm")
        self._resources.callback(os.close, self._memory)
        os.truncate(self._memory, self._info.nr_pfns * PAGE_SIZE)
        with ExitStack() as theirs:
            self._channel, channel = self._socket_pair(theirs)
            self._frames, frames = self._socket_pair(theirs)
            disk = None if self._overlay is None else theirs.enter_context(self._overlay.connect(volume.NAME)).fileno()
            descriptors = {"memory": self._memory, "socket": channel, "frames": frames, "disk": disk}
            config = {
                "info": codec.encode(self._info),
                "namespace": str(self._namespace),
                "state_dir": str(self._failover_log.records.state_dir),
                **descriptors,
            }
            self._process = subprocess.Popen(
                module_command("checkpointd.hypervisor.embedded.secondary_host", json.dumps(config)),
                pass_fds=[fd for fd in descriptors.values() if fd is not None],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,  # signals to this process group must not end the promoted guest
            )
        self._channel.settimeout(incoming.START_TIMEOUT)

    def _socket_pair(self, theirs: ExitStack) -> tuple[socket.socket, int]:
        """Create a socket pair for the VM's process. Returns the local socket, and the descriptor to pass to that
        process, which is closed with `theirs`.
        """
        pair = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        for end in pair:
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, QUEUE_BYTES)
        return self._resources.enter_context(pair[0]), theirs.enter_context(pair[1]).fileno()

    def _restore(self, replica: ReplicaView, stale: Bitmap) -> tuple[int, list[bytes]]:
        """Make the paused VM's memory and disk those of the committed epoch. `stale`: the pages that the VM has
        written. Returns the epoch, and its context, device state and populated bitmap.
        """
        rounds = 0
        while True:
            with replica.lock:
                if replica is not self._replica or replica.changed is None:
                    self._replica = replica
                    stale.update(replica.populated)
                else:
                    stale.update(replica.changed)
                replica.changed = Bitmap(replica.nr_pfns)
                if stale.count() <= LOCKED_PAGES or rounds == UNLOCKED_ROUNDS:
                    return self._finish_restore(replica, stale)
            self._copy(replica, stale)
            stale.clear()
            rounds += 1

    def _finish_restore(self, replica: ReplicaView, stale: Bitmap) -> tuple[int, list[bytes]]:
        """Finish a rollback: copy the `stale` pages from the replica to the VM, audit a sample, and drop the disk
        overlay. Returns the epoch, and its context, device state and populated bitmap. Needs `replica.lock`.
        """
        if not replica.is_complete or replica.epoch is None:
            raise StateError("Cannot roll the secondary VM back: the replica is not a complete epoch.")
        self._copy(replica, stale)
        populated = bytes(replica.populated)
        self._audit(replica, populated)
        if self._overlay is not None:
            self._overlay.drop()
        return replica.epoch, [replica.context, replica.devices, populated]

    def _copy(self, replica: ReplicaView, pfns: Bitmap) -> None:
        words = ffi.from_buffer("uint64_t[]", bytes(pfns))
        for first in range(0, replica.nr_pfns, COPY_PAGES):
            self._check_interrupt()
            _checked(
                lib.rollback_copy(self._image, self._memory, words, first, min(first + COPY_PAGES, replica.nr_pfns))
            )

    def _audit(self, replica: ReplicaView, populated: bytes) -> None:
        first, end = self._audit_from, min(self._audit_from + AUDIT_PAGES, replica.nr_pfns)
        words = ffi.from_buffer("uint64_t[]", populated)
        if (pfn := _checked(lib.rollback_compare(self._image, self._memory, words, first, end))) != end:
            raise HypervisorError(
                f"Page {pfn} of the secondary VM differs from epoch {replica.epoch} after its rollback. The VM was not "
                f"started. {BUG_HINT}"
            )
        self._audit_from = end % replica.nr_pfns

    def _check_interrupt(self) -> None:
        if self._interrupted:
            raise HypervisorError("The rollback of the secondary VM was interrupted.")

    def interrupt(self) -> None:
        self._interrupted = True
        if self._rolling_back.locked():  # it may be waiting for a process that does not reply
            assert self._process is not None
            self._process.kill()

    # ------------------------------------------------------------ the main thread

    def fileno(self) -> int:
        return self._frames.fileno()

    def receive(self) -> list[tuple[int, bytes]]:
        received: list[tuple[int, bytes]] = []
        while self.ready and len(received) < RECEIVE_BATCH:
            try:
                frame = self._frames.recv(FRAME_MAX, socket.MSG_DONTWAIT)
            except BlockingIOError:
                break
            except OSError:
                frame = b""
            if not frame:
                self._hung_up = True
                break
            received.append((0, frame))
        return received

    def send(self, interface: int, data: bytes) -> bool:
        if not self.ready:
            return False
        try:
            self._frames.send(data, socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)
        except BlockingIOError:
            return False
        except OSError:
            pass  # the VM has ended, which ended() reports
        return True

    def parse(self, data: bytes) -> Datagram:
        return Datagram(data[:ADDRESS_BYTES], (data[ADDRESS_BYTES:],))

    def ended(self) -> str | None:
        if self._process is None or self._promoted or not (self._hung_up or self._process.poll() is not None):
            return None
        return f"its process (pid {self._process.pid}) has exited"

    # ------------------------------------------------------------ the end

    def pause(self) -> None:
        if self._unanswered != "start":  # otherwise it is paused, or promote() is about to succeed
            self._pause()

    def drain(self) -> None:
        self.pause()

    def _pause(self) -> bytes:
        """Pause the VM, wait for any disk write in progress, and return the bitmap of its dirty pages."""
        self._send({"op": "pause"})
        if self._overlay is not None:
            self._overlay.unblock()
        (written,) = self._reply()[1]
        return written

    def promote(self, info: DomainInfo) -> DomainInfo:
        assert self._process is not None, "the VM has run"
        with incoming.finishing(self._failover_log, info.uuid):
            self._send({"op": "start", "term": info.promoted_term})
            reply, _ = self._reply()
        self._promoted = True
        # The guest's process may outlive this one, which must reap it otherwise.
        JobThread("guest-reaper").start(self._process.wait)
        return codec.decode(DomainInfo, reply["info"])

    def close(self) -> None:
        self.ready = False
        if self._process is not None and not self._promoted:
            self._process.kill()
            self._process.wait()
        if self._replica is not None:
            with self._replica.lock:
                self._replica.changed = None
            self._replica = None
        self._resources.close()
        self.closed = True

    def _send(self, request: Message, parts: Sequence[bytes] = ()) -> None:
        """Send a request with binary attachments (`parts`) to the VM's process, after waiting for the reply to any
        earlier one. Does nothing if the unanswered request has the same operation. Raises HypervisorError, but never
        kills the process, which may be the only copy of the guest.
        """
        if self._unanswered == request["op"]:
            return
        if self._unanswered is not None:
            self._reply()
        try:
            protocol.send_parts(self._channel, request, parts)
        except ConnectionError:
            pass  # the end of file follows
        except OSError as error:
            raise HypervisorError(
                f"Cannot send a request to the secondary VM: {error.strerror}. Check this host's free memory."
            ) from error
        self._unanswered = request["op"]

    def _reply(self) -> tuple[Message, list[bytes]]:
        """Wait for the reply to the last request. Raises HypervisorError."""
        try:
            reply = protocol.receive_parts(self._channel)
        except TimeoutError:
            raise HypervisorError(
                f"The secondary VM did not reply to {self._unanswered!r} in time. Check whether its process is stopped "
                "or short of CPU time."
            ) from None
        except OSError:
            reply = None
        self._unanswered = None
        if reply is None:
            self._hung_up = True
            raise HypervisorError(f"The secondary VM has ended: {self.ended()}. Check the kernel log.")
        protocol.raise_failure(reply[0])
        return reply


def _checked(rc: int) -> int:
    """Return the result of a function in csrc/rollback.h. Raises HypervisorError for a negative errno."""
    if rc < 0:
        raise HypervisorError(f"Cannot roll the secondary VM back: {os.strerror(-rc)}. Check this host's free memory.")
    return rc
