"""The primary's process: finding the guest, its term and ownership record, and the secondary's key."""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch
from urllib.request import urlopen

import pytest

from checkpointd.daemon import lifecycle, registry
from checkpointd.daemon.config import PrimaryOptions
from checkpointd.daemon.history import StateChange
from checkpointd.daemon.options import SecondaryAddress
from checkpointd.ha import requests
from checkpointd.ha.owner.arbiter import LaterTerm
from checkpointd.ha.owner.pair import PairOwnerArbiter
from checkpointd.ha.ownership import Copy, Ownership, PeerAddress
from checkpointd.ha.store import EPOCH_BLOCK, OwnershipStore
from checkpointd.hypervisor.base import DomainInfo, EndReason, HostIdentity
from checkpointd.primary import main
from checkpointd.primary.machine.exit_status import ExitStatus
from checkpointd.primary.record import EngineRecord
from checkpointd.primary.reload import Reloader
from checkpointd.util.domain_info import ArbiterKind, identity_of
from checkpointd.util.errors import HypervisorError, KeyFileError, NoSuchDomainError, StateError, UsageError
from checkpointd.util.problem import Problem, ProblemCode
from checkpointd.wire.keys import KeyStore
from tests.support.examples.records import failed_over
from tests.support.harness.processes import TIMEOUT

UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"


def guest(hypervisor: str) -> DomainInfo:
    return DomainInfo(UUID, 4, "web", 1024, 1024, hypervisor, HostIdentity("boot", 0 if hypervisor == "xen" else 1, 1))


@pytest.fixture
def records(tmp_path: Path) -> OwnershipStore:
    return OwnershipStore(tmp_path)


@pytest.mark.parametrize(
    ("given", "refusal", "first", "later"),
    [
        ({}, None, "colo", "colo"),
        ({"mode": "remus"}, None, "remus", None),
        ({"unsafe_output": True}, None, None, "colo"),
        ({}, "It is an HVM guest.", None, None),
    ],
)
def test_mode_of_other_host_applies_unless_replaced_or_impossible(
    records: OwnershipStore, given: dict[str, Any], refusal: str | None, first: str | None, later: str | None
) -> None:
    records.update(UUID, lambda old: replace(old, colo=True))
    for options, mode in ((given, first), ({}, later)):
        reloader = Reloader(Mock(return_value=PrimaryOptions(guest="web", **options)), {})
        reloader.set_guest(records, UUID, refusal)
        assert reloader.current.options.mode == mode


class Toolstack:
    """A hypervisor whose guest has ended (`reason`), or is being recreated (None). If the guest `returns`, its new
    domain appears after handle_shutdown() and `gap` further polls.
    """

    name = "xen"

    def __init__(self, reason: EndReason | None, *, returns: bool, gap: int = 0) -> None:
        self.reason, self.returns, self.gap = reason, returns, gap
        self.settled: list[tuple[int, EndReason]] = []

    def domains(self) -> list[DomainInfo]:
        self.gap -= 1
        runs = self.returns and self.gap < 0 and (self.settled or self.reason is None)
        return [replace(guest("xen"), domid=5)] if runs else []

    def find(self, *, domid: int | None = None, uuid: str | None = None) -> DomainInfo:
        for found in self.domains():
            if domid in (None, found.domid) and uuid in (None, found.uuid):
                return found
        raise NoSuchDomainError("no guest")

    def check_colo(self, info: DomainInfo) -> None:
        return None

    def records(self, state_dir: Path) -> OwnershipStore:
        return OwnershipStore(state_dir)

    def ended(self, uuid: str) -> tuple[DomainInfo, EndReason] | None:
        return (guest("xen"), self.reason) if self.reason else None

    def keep_shutdown_actions(self, uuid: str) -> None:
        pass

    def handle_shutdown(self, info: DomainInfo, reason: EndReason) -> None:
        self.settled.append((info.domid, reason))


@pytest.fixture
def find(tmp_path: Path, records: OwnershipStore, monkeypatch: pytest.MonkeyPatch) -> Callable[..., DomainInfo]:
    """Find the guest as an engine does whose predecessor has crashed."""
    records.update(UUID, lambda old: replace(old, term=1, replicated=True))

    def find(hypervisor: Any, **whom: Any) -> DomainInfo:
        monkeypatch.setattr(main, "RECREATE_TIMEOUT", TIMEOUT if hypervisor.returns else 0.5)
        whom = whom or {"uuid": UUID}
        options = PrimaryOptions(state_dir=tmp_path, run_dir=tmp_path, secondary=SecondaryAddress("b", 1, 2), **whom)
        return main._find(hypervisor, options, lambda: False)

    return find


@pytest.mark.parametrize("reason", [EndReason.REBOOT, EndReason.CRASH])
def test_find_guest_restarted_without_engine_returns_new_domain(
    find: Callable[..., DomainInfo], reason: EndReason
) -> None:
    hypervisor = Toolstack(reason, returns=True)
    assert find(hypervisor).domid == 5
    assert hypervisor.settled == [(4, reason)]


def test_find_crashed_guest_of_a_cluster_is_left_to_the_agent(
    find: Callable[..., DomainInfo], records: OwnershipStore
) -> None:
    records.update(UUID, lambda old: replace(old, arbiter=ArbiterKind.CLUSTER))
    hypervisor = Toolstack(EndReason.CRASH, returns=True)
    with pytest.raises(NoSuchDomainError, match="has crashed"):
        find(hypervisor)
    assert hypervisor.settled == []


@pytest.mark.parametrize(
    ("arbiter", "restarts", "domids", "exit_code"),
    [(ArbiterKind.PAIR, True, [4, 5], 0), (ArbiterKind.PAIR, False, [4], 1), (ArbiterKind.CLUSTER, True, [4], 1)],
)
def test_primary_of_a_pair_protects_the_domain_that_on_crash_has_started(
    tmp_path: Path, records: OwnershipStore, arbiter: ArbiterKind, domids: list[int], exit_code: int, *, restarts: bool
) -> None:
    records.update(UUID, lambda old: replace(old, term=1, arbiter=arbiter))
    hypervisor, reason = Toolstack(EndReason.CRASH, returns=restarts), Problem("guest-ended", "The guest has ended.")
    protect = Mock(side_effect=[ExitStatus(1, reason, EndReason.CRASH), ExitStatus(0, reason, EndReason.POWEROFF)])
    reloader = Reloader(lambda _: PrimaryOptions(uuid=UUID, state_dir=tmp_path, run_dir=tmp_path), {})
    with patch.multiple(main, choose_hypervisor=lambda *_: hypervisor, _find=lambda *_: guest("xen"), _protect=protect):
        assert main.run_primary(reloader) == exit_code
    assert [call.args[2].domid for call in protect.call_args_list] == domids
    assert bool(hypervisor.settled) == (arbiter is ArbiterKind.PAIR)


@pytest.mark.parametrize("replicated", [False, True])
@pytest.mark.parametrize("stops", [False, True], ids=["next-engine-fails", "sigterm"])
def test_later_term_without_replica_unblocks_output_although_no_engine_follows(
    tmp_path: Path, records: OwnershipStore, *, stops: bool, replicated: bool
) -> None:
    records.update(UUID, lambda old: replace(old, term=1, domain=identity_of(guest("xen")), replicated=True))
    terms: list[int] = []  # as stored at each release

    def unblock_output(_: DomainInfo) -> None:
        terms.append(records.load(UUID).term)
        raise HypervisorError("This ends the primary only if no engine follows.")

    hypervisor = Mock(records=OwnershipStore, unblock_output=unblock_output)
    status = ExitStatus(0, Problem("peer-fenced", "It is off."), decision=LaterTerm(3), replicated=replicated)
    with (
        patch.multiple(
            main,
            choose_hypervisor=lambda *_: hypervisor,
            stop_on_signal=lambda *_: nullcontext(Mock(requested=stops)),
            _find=lambda *_: guest("xen"),
            _protect=Mock(side_effect=[status, KeyFileError("There is no trusted key.")]),
        ),
        nullcontext() if stops and replicated else pytest.raises(HypervisorError if stops else KeyFileError),
    ):
        main.run_primary(Reloader(lambda _: PrimaryOptions(uuid=UUID, state_dir=tmp_path, run_dir=tmp_path), {}))
    assert terms == ([] if replicated else [3])


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("copy", [Copy.CURRENT, Copy.STALE])
@pytest.mark.parametrize("arbiter", ArbiterKind)
def test_primary_leaves_a_monitor_process_only_for_the_owner_of_a_pair(
    tmp_path: Path, records: OwnershipStore, arbiter: ArbiterKind, copy: Copy, *, fails: bool
) -> None:
    records.update(UUID, lambda old: replace(old, term=1, arbiter=arbiter, copy=copy))
    result = HypervisorError("It cannot be attached.") if fails else ExitStatus(0, Problem("stop-requested", ""))
    hypervisor, protect = Mock(records=OwnershipStore), Mock(side_effect=[result])
    with (
        patch.multiple(main, choose_hypervisor=lambda *_: hypervisor, _find=lambda *_: guest("xen"), _protect=protect),
        pytest.raises(HypervisorError) if fails else nullcontext(),
    ):
        main.run_primary(Reloader(lambda _: PrimaryOptions(uuid=UUID, state_dir=tmp_path, run_dir=tmp_path), {}))
    assert hypervisor.keep_shutdown_actions.called == ((arbiter, copy) == (ArbiterKind.PAIR, Copy.CURRENT))


def test_primary_protects_an_attached_disk_once_its_volume_is_open(tmp_path: Path) -> None:
    grown = replace(guest("xen"), disks={"xvdb": 1 << 20})
    hypervisor = Mock(records=OwnershipStore, find=Mock(return_value=grown))
    hypervisor.open_volumes.side_effect = [HypervisorError("The hotplug script still runs."), nullcontext()]
    changed = ExitStatus(14, Problem("devices-changed", "xvdb was added."), devices_changed=True)
    protect = Mock(side_effect=[changed, ExitStatus(0, Problem("guest-ended", "It has ended."), EndReason.POWEROFF)])
    with patch.multiple(
        main, choose_hypervisor=lambda *_: hypervisor, _find=lambda *_: guest("xen"), _protect=protect, ATTACH_POLL=0
    ):
        code = main.run_primary(Reloader(lambda _: PrimaryOptions(uuid=UUID, state_dir=tmp_path, run_dir=tmp_path), {}))
    assert (code, [call.args[2] for call in protect.call_args_list]) == (0, [guest("xen"), grown])
    assert hypervisor.open_volumes.call_count == 2
    hypervisor.handle_shutdown.assert_called_once_with(grown, EndReason.POWEROFF)


def test_find_crashed_guest_that_xl_restarts_waits(find: Callable[..., DomainInfo], records: OwnershipStore) -> None:
    records.update(UUID, lambda old: replace(old, replicated=False, crashed=True))
    assert find(Toolstack(None, returns=True, gap=5)).domid == 5


def test_find_guest_being_recreated_waits(find: Callable[..., DomainInfo]) -> None:
    assert find(Toolstack(None, returns=True, gap=3)).domid == 5


@pytest.mark.parametrize(("reason", "settled"), [(EndReason.POWEROFF, 1), (None, 0)])
def test_find_ended_guest_handles_shutdown_and_raises(
    find: Callable[..., DomainInfo], reason: EndReason | None, settled: int
) -> None:
    hypervisor = Toolstack(reason, returns=False)
    with pytest.raises(NoSuchDomainError):
        find(hypervisor)
    assert len(hypervisor.settled) == settled


def test_find_after_clean_stop_still_handles_reboot(find: Callable[..., DomainInfo], records: OwnershipStore) -> None:
    """xl's monitor process has exited by then, so no other process handles the reboot."""
    records.update(UUID, lambda old: replace(old, replicated=False))
    assert find(Toolstack(EndReason.REBOOT, returns=True)).domid == 5


def test_find_by_domid_or_never_protected_handles_no_shutdown(find: Callable[..., DomainInfo]) -> None:
    hypervisor = Toolstack(EndReason.REBOOT, returns=True)
    with pytest.raises(NoSuchDomainError):
        find(hypervisor, domid=4)
    with pytest.raises(NoSuchDomainError):
        find(hypervisor, uuid="11111111-2222-4333-8444-555555555555")
    assert not hypervisor.settled


def attached(tmp_path: Path, *unsafe: Problem, before: Ownership | None = None) -> Any:
    """Attach an engine that stops before its HELLO, and return its domain. `before`: the existing record."""
    hypervisor, nothing = Mock(), Mock()
    hypervisor.attach.return_value.unsafe = list(unsafe)
    hypervisor.attach.return_value.info = guest("xen")
    hypervisor.open_volumes.return_value = nullcontext({})
    records = OwnershipStore(tmp_path)
    if before is not None:
        records.update(UUID, lambda _: before)
    options = PrimaryOptions(domid=4, state_dir=tmp_path)
    others = (EngineRecord(records, guest("xen"), PairOwnerArbiter()), nothing, nothing, nothing, nothing)

    def run_engine(*arguments: Any, **_keywords: object) -> None:
        service.call_args.kwargs["observer"].on_state(StateChange("primary", "web", UUID, "connecting", "stopping", ""))
        raise StateError("here the test ends")

    with (
        patch.object(main, "_run_engine", run_engine),
        patch("checkpointd.primary.service.PrimaryService") as service,
        pytest.raises(StateError, match="here the test ends"),
    ):
        main._protect(Reloader(lambda _: options, {}), hypervisor, guest("xen"), *others, None)
    hypervisor.attach.assert_called_with(4, output_limit=options.output_buffer, memory=True)
    return hypervisor.attach.return_value


def test_protect_new_guest_starts_in_term_one(records: OwnershipStore, tmp_path: Path) -> None:
    attached(tmp_path)
    record = records.load(UUID)
    assert (record.term, record.copy, record.replicated) == (1, Copy.CURRENT, True)
    assert (record.domain, len(record.generations)) == (identity_of(guest("xen")), 1)


def test_protect_promoted_guest_keeps_failover_term(records: OwnershipStore, tmp_path: Path) -> None:
    before = failed_over(
        Ownership(UUID, 1, copy=Copy.STALE, has_replica=True, next_epoch=20_001, generations=("old",)), 2
    )
    attached(tmp_path, before=before)
    record = records.load(UUID)
    assert (record.term, record.next_epoch) == (2, 20_001 + EPOCH_BLOCK)
    assert record.generations[:2] == before.generations


def test_protect_superseded_domain_keeps_its_term(records: OwnershipStore, tmp_path: Path) -> None:
    """The old guest's engine must stay in its term, so that it is refused."""
    attached(tmp_path)
    attached(tmp_path, before=records.load(UUID).superseded())
    assert records.load(UUID).term == 1


def test_protect_another_secondary_while_one_may_have_a_replica_is_refused(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="checkpointd standalone web --force"):
        attached(tmp_path, before=Ownership(UUID, 1, replicated=True, peer=PeerAddress("b", 1, "key")))


@pytest.mark.parametrize(
    ("replicated", "domain", "blocked"),
    [
        (True, "the domain before the reboot", True),
        (True, identity_of(guest("xen")), False),  # its engine has crashed, and the output is unchanged
        (True, "", True),  # the record was restored
        (False, "the domain before the reboot", False),  # it needs DHCP while it boots
    ],
)
def test_protect_rebooted_guest_blocks_output_while_replica_may_exist(
    tmp_path: Path, replicated: bool, domain: str, *, blocked: bool
) -> None:
    before = Ownership(UUID, 1, replicated=replicated, next_epoch=10_001, domain=domain)
    assert attached(tmp_path, before=before).output.plug.called == blocked


@pytest.mark.parametrize("code", ["output-bypass", "disk-not-replicated"])
def test_protect_records_output_that_has_bypassed_the_buffer(tmp_path: Path, code: ProblemCode) -> None:
    attached(tmp_path, Problem(code, "A risk."))
    assert OwnershipStore(tmp_path).load(UUID).unbuffered == (code == "output-bypass")


def test_protect_logs_unsafe_risks_first(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    attached(tmp_path, Problem("disk-not-replicated", "xvda: a writable disk is not replicated"))
    assert [(record.levelname, record.message) for record in caplog.records] == [
        ("WARNING", "Running with an --unsafe option: xvda: a writable disk is not replicated")
    ]


def test_client_keys_remote_secondary_uses_only_trusted_key_whatever_its_name(tmp_path: Path) -> None:
    options = PrimaryOptions(
        domid=4, state_dir=tmp_path, run_dir=tmp_path, secondary=SecondaryAddress("standby.lan", 1, 2)
    )
    with pytest.raises(KeyFileError, match=r"standby\.lan"):
        main.client_keys(options.state_dir, options.secondary)
    key = KeyStore(tmp_path / "other").own().public
    KeyStore(tmp_path / "keys").trust("B", key)
    assert main.client_keys(options.state_dir, options.secondary)[1].key == key


def test_serve_default_metrics_port_in_use_picks_another(tmp_path: Path) -> None:
    """The domain's default port may be in use after a reboot."""
    options = PrimaryOptions(secondary=SecondaryAddress("b", 1, 2), run_dir=tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as taken, ExitStack() as stack:
        address = taken.getsockname()
        about: dict[str, Any] = {"metrics": str, "ready": list, "commands": {requests.Status: dict}}
        lifecycle.serve(stack, options, "4", address, role="primary", domid=4, **about)
        (daemon,) = registry.running(tmp_path)
        assert daemon.http is not None
        with urlopen(f"{daemon.http}/readyz") as answer:
            assert answer.status == 200


def test_serve_metrics_address_of_another_host_runs_without_http(tmp_path: Path) -> None:
    options = PrimaryOptions(secondary=SecondaryAddress("b", 1, 2), run_dir=tmp_path)
    with ExitStack() as stack:
        lifecycle.serve(
            stack, options, "4", ("192.0.2.1", 9), role="primary", domid=4, metrics=str, ready=list, commands={}
        )
        (daemon,) = registry.running(tmp_path)
        assert daemon.http is None


@pytest.mark.parametrize(("end", "remains"), [(EndReason.CRASH, True), (EndReason.DESTROYED, False)])
def test_domain_that_has_ended_before_a_yield_is_destroyed_if_it_remains(end: EndReason, remains: bool) -> None:
    hypervisor = Mock(domains=list, ended=lambda _: (guest("xen"), end) if remains else None)
    main._destroy_obsolete(hypervisor, Mock(info=guest("xen"), ended=lambda: end))
    assert hypervisor.destroy.called == remains


def test_return_to_protected_does_not_use_the_state_directory_again(tmp_path: Path) -> None:
    records, uuid = Mock(wraps=OwnershipStore(tmp_path)), "11111111-1111-4111-8111-111111111111"
    stored, domain = Ownership(uuid, unbuffered=True), Mock()
    domain.unsafe = ()
    observer = main._Observer(Mock(unsafe_output=False), domain, records, stored, Mock(), None)
    for before in ("syncing", "disconnected"):
        observer.on_state(StateChange("primary", "web", uuid, before, "protected", ""))
    records.update.assert_called_once()


@pytest.mark.parametrize("unbuffered", [False, True])
def test_output_bypass_is_stored_once_and_not_cleared(tmp_path: Path, unbuffered: bool) -> None:
    records, domain = Mock(wraps=OwnershipStore(tmp_path)), Mock()
    stored = OwnershipStore(tmp_path).update(UUID, lambda _: Ownership(UUID, unbuffered=unbuffered))
    observer = main._Observer(Mock(unsafe_output=False), domain, records, stored, Mock(), None)
    bypass = [Problem("output-bypass", "A risk.")]
    for state, domain.unsafe in (("syncing", bypass), ("protected", bypass), ("syncing", []), ("protected", [])):
        observer.on_state(StateChange("primary", "web", UUID, "", state, ""))
        assert records.load(UUID).unbuffered
    assert records.update.call_count == (not unbuffered)


def test_unsafe_output_does_not_use_the_state_directory_at_each_change() -> None:
    records, domain = Mock(), Mock()
    domain.unsafe = ()
    observer = main._Observer(Mock(unsafe_output=True), domain, records, Ownership(UUID, unbuffered=True), Mock(), None)
    observer.on_state(StateChange("primary", "web", UUID, "syncing", "protected", ""))
    records.update.assert_not_called()
