"""Fixtures that several test modules share."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from checkpointd.util import failpoints
from deploy.demos.kv import UdpTransport
from tests.support.rigs.backends import EmbeddedRig
from tests.support.rigs.embedded_guests import Side
from tests.support.rigs.host_processes import PATIENCE
from tests.support.rigs.secondary import SecondaryLab, lab_in


def open_fds() -> int:
    """Count the open descriptors. A decrease is no error: one from an earlier test may be closed late."""
    return len(os.listdir("/proc/self/fd"))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--backend",
        choices=["embedded", "xen"],
        default="embedded",
        help="the hypervisor backend for the conformance tests; xen works only in dom0",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers",
        "embedded_only(reason): a conformance test that Xen's toolstack cannot run, or that tests/system covers",
    )


def make_backend(kind: str, directory: Path) -> Any:
    """Return Any, because tests marked `embedded_only` use more than the common methods."""
    if kind == "embedded":
        return EmbeddedRig(directory)
    from tests.support.lab.adapter import XenAdapter  # only on a Xen host

    return XenAdapter(directory)


@pytest.fixture
def backend(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Any]:
    """The backend on which the conformance tests (hypervisor/test_*.py) run."""
    kind = request.config.getoption("--backend", "embedded")
    mark = request.node.get_closest_marker("embedded_only")
    if kind != "embedded" and mark is not None:
        pytest.skip(mark.args[0])
    if kind != "embedded":
        make_backend(kind, tmp_path)  # opens Xen's libraries, whose descriptors stay open
    before = open_fds()
    backend = make_backend(kind, tmp_path)
    try:
        yield backend
    finally:
        backend.close()
    assert open_fds() <= before


@pytest.fixture
def client() -> Iterator[socket.socket]:
    """The UDP socket of a guest's client."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.settimeout(PATIENCE)
        yield udp


@pytest.fixture
def sides(tmp_path: Path) -> Iterator[tuple[Side, Side]]:
    """The primary's and the secondary's namespaces of embedded guests."""
    before = open_fds()
    primary, secondary = Side(tmp_path, "primary"), Side(tmp_path, "secondary")
    try:
        yield primary, secondary
    finally:
        primary.close()
        secondary.close()
        failpoints.arm("")
    assert open_fds() <= before


@pytest.fixture
def primary(sides: tuple[Side, Side]) -> Side:
    return sides[0]


@pytest.fixture
def secondary(sides: tuple[Side, Side]) -> Side:
    return sides[1]


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[SecondaryLab]:
    """A complete secondary on real sockets."""
    with lab_in(tmp_path) as lab:
        yield lab


@pytest.fixture
def transports() -> Iterator[list[UdpTransport]]:
    opened: list[UdpTransport] = []
    yield opened
    for transport in opened:
        transport.close()
