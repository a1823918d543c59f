"""Starts an embedded guest from a replica. The process that will run the guest is started early, and waits.

So an activation need not wait for a Python interpreter to start. The waiting process has the replica's image and a
socket to its creator, the secondary, and nothing else: no place, no address and no input log. If its creator dies or
discards it, it exits and leaves nothing behind. Once start() has been called, it is the guest's host like any other,
and outlives its creator.
"""

from __future__ import annotations

import codecs
import json
import mmap
import os
import socket
import subprocess
import sys
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd.daemon import paths
from checkpointd.daemon.background import BackgroundCall
from checkpointd.hypervisor.base import PAGE_SIZE, DomainInfo
from checkpointd.hypervisor.embedded import boot, protocol, volume
from checkpointd.hypervisor.embedded.domain_dir import DomainDir, parse_info
from checkpointd.hypervisor.embedded.host import BIND_TIMEOUT, Build, Host
from checkpointd.hypervisor.embedded.records import Context
from checkpointd.util.errors import CheckpointdError, DomainBusyError, HypervisorError
from checkpointd.util.spawn import module_command

if TYPE_CHECKING:
    from collections.abc import Sequence

    from checkpointd.hypervisor.embedded.protocol import Message

# Seconds that start() waits for an answer. The process waits for the guest's address for up to BIND_TIMEOUT. Before
# that its interpreter may still have to start, if the process is new.
START_TIMEOUT = BIND_TIMEOUT + 10.0
DISCARD_TIMEOUT = 5.0  # seconds that the waiting process has to exit; it has nothing else to do
# Codecs that the process loads before it waits. Python reads them from its library at their first use, and that may be
# gone from the disk when the guest is activated.
CODECS = ("ascii", "idna")
REHEARSAL_TIMEOUT = 10.0  # seconds; to start an interpreter and load all modules takes a third of a second


def _command(order: Message) -> tuple[str, ...]:
    """Return the command line of a process that runs main() of this module with this order."""
    return module_command("checkpointd.hypervisor.embedded.incoming", json.dumps(order))


def rehearse(namespace: Path) -> str:
    """Try whether a guest could be started in this namespace, and say why not; "": it could. A process does the trying:
    it loads all that a guest's host needs, writes a file into the namespace's directory, and exits.
    """
    try:
        done = subprocess.run(
            _command({"rehearse": str(namespace)}),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            timeout=REHEARSAL_TIMEOUT,
            text=True,
            errors="replace",
        )
    except subprocess.TimeoutExpired:
        said = f"it was not ready within {REHEARSAL_TIMEOUT:g} s"
    except OSError as error:
        said = f"{error.filename}: {error.strerror}"
    else:
        if done.returncode == 0:
            return ""
        lines = (done.stderr.strip() or f"exit code {done.returncode}").splitlines()
        said = next((line for line in reversed(lines) if "Error" in line), lines[-1])  # of a traceback
    return f"the process that would run an activated guest cannot be started here: {said}"


class EmbeddedIncoming:
    """A process that waits to run a guest, as its creator sees it. start() has it run the guest; discard() ends it."""

    def __init__(self, info: DomainInfo, memory_fd: int, namespace: Path, state_dir: Path | None = None) -> None:
        size = os.fstat(memory_fd).st_size
        if size < info.nr_pfns * PAGE_SIZE:
            raise HypervisorError(f"the image of {info.name} has {size} octets, too short for {info.nr_pfns} pages")
        self._nr_pfns = info.nr_pfns
        self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        order = {
            "info": asdict(info),
            "namespace": str(namespace),
            "memory": memory_fd,
            "socket": theirs.fileno(),
            "state_dir": str(state_dir or ""),
        }
        try:
            self._process = subprocess.Popen(
                _command(order),
                pass_fds=(memory_fd, theirs.fileno()),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,  # what ends our terminal or unit must not end the guest
            )
        except BaseException:
            self._socket.close()
            raise
        finally:
            theirs.close()

    @property
    def waits(self) -> bool:
        """Whether the process still lives and waits. If not, call discard() and make another."""
        return self._process.poll() is None

    def start(
        self, context: bytes, devices: bytes, populated: bytes, *, paused: bool = False, term: int = 0
    ) -> DomainInfo:
        """Have the process run the guest, and return the guest's description. `context` and `devices`: the state beside
        the memory, as of the replica's epoch. `populated`: the bitmap of pages with memory. If this raises, it has
        ended the process.
        """
        try:
            if len(populated) != (self._nr_pfns + 63) // 64 * 8:
                raise HypervisorError(f"a populated bitmap of {len(populated)} octets does not fit the guest")
            answer = self._order_start((context, devices, populated), paused, term)
        except BaseException:
            self._process.kill()  # it may be starting yet, and must not write to memory that is to be started again
            self.discard()
            raise
        self._socket.close()
        # The guest's process outlives this one. Until then this one is its parent, and has to wait for its end.
        BackgroundCall("guest-reaper").start(self._process.wait)
        return parse_info(answer["info"])

    def _order_start(self, state: tuple[bytes, bytes, bytes], paused: bool, term: int) -> protocol.Message:
        """Send the order to start, and wait for the answer. The state travels in a memfd, because the bitmap of pages
        of a large guest does not fit a message.
        """
        blob = os.memfd_create("checkpointd-start", os.MFD_CLOEXEC)
        try:
            with os.fdopen(blob, "wb", closefd=False) as file:
                file.write(b"".join(state))
            self._socket.settimeout(START_TIMEOUT)
            request = {"op": "start", "sizes": [len(part) for part in state], "paused": paused, "term": term}
            return protocol.call(self._socket, request, (blob,))[0]
        finally:
            os.close(blob)

    def discard(self) -> None:
        """End the waiting process. Idempotent. Does nothing to a guest that was started."""
        if self._socket.fileno() < 0:
            return
        self._socket.close()
        try:
            self._process.wait(DISCARD_TIMEOUT)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()


def _check_memory(info: DomainInfo, context: Context, memory_fd: int, populated: bytes) -> None:
    """Raise HypervisorError unless context and RAM are this guest's, and of the same step. Otherwise the replica is not
    a whole epoch.
    """
    if (context.uuid, context.nr_pfns, context.program) != (info.uuid, info.nr_pfns, info.config["program"]):
        raise HypervisorError(f"the context is of another guest ({context}) than {info.uuid}")
    if not populated[0] & 1:
        raise HypervisorError("the replica has no first page: it is no embedded guest's")
    with mmap.mmap(memory_fd, PAGE_SIZE, access=mmap.ACCESS_READ) as page:
        magic, step = page[:8], int.from_bytes(page[8:16], "little")
    if magic != b"CKGUEST1" or step != context.step:
        raise HypervisorError(
            f"the replica is torn: its context is of step {context.step}, its memory of step {step}; it must not be run"
        )


def _claim(namespace: Path, domid: int) -> DomainDir:
    """Claim the place of the domid that the guest had, or of the next one that is free in this namespace."""
    with suppress(DomainBusyError):
        return DomainDir.claim(namespace, domid)
    return DomainDir.claim_next(namespace, domid + 1)


def _build(build: Build, namespace: Path) -> Host:
    place = _claim(namespace, build.info.domid)
    try:
        # Nobody reads the standard output of this process any more: write it to a file in the guest's place.
        with (place.directory / "host.log").open("ab") as file:
            os.dup2(file.fileno(), 1)
            os.dup2(file.fileno(), 2)
        return Host(place, build, BIND_TIMEOUT)
    except BaseException:
        place.close()
        raise


def _rehearse(namespace: Path) -> int:
    try:
        file = paths.private(namespace) / f"rehearsal-{os.getpid()}"
        try:
            file.write_bytes(bytes(PAGE_SIZE))
        finally:
            file.unlink(missing_ok=True)
    except (CheckpointdError, OSError) as error:
        sys.stderr.write(f"{error}\n")
        return 1
    return 0


def main(argv: Sequence[str]) -> int:
    """Wait for the order to start, and then run the guest to its end. The one argument describes the guest and its
    image, as JSON. If it comes from rehearse(), this only tries what a guest's host needs, and returns.
    """
    for name in CODECS:
        codecs.lookup(name)
    order = json.loads(argv[0])
    if "rehearse" in order:
        return _rehearse(Path(order["rehearse"]))
    memory_fd, namespace = order["memory"], Path(order["namespace"])
    os.set_inheritable(memory_fd, False)
    channel = socket.socket(fileno=order["socket"])
    channel.set_inheritable(False)
    info = parse_info(order["info"])
    received = protocol.receive(channel)
    if received is None:
        return 0  # our creator has died, or has discarded this process
    request, (blob,) = received
    info = info.in_term(request["term"])  # the new term; the description still had that of the old host
    with os.fdopen(blob, "rb") as file:
        file.seek(0)
        tail, devices, populated = (file.read(size) for size in request["sizes"])
    try:
        context = Context.parse(tail)
        _check_memory(info, context, memory_fd, populated)
        host = _build(Build(info, memory_fd, order["state_dir"], populated, context.step, devices), namespace)
    except CheckpointdError as error:
        protocol.send(channel, protocol.failure(error))
        return error.exit_code
    guest = boot.BootConfig(
        namespace=str(namespace),
        program=context.program,
        memory=info.nr_pfns * PAGE_SIZE,
        disk=info.disks.get(volume.NAME, 0),
        output_limit=int(info.config["output_limit"]),
        paused=bool(request["paused"]),
        term=info.promoted_term,
        state_dir=order["state_dir"],
    )

    def started() -> None:
        with suppress(OSError):  # our creator is gone; the guest has started all the same
            protocol.send(channel, {"info": asdict(replace(host.info, ram_pages=host.ram_pages))})
        channel.close()
        os.close(memory_fd)
        boot.show(host)

    boot.run_host(host, guest, started)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
