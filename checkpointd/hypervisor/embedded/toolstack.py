"""Lets an operator, or a test, create, pause, balloon and destroy embedded guests. The engine uses none of it."""

from __future__ import annotations

import json
import subprocess
from contextlib import closing
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd.hypervisor.embedded import protocol
from checkpointd.hypervisor.embedded.domain_dir import parse_info, read_domains
from checkpointd.util.errors import HypervisorError
from checkpointd.util.spawn import module_command

if TYPE_CHECKING:
    from collections.abc import Sequence

    from checkpointd.hypervisor.base import DomainInfo
    from checkpointd.hypervisor.embedded.boot import BootConfig

BALLOON_BATCH = 4096  # pfns in one order: less than 48 KiB of JSON, which is within MESSAGE_MAX


def create(guest: BootConfig) -> tuple[subprocess.Popen[str], DomainInfo]:
    """Start a fresh guest in a process of its own, and return once the guest runs. The caller has to wait for the end
    of the process. Raises HypervisorError, with what the process has said, if it ends before the guest runs.
    """
    process = subprocess.Popen(
        module_command("checkpointd.hypervisor.embedded.boot", json.dumps(asdict(guest))),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    if not process.stdout.readline():
        said = process.communicate()[1].strip()
        raise HypervisorError(said.rpartition("\n")[2] or f"the guest ended with code {process.returncode}")
    # Look for the guest by its process, because the process may have chosen the domid.
    domains = read_domains(Path(guest.namespace))
    return process, next(info for info in domains if info.host.pid == process.pid)


@dataclass(frozen=True, slots=True)
class GuestView:
    """The state of an embedded guest, as its host reports it."""

    info: DomainInfo
    engine: bool  # an engine is attached
    step: int  # the last one that the guest has done
    paused: bool  # by the operator
    shut: bool  # the output is held
    held: int  # packets that are held now
    dropped: int  # packets dropped so far, because the limit of held output was reached


def _order(info: DomainInfo, request: protocol.Message, timeout: float) -> protocol.Message:
    try:
        connection = protocol.connect(Path(info.host.control), timeout)
    except OSError as error:
        raise HypervisorError(
            f"the host of domain {info.domid} (pid {info.host.pid}) does not answer: {error}"
        ) from error
    with closing(connection):
        return protocol.call(connection, request)[0]


def look(info: DomainInfo, timeout: float = protocol.TIMEOUT) -> GuestView:
    """Ask a guest's host for the state of the guest."""
    fields = _order(info, {"op": "info"}, timeout)
    return GuestView(**{**fields, "info": parse_info(fields["info"])})


def next_era(info: DomainInfo) -> int:
    """Start a new era of the guest's disk, and return its number (Tracker.next_era)."""
    return int(_order(info, {"op": "next-era"}, protocol.TIMEOUT)["era"])


def pause(info: DomainInfo) -> None:
    """Pause the guest until unpause(). An engine that attaches or detaches meanwhile does not let it run on."""
    _order(info, {"op": "pause"}, protocol.TIMEOUT)


def unpause(info: DomainInfo) -> None:
    _order(info, {"op": "unpause"}, protocol.TIMEOUT)


def destroy(info: DomainInfo, timeout: float = protocol.TIMEOUT) -> None:
    """Destroy the guest. When this returns, the guest has stopped, and its host is about to exit."""
    _order(info, {"op": "destroy"}, timeout)


def balloon_out(info: DomainInfo, pfns: Sequence[int], timeout: float = protocol.TIMEOUT) -> int:
    """Have the guest give these pages back, and return how many it gave. It keeps those with its program's state."""
    return _balloon(info, pfns, inwards=False, timeout=timeout)


def balloon_in(info: DomainInfo, pfns: Sequence[int], timeout: float = protocol.TIMEOUT) -> int:
    """Give the guest memory for these pages, and return how many pages got some. A page that has memory gets none. Nor
    does any page beyond the guest's limit; a page that the guest has given back counts until the engine has unmapped
    it.
    """
    return _balloon(info, pfns, inwards=True, timeout=timeout)


def _balloon(info: DomainInfo, pfns: Sequence[int], *, inwards: bool, timeout: float) -> int:
    return sum(
        int(_order(info, {"op": "balloon", "in": inwards, "pfns": list(batch)}, timeout)["changed"])
        for batch in (pfns[at : at + BALLOON_BATCH] for at in range(0, len(pfns), BALLOON_BATCH))
    )
