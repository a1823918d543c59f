"""The process of an embedded guest's secondary VM (COLO). secondary_vm.py starts and controls it.

The VM repeats the steps of the primary VM. Each forwarded input names its step, and the VM never runs ahead of the
feed, so both produce the same replies. It has no domain directory and no address, and it exits with the secondary.
After a promotion the process is an ordinary guest host, on the VM's memory.
"""

from __future__ import annotations

import codecs
import json
import os
import select
import socket
import struct
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
from uuid import UUID

from checkpointd.hypervisor.base import DomainInfo
from checkpointd.hypervisor.embedded import incoming, protocol
from checkpointd.hypervisor.embedded.host import HostConfig
from checkpointd.hypervisor.embedded.lib import check, ffi, lib
from checkpointd.hypervisor.embedded.records import GuestContext
from checkpointd.hypervisor.embedded.volume import BLOCK, NAME
from checkpointd.util import codec, failpoints, syscalls
from checkpointd.util.errors import CheckpointdError, HypervisorError

_STEP = struct.Struct("=QQI4x")  # struct forwarded_step in csrc/nic.h: step, last input, kind. A datagram follows
ADDRESS_BYTES: int = ffi.sizeof("struct datagram")  # before the payload of a datagram: the peer's address
FRAME_MAX: int = _STEP.size + ADDRESS_BYTES + lib.FORWARDED_MAX  # bytes

# The transmission phase of the NBD protocol (the NBD project's doc/proto.md).
_NBD_REQUEST = struct.Struct(">IIQQI")  # magic, flags and command, cookie, offset, length
_NBD_REQUEST_MAGIC, _NBD_READ, _NBD_WRITE = 0x25609513, 0, 1
_NBD_SUCCESS = struct.pack(">IIQ", 0x67446698, 0, 0)  # a simple reply: magic, error, cookie
_READ_BYTES = 1 << 20  # per request of a boot; a request for each block would be slow


class SecondaryGuest:
    """Executes an embedded guest as a secondary VM or as a drill's copy, and logs its input since the last rollback."""

    def __init__(self, info: DomainInfo, memory_fd: int, disk: socket.socket | None) -> None:
        """Create the VM in the memory file `memory_fd`. `disk`: an NBD connection to the disk overlay; None if the
        guest has no disk. Raises HypervisorError.
        """
        self._info, self._memory_fd, self._disk = info, memory_fd, disk
        self._machine = lib.machine_new(memory_fd, info.nr_pfns, ffi.NULL, 0)
        if self._machine == ffi.NULL:
            raise HypervisorError(
                f"Cannot create a secondary VM of {info.nr_pfns} pages: {os.strerror(ffi.errno)}. Free memory on this "
                "host."
            )
        self._bitmap_bytes = (info.nr_pfns + 63) // 64 * 8
        self._input_log = syscalls.memfd_create("checkpointd-inputs")
        self._base_step = 0
        self._result = ffi.new("struct step_result *")

    @property
    def written(self) -> bytes:
        """Bitmap of the pages that were written or ballooned since the last rollback."""
        if self._machine.written == ffi.NULL:
            return bytes(self._bitmap_bytes)
        return bytes(ffi.buffer(self._machine.written, self._bitmap_bytes))

    def rolled_back(self, tail: bytes, devices: bytes, populated: bytes) -> None:
        """Finish a rollback whose pages are already in the memory file: load the epoch's CPU state (`tail`), device
        state and populated bitmap, and clear the input log. Raises HypervisorError if the state does not match the
        pages.
        """
        context = GuestContext.parse(tail)
        incoming.check_memory(self._info, context, self._memory_fd, populated)
        check(lib.machine_rolled_back(self._machine, ffi.from_buffer("uint64_t[]", populated)), "Cannot roll back")
        check(
            lib.guest_load_devices(self._machine, devices, len(devices)),
            "The replica is torn: its device state does not match its memory",
        )
        self._base_step = context.step
        os.truncate(self._input_log, 0)
        os.lseek(self._input_log, 0, os.SEEK_SET)

    def boot(self) -> None:
        """Boot a drill's copy, which reads its entire disk. Raises HypervisorError, also if the disk is corrupt."""
        assert self._disk is not None, "a mirrored guest has a disk"
        program, size = str(self._info.config["program"]).encode(), self._info.disks[NAME]
        check(lib.guest_boot(self._machine, program, UUID(self._info.uuid).bytes, size // BLOCK), "Cannot boot")
        for offset in range(0, size, _READ_BYTES):
            length = min(_READ_BYTES, size - offset)
            self._disk.sendall(_NBD_REQUEST.pack(_NBD_REQUEST_MAGIC, _NBD_READ, 0, offset, length))
            if self._disk.recv(len(_NBD_SUCCESS), socket.MSG_WAITALL) != _NBD_SUCCESS:
                raise HypervisorError("The copy cannot read its disk. Check the standby's storage.")
            data = self._disk.recv(length, socket.MSG_WAITALL)
            for at in range(0, length, BLOCK):
                if (block := data[at : at + BLOCK]) != bytes(BLOCK):
                    self._step(lib.STEP_DISK_READ, ((offset + at) // BLOCK).to_bytes(8, sys.byteorder) + block)
        self._step(lib.STEP_DISK_READ, (size // BLOCK).to_bytes(8, sys.byteorder))

    def execute(self, frame: bytes) -> bytes | None:
        """Repeat the primary VM's execution up to and including the step in `frame`, a record of the packet feed.
        Returns the packet that the guest sends in that step, if any. Raises HypervisorError.

        If an earlier input was lost, the frame is ignored, and the VM makes no progress until the next rollback.
        """
        step, last_input, kind = _STEP.unpack_from(frame)
        current = lib.guest_step_number(self._machine)
        if not last_input <= current < step:
            return None
        check(lib.guest_ticks(self._machine, step - 1 - current), "The secondary VM cannot reach a forwarded step")
        address, data = frame[_STEP.size : _STEP.size + ADDRESS_BYTES], frame[_STEP.size + ADDRESS_BYTES :]
        peer = ffi.from_buffer("struct datagram *", address)
        if kind == lib.STEP_DISK_DONE and not self._write_block(int.from_bytes(data, sys.byteorder)):
            return None
        if kind == lib.STEP_DATAGRAM:
            data = _with_random(data)
        if kind != lib.STEP_TICK:
            sender = ffi.addressof(peer, "to") if peer.to_bytes else ffi.NULL
            check(lib.inputlog_append(self._input_log, step, kind, sender, data, len(data)), "Cannot log an input")
        check(lib.guest_step(self._machine, kind, data, len(data), self._result), f"Cannot run step {step}")
        failpoints.point("secondary-vm.step")
        if self._result.reply_bytes and peer.to_bytes:
            return address + bytes(ffi.buffer(self._result.reply, self._result.reply_bytes))
        return None

    def serve(self, datagram: bytes) -> list[bytes]:
        """Pass a client's request to a drill's copy, which has no primary VM, and return the replies. Also completes
        the guest's pending disk writes, before and after the request. Raises HypervisorError, also if the guest has
        ended.
        """
        self._complete_writes()  # their replies are for the clients of the checkpoint
        replies = [self._step(lib.STEP_DATAGRAM, _with_random(datagram)), *self._complete_writes()]
        return [reply for reply in replies if reply]

    def _complete_writes(self) -> list[bytes]:
        written = filter(self._write_block, range(lib.DISK_SLOTS))
        return [self._step(lib.STEP_DISK_DONE, slot.to_bytes(4, sys.byteorder)) for slot in written]

    def _step(self, kind: int, data: bytes) -> bytes:
        check(lib.guest_step(self._machine, kind, data, len(data), self._result), "The copy cannot run")
        if self._result.end:
            raise HypervisorError("The copy has shut down or crashed. Check its disk, and what the probe has sent.")
        return bytes(ffi.buffer(self._result.reply, self._result.reply_bytes))

    def _write_block(self, slot: int) -> bool:
        """Write the block in `slot` of the guest's queue of disk requests to the disk overlay, and return whether that
        has succeeded. A guest that is promoted before it receives the completion reissues the request.
        """
        data: Any = ffi.new("void **")
        request = lib.guest_disk_request(self._machine, slot, data)
        if request == ffi.NULL or self._disk is None:
            return False
        header = _NBD_REQUEST.pack(_NBD_REQUEST_MAGIC, _NBD_WRITE, 0, request.block * BLOCK, BLOCK)
        try:
            self._disk.sendall(header + bytes(ffi.buffer(data[0], BLOCK)))
            reply = self._disk.recv(len(_NBD_SUCCESS), socket.MSG_WAITALL)
        except OSError:
            return False
        failpoints.point("secondary-vm.disk-written")
        return reply == _NBD_SUCCESS

    def host_config(self, term: int, state_dir: str) -> HostConfig:
        """Return the configuration with which a GuestHost continues this VM after its promotion in `term`. It includes
        the VM's input since the last rollback, with which the new input log starts.
        """
        devices = ffi.new("uint8_t[]", lib.DEVICES_MAX)
        size = check(lib.guest_devices(self._machine, devices, lib.DEVICES_MAX), "Cannot read the device state")
        return HostConfig(
            self._info.in_term(term),
            self._memory_fd,
            state_dir,
            populated=bytes(ffi.buffer(self._machine.populated, self._bitmap_bytes)),
            base_step=self._base_step,
            devices=bytes(ffi.buffer(devices, size)),
            inputs=Path(f"/proc/self/fd/{self._input_log}").read_bytes(),
        )

    def close(self) -> None:
        """Free the VM, and close its input log and its disk connection. The memory file stays open."""
        lib.machine_free(self._machine)
        os.close(self._input_log)
        if self._disk is not None:
            self._disk.close()


def _with_random(datagram: bytes) -> bytes:
    buffer = ffi.new("uint8_t[]", lib.DATAGRAM_MAX)
    ffi.buffer(buffer)[: len(datagram)] = datagram
    size = lib.guest_add_random(buffer, len(datagram), int.from_bytes(os.urandom(8), sys.byteorder))
    return bytes(ffi.buffer(buffer, size))


def _inherited(fd: int) -> socket.socket:
    os.set_inheritable(fd, False)
    return socket.socket(fileno=fd)


def _await_request(guest: SecondaryGuest, channel: socket.socket, frames: socket.socket) -> None:
    """Run the VM until the secondary sends a request or exits."""
    poll = select.poll()
    poll.register(channel, select.POLLIN)
    poll.register(frames, select.POLLIN)
    while channel.fileno() not in dict(poll.poll()) and (frame := frames.recv(FRAME_MAX)):
        if (reply := guest.execute(frame)) is not None:
            with suppress(BlockingIOError):  # a lost reply is never acknowledged
                frames.send(reply, socket.MSG_DONTWAIT)


def discard_frames(frames: socket.socket) -> None:
    """Read and discard all network frames that are queued on `frames`, one end of the secondary VM's NIC."""
    with suppress(BlockingIOError, ConnectionError):
        while frames.recv(1, socket.MSG_DONTWAIT):
            pass


def main(argv: Sequence[str]) -> int:
    """Serve the secondary's requests: "pause", "run" (after a rollback) and "start" (the promotion). The only argument
    describes the guest and the inherited descriptors, as JSON.
    """
    for name in incoming.CODECS:
        codecs.lookup(name)
    config = json.loads(argv[0])
    os.set_inheritable(config["memory"], False)
    channel, frames = _inherited(config["socket"]), _inherited(config["frames"])
    disk = None if config["disk"] is None else _inherited(config["disk"])
    guest = SecondaryGuest(codec.decode(DomainInfo, config["info"]), config["memory"], disk)
    while (received := protocol.receive_parts(channel)) is not None:
        request, parts = received
        if request["op"] == "pause":
            protocol.send_parts(channel, {}, [guest.written])
            continue
        try:
            if request["op"] == "start":
                build = guest.host_config(request["term"], config["state_dir"])
                host = incoming.build_host(build, Path(config["namespace"]))
                break
            guest.rolled_back(*parts)
        except (CheckpointdError, OSError) as error:  # the VM stays paused, so a promotion can be retried
            protocol.send(channel, protocol.failure(protocol.NotStartedError(str(error))))
            continue
        discard_frames(frames)
        protocol.send(channel, {})
        _await_request(guest, channel, frames)
    else:
        return 0  # the secondary has died, or has closed the VM
    guest.close()
    incoming.run_promoted(host, build, channel)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
