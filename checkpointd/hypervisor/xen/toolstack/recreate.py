"""Creates a domain from libxl's JSON, which `xl create` does not read, and runs it.

    python -m checkpointd.hypervisor.xen.toolstack.recreate [--replace DOMID] < CONFIG

CONFIG is what `xl list -l` gives under "config". The new domid goes to standard output, libxl's complaints to standard
error. Exit code 3: the domain could not be created. `--replace` destroys the domain that the guest was before.

This is a process of its own, because libxl forks and takes SIGCHLD for itself. It both destroys and creates, so that
the guest is not lost if the process that started it dies in between. libxl is called through ctypes: its functions of
interest take pointers and numbers only, and are the same in each release since 4.13 (LIBXL_API_VERSION 0x041300).
"""

from __future__ import annotations

import argparse
import ctypes
import json
import sys
from typing import Any, Final

from checkpointd.hypervisor.xen import versions
from checkpointd.util.errors import HypervisorError

# Bytes for a libxl_domain_config. Only libxl's headers tell its size (1288 in Xen 4.17), and too much room is harmless,
# because libxl touches only what its own release knows of.
CONFIG_SIZE: Final = 1 << 16
LEVEL_WARN: Final = 7  # XTL_WARN (xentoollog.h): below that libxl says too much


class Libxl:
    """Calls libxl of the running release. Its complaints go to the standard error of this process."""

    def __init__(self, version: versions.XenVersion) -> None:
        name = f"libxenlight.so.{version}"
        try:
            self._library: Any = ctypes.CDLL(name)
            logs: Any = ctypes.CDLL("libxentoollog.so.1")
        except OSError as error:
            raise HypervisorError(
                f"libxl cannot be used ({error}): install it for the Xen that runs (Debian: libxenmisc{version})"
            ) from error
        logs.xtl_createlogger_stdiostream.restype = ctypes.c_void_p
        stderr = ctypes.c_void_p.in_dll(ctypes.CDLL(None), "stderr")
        logger = ctypes.c_void_p(logs.xtl_createlogger_stdiostream(stderr, LEVEL_WARN, 0))
        self._context = ctypes.c_void_p()
        # Version 0 is LIBXL_VERSION, and has been in every release.
        self._do("begin", self._library.libxl_ctx_alloc(ctypes.byref(self._context), 0, 0, logger))

    def destroy(self, domid: int) -> None:
        self._do(
            f"destroy domain {domid}", self._library.libxl_domain_destroy(self._context, ctypes.c_uint32(domid), None)
        )

    def create(self, config: str) -> int:
        """Create a whole domain, paused. Returns its domid."""
        room = ctypes.create_string_buffer(CONFIG_SIZE)
        domid = ctypes.c_uint32()
        self._library.libxl_domain_config_init(room)
        self._do(
            "understand the configuration",
            self._library.libxl_domain_config_from_json(self._context, room, config.encode()),
        )
        self._do(
            "create the domain",
            self._library.libxl_domain_create_new(self._context, room, ctypes.byref(domid), None, None),
        )
        return domid.value

    def unpause(self, domid: int) -> None:
        self._do(
            f"run domain {domid}, which is there and paused",
            self._library.libxl_domain_unpause(self._context, ctypes.c_uint32(domid), None),
        )

    @staticmethod
    def _do(what: str, rc: int) -> None:
        if rc:
            raise HypervisorError(f"libxl does not {what} (error {rc})")


def for_a_new_domain(config: str) -> str:
    """Turn the configuration of an earlier domain into that of a new one.

    The domid is removed, because Xen chooses a new one. The maximum of memory becomes what the domain had at last.
    Otherwise Xen would populate the rest on demand, and a guest with such memory cannot be protected.
    """
    fields = json.loads(config)
    fields["c_info"].pop("domid", None)
    if given_up(config):
        build = fields["b_info"]
        build["max_memkb"] = build["target_memkb"] = build["target_memkb"] // 1024 * 1024  # libxl wants whole MiB
    return json.dumps(fields)


def given_up(config: str) -> int:
    """Return how many KiB lie between the domain's last size (`xl mem-set`) and its maximum. The new domain cannot get
    them.
    """
    build = json.loads(config).get("b_info", {})
    target = int(build.get("target_memkb", 0))
    return max(0, int(build.get("max_memkb", 0)) - target) if target else 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m checkpointd.hypervisor.xen.toolstack.recreate")
    parser.add_argument("--replace", type=int, metavar="DOMID")
    old = parser.parse_args().replace
    try:
        config = for_a_new_domain(sys.stdin.read())
        libxl = Libxl(versions.running())
        if old is not None:
            libxl.destroy(old)
        domid = libxl.create(config)
        libxl.unpause(domid)
    except (HypervisorError, ValueError, KeyError, TypeError, AttributeError) as error:
        sys.stderr.write(f"{error}\n")
        return HypervisorError.exit_code
    sys.stdout.write(f"{domid}\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
