"""An operator's overrides on a real state directory: what is stored, in which order, and what is refused."""

from __future__ import annotations

import os
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from checkpointd.admin import ownership_overrides
from checkpointd.devices.block.journal_superblock import EpochId, journal_of
from checkpointd.devices.block.write_set import WriteSet
from checkpointd.ha import start_gate
from checkpointd.ha.ownership import OVERRIDE_TERM_STEP, Copy, Ownership, VolumeContent
from checkpointd.ha.start_rules import RefusalCode, StartAttempt, may_start
from checkpointd.ha.store import DaemonLock, OwnershipStore
from checkpointd.secondary.disk import DirectFile, Write, recovery
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from checkpointd.util.errors import (
    DomainBusyError,
    HypervisorError,
    OwnershipError,
    StateError,
    UsageError,
    VolumeError,
)
from checkpointd.util.problem import Problem, ProblemCode
from tests.support.rigs.owned_host import SIZE, WEB, OwnedHost

SHOP = "7a2d2ce5-6d0c-4c52-9a53-1c1f6f7d0a12"
INFO = DomainInfo(WEB, 4, "web", 1, 1, "xen", HostIdentity("boot", 0, 0))
WRITE = Write("xvda", 4096, 4096, b"x" * 4096)


@pytest.fixture
def host(tmp_path: Path) -> OwnedHost:
    return OwnedHost(tmp_path)


@pytest.fixture(autouse=True)
def hypervisor(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """A Xen host, without domains unless the test sets some."""
    made = Mock(open_volumes=lambda _: nullcontext({}), domains=list)
    monkeypatch.setattr(ownership_overrides, "choose_hypervisor", lambda *_: made)
    return made


@pytest.fixture(autouse=True)
def peer(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """The query to the secondary, which is unreachable unless the test sets a reply."""
    query = Mock(return_value=Problem(RefusalCode.PEER_UNREACHABLE, "it is unreachable"))
    monkeypatch.setattr(start_gate, "query_peer", query)
    return query


def standalone(host: OwnedHost) -> ownership_overrides.OverrideReport:
    return ownership_overrides.standalone(host.guest, host.state_dir)


def test_find_unknown_or_ambiguous_guest_is_refused(host: OwnedHost) -> None:
    with pytest.raises(UsageError, match="no ownership record of web"):
        ownership_overrides.find(host.state_dir, "web", None, lambda _: True)
    host.stand_by()
    OwnershipStore(host.state_dir, "a").update(WEB, lambda old: replace(old, name="web"))
    with pytest.raises(UsageError, match=r"2 records .* --namespace a"):
        ownership_overrides.find(host.state_dir, "web", None, lambda _: False)
    assert ownership_overrides.find(host.state_dir, WEB, None, lambda guest: guest.is_replica).record == host.record
    assert ownership_overrides.find(host.state_dir, "web", "a", lambda guest: guest.is_replica).records.namespace == "a"


def test_find_ignores_damaged_record_of_another_guest_but_no_io_error(host: OwnedHost) -> None:
    host.stand_by()
    other = OwnershipStore(host.state_dir).path("00000000-0000-4000-8000-000000000099")
    other.write_bytes(b"damaged")
    assert ownership_overrides.find(host.state_dir, WEB, None, lambda _: True).record == host.record
    with pytest.raises(StateError, match="is damaged"):
        ownership_overrides.find(host.state_dir, "db", None, lambda _: True)
    other.unlink()
    other.mkdir()
    namesake = OwnershipStore(host.state_dir, "z").path(other.stem)  # its damage must not hide the I/O error
    namesake.parent.mkdir(parents=True)
    namesake.write_bytes(b"damaged")
    with pytest.raises(StateError, match="cannot be read"):
        ownership_overrides.find(host.state_dir, WEB, None, lambda _: True)


# -------------------------------------------------------------------- standalone


def test_standalone_running_guest_stores_a_later_term_before_output_opens(host: OwnedHost, hypervisor: Mock) -> None:
    host.protect()
    opened: list[Ownership] = []
    hypervisor.domains, hypervisor.unblock_output = lambda: [INFO], lambda _: opened.append(host.record)
    assert "unprotected" in standalone(host).result
    assert [(record.term, record.replicated) for record in opened] == [(1 + OVERRIDE_TERM_STEP, False)]


def test_standalone_output_that_failed_to_open_opens_on_retry(host: OwnedHost, hypervisor: Mock) -> None:
    host.protect()
    hypervisor.domains = lambda: [INFO]
    hypervisor.unblock_output.side_effect = [HypervisorError("no memory"), None]
    with pytest.raises(HypervisorError):
        standalone(host)
    standalone(host)
    assert hypervisor.unblock_output.call_count == 2


def test_standalone_guest_with_a_primary_is_refused(host: OwnedHost, hypervisor: Mock) -> None:
    host.protect()
    hypervisor.domains = lambda: [INFO]
    with DaemonLock(host.state_dir, WEB), pytest.raises(DomainBusyError):
        standalone(host)
    assert (host.record.term, hypervisor.unblock_output.called) == (1, False)


@pytest.mark.parametrize("reason", [RefusalCode.RUNNING, RefusalCode.REPLICA])
def test_standalone_peer_runs_or_may_run_the_guest_changes_nothing(
    host: OwnedHost, peer: Mock, reason: ProblemCode
) -> None:
    host.protect()
    before, peer.return_value = host.record, Problem(reason, "its objection")
    with pytest.raises(OwnershipError, match="its objection"):
        standalone(host)
    assert host.record == before


@pytest.mark.parametrize(
    ("reply", "line"),
    [
        (None, "Verified:     127.0.0.1 does not run the guest, and has neither"),
        (
            Problem(RefusalCode.PEER_UNREACHABLE, "no route"),
            "NOT verified: whether the secondary has failed over: no route",
        ),
        (Problem(RefusalCode.STALE, ""), "WRITES THAT ARE MISSING HERE"),
    ],
)
def test_standalone_stopped_guest_boots_and_the_report_has_the_reply(
    host: OwnedHost, peer: Mock, reply: Problem | None, line: str
) -> None:
    host.protect()
    before = host.record.generations
    with pytest.raises(OwnershipError, match="checkpointd standalone web --force"):
        host.boot()
    peer.return_value = reply
    assert line in str(standalone(host))
    assert (host.record.term, host.record.generations[:-1]) == (1 + OVERRIDE_TERM_STEP, before)
    host.boot()


def test_standalone_replaced_volume_still_has_to_be_accepted(host: OwnedHost) -> None:
    host.protect()
    before = host.record.generations
    host.image.rename(host.state_dir / "old.img")
    host.image.write_bytes(b"a backup")
    assert "web.img was replaced or modified" in standalone(host).unverified[-1]
    assert not set(before) & set(host.record.generations)
    boot_only_after_accept(host)


def boot_only_after_accept(host: OwnedHost) -> None:
    with pytest.raises(OwnershipError, match="checkpointd disk accept web"):
        host.boot()
    ownership_overrides.require_acceptable(host.guest, host.state_dir)
    assert host.accept()
    host.boot()


def test_standalone_volume_without_the_peers_writes_still_has_to_be_accepted(host: OwnedHost, peer: Mock) -> None:
    host.protect()
    peer.return_value = Problem(RefusalCode.VOLUME_CHANGED, "Writes are missing.")
    for _ in range(2):
        assert "checkpointd disk accept web" in str(standalone(host))
    boot_only_after_accept(host)


def test_inconsistent_replica_still_has_to_be_accepted(host: OwnedHost, monkeypatch: pytest.MonkeyPatch) -> None:
    host.stand_by()
    with host.replica(WRITE):
        monkeypatch.setattr(
            recovery,
            "Recovered",
            Mock(return_value=recovery.Recovered(epoch=EpochId(1, 1), time=None, consistent=False)),
        )
    assert "INCONSISTENT" in ownership_overrides.promote_disks(host.guest, host.state_dir).data
    boot_only_after_accept(host)


def test_standalone_on_a_replica_is_refused(host: OwnedHost) -> None:
    host.stand_by()
    with pytest.raises(OwnershipError, match="checkpointd failover web --force"):
        standalone(host)


@pytest.mark.parametrize(
    "command",
    [lambda guest: ownership_overrides.standalone(guest, guest.records.state_dir), ownership_overrides.discard],
)
def test_override_record_changed_meanwhile_changes_nothing(host: OwnedHost, command: Any) -> None:
    host.boot()
    seen = host.guest
    host.boot()
    before = host.record
    with pytest.raises(OwnershipError, match="has just changed"):
        command(seen)
    assert host.record == before


# -------------------------------------------------------------------- failover, from the disks


def test_promote_disks_replays_the_journal_before_the_guest_may_boot(
    host: OwnedHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.stand_by()
    with pytest.raises(StateError):
        ownership_overrides.promote_disks(host.guest, host.state_dir)  # no copy was ever completed
    with host.replica() as store:
        store.admit(WriteSet([WRITE]))
        store.commit(EpochId(1, 2))
        store.sync()
    with host.image.open("r+b") as file:  # a power cut: the volume has lost what the journal has
        file.seek(4096)
        file.write(bytes(2048))
    with monkeypatch.context() as full:
        full.setattr("checkpointd.ha.store.put", Mock(side_effect=OSError(28, "No space left on device")))
        with pytest.raises(StateError, match="No space left"):
            ownership_overrides.promote_disks(host.guest, host.state_dir)
    with pytest.raises(OwnershipError, match="is the secondary of web"):
        host.boot()
    assert "the disks of epoch 2, as of" in ownership_overrides.promote_disks(host.guest, host.state_dir).data
    assert host.image.read_bytes()[4096:8192] == b"x" * 4096
    host.boot()


@pytest.mark.parametrize("final", [False, True])
def test_promote_disks_inherits_only_from_a_final_replica(host: OwnedHost, *, final: bool) -> None:
    host.stand_by()
    with host.replica(WRITE):
        host.change(lambda old: old.without_replica(final=final))
    report = ownership_overrides.promote_disks(host.guest, host.state_dir)
    assert (host.record.copy, host.record.term) == (Copy.CURRENT, 1 + OVERRIDE_TERM_STEP)
    assert ("first" in host.record.generations) == final
    assert ("checkpointd discard" in report.result) == ("those writes are missing" in report.data) == (not final)


@pytest.mark.parametrize("in_place", [False, True])
def test_promote_disks_other_volume_is_refused_until_the_right_one_is_back(host: OwnedHost, *, in_place: bool) -> None:
    host.stand_by()
    with host.replica(WRITE):
        before, data = host.record, host.image.read_bytes()
    right = host.image if in_place else host.image.rename(host.state_dir / "right.img")
    host.image.write_bytes(bytes(SIZE))
    with pytest.raises(StateError if in_place else VolumeError, match="the right volume back"):
        ownership_overrides.promote_disks(host.guest, host.state_dir)
    assert host.record == before
    right.rename(host.image).write_bytes(data)
    assert "epoch 1" in ownership_overrides.promote_disks(host.guest, host.state_dir).data


@pytest.mark.parametrize("in_place", [False, True])
def test_promote_disks_other_volume_names_commands_that_boot_from_it(
    host: OwnedHost, hypervisor: Mock, *, in_place: bool
) -> None:
    host.stand_by()
    with host.replica(WRITE):
        pass
    if not in_place:
        host.image.rename(host.state_dir / "right.img")
    host.image.write_bytes(b"backup".ljust(SIZE, b"."))
    with pytest.raises((StateError, VolumeError), match="discard web`, then `checkpointd standalone web --force`"):
        ownership_overrides.promote_disks(host.guest, host.state_dir)
    ownership_overrides.discard(host.guest)
    assert "that the disks here are current or consistent" in standalone(host).unverified[-1]
    host.boot()


@pytest.mark.parametrize("fault", ["missing", "empty", "overwritten"])
def test_promote_disks_unusable_journal_names_commands_that_boot_without_it(
    host: OwnedHost, hypervisor: Mock, fault: str
) -> None:
    host.stand_by()
    with host.replica(WRITE):
        journal = journal_of(host.state_dir, WEB)
    if fault == "missing":
        journal.unlink()
    else:
        journal.write_bytes(b"" if fault == "empty" else b"x" * journal.stat().st_size)
    with pytest.raises(StateError, match="discard web`, then `checkpointd standalone web --force`"):
        ownership_overrides.promote_disks(host.guest, host.state_dir)
    ownership_overrides.discard(host.guest)
    standalone(host)
    host.boot()


def test_promote_disks_holds_the_volumes_until_the_record_has_changed(
    host: OwnedHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.stand_by()
    with host.replica():
        update = host.records.update

    def checked(*arguments: Any) -> Ownership:
        with pytest.raises(OSError, match="busy"):  # the old primary may reconnect, and the secondary reopen them
            DirectFile(host.image)
        return update(*arguments)

    monkeypatch.setattr(host.records, "update", checked)
    ownership_overrides.promote_disks(host.guest, host.state_dir)
    assert host.record.copy is Copy.CURRENT


# -------------------------------------------------------------------- discard, and volumes


def test_discard_blocks_the_boot_keeps_the_data_and_can_be_undone(host: OwnedHost, peer: Mock) -> None:
    host.image.write_bytes(b"data")
    host.protect()
    host.change(lambda old: replace(old, conflict=Problem("split-brain", "Split brain.")))
    with host.image.open("r+b"), pytest.raises(VolumeError, match="in use"):
        ownership_overrides.discard(host.guest)
    ownership_overrides.discard(host.guest)
    assert peer.call_args.kwargs == {"discarded": True}
    assert ([volume.content for volume in host.record.volumes], host.record.conflict) == (
        [VolumeContent.DISCARDED],
        None,
    )
    with pytest.raises(OwnershipError):
        host.boot()
    standalone(host)
    host.boot()
    assert host.image.read_bytes() == b"data"


@pytest.mark.parametrize("data", [b"", b"data"])
def test_assign_permits_no_boot_and_no_loss_of_data(host: OwnedHost, data: bytes) -> None:
    host.image.write_bytes(data)
    assert ("checkpointd discard" in ownership_overrides.assign(host.records, WEB, host.image)) == bool(data)
    assert "already assigned" in ownership_overrides.assign(host.records, WEB, host.image)
    assert [volume.content for volume in host.record.volumes] == [VolumeContent.UNKNOWN]
    with pytest.raises(OwnershipError):
        host.boot()


def test_discard_after_a_forced_failover_is_not_advised_by_the_earlier_split_brain(host: OwnedHost) -> None:
    host.stand_by()
    with host.replica(WRITE):
        host.change(lambda old: replace(old, conflict=Problem(RefusalCode.SPLIT_BRAIN, "Discard this copy.")))
    ownership_overrides.promote_disks(host.guest, host.state_dir)
    assert host.record.conflict is None


def test_assign_under_another_name_does_not_admit_a_modified_volume(host: OwnedHost) -> None:
    host.protect()
    host.change(lambda old: replace(old, replicated=False))
    os.truncate(host.image, SIZE // 2)
    os.utime(host.image, (0, 0))
    (link := host.state_dir / "link").symlink_to(host.image)
    ownership_overrides.assign(host.records, WEB, link)
    with pytest.raises(OwnershipError, match="modified"):
        host.boot()


def test_assign_renamed_replica_keeps_it_a_replica(host: OwnedHost) -> None:
    host.stand_by()
    renamed = host.image.rename(host.state_dir / "renamed")
    ownership_overrides.assign(host.records, WEB, renamed)
    assert host.record.replicas == {"xvda": str(renamed)}


def test_assign_volume_of_another_guest_is_refused_until_it_is_unassigned(host: OwnedHost) -> None:
    host.stand_by()
    (link := host.state_dir / "link").symlink_to(host.image)
    with pytest.raises(VolumeError, match="belongs to the guest web"):
        ownership_overrides.assign(host.records, SHOP, link)
    ownership_overrides.unassign(host.guest, host.image)
    assert (host.record.volumes, host.record.generations) == ((), ())
    ownership_overrides.assign(host.records, SHOP, link)


# -------------------------------------------------------------------- a failover whose secondary has died


@pytest.mark.parametrize("discard", [False, True])
@pytest.mark.parametrize("cancelled", [False, True])
def test_stored_claim_or_cancellation_ends_by_advised_command_or_discard(
    host: OwnedHost, cancelled: bool, discard: bool
) -> None:
    host.stand_by()
    with host.replica(WRITE):
        host.change(lambda old: old.claimed(old.term, 1, proof="it was handed over", handover=True))
    if cancelled:
        host.change(lambda old: old.adopted(old.claim_record()).promotion_cancelled())
    if discard:
        ownership_overrides.discard(host.guest)
        assert host.record.has_not_taken_over(1)
    advice = str(may_start(host.record, StartAttempt(""), None))
    if cancelled or discard:
        assert "standalone web --force" in advice
        standalone(host)
    else:
        assert "failover web --force" in advice
        ownership_overrides.promote_disks(host.guest, host.state_dir)
    assert may_start(host.record, StartAttempt(""), None) is None
