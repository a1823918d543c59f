"""The product's code for a device model's part of a checkpoint: emulator.c, light.c and device_state.c."""

from __future__ import annotations

import errno
import mmap
import os
import struct
import time
from pathlib import Path
from typing import Any

import cffi

from checkpointd.hypervisor.xen.core.lib import ffi as product_ffi
from checkpointd.hypervisor.xen.devices.light_epochs import LightEpochs
from tests.support.fakes.library import XEN, compile_library
from tests.support.harness.processes import TIMEOUT

SOURCES = [
    Path(__file__).with_name("engine.c"),
    *(XEN / f"{name}.c" for name in ("emulator", "qmp", "light", "device_state")),
]
QUEUES = ("disk", "receive", "transmit")  # those that carry data, in the order of QEMU's command line
MAX_QUEUES = 48  # XEN_QUEUES
MAX_STATE = 1 << 20  # bytes; CK_DEVICES_SIZE
RECORD = struct.Struct("<4xI8x")  # libxl's header before a state; its length includes the last 8 bytes

ffi = cffi.FFI()
ffi.cdef("""
    struct xen_queue { uint64_t available, used; uint32_t index_at; uint16_t index; bool has_requests, changes_state; };
    void *engine_attach(int pid, const char *directory, void *memory, uint64_t size, void *stats);
    void engine_close(void *engine);
    uint32_t engine_queues(const char *state, uint32_t length, struct xen_queue *queues);
    bool engine_audit(char *predicted, uint32_t, const char *saved, uint32_t, char *differing);
    bool xen_emulator_park(void *engine);
    int xen_emulator_stop(void *engine, int64_t deadline);
    int64_t xen_devices(void *engine, char *buffer, uint64_t capacity);
    int xen_emulator_run(void *engine);
""")


class Engine:
    """Takes the checkpoints of one QEMU after another. `memory`: the guest's. `epochs` counts for all of them."""

    def __init__(self, directory: Path, memory: mmap.mmap) -> None:
        self.epochs = LightEpochs()
        self._lib: Any = ffi.dlopen(str(compile_library(directory / "light_failovers_engine.so", SOURCES)))
        self._directory, self._memory = directory, memory
        self._buffer = ffi.new("char[]", MAX_STATE)
        self._engine = ffi.NULL

    def attach(self, pid: int) -> None:
        """Connect to the QEMU whose QMP socket is in the directory."""
        stats = ffi.cast("void *", int(product_ffi.cast("uintptr_t", self.epochs.stats)))
        memory = ffi.from_buffer(self._memory)
        self._engine = self._lib.engine_attach(pid, bytes(self._directory), memory, len(memory), stats)
        assert self._engine, "the engine has not connected to QEMU"

    def detach(self) -> None:
        """Idempotent."""
        if self._engine:
            self._lib.engine_close(self._engine)
            self._engine = ffi.NULL

    def park(self) -> bool:
        """Begin a light epoch. False: stop() must follow."""
        return bool(self._lib.xen_emulator_park(self._engine))

    def stop(self) -> None:
        """Begin a full epoch."""
        result = self._lib.xen_emulator_stop(self._engine, time.monotonic_ns() + int(TIMEOUT * 1e9))
        assert result == 0, f"QEMU has not stopped: {errno.errorcode[-result]}"

    def state(self) -> bytes | None:
        """Return the epoch's device state. None: this light epoch must be repeated as a full one."""
        result = self._lib.xen_devices(self._engine, self._buffer, MAX_STATE)
        if result == -errno.EAGAIN:
            return None
        assert result > 0, f"QEMU has not saved its state: {errno.errorcode[-result]}"
        record = ffi.buffer(self._buffer, result)
        return bytes(record[RECORD.size : RECORD.size + RECORD.unpack_from(record)[0] - 8])

    def run(self) -> None:
        """End an epoch of either kind."""
        result = self._lib.xen_emulator_run(self._engine)
        assert result == 0, f"QEMU has not continued: {errno.errorcode[-result]}"

    def audit(self, predicted: bytes, saved: bytes) -> str | None:
        """Return the name of the first section that fails the product's audit, if any."""
        name = ffi.new("char[32]")
        matches = self._lib.engine_audit(ffi.new("char[]", predicted), len(predicted), saved, len(saved), name)
        return None if matches else os.fsdecode(ffi.string(name))

    def moved(self, base: bytes, predicted: bytes) -> dict[str, int]:
        """Return by how many buffers the index of each of the QUEUES has advanced."""
        pairs = zip(QUEUES, self._queues(base), self._queues(predicted), strict=True)
        return {name: (new.index - old.index) % (1 << 16) for name, old, new in pairs}

    def has_requests(self, base: bytes) -> bool:
        """Return whether the rings in the guest's memory have a disk request or a packet that is not completed."""
        return any(
            queue.has_requests and self._index(queue.available) != self._index(queue.used)
            for queue in self._queues(base)
        )

    def _index(self, address: int) -> bytes:
        return self._memory[address : address + 2]

    def _queues(self, state: bytes) -> list[Any]:
        queues = ffi.new("struct xen_queue[]", MAX_QUEUES)
        count = self._lib.engine_queues(state, len(state), queues)
        return [ffi.new("struct xen_queue *", queues[i]) for i in range(count)]
