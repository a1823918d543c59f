"""`checkpointd check` against real embedded guests and a real secondary over real sockets."""

from __future__ import annotations

import json
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from checkpointd.cli import main as cli
from checkpointd.daemon.config import PrimaryOptions
from checkpointd.daemon.options import SecondaryAddress
from checkpointd.devices.net.topology import Interface
from checkpointd.devices.net.uplink import Bridged
from checkpointd.ha import start_gate
from checkpointd.ha.ownership import Ownership, PeerAddress
from checkpointd.ha.start_rules import RefusalCode
from checkpointd.ha.store import OwnershipStore
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.boot import BootConfig
from checkpointd.hypervisor.embedded.domain_dir import namespace_directory
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.hypervisor.xen.core import migration_detect
from checkpointd.primary.preflight.gather import gather, gather_for_standby
from checkpointd.primary.preflight.local_checks import exit_code, run_checks
from checkpointd.util.check_result import CheckResult, Verdict
from checkpointd.util.errors import DomainBusyError, HypervisorError, NoSuchDomainError, WireError
from checkpointd.wire.bulk_client import BulkLink
from checkpointd.wire.keys import KeyStore
from checkpointd.wire.one_shot_client import RequestConnection
from deploy.demos import embedded
from deploy.demos.ports import free_port
from tests.support.harness.processes import until
from tests.support.harness.timeouts import LONG
from tests.support.rigs.pair import Guest, Pair, Secondary

pytestmark = pytest.mark.slow

SHORT = 0.1  # s; for a wait that must time out


@pytest.fixture
def guest(pair: Pair) -> Guest:
    return pair.guest()


@pytest.fixture
def secondary(pair: Pair) -> Secondary:
    return pair.secondary()


def check(pair: Pair, ports: tuple[int, int], timeout: float = LONG, **options: Any) -> list[CheckResult]:
    chosen = {"state_dir": pair.directory / "state", "domid": 4, "hypervisor": "embedded", **options}
    return run_checks(
        gather(
            PrimaryOptions(run_dir=pair.directory / "run", secondary=SecondaryAddress("127.0.0.1", *ports), **chosen),
            timeout,
        )
    )


@contextmanager
def copy_of(guest: Guest, domid: int = 4, namespace: str = "primary") -> Iterator[None]:
    """Run a second guest with the same UUID."""
    fresh = BootConfig(
        str(namespace_directory(namespace, guest.run_dir)),
        "kv",
        2 << 20,
        domid=domid,
        uuid=guest.info.uuid,
        address=f"127.0.0.1:{free_port(socket.SOCK_DGRAM)}",
    )
    process, _ = embedded.create(fresh)
    try:
        yield
    finally:
        process.kill()
        process.communicate()


def refused(results: list[CheckResult]) -> dict[str, CheckResult]:
    return {result.name: result for result in results if result.verdict is Verdict.REFUSED}


@pytest.mark.representative
def test_check_passes_and_leaves_no_state(pair: Pair, guest: Guest, secondary: Secondary) -> None:
    results = check(pair, secondary.ports)
    assert not refused(results), results
    assert exit_code(results) == 0
    assert {"domain", "ports", "versions", "peer memory", "clock"} <= {result.name for result in results}
    assert secondary.service.status().domains == ()  # no session, no domain
    view = toolstack.query(guest.info)
    assert not view.engine
    assert not view.buffering


def test_check_in_cluster_queries_only_the_standby_and_needs_no_fence(
    pair: Pair, guest: Guest, secondary: Secondary
) -> None:
    state_dir = pair.directory / "state"
    options = PrimaryOptions(run_dir=pair.directory / "run", state_dir=state_dir, domid=4, hypervisor="embedded")

    def passed() -> set[str]:
        results = run_checks(gather_for_standby(options))
        assert [result for result in results if result.verdict is not Verdict.OK] == []
        return {result.name for result in results} & {"standby", "ports", "fence", "peer loss"}

    assert passed() == set()
    control, bulk = secondary.ports
    peer = PeerAddress("127.0.0.1", control, KeyStore(state_dir / "keys").own().public.decode(), bulk)
    record = TermRecord(1, "here", "there", Cause.PROTECT)
    records = EmbeddedHypervisor("primary", pair.directory / "run").records(state_dir)
    records.update(guest.info.uuid, lambda old: old.adopted_in_cluster("here", record, peer))
    assert passed() == {"ports"}


def test_check_does_not_disturb_protection(pair: Pair, guest: Guest, secondary: Secondary) -> None:
    engine = pair.engine(guest, secondary)
    engine.wait("protected")
    results = check(pair, secondary.ports)
    assert exit_code(results) == DomainBusyError.exit_code
    assert set(refused(results)) == {"engine"}
    engine.acked_beyond(2)
    assert secondary.state(guest) == "standby"


@pytest.mark.representative
def test_missing_or_paused_guest_is_refused(pair: Pair, guest: Guest, secondary: Secondary) -> None:
    results = check(pair, secondary.ports, domid=5)
    assert exit_code(results) == NoSuchDomainError.exit_code
    assert set(refused(results)) == {"domain"}
    toolstack.pause(guest.info)
    assert set(refused(check(pair, secondary.ports))) == {"state"}


def test_failed_over_guest_passes_and_its_copy_is_refused(pair: Pair, guest: Guest, secondary: Secondary) -> None:
    engine = pair.engine(guest, secondary)
    engine.wait("protected")
    engine.committed()
    guest.kill()
    secondary.expire(guest, "active")
    engine.thread.join()
    hypervisor = EmbeddedHypervisor("secondary", pair.directory / "run")
    assert hypervisor.find(uuid=guest.info.uuid)
    results = check(pair, secondary.ports, namespace="secondary")
    assert not refused(results), results
    with copy_of(guest):
        assert set(refused(check(pair, secondary.ports))) == {"peer guest"}


def test_copy_of_a_protected_guest_is_refused(pair: Pair, guest: Guest, secondary: Secondary) -> None:
    engine = pair.engine(guest, secondary)
    engine.wait("protected")
    with copy_of(guest, domid=5, namespace="other"):
        original, clone = (OwnershipStore(pair.directory / "state", name) for name in ("primary", "other"))
        clone.update(guest.info.uuid, lambda _: original.load(guest.info.uuid))  # so that it is no split brain
        there = refused(check(pair, secondary.ports, domid=5, namespace="other"))["peer guest"]
    assert "from 127.0.0.1 (domain 4, guest-4)" in there.message


def test_start_gate_query_reports_replica_and_running_guest(pair: Pair, guest: Guest, secondary: Secondary) -> None:
    """A rebooted host queries the secondary before it starts the guest from disks that may be stale."""
    state_dir = pair.directory / "state"
    public = KeyStore(state_dir / "keys").own().public
    record = Ownership(guest.info.uuid, peer=PeerAddress("127.0.0.1", secondary.ports[0], public.decode()))

    def objection() -> str | None:
        refusal = start_gate.query_peer(OwnershipStore(state_dir), record, {})
        return refusal.code if refusal else None

    assert objection() is None
    engine = pair.engine(guest, secondary)
    engine.wait("protected")
    assert objection() == RefusalCode.REPLICA
    engine.committed()
    guest.kill()
    secondary.expire(guest, "active")
    engine.thread.join()
    assert objection() == RefusalCode.RUNNING


def test_unreachable_port_is_refused(
    pair: Pair, guest: Guest, secondary: Secondary, monkeypatch: pytest.MonkeyPatch
) -> None:
    connect = BulkLink.connect
    monkeypatch.setattr(BulkLink, "connect", lambda link, _: connect(link, SHORT))
    control, bulk = secondary.ports
    for ports in ((free_port(), bulk), (control, free_port())):
        results = check(pair, ports, timeout=LONG if ports[0] == control else SHORT)
        assert set(refused(results)) == {"ports"}
        assert exit_code(results) == WireError.exit_code
        result = refused(results)["ports"]
        if ports[1] == bulk:
            assert "`checkpointd secondary`" in result.message
        else:
            assert f":{ports[1]}. " in result.message


def test_secondary_replies_again_after_a_failed_check(
    pair: Pair, guest: Guest, secondary: Secondary, monkeypatch: pytest.MonkeyPatch
) -> None:
    failing: list[threading.Thread] = []
    request = RequestConnection.request

    def answer(*_: object, **__: object) -> None:
        failing.append(threading.current_thread())
        raise ZeroDivisionError

    def request_until_failure(connection: RequestConnection, message: Any, reply: Any, _: float) -> Any:
        try:
            return request(connection, message, reply, SHORT)
        finally:
            until(lambda: failing and not failing[0].is_alive(), "the end of the failed check")

    with monkeypatch.context() as broken:
        broken.setattr("checkpointd.secondary.preflight.answer", answer)
        broken.setattr(RequestConnection, "request", request_until_failure)
        failed = check(pair, secondary.ports)
    assert set(refused(failed)) == {"ports"}
    assert exit_code(check(pair, secondary.ports)) == 0


def test_secondary_with_another_key_is_refused(pair: Pair, guest: Guest, secondary: Secondary, tmp_path: Path) -> None:
    results = check(pair, secondary.ports, state_dir=tmp_path / "elsewhere")
    assert "key" in refused(results)["ports"].message
    assert set(refused(results)) == {"ports"}


def test_buffers_and_mappings_are_capped_at_the_guest_size(pair: Pair, guest: Guest, secondary: Secondary) -> None:
    results = check(pair, secondary.ports, buffer_memory=1 << 40, mapping_budget=1 << 40)
    assert not refused(results)


def test_missing_xen_is_refused(pair: Pair, secondary: Secondary) -> None:
    results = check(pair, secondary.ports, hypervisor="xen")
    assert exit_code(results) == HypervisorError.exit_code
    assert "hypervisor" in refused(results)


@pytest.mark.representative
def test_command_accepts_primary_options_and_prints_json(
    pair: Pair, guest: Guest, secondary: Secondary, capsys: pytest.CaptureFixture[str]
) -> None:
    control, bulk = secondary.ports
    arguments = [
        *("check", guest.info.name, "--secondary", f"127.0.0.1:{control}:{bulk}"),
        *("--run-dir", str(pair.directory / "run"), "--state-dir", str(pair.directory / "state")),
    ]
    assert cli.main([*arguments, "--json"]) == 0
    document = json.loads(capsys.readouterr().out)
    assert (document["schema"], document["exit_code"], document["recommended_mode"]) == (3, 0, "remus")
    # The primary does not fence its secondary.
    assert [result["name"] for result in document["items"] if result["verdict"] != "ok"] == ["peer loss"]
    assert cli.main(arguments) == 0
    lines = capsys.readouterr().out.splitlines()
    assert any(line.startswith("ok ") and guest.info.uuid in line for line in lines)
    assert cli.main([*arguments, "--interval", "soon"]) == 2


@pytest.mark.parametrize("source", ["option", "primary"])
def test_secondary_checks_only_a_boot_in_mode_disks(
    pair: Pair, secondary: Secondary, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    guest = pair.guest(disk=2 << 20)
    if source == "primary":
        status = pair.engine(guest, secondary, mode="disks").wait("mirrored")
        monkeypatch.setattr("checkpointd.primary.preflight.gather.primary_status", lambda *_: (1, status))
    results = check(pair, secondary.ports, mode="disks" if source == "option" else None)
    assert next(each for each in results if each.name == "peer memory").message.startswith("A boot of the guest")


def test_incoming_domain_of_xl_is_not_taken_for_the_guest(
    pair: Pair, guest: Guest, secondary: Secondary, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        EmbeddedHypervisor,
        "is_guest",
        lambda _, info, promoted: migration_detect.is_guest(info.name, promoted=promoted),
    )
    kept = replace(guest.info, domid=7, name=f"{guest.info.name}--incoming")
    monkeypatch.setattr(secondary.service._hypervisor, "domains", lambda: [kept])
    assert not refused(check(pair, secondary.ports))
    monkeypatch.setattr(secondary.service._hypervisor, "domains", lambda: [replace(kept, name="web")])
    assert set(refused(check(pair, secondary.ports))) == {"peer guest"}


def test_host_only_bridge_warns_for_each_host(
    pair: Pair, guest: Guest, secondary: Secondary, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert not [each for each in check(pair, secondary.ports) if each.code == "host-only-bridge"]
    monkeypatch.setattr(EmbeddedHypervisor, "attachments", lambda *_: (Bridged("backend"),))
    monkeypatch.setattr(
        "checkpointd.devices.net.host_only.read_interfaces", lambda: {1: Interface("backend", "bridge")}
    )
    results = check(pair, secondary.ports)
    found = [(each.name, each.verdict) for each in results if each.code == "host-only-bridge"]
    assert (found, exit_code(results)) == ([("bridge", Verdict.WARNING), ("peer bridge", Verdict.WARNING)], 0)
