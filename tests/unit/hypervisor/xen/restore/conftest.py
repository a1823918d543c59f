"""Fixtures: a host with the fake xl, a guest that commits epochs to a replica, and its restorers."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator

import pytest

from checkpointd.hypervisor.xen.restore.receiver import XlTimeouts
from checkpointd.hypervisor.xen.restorer import XenRestorer
from tests.support.fakes.xl import FakeDomains
from tests.support.fakes.xl_guest import PATIENT, Clock, Guest, failover_log_in, guest_of


@pytest.fixture
def guest(restorer: XenRestorer) -> Guest:
    """A guest with one epoch in a domain of `restorer`."""
    made = guest_of(restorer)
    made.run(100)
    return made


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def old_xl() -> Iterator[subprocess.Popen[bytes]]:
    """A stand-in for the xl of an earlier secondary process: running, and a process group leader."""
    with subprocess.Popen(["sleep", "600"], start_new_session=True) as process:
        yield process
        process.kill()


@pytest.fixture
def make(xen: FakeDomains, clock: Clock) -> Iterator[Callable[..., XenRestorer]]:
    made: list[XenRestorer] = []

    def make(limits: XlTimeouts = PATIENT) -> XenRestorer:
        failover_log = failover_log_in(xen.folder)
        made.append(XenRestorer(xen, xen.folder / "incoming", failover_log, limits=limits, clock=clock))
        return made[-1]

    yield make
    for restorer in made:
        if restorer._memory is not None:
            restorer._memory.close()


@pytest.fixture
def restorer(make: Callable[..., XenRestorer]) -> XenRestorer:
    return make()
