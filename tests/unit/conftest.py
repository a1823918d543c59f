"""Fixtures that several test modules share."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

from checkpointd.hypervisor.xen import domain as domains
from checkpointd.hypervisor.xen.core import lib
from checkpointd.hypervisor.xen.recovery.cleanup import XenDomainOps
from tests.support.fakes.dom0 import Dom0, FakeSupervisor
from tests.support.fakes.hypervisor import Guest, compile_fake
from tests.support.fakes.xl import FakeDomains, install
from tests.support.oracles.leaks import nothing_leaks
from tests.support.rigs.virtio_engine import VirtioHost
from tests.support.rigs.virtio_qemu import FAKE, QemuBuild, compile_preload, system_roots

# Deterministic examples, without time limits.
settings.register_profile(
    "checkpointd",
    derandomize=True,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],  # measures the machine, which may be busy
)
settings.load_profile("checkpointd")


@pytest.fixture(scope="session")
def fake(tmp_path_factory: pytest.TempPathFactory) -> Any:
    """The fake hypervisor of the native tests, compiled once: (ffi, lib)."""
    return compile_fake(tmp_path_factory.mktemp("fake"))


@pytest.fixture
def make_guest(fake: Any) -> Iterator[Callable[..., Guest]]:
    """Create guests of the fake hypervisor (options: fields of Guest), and check for leaks at the end."""
    with ExitStack() as made:
        yield lambda **options: made.enter_context(closing(Guest(fake, **options)))


@pytest.fixture
def guest(make_guest: Callable[..., Guest]) -> Guest:
    """A guest of the fake hypervisor."""
    return make_guest()


@pytest.fixture
def xen(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeDomains]:
    """A host with the fake xl. Checks for leaks at the end."""
    domains = install(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    with nothing_leaks():
        yield domains


@pytest.fixture(scope="session")
def only_dom0(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dom0]:
    """The fake Xen, opened once."""
    made = Dom0(tmp_path_factory.mktemp("fake-dom0"))
    yield made
    made.close()


@pytest.fixture
def dom0(only_dom0: Dom0, monkeypatch: pytest.MonkeyPatch) -> Dom0:
    """A dom0 with a new guest."""
    only_dom0.reset()
    monkeypatch.setattr(domains, "SupervisorHandle", FakeSupervisor)
    return only_dom0


@pytest.fixture
def ops(dom0: Dom0, monkeypatch: pytest.MonkeyPatch) -> Iterator[XenDomainOps]:
    """The operations with which a supervisor or a later engine acts on that guest."""
    monkeypatch.setattr(lib, "open_libs", lambda **_: dom0.libs)
    made = XenDomainOps()
    yield made
    made.close()


@pytest.fixture(scope="session", params=system_roots(), ids=lambda root: "system" if root == Path("/") else "other")
def qemu_build(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> QemuBuild:
    """Each QEMU for Xen that this machine has."""
    fake = compile_preload(tmp_path_factory.mktemp("qemu-xen") / "qemu_xen.so", FAKE)
    return QemuBuild(request.param, fake)


@pytest.fixture
def virtio_host(dom0: Dom0, qemu_build: QemuBuild, tmp_path_factory: pytest.TempPathFactory) -> Iterator[VirtioHost]:
    with ExitStack() as made:
        yield VirtioHost(dom0, qemu_build, made, lambda: tmp_path_factory.mktemp("q"))  # a socket's path must be short
    assert dom0.guest.mapped == 0, "a ring is still mapped"
