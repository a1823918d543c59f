"""Management operations on embedded guests, for operators and tests: create, pause, balloon and destroy."""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import KW_ONLY, asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd.hypervisor.base import DomainInfo
from checkpointd.hypervisor.embedded import protocol
from checkpointd.hypervisor.embedded.domain_dir import read_domains
from checkpointd.util import codec
from checkpointd.util.errors import HypervisorError
from checkpointd.util.proc import ProcessWatch, is_stopped
from checkpointd.util.spawn import last_message, module_command, start_detached

if TYPE_CHECKING:
    from checkpointd.hypervisor.embedded.boot import BootConfig

BALLOON_BATCH = 4096  # pfns per request: less than 48 KiB of JSON, which is within MESSAGE_MAX
BOOT_TIMEOUT = 60.0  # s; a host starts within a second, unless the start gate waits for an unreachable peer
BOOT_POLL = 0.02  # s; a new domain raises no event
WRITE_POLL = 0.005  # s; about the time of one flush
EXIT_TIMEOUT = 30.0  # s; a host syncs its disk, of at most 1 GiB, before it exits


def create_detached(guest: BootConfig, log_file: Path) -> None:
    """Boot a guest in a process that outlives this one, and return once it runs. Raises HypervisorError."""
    command = module_command("checkpointd.hypervisor.embedded.boot", json.dumps(asdict(guest)))
    try:
        process = start_detached(command, log_file, {})
    except OSError as error:
        raise HypervisorError(
            f"Cannot start the host process of {guest.name}: {error}. Check this host's free memory and disk space."
        ) from error
    deadline = time.monotonic() + BOOT_TIMEOUT
    while not any(info.host.pid == process.pid for info in read_domains(Path(guest.namespace))):
        if time.monotonic() >= deadline:
            process.kill()
        if process.returncode is not None:
            cause = last_message(log_file) if process.returncode > 0 else ""
            raise HypervisorError(cause or f"The host process of {guest.name} has ended. See {log_file}.")
        time.sleep(BOOT_POLL)


@dataclass(frozen=True, slots=True)
class EmbeddedGuestState:
    """The state of an embedded guest, as its host process reports it."""

    info: DomainInfo
    engine: bool  # an engine is attached
    step: int  # the last one that the guest has done
    _: KW_ONLY
    paused: bool  # by the operator
    buffering: bool  # the output is plugged
    buffered: int  # packets in the output buffer
    dropped: int  # total packets dropped because the output buffer was full


def _request(info: DomainInfo, request: protocol.Message, timeout: float) -> protocol.Message:
    return _call(info, request, timeout)[0]


def _call(info: DomainInfo, request: protocol.Message, timeout: float) -> tuple[protocol.Message, list[int]]:
    try:
        connection = protocol.connect(Path(info.host.control), timeout)
    except OSError as error:
        raise HypervisorError(
            f"Cannot connect to the host of domain {info.domid} (pid {info.host.pid}): {error}. Check whether that "
            "process is running."
        ) from error
    with closing(connection):
        return protocol.call(connection, request)


def query(info: DomainInfo, timeout: float = protocol.TIMEOUT) -> EmbeddedGuestState:
    """Return the state of a guest, as its host process reports it within `timeout` s."""
    return _state_of(_request(info, {"op": "info"}, timeout))


def query_all(domains: Iterable[DomainInfo], timeout: float) -> dict[int, EmbeddedGuestState]:
    """Query the guests' host processes concurrently, and return the states that arrive within `timeout` s, by domid."""
    deadline, connections, states = time.monotonic() + timeout, {}, {}
    with ExitStack() as stack:
        for info in domains:
            if not is_stopped(info.host.pid):
                with suppress(OSError):
                    connection = stack.enter_context(protocol.connect(Path(info.host.control), 0))
                    protocol.send(connection, {"op": "info"})
                    connections[info.domid] = connection
        for domid, connection in connections.items():
            connection.settimeout(max(0, deadline - time.monotonic()))
            with suppress(OSError):
                if reply := protocol.receive(connection):
                    states[domid] = _state_of(reply[0])
    return states


def _state_of(fields: protocol.Message) -> EmbeddedGuestState:
    return EmbeddedGuestState(**{**fields, "info": codec.decode(DomainInfo, fields["info"])})


def open_volume(info: DomainInfo) -> int:
    """Return a read-only descriptor of the file that the guest's host has open as the disk. The caller closes it."""
    (fd,) = _call(info, {"op": "open-volume"}, protocol.TIMEOUT)[1]
    return fd


def open_memory(info: DomainInfo) -> int:
    """Return a read-only descriptor of the guest's memory file. The caller closes it. Raises HypervisorError."""
    (fd,) = _call(info, {"op": "open-memory"}, protocol.TIMEOUT)[1]
    return fd


def next_era(info: DomainInfo) -> int:
    """Start a new era (period of change tracking) on the guest's disk, wait for the writes in progress, and return the
    era's number. Implements Tracker.next_era.
    """
    era = int(_request(info, {"op": "next-era"}, protocol.TIMEOUT)["era"])
    await_writes(info)
    return era


def await_writes(info: DomainInfo) -> None:
    """Wait until the guest's disk writes that are in progress have completed. This polls the guest's host process,
    which must keep serving requests while the disk hangs. Raises HypervisorError if the writes fail or time out.
    """

    def batch() -> int:
        return int(_request(info, {"op": "disk-batch"}, protocol.TIMEOUT)["batch"])

    deadline, first = time.monotonic() + protocol.TIMEOUT, batch()
    while first and batch() == first:
        if time.monotonic() >= deadline:
            raise HypervisorError(
                f"A write to the disk of {info.name} has not completed within {protocol.TIMEOUT:g} s. Check this "
                "host's storage (`dmesg`)."
            )
        time.sleep(WRITE_POLL)


def pause(info: DomainInfo) -> None:
    """Pause the guest until unpause(). An engine that attaches or detaches in the meantime does not unpause it. This
    may return before the guest has stopped, because the guest may be blocked by storage.
    """
    _request(info, {"op": "pause"}, protocol.TIMEOUT)


def isolate(info: DomainInfo) -> None:
    """Pause the guest until unpause(), and release its UDP address for another host on this machine."""
    _request(info, {"op": "isolate"}, protocol.TIMEOUT)


def unpause(info: DomainInfo) -> None:
    _request(info, {"op": "unpause"}, protocol.TIMEOUT)


def shut_down(info: DomainInfo) -> None:
    """Request that the guest powers off once its pending disk writes have completed. Raises HypervisorError."""
    _request(info, {"op": "shutdown"}, protocol.TIMEOUT)


def destroy(info: DomainInfo, timeout: float = EXIT_TIMEOUT) -> None:
    """Destroy the guest, and wait at most `timeout` s until its host process has exited. Only then are its domid, its
    address and its disk free. A process in another container is not awaited. Raises HypervisorError.
    """
    with closing(ProcessWatch(info.host)) as host:
        _request(info, {"op": "destroy"}, min(timeout, protocol.TIMEOUT))
        if host.gone(timeout) is False:
            raise HypervisorError(
                f"{info.name} has stopped, but its host (pid {info.host.pid}) has not exited within {timeout:g} s, so "
                "the guest cannot start again. Check the storage of the run directory."
            )


def balloon_out(info: DomainInfo, pfns: Sequence[int], timeout: float = protocol.TIMEOUT) -> int:
    """Make the guest free `pfns`, except those with its program's state, and return how many it has freed."""
    return _balloon(info, pfns, inwards=False, timeout=timeout)


def balloon_in(info: DomainInfo, pfns: Sequence[int], timeout: float = protocol.TIMEOUT) -> int:
    """Balloon these pages in, and return how many were populated. Pages beyond the guest's memory limit stay
    unpopulated. A ballooned-out page counts against that limit until the engine has unmapped it.
    """
    return _balloon(info, pfns, inwards=True, timeout=timeout)


def _balloon(info: DomainInfo, pfns: Sequence[int], *, inwards: bool, timeout: float) -> int:
    return sum(
        int(_request(info, {"op": "balloon", "in": inwards, "pfns": list(batch)}, timeout)["changed"])
        for batch in (pfns[at : at + BALLOON_BATCH] for at in range(0, len(pfns), BALLOON_BATCH))
    )
