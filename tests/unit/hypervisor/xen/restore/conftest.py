"""Fixtures: a host with the fake xl, a guest that commits epochs to a replica, and its restorers."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable, Iterator

import pytest

from checkpointd.hypervisor.xen.restore.receiver import XlTimeouts
from checkpointd.hypervisor.xen.restorer import XlRestorer
from checkpointd.secondary.receive.budget import Budget
from tests.support.fakes.page_parts import local_replica
from tests.support.fakes.xl import FakeDomains
from tests.support.fakes.xl_guest import INFO, NR_PFNS, PATIENT, STATIC, UUID, Guest, failover_log_in


@pytest.fixture
def guest(xen: FakeDomains) -> Iterator[Guest]:
    budget = Budget(1 << 24)
    replica = local_replica(UUID, NR_PFNS, budget)
    yield Guest(replica)
    replica.close()
    assert budget.used == 0


@pytest.fixture
def old_xl() -> Iterator[subprocess.Popen[bytes]]:
    """A stand-in for the xl of an earlier secondary process: running, and a process group leader."""
    with subprocess.Popen(["sleep", "600"], start_new_session=True) as process:
        yield process
        process.kill()


@pytest.fixture
def make(xen: FakeDomains) -> Iterator[Callable[..., XlRestorer]]:
    made: list[XlRestorer] = []

    def make(limits: XlTimeouts = PATIENT, clock: Callable[[], float] = time.monotonic) -> XlRestorer:
        failover_log = failover_log_in(xen.folder)
        made.append(XlRestorer(xen, xen.folder / "incoming", failover_log, limits=limits, clock=clock))
        made[-1].set_guest(INFO, STATIC)
        return made[-1]

    yield make
    for restorer in made:
        restorer.discard()


@pytest.fixture
def restorer(make: Callable[..., XlRestorer]) -> XlRestorer:
    return make()
