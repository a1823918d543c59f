"""`disk accept` covers the volumes that it has listed, with their content at that time, for one boot."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.admin import ownership_overrides
from checkpointd.cli import arguments, main
from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.ha import start_gate, start_rules
from checkpointd.ha.containment import Comparison, Reason
from checkpointd.ha.ownership import Ownership
from checkpointd.ha.start_rules import RefusalCode
from checkpointd.util.errors import OwnershipError
from checkpointd.util.problem import Problem
from tests.support.rigs.owned_host import SIZE, WEB, OwnedHost

OLDER = b"an older backup".ljust(SIZE, b".")
WHOLE, REMOVED, LOST = "disk accept web", "disk accept web --disk xvda", "standalone web --force"


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> OwnedHost:
    """The owner of a stopped guest whose volume was restored."""
    monkeypatch.setattr(ownership_overrides, "choose_hypervisor", lambda *_: Mock(domains=list))
    monkeypatch.setattr(start_gate, "query_peer", Mock(return_value=None))
    host = OwnedHost(tmp_path)
    host.protect()
    host.image.write_bytes(b"a backup".ljust(SIZE // 2, b"."))
    return host


def run(host: OwnedHost, line: str) -> int:
    return main.main([*shlex.split(line), "--run-dir", str(host.state_dir), "--state-dir", str(host.state_dir)])


def prepare(host: OwnedHost, line: str) -> None:
    if line == REMOVED:
        host.change(lambda old: old.protected_by(old.peer, []) if old.peer else old)
    elif line == LOST:
        host.change(Ownership.restored)


def boot_only_after_the_advised_command(host: OwnedHost) -> None:
    with pytest.raises(OwnershipError) as refusal:
        host.boot()
    assert run(host, re.findall(r"`checkpointd (disk accept [^`]*)`", str(refusal.value))[0]) == 0
    host.boot()


def overwrite(host: OwnedHost) -> None:
    host.image.write_bytes(OLDER)


def exchange(host: OwnedHost) -> None:
    host.image.rename(host.state_dir / "accepted.img")
    overwrite(host)


def use_other_path(host: OwnedHost) -> None:
    host.image = host.state_dir / "other volume.img"
    overwrite(host)


def overwrite_and_lose_log(host: OwnedHost) -> None:
    overwrite(host)
    ChangeLog(host.state_dir, WEB, "xvda").remove()


@pytest.mark.representative
@pytest.mark.parametrize("line", [WHOLE, REMOVED, LOST])
@pytest.mark.parametrize("change", [overwrite, exchange, use_other_path, overwrite_and_lose_log])
def test_other_data_than_the_accepted_is_refused(
    host: OwnedHost, line: str, change: Callable[[OwnedHost], None]
) -> None:
    prepare(host, line)
    assert run(host, line) == 0
    change(host)
    boot_only_after_the_advised_command(host)


@pytest.mark.parametrize("line", [WHOLE, REMOVED])
def test_change_during_the_prompt_is_not_accepted(host: OwnedHost, monkeypatch: pytest.MonkeyPatch, line: str) -> None:
    prepare(host, line)
    with monkeypatch.context() as patch:
        patch.setattr(arguments, "confirm", lambda *_: overwrite(host))
        run(host, line)
    boot_only_after_the_advised_command(host)


def test_volume_that_was_absent_is_not_accepted(host: OwnedHost) -> None:
    host.image.unlink()
    run(host, WHOLE)
    overwrite(host)
    boot_only_after_the_advised_command(host)


def test_blank_volume_is_created_only_if_the_loss_was_accepted(host: OwnedHost) -> None:
    run(host, WHOLE)
    host.image.unlink()
    with pytest.raises(OwnershipError):
        start_gate.admit(host.records, WEB, "web", "new", {"xvda": host.image}, prepare=host.image.touch)
    run(host, WHOLE)
    start_gate.admit(host.records, WEB, "web", "new", {"xvda": host.image}, prepare=host.image.touch)


def test_accepted_volume_is_refused_as_another_disk(host: OwnedHost) -> None:
    run(host, WHOLE)
    with pytest.raises(OwnershipError):
        start_gate.admit(host.records, WEB, "web", "new", {"xvdb": host.image})


def test_volume_of_a_removed_disk_needs_its_own_acceptance(host: OwnedHost) -> None:
    prepare(host, REMOVED)
    before = host.record
    assert (run(host, f"{WHOLE} --volume xvda={host.image}"), host.record) == (2, before)
    boot_only_after_the_advised_command(host)
    assert host.record.volumes[0].disk_id != before.volumes[0].disk_id, "it may overwrite no copy of the removed disk"


def test_acceptance_of_a_removed_disk_covers_no_other_disk(host: OwnedHost) -> None:
    host.change(lambda old: replace(old, removed_disks={"xvdb": "earlier"}))
    for option in ("", f"--volume xvda={host.image}", f"--volume xvdb={host.image}"):
        assert run(host, f"{WHOLE} --disk xvdb {option}") == 2


def test_acceptance_of_a_removed_disk_does_not_move_with_the_guest(host: OwnedHost) -> None:
    prepare(host, REMOVED)
    run(host, REMOVED)
    assert "xvda" in host.record.lineage.disks.removed


def test_acceptance_permits_no_boot_while_the_peer_runs_the_guest(
    host: OwnedHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    run(host, WHOLE)
    monkeypatch.setattr(start_gate, "query_peer", Mock(return_value=Problem(RefusalCode.RUNNING, "It runs there.")))
    with pytest.raises(OwnershipError, match="It runs there"):
        host.boot()
    monkeypatch.setattr(start_gate, "query_peer", Mock(return_value=Problem(RefusalCode.SPLIT_BRAIN, "It differs.")))
    host.boot()
    host.boot()


@pytest.mark.parametrize("line", [WHOLE, REMOVED])
def test_accept_that_fails_permits_no_boot(host: OwnedHost, monkeypatch: pytest.MonkeyPatch, line: str) -> None:
    prepare(host, line)
    with monkeypatch.context() as patch:
        patch.setattr("checkpointd.ha.store.put", Mock(side_effect=OSError(28, "No space left on device")))
        assert run(host, line) != 0
    boot_only_after_the_advised_command(host)


@pytest.mark.parametrize("is_known_here", [True, False])
def test_takeover_during_the_prompt_is_not_overridden(
    host: OwnedHost, monkeypatch: pytest.MonkeyPatch, *, is_known_here: bool
) -> None:
    def take_over(*_: object) -> None:
        if is_known_here:
            host.change(Ownership.superseded)
        else:
            monkeypatch.setattr(start_gate, "query_peer", Mock(return_value=Problem(RefusalCode.STALE, "It is newer.")))

    monkeypatch.setattr(arguments, "confirm", take_over)
    assert (run(host, WHOLE), host.record.is_accepted) == (OwnershipError.exit_code, False)


def test_takeover_after_the_acceptance_is_not_overridden(host: OwnedHost, monkeypatch: pytest.MonkeyPatch) -> None:
    peer = host.record.standalone(host.record.override_record().term, inherit=True)
    run(host, WHOLE)
    disks = Comparison(Reason.UNRELATED, "web.img")
    objection = start_rules.objection(peer, disks, running=False, replica=False, term=host.record.term)
    monkeypatch.setattr(start_gate, "query_peer", Mock(return_value=objection))
    with pytest.raises(OwnershipError, match="Choose the copy"):
        host.boot()


@pytest.mark.parametrize("was_assigned", [True, False])
def test_assignment_accepts_no_replaced_volume(host: OwnedHost, *, was_assigned: bool) -> None:
    other = host.state_dir / "other.img"
    other.write_bytes(OLDER)
    if was_assigned:
        assert run(host, f"disk assign web {other}") == 0
    other.rename(host.image)
    assert run(host, f"disk assign web {host.image}") == 0
    if not was_assigned:
        assert run(host, "standalone web --force") == 0
    boot_only_after_the_advised_command(host)
