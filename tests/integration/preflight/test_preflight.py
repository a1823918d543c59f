"""`checkpointd check` against real embedded guests and a real secondary over real sockets."""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from checkpointd.cli import main as cli
from checkpointd.daemon.config import PrimaryOptions
from checkpointd.daemon.options import SecondaryAddress
from checkpointd.demo.ports import free_port
from checkpointd.ha import start_gate
from checkpointd.ha.arbiter import RefusalCode
from checkpointd.ha.ownership import Ownership, PeerAddress
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.boot import BootConfig
from checkpointd.hypervisor.embedded.domain_dir import namespace_directory
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.hypervisor.xen.toolstack import migration_detect
from checkpointd.preflight.client import TIMEOUT
from checkpointd.preflight.gather import gather
from checkpointd.preflight.local_checks import exit_code, judge
from checkpointd.preflight.result import Item, Verdict
from checkpointd.util.errors import DomainBusyError, HypervisorError, NoSuchDomainError, WireError
from checkpointd.wire.keys import loopback_pair
from tests.support.rigs.pair import Guest, Pair, Standby


@pytest.fixture
def guest(pair: Pair) -> Guest:
    return pair.guest()


@pytest.fixture
def standby(pair: Pair) -> Standby:
    return pair.standby()


def check(pair: Pair, ports: tuple[int, int], timeout: float = TIMEOUT, **options: Any) -> list[Item]:
    chosen = {"state_dir": pair.directory / "state", "domid": 4, "hypervisor": "embedded", **options}
    return judge(
        gather(
            PrimaryOptions(run_dir=pair.directory / "run", secondary=SecondaryAddress("127.0.0.1", *ports), **chosen),
            timeout,
        )
    )


@contextmanager
def copy_of(guest: Guest, domid: int = 4) -> Iterator[None]:
    """A guest of its own with that one's UUID."""
    fresh = BootConfig(
        str(namespace_directory("primary", guest.run_dir)),
        "kv",
        2 << 20,
        domid=domid,
        uuid=guest.info.uuid,
        address=f"127.0.0.1:{free_port(socket.SOCK_DGRAM)}",
    )
    process, _ = toolstack.create(fresh)
    try:
        yield
    finally:
        process.kill()
        process.communicate()


def refused(items: list[Item]) -> dict[str, Item]:
    return {item.name: item for item in items if item.verdict is Verdict.REFUSED}


def test_all_is_well_and_nothing_is_left_behind(pair: Pair, guest: Guest, standby: Standby) -> None:
    items = check(pair, standby.ports)
    assert not refused(items), items
    assert exit_code(items) == 0
    assert {"domain", "ports", "releases", "memory there", "clock"} <= {item.name for item in items}
    assert standby.service.status()["domains"] == []  # no session, no domain
    view = toolstack.look(guest.info)
    assert not view.engine
    assert not view.shut


def test_protection_begins_and_goes_on_beside_a_check(pair: Pair, guest: Guest, standby: Standby) -> None:
    engine = pair.engine(guest, standby)
    engine.wait("protected")
    items = check(pair, standby.ports)
    assert exit_code(items) == DomainBusyError.exit_code
    assert set(refused(items)) == {"engine"}
    engine.acked_beyond(2)
    assert standby.state(guest) == "standby"


def test_a_guest_that_is_not_there_or_does_not_run(pair: Pair, guest: Guest, standby: Standby) -> None:
    items = check(pair, standby.ports, domid=5)
    assert exit_code(items) == NoSuchDomainError.exit_code
    assert set(refused(items)) == {"domain"}
    toolstack.pause(guest.info)
    assert set(refused(check(pair, standby.ports))) == {"state"}


def test_a_guest_that_was_activated_is_protected_from_there_and_its_copy_from_nowhere(
    pair: Pair, guest: Guest, standby: Standby
) -> None:
    engine = pair.engine(guest, standby)
    engine.wait("protected")
    engine.committed()
    guest.kill()
    standby.wait(guest, "active")
    engine.thread.join()
    hypervisor = EmbeddedHypervisor("secondary", pair.directory / "run")
    assert hypervisor.find(uuid=guest.info.uuid)
    items = check(pair, standby.ports, namespace="secondary")
    assert not refused(items), items
    with copy_of(guest):
        assert set(refused(check(pair, standby.ports))) == {"guest there"}


def test_a_copy_of_a_guest_that_is_protected(pair: Pair, guest: Guest, standby: Standby) -> None:
    engine = pair.engine(guest, standby)
    engine.wait("protected")
    with copy_of(guest, domid=5):
        there = refused(check(pair, standby.ports, domid=5))["guest there"]
    assert "from 127.0.0.1 (domain 4, guest-4)" in there.text


def test_a_guest_is_started_from_its_disks_only_if_the_standby_has_nothing_against_it(
    pair: Pair, guest: Guest, standby: Standby
) -> None:
    """A host that comes back asks the standby, before its guest starts there from disks that may be outdated."""
    state_dir = pair.directory / "state"
    public = loopback_pair(state_dir / "keys")[1].own().public
    record = Ownership(guest.info.uuid, peer=PeerAddress("127.0.0.1", standby.ports[0], public.decode()))

    def objection() -> str | None:
        refusal = start_gate.query_peer(OwnershipStore(state_dir), record)
        return refusal.code if refusal else None

    assert objection() is None
    engine = pair.engine(guest, standby)
    engine.wait("protected")
    assert objection() is RefusalCode.REPLICA
    engine.committed()
    guest.kill()
    standby.wait(guest, "active")
    engine.thread.join()
    assert objection() is RefusalCode.RUNNING


def test_ports_that_do_not_answer(pair: Pair, guest: Guest, standby: Standby) -> None:
    control, bulk = standby.ports
    for ports in ((free_port(), bulk), (control, free_port())):
        items = check(pair, ports, timeout=1.0)
        assert set(refused(items)) == {"ports"}
        assert exit_code(items) == WireError.exit_code
        item = refused(items)["ports"]
        if ports[1] == bulk:
            assert item.hint == "does that address exist, and is `checkpointd secondary` running there?"
        else:
            assert f":{ports[1]}: " in item.text


def test_a_secondary_that_fails_to_answer_once_answers_the_next(
    pair: Pair, guest: Guest, standby: Standby, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as broken:
        broken.setattr("checkpointd.secondary.preflight.answer", lambda *_, **__: 1 // 0)
        silent = check(pair, standby.ports, timeout=0.5)
    assert exit_code(silent) == WireError.exit_code
    assert exit_code(check(pair, standby.ports)) == 0


def test_a_secondary_with_another_key_is_told_apart(pair: Pair, guest: Guest, standby: Standby, tmp_path: Path) -> None:
    items = check(pair, standby.ports, timeout=1.0, state_dir=tmp_path / "elsewhere")
    assert "key" in refused(items)["ports"].hint
    assert set(refused(items)) == {"ports"}


def test_arenas_and_mappings_are_no_larger_than_the_guest(pair: Pair, guest: Guest, standby: Standby) -> None:
    items = check(pair, standby.ports, checkpoint_buffer=1 << 40, checkpoint_buffers=16, mapping_budget=1 << 40)
    assert not refused(items)


def test_no_xen_is_refused_as_primary_would(pair: Pair, standby: Standby) -> None:
    items = check(pair, standby.ports, hypervisor="xen")
    assert exit_code(items) == HypervisorError.exit_code
    assert "hypervisor" in refused(items)


def test_the_command_takes_the_options_of_primary_and_speaks_json(
    pair: Pair, guest: Guest, standby: Standby, capsys: pytest.CaptureFixture[str]
) -> None:
    control, bulk = standby.ports
    arguments = [
        *("check", "--uuid", guest.info.uuid, "--secondary", f"127.0.0.1:{control}:{bulk}"),
        *("--run-dir", str(pair.directory / "run"), "--state-dir", str(pair.directory / "state")),
    ]
    assert cli.main([*arguments, "--json"]) == 0
    document = json.loads(capsys.readouterr().out)
    assert (document["schema"], document["exit_code"]) == (1, 0)
    # The pair has no --peer-fence-command.
    assert [item["name"] for item in document["items"] if item["verdict"] != "ok"] == ["standby lost"]
    assert cli.main(arguments) == 0
    lines = capsys.readouterr().out.splitlines()
    assert any(line.startswith("ok ") and guest.info.uuid in line for line in lines)
    assert cli.main([*arguments, "--interval", "soon"]) == 2


def test_a_domain_that_xl_keeps_for_the_guest_is_not_the_guest(
    pair: Pair, guest: Guest, standby: Standby, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        EmbeddedHypervisor,
        "is_guest",
        lambda _, info, promoted: migration_detect.is_guest(info.name, promoted=promoted),
    )
    kept = replace(guest.info, domid=7, name=f"{guest.info.name}--incoming")
    monkeypatch.setattr(standby.service._hypervisor, "domains", lambda: [kept])
    assert not refused(check(pair, standby.ports))
    monkeypatch.setattr(standby.service._hypervisor, "domains", lambda: [replace(kept, name="web")])
    assert set(refused(check(pair, standby.ports))) == {"guest there"}
