"""The readiness check of an embedded guest fails wherever its start would."""

from __future__ import annotations

import errno
import os
import socket
from dataclasses import replace
from pathlib import Path

import pytest

from checkpointd.hypervisor.base import HostIdentity
from checkpointd.hypervisor.embedded import incoming
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.util.problem import Problem
from checkpointd.util.proc import identify
from tests.support.rigs.secondary import INFO

ELSEWHERE = HostIdentity("another boot", 1, 1)


def check(directory: Path, address: str, host: HostIdentity = ELSEWHERE) -> Problem | None:
    hypervisor = EmbeddedHypervisor("secondary", directory)
    info = replace(INFO, hypervisor="embedded", host=host, config={"address": address})
    return hypervisor.check_can_restore(info.restore_config)


@pytest.mark.parametrize("address", ["203.0.113.77:47004", "[2001:db8::1]:47004"])
@pytest.mark.parametrize("same_machine", [False, True])
@pytest.mark.expiring("hypervisor.embedded.incoming.BIND_CHECK_TIMEOUT", after=0)
def test_address_missing_on_this_host_is_reported(tmp_path: Path, address: str, same_machine: bool) -> None:
    assert address.rpartition(":")[0] in str(check(tmp_path, address, identify() if same_machine else ELSEWHERE))


@pytest.mark.expiring("hypervisor.embedded.incoming.BIND_CHECK_TIMEOUT", after=0)
def test_port_in_use_is_reported_unless_the_guest_shares_this_network(tmp_path: Path) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as holder:
        holder.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{holder.getsockname()[1]}"
        assert "in use" in str(check(tmp_path, address))
        assert check(tmp_path, address, identify()) is None
        assert check(tmp_path, address, HostIdentity("", 0, 0)) is None
    assert not list((tmp_path / "embedded" / "secondary").iterdir())


@pytest.mark.parametrize("call", ["os.link", "fcntl.flock", "socket.socket.listen"])
def test_host_that_fails_a_step_of_the_start_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    """Such as a run directory on a file system without hard links, locks or sockets."""
    command = incoming._command
    program = (
        f"import fcntl, os, socket, sys; from {incoming.__name__} import main; "
        f"{call} = lambda *_: os.close(-1); sys.exit(main(sys.argv[1:]))"
    )
    monkeypatch.setattr(incoming, "_command", lambda config: (command(config)[0], "-c", program, command(config)[-1]))
    problem = check(tmp_path, "127.0.0.1:0")
    assert problem is not None
    assert problem.code == "guest-host-failed"
    assert os.strerror(errno.EBADF) in str(problem)
