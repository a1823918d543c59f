"""When MirroredDisks kills the supervisor. The processes are real; device-mapper and the NBD devices are fakes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.devices.block import dm
from checkpointd.devices.block.capture import mirror
from checkpointd.devices.block.capture.mirror import MirroredDisks
from checkpointd.devices.block.tracking import dm_era
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from checkpointd.util.wake import Wake
from tests.support.fakes.file_domain import KERNEL, UUID
from tests.support.fakes.nbd import FakeKernel
from tests.support.harness.processes import stop_process, until
from tests.support.rigs.xen_primary import PrimaryHost

SIZE = 8 << 20
INFO = DomainInfo(UUID, 1, "web", 1, 1, "xen", HostIdentity("boot", 1, 1), disks={"xvda": SIZE})


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[PrimaryHost]:
    """A host whose guest has a healthy mirror."""
    host, events = PrimaryHost(tmp_path), Wake()
    monkeypatch.setattr(dm, "read", lambda _: dm.Table(SIZE // dm.SECTOR, "mirror", "core"))
    monkeypatch.setattr(dm, "mirror", lambda _: dm.MirrorStatus(8, 8, "AA"))
    monkeypatch.setattr(dm, "DeviceEvents", lambda: Mock(fileno=lambda: events.fd))
    for module, name in ((dm, "volume_of"), (dm, "number"), (dm_era, "volume_below")):
        monkeypatch.setattr(module, name, lambda *_: (7, 0))
    monkeypatch.setattr(dm_era, "tracker", lambda *_: None)
    with closing(FakeKernel(host.domain.directory / KERNEL)), closing(events), closing(host):
        yield host


@pytest.mark.parametrize("stopped", [False, True])
def test_detached_mirror_restarts_supervisor_only_if_stopped(
    host: PrimaryHost, monkeypatch: pytest.MonkeyPatch, *, stopped: bool
) -> None:
    """Until a killed supervisor is replaced, nothing would send ENGINE_LOST, and the secondary could fence the host."""
    host.attach()
    restart = Mock()
    with closing(MirroredDisks(INFO, host.run_dir, print, restart)) as disks:
        if stopped:
            stop_process(host.supervisors[0])
        disks.write_log.start()
        monkeypatch.setattr(dm, "mirror", lambda _: None)
        until(lambda: disks.write_log.lost, "a detached mirror")
    assert restart.call_count == stopped  # close() has waited for the poll


def test_supervisor_that_neither_starts_server_nor_fails_is_replaced(
    host: PrimaryHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mirror, "SERVER_TIMEOUT", 0.1)
    supervisor = host.attach()
    stop_process(host.supervisors[0])
    MirroredDisks(INFO, host.run_dir, print, supervisor.restart).close()
    host.wait_gone(host.supervisors[0])
