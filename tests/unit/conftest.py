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
from checkpointd.hypervisor.xen import lib
from checkpointd.hypervisor.xen.recovery.cleanup import XenDomainOps
from tests.support.fakes.dom0 import Dom0, FakeWatcher
from tests.support.fakes.hypervisor import Guest, compile_fake
from tests.support.fakes.xl import FakeDomains, install
from tests.support.oracles.leaks import nothing_leaks

# The same examples every time, and no machine is too slow for one of them.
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
    """Makes guests of the fake hypervisor (options: fields of Guest) and checks in the end what they left."""
    with ExitStack() as made:
        yield lambda **options: made.enter_context(closing(Guest(fake, **options)))


@pytest.fixture
def guest(make_guest: Callable[..., Guest]) -> Guest:
    """A guest of the fake hypervisor."""
    return make_guest()


@pytest.fixture
def xen(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeDomains]:
    """A host with the fake xl, and nothing of ours left behind."""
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
    monkeypatch.setattr(domains, "SupervisorHandle", FakeWatcher)
    return only_dom0


@pytest.fixture
def ops(dom0: Dom0, monkeypatch: pytest.MonkeyPatch) -> Iterator[XenDomainOps]:
    """The calls by which a watcher, or another engine, acts on that guest."""
    monkeypatch.setattr(lib, "open_libs", lambda **_: dom0.libs)
    made = XenDomainOps()
    yield made
    made.close()
