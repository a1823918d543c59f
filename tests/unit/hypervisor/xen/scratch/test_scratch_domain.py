"""The life cycle of a scratch domain, with a fake xl."""

from __future__ import annotations

import errno
import os
import struct
from pathlib import Path
from types import SimpleNamespace

import pytest

from checkpointd.hypervisor.xen.core import lib as xen
from checkpointd.hypervisor.xen.core.temporary import Kind
from checkpointd.hypervisor.xen.scratch import domain
from checkpointd.hypervisor.xen.scratch.domain import ScratchDomain
from checkpointd.util.errors import HypervisorError
from tests.support.fakes.scripts import script

NO_PID = 1 << 23  # above PID_MAX_LIMIT


@pytest.fixture
def listed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[int, bytes]:
    """The UUIDs of the scratch domains in Xen, by domid. xl appends its arguments to the file `calls`."""
    found: dict[int, bytes] = {}
    script(tmp_path / "xl", f'echo "$*" >> {tmp_path}/calls; [ ! -e {tmp_path}/full ] || ! echo "no memory" >&2')
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(domain, "_LOGS", (f"{tmp_path}/{{}}.log",))
    monkeypatch.setattr(ScratchDomain, "_all", lambda _: iter(found.items()))
    return found


def calls(tmp_path: Path) -> list[str]:
    return [" ".join(line.split()[:2]) for line in (tmp_path / "calls").read_text().splitlines()]


def test_creation_destroys_orphans_but_not_domains_of_live_owners(listed: dict[int, bytes], tmp_path: Path) -> None:
    first = ScratchDomain(None, b"", {"type": "pvh"})
    listed.update({7: first.handle, 8: Kind.SCRATCH.value + struct.pack(">IHH", NO_PID, 0, 0)})
    assert first.wait() == 7
    second = ScratchDomain(None, b"", {"type": "pvh"})
    listed[9] = second.handle
    assert second.wait() == 9
    assert calls(tmp_path) == ["create -q", "destroy 8", "create -q"]
    first.close(wait=True)
    second.close(wait=True)


@pytest.mark.usefixtures("listed")
def test_close_during_creation_destroys_the_domain(tmp_path: Path) -> None:
    """The death of the owner closes the same pipes."""
    ScratchDomain(None, b"", {"type": "hvm"}).close(wait=True)
    create, destroy = calls(tmp_path)
    assert (create, destroy.startswith(f"destroy checkpointd-scratch-{os.getpid()}-")) == ("create -q", True)


@pytest.mark.usefixtures("listed")
def test_failed_creation_raises_with_the_message_of_xl(tmp_path: Path) -> None:
    (tmp_path / "full").touch()
    scratch = ScratchDomain(None, b"", {"type": "pvh"})
    with pytest.raises(HypervisorError, match="cannot create a scratch domain of 16 MiB: no memory"):
        scratch.wait()
    scratch.close(wait=True)


def test_each_domain_separates_scratch_domains_from_guests(monkeypatch: pytest.MonkeyPatch) -> None:
    handles = {1: bytes(16), 2: Kind.SCRATCH.value + bytes(8), 3: bytes(range(16))}

    def domain_next(_: object, first: int, info: SimpleNamespace) -> int:
        if first not in handles:
            return -errno.ESRCH
        info.domain, info.handle = first, handles[first]
        return 0

    monkeypatch.setattr(xen, "lib", SimpleNamespace(xen_domain_next=domain_next))
    assert [info.domain for info in xen.each_domain(None)] == [1, 3]
    assert [info.domain for info in xen.each_domain(None, Kind.SCRATCH)] == [2]
