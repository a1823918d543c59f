"""A host refuses to be the standby while the guest's volumes or uplinks have failed there."""

from __future__ import annotations

import errno
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.cluster.local import admission, volume_check
from checkpointd.cluster.local.local_host import LocalHost
from checkpointd.devices.block.tracking import write_evidence
from checkpointd.devices.net.uplink import Bridged
from checkpointd.ha.schema import GuestSpec, Host
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from tests.support.harness.processes import until

UUID = "2f1e8a34-5b0c-4d0e-9f57-0c6f2b7f4e11"
OTHER = "0b0e5f0c-7a55-4a0e-8d3c-2d1f3a9b7c22"
INFO = DomainInfo(UUID, 1, "web", 512, 512, "embedded", HostIdentity("", 0, 0), {"program": "kv"}, {"disk": 1 << 20})
A, B = (Host(name=name, key=name, address="127.0.0.1", agent_port=1, control_port=2, bulk_port=3) for name in "ab")


@pytest.fixture
def local(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> LocalHost:
    """A host that has the guest's volume, and passes all other checks."""
    monkeypatch.setattr(admission, "prepare", Mock(return_value=None))
    host = LocalHost(run_dir=tmp_path / "run", state_dir=tmp_path / "state", host=B)
    host.hypervisor.volumes(INFO)
    return host


def refusal(local: LocalHost, info: DomainInfo = INFO) -> str | None:
    problem = local.requests.prepare_standby(GuestSpec(info=info), A)
    return problem.code if problem else None


def test_failing_volume_is_refused_despite_a_recent_check(local: LocalHost, monkeypatch: pytest.MonkeyPatch) -> None:
    assert refusal(local) is None
    with monkeypatch.context() as patch:
        patch.setattr(write_evidence, "sample", Mock(side_effect=OSError(errno.EIO, "")))
        assert refusal(local) == "volume-io-error"
    assert refusal(local) is None


@pytest.mark.expiring("cluster.local.volume_check.TIMEOUT", after=0.2)
def test_hung_volume_is_refused_and_blocks_no_other_guest(local: LocalHost, monkeypatch: pytest.MonkeyPatch) -> None:
    repaired = threading.Event()
    read = Mock(side_effect=lambda *_: repaired.wait())
    monkeypatch.setattr(write_evidence, "sample", read)
    try:
        assert [refusal(local) for _ in range(3)] == [volume_check.HUNG.code] * 3
        until(lambda: read.called and refusal(local, replace(INFO, uuid=OTHER)) is None, "the other guest's admission")
        assert read.call_count == 1
    finally:
        repaired.set()
    until(lambda: refusal(local) is None, "the admission after the repair")


def test_wait_for_a_hung_volume_delays_no_other_guest(local: LocalHost, monkeypatch: pytest.MonkeyPatch) -> None:
    repaired = threading.Event()
    read = Mock(side_effect=lambda *_: repaired.wait())
    monkeypatch.setattr(write_evidence, "sample", read)
    with ThreadPoolExecutor(1) as pool:
        try:
            waiting = pool.submit(refusal, local)
            until(lambda: read.called, "the read of the hung volume")
            assert refusal(local, replace(INFO, uuid=OTHER)) is None
        finally:
            repaired.set()
        assert waiting.result() is None  # its timeout has not expired


def test_missing_bridge_is_refused(local: LocalHost, monkeypatch: pytest.MonkeyPatch) -> None:
    assert refusal(local) is None
    monkeypatch.setattr(local.hypervisor, "attachments", lambda _: (Bridged("no-such-bridge"),))
    assert "no-such-bridge" in str(local.requests.prepare_standby(GuestSpec(info=INFO), A))


@pytest.mark.parametrize(("options", "memory"), [({}, True), ({"mode": "disks"}, False)])
def test_standby_in_mode_disks_is_only_checked_for_a_boot(
    local: LocalHost, monkeypatch: pytest.MonkeyPatch, options: dict[str, str], *, memory: bool
) -> None:
    monkeypatch.setattr(admission, "prepare", prepare := Mock(return_value=None))
    assert local.requests.prepare_standby(GuestSpec(info=INFO, options=options), A) is None
    assert prepare.call_args.kwargs == {"memory": memory}
