"""Starts an embedded guest from a replica, in a host process that was started in advance.

A failover thus does not wait for a Python interpreter to start. The waiting process has only the replica's image and a
socket to the secondary: no domain directory, address or input log. It exits without a trace if the secondary dies or
discards it. After start() it is an ordinary guest host, and outlives the secondary.
"""

from __future__ import annotations

import codecs
import json
import mmap
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING
from uuid import uuid4

from checkpointd.daemon import paths
from checkpointd.hypervisor.base import PAGE_SIZE, DomainInfo
from checkpointd.hypervisor.embedded import boot, protocol, volume
from checkpointd.hypervisor.embedded.domain_dir import DomainDir, read_domains
from checkpointd.hypervisor.embedded.host import OUTPUT_LIMIT, GuestHost, HostConfig, bind
from checkpointd.hypervisor.embedded.protocol import Message
from checkpointd.hypervisor.embedded.records import GuestContext
from checkpointd.util import codec, failpoints, syscalls
from checkpointd.util.errors import BUG_HINT, CheckpointdError, DomainBusyError, HypervisorError
from checkpointd.util.problem import Problem
from checkpointd.util.proc import identify, is_alive, is_this_boot
from checkpointd.util.spawn import module_command
from checkpointd.util.threads import JobThread

if TYPE_CHECKING:
    from checkpointd.ha.failover_log import FailoverLog

# Seconds that a promoted guest waits for its UDP address. The old host has exited or released it, but the kernel may
# still be closing its socket.
BIND_TIMEOUT = 5.0
# Seconds that start() waits for the reply: BIND_TIMEOUT, plus time for the interpreter of a new process to start.
START_TIMEOUT = BIND_TIMEOUT + 10.0
# Codecs to preload. Python loads them on first use, and its library may have been removed by the time of a failover.
CODECS = ("ascii", "idna")
START_CHECK_TIMEOUT = 20.0  # s, as for xl; starting an interpreter and loading all modules takes a third of a second
BIND_CHECK_TIMEOUT = 0.5  # s; a concurrent check has the address for an instant
SCRATCH_PAGES = 16  # the smallest guest


def _command(config: Message) -> tuple[str, ...]:
    return module_command("checkpointd.hypervisor.embedded.incoming", json.dumps(config))


def check_can_bind(info: DomainInfo, namespace: Path) -> Problem | None:
    """Check that the guest could bind its address on this host after a failover, and return the problem if not. If a
    running domain of the guest may hold the port, only the IP address is tested.
    """
    address = str(info.config.get("address", ""))
    if _may_share_network(info) or any(each.uuid == info.uuid for each in read_domains(namespace)):
        address = f"{address.rpartition(':')[0]}:0"
    try:
        bind(address, BIND_CHECK_TIMEOUT).close()
    except (HypervisorError, OSError) as error:
        return Problem(
            "requirements-missing",
            f"The guest could not bind {info.config.get('address')} after a failover: {error.__cause__ or error}.",
            "Make that address available on the secondary's host, or start the guest with `--listen 0.0.0.0:PORT`.",
        )
    return None


def _may_share_network(info: DomainInfo) -> bool:
    with suppress(OSError):  # it has just exited, or belongs to another user
        if is_alive(info.host):
            return Path(f"/proc/{info.host.pid}/ns/net").samefile("/proc/self/ns/net")
    return not info.host.boot_id or is_this_boot(info.host.boot_id)  # a cluster's spec names no host


def check_can_start(namespace: Path) -> Problem | None:
    """Return why this host could not start an embedded guest, or None. The test runs a process that starts a scratch
    guest below the directory `namespace`, as a promotion does, and exits.
    """
    try:
        done = subprocess.run(
            _command({"check": str(namespace)}),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            timeout=START_CHECK_TIMEOUT,
            text=True,
            errors="replace",
        )
    except subprocess.TimeoutExpired:
        cause = f"it was not ready within {START_CHECK_TIMEOUT:g} s"
    except OSError as error:
        cause = f"{error.filename}: {error.strerror}"
    else:
        if done.returncode == 0:
            return None
        lines = (done.stderr.strip() or f"exit code {done.returncode}").splitlines()
        cause = next((line for line in reversed(lines) if "Error" in line), lines[-1])  # of a traceback
    return Problem(
        "guest-host-failed",
        f"The process that would run the guest after a failover cannot start: {cause}.",
        "Check this host's free memory and its checkpointd installation.",
    )


@contextmanager
def finishing(failover_log: FailoverLog, uuid: str) -> Iterator[None]:
    """Store in the failover log that the guest may have run (FINISHED), before the `with` block starts it. Undo that if
    the host process refuses the start, and the guest has not run here before.
    """
    never_ran = failover_log.records.load(uuid).never_ran
    failover_log.finish(uuid)
    try:
        yield
    except protocol.NotStartedError:
        if never_ran:
            failover_log.revert(uuid)
        raise


class EmbeddedIncoming:
    """The secondary's handle for a host process that is started in advance, to run an embedded guest after a failover.
    start() runs the guest in that process, and discard() kills the process.
    """

    def __init__(self, info: DomainInfo, memory_fd: int, namespace: Path, state_dir: Path | None = None) -> None:
        size = os.fstat(memory_fd).st_size
        if size < info.nr_pfns * PAGE_SIZE:
            raise HypervisorError(
                f"The image of {info.name} has {size} bytes, too short for {info.nr_pfns} pages. The guest cannot be "
                f"started from it. {BUG_HINT}"
            )
        self._nr_pfns = info.nr_pfns
        self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        config = {
            "info": codec.encode(info),
            "namespace": str(namespace),
            "memory": memory_fd,
            "socket": theirs.fileno(),
            "state_dir": str(state_dir or ""),
        }
        try:
            self._process = subprocess.Popen(
                _command(config),
                pass_fds=(memory_fd, theirs.fileno()),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,  # signals to this process group must not end the guest
            )
        except BaseException:
            self._socket.close()
            raise
        finally:
            theirs.close()

    @property
    def is_waiting(self) -> bool:
        """Whether the host process is still running. If not, call discard() and create another EmbeddedIncoming."""
        return self._process.poll() is None

    def start(self, context: bytes, devices: bytes, populated: bytes, *, term: int = 0) -> DomainInfo:
        """Start the guest in `term`, in the host process that was started in advance, and return the guest's
        description. `context`, `devices` and `populated`: the replica's CPU state, device state and bitmap of populated
        pages. A failure kills the process.
        """
        try:
            if len(populated) != (self._nr_pfns + 63) // 64 * 8:
                raise HypervisorError(
                    f"A populated bitmap of {len(populated)} bytes does not fit the guest. The guest was not started. "
                    f"{BUG_HINT}"
                )
            self._socket.settimeout(START_TIMEOUT)
            request = {"op": "start", "term": term}
            answer, _ = protocol.call(self._socket, request, parts=(context, devices, populated))
        except BaseException:
            self.discard()  # it may still be starting, and must not write to an image that will be reused
            raise
        self._socket.close()
        # The guest's process may outlive this one, which must reap it otherwise.
        JobThread("guest-reaper").start(self._process.wait)
        return codec.decode(DomainInfo, answer["info"])

    def discard(self) -> None:
        """Kill the host process that was started in advance of a failover, unless start() has succeeded.
        Idempotent.
        """
        if self._socket.fileno() < 0:
            return
        self._process.kill()  # it has left no trace, and may still be loading its modules
        self._socket.close()
        self._process.wait()


def check_memory(info: DomainInfo, context: GuestContext, memory_fd: int, populated: bytes) -> None:
    """Raise HypervisorError unless `context` belongs to the guest `info`, and was saved at the same point of its
    execution as the RAM in `memory_fd`. `populated`: the bitmap of that RAM's populated pages.
    """
    if (context.uuid, context.nr_pfns, context.program) != (info.uuid, info.nr_pfns, info.config["program"]):
        raise HypervisorError(
            f"The context belongs to another guest ({context}), not to {info.uuid}. The guest was not started. "
            f"{BUG_HINT}"
        )
    if not populated[0] & 1:
        raise HypervisorError(
            f"The replica has no first page, so it holds no embedded guest. The guest was not started. {BUG_HINT}"
        )
    with mmap.mmap(memory_fd, PAGE_SIZE, access=mmap.ACCESS_READ) as page:
        magic, step = page[:8], int.from_bytes(page[8:16], "little")
    if magic != b"CKGUEST1" or step != context.step:
        raise HypervisorError(
            f"The replica is torn: its context is of step {context.step}, its memory of step {step}. The guest was not "
            f"started. {BUG_HINT}"
        )


def _claim(namespace: Path, domid: int) -> DomainDir:
    """Lock and return the runtime directory of `domid`, or of the next free domid if that one is in use."""
    with suppress(DomainBusyError):
        return DomainDir.claim(namespace, domid)
    return DomainDir.claim_next(namespace, domid + 1)


def build_host(build: HostConfig, namespace: Path) -> GuestHost:
    """Make this process the host of a promoted guest, without starting the guest. Raises CheckpointdError."""
    domain_dir = _claim(namespace, build.info.domid)
    try:
        # The lock excludes a concurrent boot. The failover proceeds even without it, because a fenced host process
        # keeps the lock while it waits for its disk.
        domain_dir.claim_guest(build.info.uuid)
        domain_dir.record(build.info.uuid)
        # Redirect standard output and error to a file, because they have no reader.
        with (domain_dir.directory / "host.log").open("ab") as file:
            os.dup2(file.fileno(), 1)
            os.dup2(file.fileno(), 2)
        return GuestHost(domain_dir, build, BIND_TIMEOUT)
    except BaseException:
        domain_dir.close()
        raise


def run_promoted(host: GuestHost, build: HostConfig, channel: socket.socket) -> None:
    """Start the guest, reply to the secondary's start request on `channel`, and run the guest until it ends."""
    info = build.info
    guest = boot.BootConfig(
        namespace=str(host.domain_dir.directory.parent),
        program=str(info.config["program"]),
        memory=info.nr_pfns * PAGE_SIZE,
        disk=info.disks.get(volume.NAME, 0),
        output_limit=int(info.config["output_limit"]),
        term=info.promoted_term,
        state_dir=build.state_dir,
    )

    def started() -> None:
        with suppress(OSError):  # the secondary has died; the guest runs anyway
            protocol.send(channel, {"info": codec.encode(replace(host.info, ram_pages=host.ram_pages))})
        channel.close()
        os.close(build.memory_fd)
        boot.set_title(host)

    boot.run_host(host, guest, started)


def _run_check(namespace: Path) -> int:
    failpoints.arm("")  # disarm the failpoints, which are meant for the real guest
    memory_fd = syscalls.memfd_create("checkpointd-scratch")
    os.truncate(memory_fd, SCRATCH_PAGES * PAGE_SIZE)
    config: dict[str, str | int] = {"program": "dirty:1@1", "address": "0.0.0.0:0", "output_limit": OUTPUT_LIMIT}
    info = DomainInfo(
        str(uuid4()), 1, "scratch", SCRATCH_PAGES, SCRATCH_PAGES, "embedded", host=identify(), config=config
    )
    try:
        with tempfile.TemporaryDirectory(prefix="check-", dir=paths.private(namespace)) as scratch:
            domain_dir = _claim(Path(scratch), info.domid)
            with closing(GuestHost(domain_dir, HostConfig(info, memory_fd, scratch))) as host:
                host.boot()
                host.start(paused=True)
    except (CheckpointdError, OSError) as error:
        sys.stderr.write(f"{error}\n")
        return 1
    return 0


def main(argv: Sequence[str]) -> int:
    """Wait for the secondary's request to start a guest from its replica, then run the guest until it ends. The only
    argument is JSON that describes the guest and its memory, or that requests a trial start (check_can_start()).
    """
    for name in CODECS:
        codecs.lookup(name)
    config = json.loads(argv[0])
    if "check" in config:
        return _run_check(Path(config["check"]))
    memory_fd, namespace = config["memory"], Path(config["namespace"])
    os.set_inheritable(memory_fd, False)
    channel = socket.socket(fileno=config["socket"])
    channel.set_inheritable(False)
    info = codec.decode(DomainInfo, config["info"])
    received = protocol.receive_parts(channel)
    if received is None:
        return 0  # the secondary has died, or has discarded this process
    request, (tail, devices, populated) = received
    info = info.in_term(request["term"])  # the description still has the old host's term
    try:
        context = GuestContext.parse(tail)
        check_memory(info, context, memory_fd, populated)
        build = HostConfig(info, memory_fd, config["state_dir"], populated, context.step, devices)
        host = build_host(build, namespace)
    except CheckpointdError as error:
        protocol.send(channel, protocol.failure(protocol.NotStartedError(str(error))))
        return error.exit_code
    run_promoted(host, build, channel)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
