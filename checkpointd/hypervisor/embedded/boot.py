"""Boots an embedded guest in this process, for `checkpointd guest` and after a reboot.

A reboot creates a new domain with the next free domid, the same UUID and address, and new RAM. It keeps the process
(exec), so a fence for the old domain also stops the new one, and two guests with one UUID can never exist.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from uuid import uuid4

from checkpointd.daemon import host_config
from checkpointd.devices.block.geometry import REGION_BYTES
from checkpointd.ha import start_gate
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import PAGE_SIZE, DomainInfo, EndReason, HostIdentity
from checkpointd.hypervisor.embedded import volume
from checkpointd.hypervisor.embedded.domain_dir import DomainDir, read_domains
from checkpointd.hypervisor.embedded.host import OUTPUT_LIMIT, GuestHost, HostConfig
from checkpointd.hypervisor.embedded.lib import ffi, lib
from checkpointd.util import syscalls
from checkpointd.util.domain_info import DOMID_MAX, identity_of
from checkpointd.util.errors import CheckpointdError, UsageError
from checkpointd.util.spawn import module_command, set_process_title

PORT_BASE = 47000  # UDP; by default a guest listens at 127.0.0.1, on the port PORT_BASE + domid
MEMORY_MAX = 1 << 44  # bytes; frame numbers have 32 bits
DISK_MAX = 8 << 40  # bytes; the input log counts the blocks in 32 bits


@dataclass(frozen=True, slots=True)
class BootConfig:
    """The configuration with which an embedded guest boots. If `domid` is None, it gets the first free domid from
    `next_domid` on.
    """

    namespace: str  # directory of the namespace
    program: str
    memory: int  # bytes
    disk: int = 0  # bytes; 0: the guest has none
    domid: int | None = None
    next_domid: int = 1
    uuid: str = ""
    name: str = ""
    address: str = ""
    output_limit: int = OUTPUT_LIMIT  # size of the output buffer in bytes
    term: int = 0  # the term in which a secondary promoted the guest here, kept across reboots; 0: none
    state_dir: str = ""  # has the guest's ownership record; "": the default state directory
    rebooting: bool = False  # the guest waits for the start gate to open, instead of failing
    disk_data: int = 0  # bytes of data on the disk, if this boot creates it

    def check(self) -> None:
        """Validate program, memory, disk and domid. Raises a UsageError that lists all errors."""
        wrong = []
        if not lib.program_parse(self.program.encode(), ffi.new("struct program *")):
            wrong.append(
                f"--program {self.program!r} must be one of kv, kv:PAGES, kv:PAGES@RATE, dirty:PAGES, "
                "dirty:PAGES@RATE, disk:BLOCKS, disk:BLOCKS@RATE and compute:PAGES"
            )
        if self.memory % PAGE_SIZE or not 16 * PAGE_SIZE <= self.memory <= MEMORY_MAX:
            wrong.append(f"--memory must be a multiple of 4KiB, from 64KiB to 16TiB, not {self.memory} bytes")
        if self.disk % volume.BLOCK or not 0 <= self.disk <= DISK_MAX:
            wrong.append(f"--disk must be a multiple of 4KiB, 8TiB at most, not {self.disk} bytes")
        if self.disk_data % REGION_BYTES or self.disk_data > max(0, self.disk):
            wrong.append(f"--disk-data must be a multiple of 1MiB, --disk at most, not {self.disk_data} bytes")
        if self.domid is not None and not 0 < self.domid <= DOMID_MAX:
            wrong.append(f"--domid must be from 1 to {DOMID_MAX}, not {self.domid}")
        if wrong:
            raise UsageError("; ".join(wrong))


def build(guest: BootConfig) -> GuestHost:
    """Claim the guest's domid, bind its UDP address and initialise its RAM, without starting it.
    Raises OwnershipError if the start gate refuses the guest.
    """
    guest.check()
    namespace = Path(guest.namespace)
    if guest.domid is None:
        domain_dir = DomainDir.claim_next(namespace, guest.next_domid)
    else:
        domain_dir = DomainDir.claim(namespace, guest.domid)
    try:
        info = DomainInfo(
            uuid=guest.uuid or str(uuid4()),
            domid=domain_dir.domid,
            name=guest.name or f"guest-{domain_dir.domid}",
            nr_pfns=guest.memory // PAGE_SIZE,
            ram_pages=guest.memory // PAGE_SIZE,
            hypervisor="embedded",
            host=HostIdentity("", 0, 0),  # the host fills in its own
            config={
                "program": guest.program,
                "address": guest.address or f"127.0.0.1:{PORT_BASE + domain_dir.domid}",
                "output_limit": guest.output_limit,
                "term": guest.term,
            },
            disks={volume.NAME: guest.disk} if guest.disk else {},
        )
        _require_alone(domain_dir, info.uuid)
        domain_dir.record(info.uuid)
        _check_start_gate(guest, replace(info, host=domain_dir.identity()))
        memory_fd = syscalls.memfd_create(f"checkpointd-guest-{domain_dir.domid}")
        try:
            os.truncate(memory_fd, guest.memory)
            host = GuestHost(domain_dir, HostConfig(info, memory_fd, guest.state_dir))
        finally:
            os.close(memory_fd)
    except BaseException:
        domain_dir.close()
        raise
    try:
        host.boot()
    except BaseException:
        host.close()
        raise
    return host


def _require_alone(domain_dir: DomainDir, uuid: str) -> None:
    """Lock the guest's UUID, and raise OwnershipError if another process has that lock or a domain with that UUID. The
    lock excludes a concurrent boot, whose domain is not published yet.
    """
    claimed = domain_dir.claim_guest(uuid)
    others = [other.domid for other in read_domains(domain_dir.directory.parent) if other.uuid == uuid]
    if others or not claimed:
        raise start_gate.second_domain(uuid, min(others, default=None))


def _check_start_gate(guest: BootConfig, info: DomainInfo) -> None:
    """Check the start gate, as Xen's hotplug scripts do, and create the guest's disk if it is missing."""
    namespace = Path(guest.namespace)
    records = OwnershipStore(Path(guest.state_dir) if guest.state_dir else host_config.state_dir(), namespace.name)
    run_dir = namespace.parents[1]  # see namespace_directory()
    if guest.rebooting:
        start_gate.wait(
            records, info.uuid, lambda text: sys.stderr.write(f"checkpointd guest: {text}\n"), run_dir=run_dir
        )
    disks = {volume.NAME: volume.path_of(namespace, info.uuid)} if guest.disk else {}
    prepare = guest.disk and not guest.rebooting  # a reboot keeps the disk's size, even if its file has grown
    start_gate.admit(
        records,
        info.uuid,
        info.name,
        identity_of(info),
        disks,
        prepare=lambda: volume.prepare_boot(namespace, info.uuid, guest.disk, guest.disk_data) if prepare else None,
        run_dir=run_dir,
    )


def announce(host: GuestHost) -> None:
    """Print one line with the running guest's identity and address."""
    info = host.info
    sys.stdout.write(
        f"guest {info.name} runs: domid {info.domid}, uuid {info.uuid}, {info.nr_pfns * PAGE_SIZE >> 20} MiB, "
        f"program {info.config['program']}, UDP {info.config['address']}\n"
    )
    sys.stdout.flush()


def set_title(host: GuestHost) -> None:
    """Set the process title to the equivalent `checkpointd guest` command, for `ps` and `pkill`."""
    info, namespace = host.info, host.domain_dir.directory.parent.name
    set_process_title("checkpointd", "guest", "--domid", str(info.domid), "--namespace", namespace, "--name", info.name)


def run(guest: BootConfig) -> EndReason:
    """Boot a guest and run it until it ends. After a reboot this does not return, because the process calls exec."""
    host = build(guest)
    return run_host(host, guest, lambda: announce(host))


def run_host(host: GuestHost, guest: BootConfig, started: Callable[[], None]) -> EndReason:
    """Start the guest in `host`, run it, close `host`, and return why the guest has ended. Calls `started` once the
    guest runs. If the guest reboots, this process calls exec to boot it again with the configuration `guest`.
    """
    info = host.info
    try:
        host.start()
        started()
        reason = host.run()
    finally:
        host.close()
    if reason is EndReason.REBOOT:
        again = replace(
            guest,
            domid=None,
            next_domid=info.domid + 1,
            uuid=info.uuid,
            name=info.name,
            address=str(info.config["address"]),
            rebooting=True,
        )
        sys.stdout.flush()
        program = module_command("checkpointd.hypervisor.embedded.boot", json.dumps(asdict(again)))
        os.execv(program[0], program)  # noqa: S606 - no shell is meant
    return reason


def main(argv: Sequence[str]) -> int:
    """Run the guest described by the only argument, a BootConfig as JSON. Used by reboots and the toolstack."""
    guest = BootConfig(**json.loads(argv[0]))
    try:
        host = build(guest)
        set_title(host)
        run_host(host, guest, lambda: announce(host))
    except CheckpointdError as error:
        sys.stderr.write(f"checkpointd guest: {error}\n")
        return error.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
