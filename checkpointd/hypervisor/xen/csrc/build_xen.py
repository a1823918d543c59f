"""Builds checkpointd._xen. setup.py lists this as a cffi module, and runs it from the root of the checkout."""

from __future__ import annotations

import runpy
from pathlib import Path

from cffi import FFI

HERE = Path(__file__).parent  # relative to the root, as setuptools requires
COMMON = HERE.parents[2] / "native" / "csrc"  # hypervisor.h, strict.h and the hash of sources
SHARED = [COMMON / name for name in ("hypervisor.h", "bitmap.h", "clock.h", "strict.h")]
tools = runpy.run_path(str(COMMON / "source_hash.py"))
declared = runpy.run_path(str(COMMON / "declared.py"))

HEADERS = (
    *("libs.h", "domain.h", "emulator.h", "light.h", "p2m.h", "migration_detect.h", "rollback.h", "flat_memory.h"),
    "hvm_context.h",
)
headers = "".join((HERE / name).read_text(encoding="ascii") for name in HEADERS)

ffi = FFI()
ffi.cdef(declared["table_and_modes"]() + declared["struct"]("xen_dominfo", HERE / "libs.h"))
ffi.cdef(
    declared["struct"]("xen_status", HERE / "domain.h")
    + declared["struct"]("xen_save_scan", HERE / "migration_detect.h")
)
ffi.cdef(
    """
    static char *const CK_SOURCE_HASH;
    struct xen_qmp { int fd; ...; };
    void free(void *memory);  /* of what libxenstore returns */

    /* The members of XEN_FUNCTIONS (libs.h) that Python calls. */
    struct xen_libs {
        struct xen_ctrl *ctrl;
        struct xen_store *(*xs_open)(unsigned long);
        void (*xs_close)(struct xen_store *);
        void *(*xs_read)(struct xen_store *, uint32_t, const char *, unsigned *);
        bool (*xs_write)(struct xen_store *, uint32_t, const char *, const void *, unsigned);
        char **(*xs_directory)(struct xen_store *, uint32_t, const char *, unsigned *);
        uint32_t (*xs_transaction_start)(struct xen_store *);
        bool (*xs_transaction_end)(struct xen_store *, uint32_t, bool);
        bool (*xs_watch)(struct xen_store *, const char *, const char *);
        bool (*xs_unwatch)(struct xen_store *, const char *, const char *);
        int (*xs_fileno)(struct xen_store *);
        char **(*xs_check_watch)(struct xen_store *);
        bool (*xs_introduce_domain)(struct xen_store *, unsigned, unsigned long, unsigned);
        bool (*xs_resume_domain)(struct xen_store *, unsigned);
        ...;
    };
    """
)
ffi.cdef(declared["constants"](headers) + declared["types"]((HERE / "light.h").read_text(encoding="ascii")))
ffi.cdef(declared["functions"](headers))
ffi.set_source(
    "checkpointd._xen",
    f"""
    #define CK_SOURCE_HASH "{tools["source_hash"](HERE, *SHARED)}"
    #include <stdlib.h>
    #include "domain.h"
    #include "emulator.h"
    #include "flat_memory.h"
    #include "hvm_context.h"
    #include "light.h"
    #include "p2m.h"
    #include "migration_detect.h"
    #include "rollback.h"
    """,
    sources=[str(path) for path in tools["sources"](HERE) if path.suffix == ".c"],
    # Listing the headers and this file adds them to the sdist, and makes a change trigger a rebuild.
    depends=[str(path) for path in (*tools["sources"](HERE), *SHARED) if path.suffix != ".c"],
    include_dirs=[str(HERE), str(COMMON)],
    # Hidden visibility keeps names such as xen_map from clashing with those of other libraries.
    extra_compile_args=[*("-O2", "-std=gnu11", "-Wall", "-Wextra"), *("-fvisibility=hidden", "-D_GNU_SOURCE")],
    extra_link_args=["-pthread"],
)
