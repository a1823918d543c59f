"""Runs a fresh embedded guest in this process. `checkpointd guest` does so, and so does a guest's host at a reboot.

A reboot is the end of the domain and the beginning of another, with the next free domid, the same UUID and address, and
fresh RAM. The process stays the same one (exec): so a fence that was made for the old domain still stops the new one,
and no moment of a reboot can leave two guests with one UUID.
"""

from __future__ import annotations

import json
import os
import sys
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING
from uuid import uuid4

from checkpointd.daemon import paths
from checkpointd.ha import start_gate
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import PAGE_SIZE, DomainInfo, EndReason, HostIdentity
from checkpointd.hypervisor.embedded import volume
from checkpointd.hypervisor.embedded.domain_dir import DOMID_MAX, DomainDir
from checkpointd.hypervisor.embedded.host import OUTPUT_LIMIT, Build, Host
from checkpointd.hypervisor.embedded.lib import ffi, lib
from checkpointd.util.domain import identity_of
from checkpointd.util.errors import CheckpointdError, UsageError
from checkpointd.util.spawn import module_command, set_process_title

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

PORT_BASE = 47000  # UDP; by default a guest listens at 127.0.0.1, on the port PORT_BASE + domid
MEMORY_MAX = 1 << 44  # bytes; frame numbers have 32 bits
DISK_MAX = 1 << 30  # bytes; at boot the guest reads all that its disk has, and its input log gets a copy


@dataclass(frozen=True, slots=True)
class BootConfig:
    """Describes a guest that is to be run. Without `domid` it gets the first free one from `next_domid` on."""

    namespace: str  # directory of the namespace
    program: str
    memory: int  # bytes
    disk: int = 0  # bytes; 0: the guest has none
    domid: int | None = None
    next_domid: int = 1
    uuid: str = ""
    name: str = ""
    address: str = ""
    output_limit: int = OUTPUT_LIMIT  # bytes of output that are held at most
    paused: bool = False
    term: int = 0  # in which a standby started the guest here, kept through reboots; 0: no standby did
    state_dir: str = ""  # has the guest's ownership record; "": the default state directory
    rebooting: bool = False  # the guest waits for the start gate to open, instead of failing

    def check(self) -> None:
        """Check program, memory, disk and domid before the build. Raises a UsageError that lists all mistakes."""
        wrong = []
        if not lib.program_parse(self.program.encode(), ffi.new("struct program *")):
            wrong.append(
                f"--program {self.program!r} is none of kv, dirty:PAGES, dirty:PAGES@RATE, disk:BLOCKS, "
                "disk:BLOCKS@RATE and compute:PAGES"
            )
        if self.memory % PAGE_SIZE or not 16 * PAGE_SIZE <= self.memory <= MEMORY_MAX:
            wrong.append(f"--memory must be a multiple of 4KiB, from 64KiB to 16TiB, not {self.memory} bytes")
        if self.disk % volume.BLOCK or not 0 <= self.disk <= DISK_MAX:
            wrong.append(f"--disk must be a multiple of 4KiB, 1GiB at most, not {self.disk} bytes")
        if self.domid is not None and not 0 < self.domid <= DOMID_MAX:
            wrong.append(f"--domid must be from 1 to {DOMID_MAX}, not {self.domid}")
        if wrong:
            raise UsageError("; ".join(wrong))


def build(guest: BootConfig) -> Host:
    """Make all that the guest needs: claim its domid, take its UDP address, lay out its RAM. Does not start it.
    Raises OwnershipError if the start gate refuses the guest.
    """
    guest.check()
    namespace = Path(guest.namespace)
    if guest.domid is None:
        place = DomainDir.claim_next(namespace, guest.next_domid)
    else:
        place = DomainDir.claim(namespace, guest.domid)
    try:
        info = DomainInfo(
            uuid=guest.uuid or str(uuid4()),
            domid=place.domid,
            name=guest.name or f"guest-{place.domid}",
            nr_pfns=guest.memory // PAGE_SIZE,
            ram_pages=guest.memory // PAGE_SIZE,
            hypervisor="embedded",
            host=HostIdentity("", 0, 0),  # the host fills in its own
            config={
                "program": guest.program,
                "address": guest.address or f"127.0.0.1:{PORT_BASE + place.domid}",
                "output_limit": guest.output_limit,
                "term": guest.term,
            },
            disks={volume.NAME: guest.disk} if guest.disk else {},
        )
        _pass_gate(guest, replace(info, host=place.identity()))
        memory_fd = os.memfd_create(f"checkpointd-guest-{place.domid}", os.MFD_CLOEXEC)
        try:
            os.truncate(memory_fd, guest.memory)
            host = Host(place, Build(info, memory_fd, guest.state_dir))
        finally:
            os.close(memory_fd)
    except BaseException:
        place.close()
        raise
    try:
        host.boot()
    except BaseException:
        host.close()
        raise
    return host


def _pass_gate(guest: BootConfig, info: DomainInfo) -> None:
    """Take the guest through the start gate, as Xen's hotplug scripts do, and create its disk if it has none."""
    namespace = Path(guest.namespace)
    records = OwnershipStore(Path(guest.state_dir) if guest.state_dir else paths.state_dir(), namespace.name)
    if guest.rebooting:
        start_gate.wait(records, info.uuid, lambda text: sys.stderr.write(f"checkpointd guest: {text}\n"))
    disks = {volume.NAME: volume.path_of(namespace, info.uuid)} if guest.disk else {}
    prepare = guest.disk and not guest.rebooting  # a reboot keeps the disk's size, even if its file has grown
    start_gate.admit(
        records,
        info.uuid,
        info.name,
        identity_of(info),
        disks,
        prepare=lambda: volume.prepare_boot(namespace, info.uuid, guest.disk) if prepare else None,
    )


def announce(host: Host) -> None:
    """Print one line that says that the guest runs, and how to reach it."""
    info = host.info
    sys.stdout.write(
        f"guest {info.name} runs: domid {info.domid}, uuid {info.uuid}, {info.nr_pfns * PAGE_SIZE >> 20} MiB, "
        f"program {info.config['program']}, UDP {info.config['address']}\n"
    )
    sys.stdout.flush()


def show(host: Host) -> None:
    """Let `ps` and `pkill` show this process as if an operator had started it."""
    info, namespace = host.info, host.place.directory.parent.name
    set_process_title("checkpointd", "guest", "--domid", str(info.domid), "--namespace", namespace, "--name", info.name)


def run(guest: BootConfig) -> EndReason:
    """Build a guest and run it to its end. If the guest reboots, this does not return: the process replaces itself
    (exec) by one that runs the guest anew.
    """
    host = build(guest)
    return run_host(host, guest, lambda: announce(host))


def run_host(host: Host, guest: BootConfig, started: Callable[[], None]) -> EndReason:
    """Run the guest of a Host that was built before, to its end, as run() does. `started` is called once the guest
    runs. `guest` describes the guest, so that it can be built anew if it reboots.
    """
    info = host.info
    try:
        host.start(paused=guest.paused)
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
            paused=False,
            rebooting=True,
        )
        sys.stdout.flush()
        program = module_command("checkpointd.hypervisor.embedded.boot", json.dumps(asdict(again)))
        os.execv(program[0], program)  # noqa: S606 - no shell is meant
    return reason


def main(argv: Sequence[str]) -> int:
    """Run the guest that the one argument describes (a BootConfig as JSON), to its end. Reboots and create() start
    this.
    """
    guest = BootConfig(**json.loads(argv[0]))
    try:
        host = build(guest)
        show(host)
        run_host(host, guest, lambda: announce(host))
    except CheckpointdError as error:
        sys.stderr.write(f"checkpointd guest: {error}\n")
        return error.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
