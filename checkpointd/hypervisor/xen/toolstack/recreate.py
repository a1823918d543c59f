"""Creates and starts a domain from libxl's JSON, which `xl create` cannot read.

    python -m checkpointd.hypervisor.xen.toolstack.recreate [--replace DOMID | --shell KERNEL | --paused] < CONFIG

CONFIG is the "config" object of `xl list -l`. The new domid is printed to stdout, and libxl's errors to stderr. Exit
code 1: the domain could not be created. `--replace` first destroys the guest's previous domain. `--shell` creates the
guest's paused shell (toolstack/shell.py) with this stub kernel. libxl's stored configuration is CONFIG even
then, so that the guest boots its own kernel after a promotion. `--paused` does not start the domain.

This is a separate process because libxl forks and takes over SIGCHLD. With `--replace`, it both destroys and creates,
so that the guest is not lost if the calling process dies between them. libxl is called through ctypes: the functions
used here take only pointers and integers, and are unchanged since 4.13 (LIBXL_API_VERSION 0x041300).
"""

from __future__ import annotations

import argparse
import ctypes
import json
import sys
from typing import Any, Final

from checkpointd.hypervisor.xen.core import versions
from checkpointd.hypervisor.xen.toolstack.shell import shell_config
from checkpointd.util.errors import HypervisorError

# Bytes for a libxl_domain_config. Its size is defined only in libxl's headers (1288 in Xen 4.17); excess is harmless.
CONFIG_SIZE: Final = 1 << 16
LEVEL_WARN: Final = 7  # XTL_WARN (xentoollog.h); lower levels are too verbose


class Libxl:
    """Calls libxl of the running release. libxl logs to the stderr of this process."""

    def __init__(self, version: versions.XenVersion) -> None:
        name = f"libxenlight.so.{version}"
        try:
            self._library: Any = ctypes.CDLL(name)
            logs: Any = ctypes.CDLL("libxentoollog.so.1")
        except OSError as error:
            raise HypervisorError(
                f"Cannot load libxl: {error}. Install it for the running Xen release (Debian: libxenmisc{version})."
            ) from error
        logs.xtl_createlogger_stdiostream.restype = ctypes.c_void_p
        stderr = ctypes.c_void_p.in_dll(ctypes.CDLL(None), "stderr")
        logger = ctypes.c_void_p(logs.xtl_createlogger_stdiostream(stderr, LEVEL_WARN, 0))
        self._context = ctypes.c_void_p()
        # Version 0 is LIBXL_VERSION, and has been in every release.
        self._do("initialize", self._library.libxl_ctx_alloc(ctypes.byref(self._context), 0, 0, logger))

    def destroy(self, domid: int) -> None:
        self._do(
            f"destroy domain {domid}", self._library.libxl_domain_destroy(self._context, ctypes.c_uint32(domid), None)
        )

    def create(self, config: str) -> int:
        """Create a paused domain. Returns its domid."""
        parsed = ctypes.create_string_buffer(CONFIG_SIZE)
        domid = ctypes.c_uint32()
        self._library.libxl_domain_config_init(parsed)
        self._do(
            "parse the configuration",
            self._library.libxl_domain_config_from_json(self._context, parsed, config.encode()),
        )
        self._do(
            "create the domain",
            self._library.libxl_domain_create_new(self._context, parsed, ctypes.byref(domid), None, None),
        )
        return domid.value

    def store_config(self, domid: int, config: str) -> None:
        """Replace the configuration that libxl has stored for a domain, which `xl list -l` and reboots use."""
        data = config.encode() + b"\0"
        self._do(
            f"store the configuration of domain {domid}",
            self._library.libxl_userdata_store(self._context, ctypes.c_uint32(domid), b"libxl-json", data, len(data)),
        )

    def unpause(self, domid: int) -> None:
        self._do(
            f"unpause the new domain {domid}",
            self._library.libxl_domain_unpause(self._context, ctypes.c_uint32(domid), None),
        )

    @staticmethod
    def _do(what: str, rc: int) -> None:
        if rc:
            raise HypervisorError(f"libxl failed to {what} (error {rc}). See the logs in /var/log/xen.")


def new_domain_config(config: str) -> str:
    """Return the configuration (libxl's JSON) with which to recreate a domain that had `config`.

    Removes the domid, and lowers the memory maximum to the last target. Otherwise Xen would populate the rest on
    demand, and such a guest cannot be protected.
    """
    fields = json.loads(config)
    fields["c_info"].pop("domid", None)
    build = fields.get("b_info", {})
    if build.get("vnuma_nodes"):  # libxl requires their sizes to add up to the maximum, and that all is populated
        build["target_memkb"] = build["max_memkb"]
    elif lost_kib(config):
        build["max_memkb"] = build["target_memkb"] = (
            build["target_memkb"] // 1024 * 1024
        )  # libxl needs a multiple of 1 MiB
    return json.dumps(fields)


def lost_kib(config: str) -> int:
    """Return by how many KiB the memory maximum of a domain with `config` shrinks when it is recreated: the difference
    between that maximum and its last target (`xl mem-set`). A PV guest keeps its maximum, because Xen populates none of
    its memory on demand.
    """
    fields = json.loads(config)
    build, is_pv = fields.get("b_info", {}), fields.get("c_info", {}).get("type") == "pv"
    target = int(build.get("target_memkb", 0))
    return max(0, int(build.get("max_memkb", 0)) - target) if target and not is_pv else 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m checkpointd.hypervisor.xen.toolstack.recreate")
    parser.add_argument("--replace", type=int, metavar="DOMID")
    parser.add_argument("--shell", metavar="KERNEL")
    parser.add_argument("--paused", action="store_true")
    args = parser.parse_args()
    try:
        config = sys.stdin.read()
        initial = shell_config(config, args.shell) if args.shell else new_domain_config(config)
        libxl = Libxl(versions.running())
        if args.replace is not None:
            libxl.destroy(args.replace)
        domid = libxl.create(initial)
        if args.shell:
            libxl.store_config(domid, config)
        elif not args.paused:
            libxl.unpause(domid)
    except (HypervisorError, ValueError, KeyError, TypeError, AttributeError) as error:
        sys.stderr.write(f"{error}\n")
        return HypervisorError.exit_code
    sys.stdout.write(f"{domid}\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
