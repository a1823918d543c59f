"""Builds checkpointd._embedded: setup.py names it as a cffi module, and it runs from the checkout's root."""

from __future__ import annotations

import runpy
from pathlib import Path

from cffi import FFI

HERE = Path(__file__).parent  # relative to the root, as setuptools wants the paths of sources
SHARED_DIR = HERE.parents[2] / "native" / "csrc"  # the shared interfaces and build helpers
SHARED = [
    SHARED_DIR / name
    for name in (
        *("hypervisor.h", "output.h", "bitmap.h", "event.h", "clock.h"),
        *("packet_ring.h", "packet_ring.c", "write_log.h", "write_log.c"),
    )
]
tools = runpy.run_path(str(SHARED_DIR / "source_hash.py"))
declared = runpy.run_path(str(SHARED_DIR / "declared.py"))


def headers(*names: str) -> str:
    return "".join((HERE / name).read_text(encoding="ascii") for name in names)


ffi = FFI()
ffi.cdef(declared["table_and_modes"]() + declared["struct"]("ck_output", SHARED_DIR / "output.h"))
ffi.cdef(declared["struct"]("ck_packet_ring_state", SHARED_DIR / "packet_ring.h"))
ffi.cdef(
    declared["constants"](headers("control.h", "failpoints.h", "guest.h", "nic.h"))
    + declared["types"](headers("failpoints.h"))
)
for name in ("program", "step_result", "disk_request"):
    ffi.cdef(declared["struct"](name, HERE / "guest.h"))
# Python sees only these members of the other structs. The compiler fills in the rest.
ffi.cdef(
    """
    static char *const CK_SOURCE_HASH;
    #define DISK_BLOCK ...
    enum end_reason { END_NONE, END_POWEROFF, END_REBOOT, END_CRASH, END_DESTROYED, ... };
    enum program_kind { PROGRAM_KV, PROGRAM_DIRTY, PROGRAM_COMPUTE, PROGRAM_DISK, ... };
    enum step_kind {
        STEP_TICK, STEP_DATAGRAM, STEP_BALLOON_OUT, STEP_BALLOON_IN, STEP_DISK_READ, STEP_DISK_DONE, ...
    };
    struct machine { uint64_t nr_pfns; int fd; uint64_t *populated, *written; ...; };
    struct sockaddr_storage { ...; };
    struct datagram { struct sockaddr_storage to; uint32_t to_bytes; ...; };
    struct disk { int fd, memory, wanted; uint64_t blocks; ...; };
    struct nic { int udp, wake_fd, pending_fd; ...; };
    struct host {
        struct machine *machine;
        struct control *control;
        int control_fd, kick, notify, done, failure;
        struct nic nic;
        struct disk disk;
        ...;
    };
    void event_drain(int fd);
    """
)
ffi.cdef(declared["struct"]("control_stats", HERE / "control.h"))
ffi.cdef(declared["functions"](headers("control.h", "machine.h", "guest.h", "disk.h", "host.h", "client.h")))
ffi.cdef(declared["functions"](headers("inputlog.h", "rollback.h")))
ffi.set_source(
    "checkpointd._embedded",
    f"""
    #define CK_SOURCE_HASH "{tools["source_hash"](HERE, *SHARED)}"
    #include "client.h"
    #include "guest.h"
    #include "host.h"
    #include "inputlog.h"
    #include "rollback.h"
    """,
    sources=[str(path) for path in (*tools["sources"](HERE), *SHARED) if path.suffix == ".c"],
    # Listed so that they are included in an sdist, and so that a change triggers a rebuild.
    depends=[str(path) for path in (*tools["sources"](HERE), *SHARED) if path.suffix != ".c"],
    include_dirs=[str(HERE)],
    # Hidden visibility: unprefixed names such as host_new must not clash with another library's.
    extra_compile_args=[*("-O2", "-std=gnu11", "-Wall", "-Wextra"), *("-fvisibility=hidden", "-D_GNU_SOURCE")],
    extra_link_args=["-pthread"],
)
