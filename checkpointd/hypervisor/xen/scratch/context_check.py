"""Checks that this host's Xen can load a guest's HVM context, by loading it into a scratch domain.

xl passes the context to Xen only at the failover, so the replica's paused domain does not prove that Xen accepts it.
Neither do version numbers: Xen rejects a record that is longer than its own, and the LAPIC record has grown within
stable series. Comparing lengths would miss the records that a new domain does not have, and the values that Xen
validates.

The scratch domain gets all that the result depends on (Xen, arch/x86/hvm/save.c and its load handlers): the guest's
type, which selects the emulated devices, its vCPUs, paging mode, CPU policy and Viridian features, and the top-level
page tables, which may be empty. It never runs.
"""

from __future__ import annotations

import errno
import json
import logging
import os
import struct
from contextlib import suppress
from typing import Any, Final

from checkpointd.hypervisor.base import PAGE_SIZE, DomainInfo
from checkpointd.hypervisor.xen.core.context import CPU_RECORD, CheckpointContext, cpu_policy, entries
from checkpointd.hypervisor.xen.core.lib import check, ffi, lib
from checkpointd.hypervisor.xen.devices.virtio_config import VIRTIO_DEVICE_MODEL
from checkpointd.hypervisor.xen.scratch.domain import MEMORY, ScratchDomain
from checkpointd.hypervisor.xen.toolstack.stub_kernel import stub_kernel
from checkpointd.util.errors import HypervisorError, UnsupportedGuestError

log = logging.getLogger(__name__)

UNVERIFIED: Final = "Xen loads the guest's CPU and platform state"  # for the list of untested requirements
_VIRIDIAN: Final = 9  # HVM_PARAM_VIRIDIAN, public/hvm/params.h
_CR3: Final = struct.Struct("<672xQ")  # in struct hvm_hw_cpu
_ADDRESS: Final = (1 << 52) - 1  # the bits of CR3 that may belong to the address
_UNRELATED: Final = (-errno.ENOMEM, -errno.ESRCH)  # errors that do not depend on the guest's state


class ContextCheck:
    """Checks that this host's Xen can load one guest's HVM context. The check is repeated for each new domain of the
    guest. Other threads may only read `unverified`.
    """

    def __init__(self, libs: Any) -> None:
        self.unverified = False  # the check of the current domain could not be made
        self._libs = libs
        self._info: DomainInfo | None = None
        self._static = b""
        self._due = False  # the next epoch has to be checked
        self._rejection = ""  # why Xen has rejected the current domain's state
        self._scratch: ScratchDomain | None = None  # created in advance for that check

    def start(self, info: DomainInfo, static_records: bytes) -> None:
        """Begin to test whether Xen can load the guest's CPU state: start to create a scratch domain for finish(). Does
        nothing if the guest's present domain has passed this test, and raises UnsupportedGuestError if it has failed.
        `info` must have passed permissions.require_allowed(), because its device model is executed.
        """
        last = self._info
        same = last is not None and (last.host, last.domid, self._static) == (info.host, info.domid, static_records)
        if same and self._rejection:
            raise UnsupportedGuestError(self._rejection)
        if same and not self._due and not self.unverified:
            return
        self.cancel()
        self._info, self._static = info, static_records
        self._due, self._rejection, self.unverified = True, "", False
        with suppress(HypervisorError):  # finish() tries again
            self._scratch = self._create(info)

    def finish(self, records: bytes) -> None:
        """Complete the test that start() has begun, if any: wait for the scratch domain, load an epoch's CPU and
        platform `records` into it, and destroy it. Raises UnsupportedGuestError if Xen rejects them; the next call then
        tests again. Any other failure is logged, and sets `unverified`.
        """
        if not self._due or self._info is None:
            return
        try:
            self._scratch = self._scratch or self._create(self._info)
            _load(self._libs, self._scratch.wait(), self._static, CheckpointContext.parse(records))
        except UnsupportedGuestError as error:
            self._rejection = str(error)
            raise
        except HypervisorError as error:  # a host with just enough memory for the guest must still protect it
            self.unverified = True
            log.warning(
                "%s: Cannot check that this host's Xen loads the guest's state. %s Replication continues, and the next "
                "session repeats the check. Until then, ensure that `xl info xen_version` is not older here than on "
                "the primary's host.",
                self._info.uuid,
                error,
            )
        finally:
            self.cancel()
        self._due = False

    def cancel(self) -> None:
        """Start to destroy the scratch domain on which the guest's CPU state is tested, if there is one. An unfinished
        test stays pending, and finish() creates a new domain for it.
        """
        if self._scratch is not None:
            self._scratch.close()
            self._scratch = None

    def _create(self, info: DomainInfo) -> ScratchDomain:
        return ScratchDomain(self._libs, stub_kernel(), _settings(str(info.config["xl"])))


def _settings(config: str) -> dict[str, str | int]:
    """Return the scratch domain's settings for a guest with `config` (libxl's JSON). Raises HypervisorError."""
    try:
        fields = json.loads(config)
        create, build = fields["c_info"], fields["b_info"]
        is_hvm = create["type"] == "hvm"
        settings: dict[str, str | int] = {"type": "hvm" if is_hvm else "pvh", "vcpus": int(build.get("max_vcpus", 1))}
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise HypervisorError(f"The guest's configuration is malformed: {error!r}.") from error
    if create.get("hap") == "False":
        settings["hap"] = 0
    # The default may not be installed. A virtio guest's script runs the default, and would refuse these settings.
    if is_hvm and (override := build.get("device_model")) and override != VIRTIO_DEVICE_MODEL:
        settings["device_model_override"] = str(override).replace("\\", "\\\\").replace('"', '\\"')
    return settings


def _load(libs: Any, domid: int, static_records: bytes, context: CheckpointContext) -> None:
    """Load the guest's CPU policy and HVM context into the scratch domain. Raises UnsupportedGuestError if Xen rejects
    them, and HypervisorError for any other failure.
    """
    failure = f"Cannot prepare the scratch domain {domid}"
    cpuid, msrs = cpu_policy(static_records)
    rc = lib.xen_set_cpu_policy(libs, domid, ffi.from_buffer(cpuid), len(cpuid), ffi.from_buffer(msrs), len(msrs))
    if rc < 0 and rc not in _UNRELATED:
        detail = ffi.string(lib.xen_libs_last_error()).decode(errors="replace") or os.strerror(-rc)
        raise UnsupportedGuestError(
            f"The secondary's Xen rejects the guest's CPU policy ({detail}), so a failover would fail. Run "
            "`checkpointd check` on the primary's host, which compares the CPUs."
        )
    check(rc, failure)
    if viridian := context.params.get(_VIRIDIAN):
        check(lib.xen_set_param(libs, domid, _VIRIDIAN, viridian), failure)
    # With shadow paging, Xen rejects a CR3 that has no memory. On Intel, it reads the table of a PAE guest.
    cpus = [body for kind, _, body in entries(context.hvm) if kind == CPU_RECORD and len(body) >= _CR3.size]
    tables = list({(_CR3.unpack_from(cpu)[0] & _ADDRESS) // PAGE_SIZE for cpu in cpus})
    check(lib.xen_limit_memory(libs, domid, 2 * MEMORY * 1024), failure)
    check(lib.xen_populate_missing(libs, domid, ffi.new("uint64_t[]", tables), len(tables)), failure)
    own = ffi.new("uint8_t[]", check(lib.xen_get_context(libs, domid, ffi.NULL, 0), failure))
    length = check(lib.xen_get_context(libs, domid, own, len(own)), failure)
    rc = lib.xen_set_context(libs, domid, ffi.from_buffer("uint8_t[]", context.hvm), len(context.hvm))
    if rc < 0 and rc not in _UNRELATED:
        detail = _longer_record(context.hvm, bytes(ffi.buffer(own, length))) or f"{os.strerror(-rc)}; see `xl dmesg`"
        raise UnsupportedGuestError(
            f"The secondary's Xen cannot load the guest's HVM context ({detail}), so a failover would fail. Compare "
            "`xl info xen_version` on both hosts, and upgrade Xen on the secondary's host to at least the primary's."
        )
    check(rc, f"Cannot load the context into the scratch domain {domid}")


def _longer_record(context: bytes, own: bytes) -> str:
    """Describe the first record of the HVM `context` that is longer than the same record in `own`, a context that this
    host's Xen has saved. "": there is none.
    """
    lengths = {kind: len(body) for kind, _, body in entries(own)}
    for kind, _, body in entries(context):
        if len(body) > lengths.get(kind, len(body)):
            return f"its record of type {kind} has {len(body)} bytes, and this Xen accepts {lengths[kind]}"
    return ""
