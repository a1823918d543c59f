"""COLO on a complete secondary, with a scripted engine and a scripted secondary VM that echoes its input."""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from checkpointd.admin import daemons, ownership_commands
from checkpointd.devices.block.overlay import DiskOverlay
from checkpointd.devices.net.packet_feed import FeedRecord, RecordKind
from checkpointd.devices.net.packets import Datagram, Packet
from checkpointd.ha import start_gate, takeover
from checkpointd.ha.failover_log import lost
from checkpointd.ha.fencing.base import FenceResult
from checkpointd.ha.ownership import FailoverRecord
from checkpointd.ha.start_rules import RefusalCode
from checkpointd.hypervisor.base import PAGE_SIZE, DomainInfo, NoCompleteCheckpointError, ReplicaView
from checkpointd.hypervisor.capacity import COMPARATOR_MEMORY
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedRestorer
from checkpointd.secondary.disk import files
from checkpointd.secondary.machine import SecondaryState
from checkpointd.secondary.machine import events as ev
from checkpointd.util import failpoints
from checkpointd.util.errors import HypervisorError, OwnershipError
from checkpointd.wire import messages as m
from checkpointd.wire.frames import Header, Kind, OutputAck
from checkpointd.wire.sockets import Endpoint
from tests.support.chaos.internal_errors import fail_at_instruction, recover_quickly
from tests.support.fakes.disk_writes import zeroed
from tests.support.fakes.xl_guest import STATIC
from tests.support.harness.files import find_files
from tests.support.harness.processes import until
from tests.support.rigs.bulk import BlockingLink
from tests.support.rigs.secondary import INFO, LIMIT_S, OTHER, SecondaryLab, ask_to_boot, lab_in

pytestmark = pytest.mark.slow

SIZE = 1 << 20
GUEST = replace(INFO, disks={"xvda": SIZE})
VM_DOMID = 99
BOOTED_DOMID = 100
SECTOR = 4096
State = m.SecondaryVmState


class EchoVm:
    """Writes each input frame to the start of its disk, and then sends it back."""

    ready = True

    def __init__(self, overlay: DiskOverlay) -> None:
        self.calls: list[str] = []
        self.bases: list[int] = []
        self.end: str | None = None
        self.may_roll_back = threading.Event()
        self.may_roll_back.set()
        self.before: dict[str, Callable[[], None]] = {}  # by method; called once
        self._overlay = overlay
        self._output: deque[tuple[int, bytes]] = deque()
        self._fd = os.eventfd(0, os.EFD_NONBLOCK)
        self.interrupted = False

    def _called(self, name: str) -> None:
        self.calls.append(name)
        self.before.pop(name, lambda: None)()
        if self.end:
            raise HypervisorError("no such domain")

    def crash(self) -> None:
        self.end = "it has crashed"

    def rollback(self, replica: ReplicaView) -> int:
        assert replica.epoch is not None
        self.bases.append(replica.epoch)
        assert self.may_roll_back.wait(LIMIT_S)
        if self.interrupted:
            raise HypervisorError("interrupted")
        self._overlay.drop()
        return self.bases[-1]

    def fileno(self) -> int:
        return self._fd

    def receive(self) -> list[tuple[int, bytes]]:
        os.eventfd_write(self._fd, 1)
        os.eventfd_read(self._fd)
        return [self._output.popleft() for _ in range(len(self._output))]

    def send(self, interface: int, data: bytes) -> bool:
        self._overlay.write("xvda", 0, SECTOR, data.ljust(SECTOR, b"\0"))
        self._output.append((interface, data))
        os.eventfd_write(self._fd, 1)
        return True

    def parse(self, data: bytes) -> Packet:
        if data == b"bug":
            raise IndexError
        return Datagram("flow", (data,))

    def ended(self) -> str | None:
        return self.end

    def interrupt(self) -> None:
        self.interrupted = True
        self.may_roll_back.set()

    def pause(self) -> None:
        self._called("pause")

    def drain(self) -> None:
        self._called("drain")

    def promote(self, info: DomainInfo) -> DomainInfo:
        self._called("promote")
        return replace(info, domid=VM_DOMID)

    def close(self) -> None:
        self.calls.append("close")
        os.close(self._fd)


class Pair:
    """An engine whose guest has a secondary VM. Epoch n closes output epoch n."""

    def __init__(self, lab: SecondaryLab, vms: list[EchoVm]) -> None:
        self.lab, self.vms, self.secondary = lab, vms, lab.secondary
        self.engine = lab.engine(info=GUEST, static=STATIC)
        keys = lab.primary_keys
        endpoint = Endpoint("127.0.0.1", keys.trusted()["beta"], *lab.secondary.ports)
        self.feed = BlockingLink(lab.context, endpoint, keys.own())
        self.epoch = self.frames = 0
        self.engine.wait(m.HelloAck)
        self.checkpoint(zeroed(0, 0, SIZE))
        assert self.engine.control.send(m.ColoRequest(1))
        self.wait_report(state=State.COMPARING)
        self.vm = vms[0]

    def checkpoint(self, writes: bytes = b"") -> None:
        self.epoch, self.frames = self.epoch + 1, 0
        self.engine.send(self.engine.frames(self.epoch, {1: self.epoch}, writes=writes))
        until(lambda: self.secondary.domain()["committed_epoch"] == self.epoch, "the commit")

    def send(self, payload: bytes) -> None:
        header = Header(Kind.FEED, self.engine.session, self.engine.term, length=len(payload))
        assert self.feed.send(header, payload, timeout_s=LIMIT_S)

    def exchange(self, request: bytes, response: bytes) -> None:
        self.frames += 1
        records = [
            FeedRecord(RecordKind.CHECKPOINT, 0, self.epoch, self.epoch),
            FeedRecord(RecordKind.INPUT, 0, self.epoch + 1, 0, request),
            FeedRecord(RecordKind.OUTPUT, 0, self.epoch + 1, self.frames, response),
        ]
        self.send(b"".join(record.encode() for record in records))

    def ack_output(self) -> None:
        self.exchange(b"confirmed", b"confirmed")
        frame = self.feed.receive(LIMIT_S)
        assert frame is not None
        assert OutputAck.unpack(*frame) == OutputAck(self.epoch, self.epoch + 1, self.frames)

    def wait_report(self, **fields: Any) -> None:
        def is_reported() -> bool:
            reports = [got for got in list(self.engine.got) if isinstance(got, m.ColoReport)]
            return bool(reports) and replace(reports[-1], **fields) == reports[-1]

        until(is_reported, f"a report with {fields}")

    def fail_over(self, state: SecondaryState = SecondaryState.ACTIVE) -> dict[str, Any]:
        self.engine.control.close()
        return self.secondary.expire(state)

    def force(self) -> dict[str, Any]:
        until(lambda: self.secondary.domain()["can_force"], "a failover that waits for the operator")
        with pytest.MonkeyPatch.context() as patch:  # in place of the control socket
            service = self.secondary.service
            patch.setattr(daemons, "find", lambda *_: (service, service.status().domains[0]))
            patch.setattr(
                ownership_commands, "send_command", lambda _, request: service.commands.failover(request.guest)
            )
            report = ownership_commands.failover(self.lab.directory, self.lab.directory, INFO.uuid, None)
        assert "with all its writes" in report.data
        return self.secondary.wait_state(SecondaryState.ACTIVE)

    @property
    def disk(self) -> bytes:
        return (self.lab.directory / "xvda").read_bytes()[:SECTOR].rstrip(b"\0")

    @property
    def checkpoint_started(self) -> bool:
        return bool(self.secondary.hypervisor.started)


@pytest.fixture
def pair(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Iterator[Pair]:
    """The optional parameter has further options for the secondary."""
    vms: list[EchoVm] = []

    def secondary_vm(_: object, info: DomainInfo, overlay: DiskOverlay) -> EchoVm:
        vms.append(EchoVm(overlay))
        return vms[-1]

    def resume(_: object, left: FailoverRecord) -> int:
        raise NoCompleteCheckpointError(lost(left))

    monkeypatch.setattr(EmbeddedRestorer, "secondary_vm", secondary_vm)
    monkeypatch.setattr(EmbeddedRestorer, "resume", resume)
    monkeypatch.setattr(EmbeddedRestorer, "boot", lambda *_: BOOTED_DOMID)
    # The hypervisor lists no promoted VM, so skipped time would end `active` before a test has seen it.
    monkeypatch.setattr("checkpointd.secondary.machine.machine.GONE_NS", 10**15)
    (tmp_path / "xvda").write_bytes(bytes(SIZE))
    with lab_in(tmp_path) as lab:
        lab.restart_secondary(**{"engine_restart_timeout": 10**15, **getattr(request, "param", {})})
        pair = Pair(lab, vms)
        yield pair
        pair.feed.close()
    assert [vm.calls.count("close") for vm in vms] == [1] * len(vms)


def fail() -> None:
    raise HypervisorError("the bridge is missing")


@pytest.mark.representative
def test_output_of_only_secondary_vm_is_reported_as_divergence(pair: Pair) -> None:
    pair.ack_output()
    pair.send(FeedRecord(RecordKind.INPUT, 0, pair.epoch + 1, 0, b"unanswered").encode())
    pair.wait_report(state=State.DIVERGED, divergence="secondary-only")


def test_overuse_ends_colo_only_with_a_neighbour_and_keeps_the_copy_to_promote(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("checkpointd.secondary.colo.time_shares.OVERUSE_NS", -100)
    pair.ack_output()
    pair.lab.engine(session=9, info=OTHER).protect()
    pair.wait_report(state=State.FAILED, lost=False)
    until(lambda: pair.vm.calls == ["pause"], "the pause")
    pair.checkpoint()
    until(lambda: pair.vm.calls == ["pause", "close"], "the end of the VM")


@pytest.mark.representative
def test_failover_after_output_ack_promotes_vm_with_its_writes_despite_failed_steps(pair: Pair) -> None:
    pair.ack_output()
    assert pair.secondary.domain()["copy_to_promote"] == "secondary-vm"
    failpoints.arm("secondary.before-merge=fail")
    pair.vm.before["promote"] = fail
    status = pair.fail_over()
    assert f"domain {VM_DOMID}" in status["reason"]["message"]
    assert "The running secondary VM was promoted" in status["reason"]["message"]
    assert [call for call in pair.vm.calls if call != "pause"] == ["drain", "promote", "promote", "close"]
    assert (pair.disk, pair.checkpoint_started) == (b"confirmed", False)


@pytest.mark.parametrize("step", [ev.ProbePeer, ev.StoreClaim, ev.AdoptRecord, ev.StartGuest])
@pytest.mark.parametrize("executed", [False, True])
def test_internal_error_after_output_ack_still_promotes_vm_with_its_writes(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, step: type, executed: bool
) -> None:
    pair.ack_output()
    recover_quickly(monkeypatch)
    monkeypatch.setattr(EmbeddedRestorer, "resume", lambda *_: VM_DOMID)
    fail_at_instruction(monkeypatch, step, executed=executed)
    pair.engine.control.close()
    if step is ev.ProbePeer:
        pair.secondary.expire_until(
            lambda: pair.secondary.domain()["can_force"], "a failover that waits for the operator"
        )
        pair.secondary.service.commands.failover(INFO.uuid)
    assert pair.secondary.expire(SecondaryState.ACTIVE)["internal_error"]
    assert (pair.vm.calls.count("promote"), pair.disk, pair.checkpoint_started) == (1, b"confirmed", False)


def test_keep_images_applies_to_promoted_vm(pair: Pair) -> None:
    pair.ack_output()
    pair.fail_over()
    assert [call for call in pair.vm.calls if call != "pause"] == ["drain", "promote", "close"]
    assert (pair.disk, pair.checkpoint_started) == (b"confirmed", False)
    assert (pair.lab.directory / "keep" / f"{INFO.uuid}.latest").resolve().name == f"{INFO.uuid}.1.xen"


@pytest.mark.parametrize("primary_lost", [False, True])
def test_exit_keeps_vm_that_has_acked_output_until_invalidation_or_promotion(pair: Pair, primary_lost: bool) -> None:
    pair.ack_output()
    states: list[str] = []
    pair.secondary.service.on_state = lambda change: states.append(change.state)
    pair.secondary.service.stop()
    pair.engine.wait(m.ShutdownRequest)
    pair.ack_output()
    if not primary_lost:
        assert pair.engine.control.send(m.Invalidate("the secondary exits"))
        pair.engine.wait(m.Invalidated)
    pair.engine.control.close()
    pair.secondary.expire_until(
        lambda: not pair.secondary.service.status().domains and "close" in pair.vm.calls, "the exit"
    )
    expected = ("active", True, b"confirmed") if primary_lost else ("invalidated", False, b"")
    assert (states[-1], "promote" in pair.vm.calls, pair.disk) == expected
    assert not pair.checkpoint_started


@pytest.mark.parametrize("pair", [{"disk_journal": SIZE}], indirect=True)
def test_vm_gives_its_memory_to_a_later_replica_at_the_next_checkpoint(pair: Pair) -> None:
    readiness = pair.secondary.service._readiness
    readiness._memory_total = 2 * GUEST.ram_pages * PAGE_SIZE + SIZE + COMPARATOR_MEMORY  # the replica and its VM
    pair.checkpoint()
    pair.wait_report(state=State.COMPARING, base=2)
    pair.ack_output()
    pair.lab.engine(session=9, info=OTHER).protect()
    pair.ack_output()
    pair.checkpoint()
    pair.wait_report(state=State.FAILED, lost=False)
    assert "Add memory" in pair.secondary.domain()["secondary_vm"]["problem"]["message"]

    assert pair.engine.control.send(m.ColoRequest(2))
    pair.wait_report(attempt=2, state=State.FAILED)
    assert (len(pair.vms), pair.vm.calls) == (1, ["close"])
    readiness._memory_total += OTHER.ram_pages * PAGE_SIZE
    assert pair.engine.control.send(m.ColoRequest(3))
    pair.wait_report(attempt=3, state=State.COMPARING)


@pytest.mark.representative
def test_failover_after_later_ack_destroys_vm_and_promotes_checkpoint(pair: Pair) -> None:
    pair.ack_output()
    pair.checkpoint()
    pair.wait_report(state=State.COMPARING, base=2)
    pair.exchange(b"unconfirmed", b"different")
    pair.wait_report(state=State.DIVERGED, divergence="payload")
    assert "That checkpoint was promoted" in pair.fail_over()["reason"]["message"]
    assert pair.vm.calls == ["close"]
    assert (pair.disk, pair.checkpoint_started) == (b"", True)


def test_vm_ending_after_output_ack_is_reported_until_next_ack(pair: Pair) -> None:
    pair.ack_output()
    pair.vm.crash()
    pair.wait_report(state=State.FAILED, lost=True)
    status = pair.secondary.domain()
    assert status["not_ready"]["code"] == status["secondary_vm"]["lost"]["code"] == "secondary-vm-lost"
    pair.checkpoint()
    pair.wait_report(state=State.FAILED, lost=False)
    assert pair.engine.control.send(m.ColoRequest(2))
    pair.wait_report(attempt=2, state=State.COMPARING, base=2)
    pair.ack_output()


@pytest.mark.parametrize("step", ["timeout", "drain", "promote"])
def test_vm_ending_before_any_failover_step_boots_guest_with_its_writes(pair: Pair, step: str) -> None:
    pair.ack_output()
    pair.vm.before[step] = pair.vm.crash
    if step == "timeout":
        pair.vm.crash()
        until(lambda: "close" in pair.vm.calls, "the destruction of the VM")
    status = pair.fail_over()
    assert "fence" in pair.secondary.fence.calls
    assert f"domain {BOOTED_DOMID}" in status["reason"]["message"]
    assert (status["promoted_copy"], pair.disk, pair.checkpoint_started) == ("disks", b"confirmed", False)


def test_forced_failover_after_vm_has_ended_boots_guest_with_its_writes(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pair.secondary.fence, "fence", lambda _: FenceResult(False, "no reply"))
    pair.ack_output()
    pair.fail_over(SecondaryState.PEER_LOST)
    pair.secondary.expire_lost("fence-failed")
    pair.vm.crash()
    until(lambda: pair.secondary.domain()["copy_to_promote"] == "disks", "the end of the VM")
    failpoints.arm("disk.merge-committed=fail")
    assert (pair.force()["promoted_copy"], pair.disk, pair.checkpoint_started) == ("disks", b"confirmed", False)


def test_acked_write_reaches_storage_without_checkpoint_or_failover(pair: Pair) -> None:
    pair.ack_output()
    (log,) = find_files(pair.lab.directory, "*.overlay")
    until(lambda: b"confirmed" in log.read_bytes(), "the record")
    assert pair.disk == b""


@pytest.mark.parametrize("then", ["quarantine", "invalidation", "exit"])
def test_acked_write_reaches_storage_when_periodic_syncs_end(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, then: str
) -> None:
    driver = pair.secondary.service._guests.drivers[INFO.uuid]
    monkeypatch.setattr(driver._flusher, "tick", lambda *_, **__: None)
    pair.ack_output()
    if then == "quarantine":
        recover_quickly(monkeypatch, 10**15)
        fail_at_instruction(monkeypatch, ev.ProbePeer, executed=False)
        pair.fail_over(SecondaryState.QUARANTINED)
        # The VM gets no input while it waits for the operator, so its connections would time out.
        until(lambda: "pause" in pair.vm.calls, "the pause")
    elif then == "invalidation":
        pair.engine.control.send(m.Invalidate("stopped"))
    else:
        pair.secondary.close()
    (log,) = find_files(pair.lab.directory, "*.overlay")
    until(lambda: b"confirmed" in log.read_bytes(), "the record")


@pytest.mark.parametrize("replaced", [False, True])
def test_unwritable_journal_directory_is_reported_before_the_failover(pair: Pair, replaced: bool) -> None:
    readiness = pair.secondary.service._readiness
    directory = find_files(pair.lab.directory, "*.journal")[0].parent
    assert readiness.problem(GUEST) is None
    directory.rename(pair.lab.directory / "moved")
    if replaced:
        directory.touch(0o700)
    assert str(directory) in str(readiness.problem(GUEST))


def test_full_state_directory_permits_no_output_ack_and_keeps_copy_to_promote(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(files, "RESERVE", 1 << 62)
    pair.exchange(b"confirmed", b"confirmed")
    pair.wait_report(state=State.FAILED, lost=False)
    assert pair.feed.receive(0) is None
    assert "No space left" in pair.secondary.domain()["secondary_vm"]["problem"]["message"]
    assert (pair.fail_over()["promoted_copy"], pair.disk) == ("secondary-vm", b"confirmed")


def test_vm_ending_after_merge_never_starts_checkpoint(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(EmbeddedRestorer, "boot", lambda *_: fail())
    pair.ack_output()
    pair.vm.before["promote"] = pair.vm.crash
    status = pair.fail_over(SecondaryState.FAILED)
    assert status["reason"]["code"] == "failover-epoch-lost"
    assert (status["can_force"], status["committed_epoch"]) == (False, None)
    assert (pair.disk, pair.checkpoint_started) == (b"confirmed", False)


@pytest.mark.parametrize("admitted", [False, True])
def test_failed_boot_is_relinquished_unless_the_start_gate_has_admitted_it(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, admitted: bool
) -> None:
    """The former owner's volume differs from the VM's, because the two VMs need only have the same output."""
    records = pair.secondary.records

    def admit() -> None:
        start_gate.admit(records, INFO.uuid, INFO.name, "new domain", {"xvda": pair.lab.directory / "xvda"})

    def boot(*_: object) -> None:
        if admitted:
            admit()
        fail()

    monkeypatch.setattr(EmbeddedRestorer, "boot", boot)
    monkeypatch.setattr(takeover, "RETRY_GRACE", 0)
    (pair.lab.directory / "owner").write_bytes(b"Confirmed".ljust(SIZE, b"\0"))
    pair.ack_output()
    pair.vm.before["promote"] = pair.vm.crash
    pair.fail_over(SecondaryState.FAILED)
    assert records.load(INFO.uuid).never_ran != admitted
    if admitted:
        assert getattr(ask_to_boot(pair.lab), "code", None) == RefusalCode.STALE
    else:
        until(lambda: ask_to_boot(pair.lab) is None, "the consent")
        with pytest.raises(OwnershipError, match="owns"):  # a boot that has hung continues
            admit()


def test_restart_during_promotion_of_vm_does_not_start_image(pair: Pair) -> None:
    pair.ack_output()
    failpoints.arm("secondary.before-start=fail+again")
    pair.fail_over(SecondaryState.FAILED)
    pair.lab.restart_secondary()
    failpoints.arm("")
    pair.secondary = pair.lab.secondary
    assert "Boot the guest on this host" in pair.secondary.wait_state(SecondaryState.FAILED)["reason"]["message"]
    assert (pair.disk, pair.checkpoint_started) == (b"confirmed", False)


def test_vm_stays_copy_to_promote_in_new_session_until_its_first_ack(pair: Pair) -> None:
    pair.ack_output()
    old, pair.engine = pair.engine, pair.lab.engine(session=8, info=GUEST, static=STATIC, first_epoch=5)
    pair.engine.wait(m.HelloAck)
    old.control.close()
    assert pair.secondary.domain()["copy_to_promote"] == "secondary-vm"
    pair.fail_over()
    assert (pair.disk, pair.checkpoint_started) == (b"confirmed", False)


def test_switchover_waits_until_vm_is_destroyed_and_promotes_checkpoint(pair: Pair) -> None:
    pair.ack_output()
    engine = pair.engine
    for message in (m.ColoRequest(0), m.SwitchoverRequest()):
        assert engine.control.send(message)
    pair.wait_report(attempt=0)
    pair.checkpoint()
    assert not any(isinstance(got, m.SwitchoverReply) for got in list(engine.got))
    until(
        lambda: (
            engine.control.send(m.SwitchoverRequest())
            and any(isinstance(got, m.SwitchoverReply) for got in list(engine.got))
        ),
        "the reply",
    )
    assert pair.vm.calls[-1] == "close"
    assert engine.control.send(m.Handover(pair.epoch, INFO.uuid))
    pair.secondary.wait_state(SecondaryState.ACTIVE)
    assert (pair.disk, pair.checkpoint_started) == (b"", True)


def test_handover_without_a_last_checkpoint_promotes_vm_with_its_writes(pair: Pair) -> None:
    pair.ack_output()
    assert pair.engine.control.send(m.Handover(pair.epoch, INFO.uuid))
    pair.secondary.wait_state(SecondaryState.ACTIVE)
    assert (pair.disk, pair.checkpoint_started) == (b"confirmed", False)


def test_hung_rollback_delays_no_commit_and_later_rollbacks_coalesce(pair: Pair) -> None:
    pair.vm.may_roll_back.clear()
    pair.checkpoint()
    until(lambda: pair.vm.bases == [1, 2], "the rollback")
    pair.checkpoint()
    pair.checkpoint()
    pair.vm.may_roll_back.set()
    pair.wait_report(state=State.COMPARING, base=4)
    assert pair.vm.bases == [1, 2, 4]


def test_failover_interrupts_hung_rollback(pair: Pair) -> None:
    pair.vm.may_roll_back.clear()
    pair.checkpoint()
    until(lambda: pair.vm.bases == [1, 2], "the rollback")
    pair.fail_over()
    assert pair.vm.interrupted
    assert pair.checkpoint_started


def test_bug_in_comparison_ends_attempt_and_keeps_copy_to_promote(pair: Pair) -> None:
    pair.ack_output()
    pair.send(bytes(24))  # malformed
    pair.exchange(b"bug", b"bug")
    pair.wait_report(state=State.FAILED, lost=False)
    until(lambda: pair.vm.calls == ["pause"], "the pause")
    assert pair.secondary.domain()["copy_to_promote"] == "secondary-vm"
    pair.checkpoint()
    until(lambda: pair.vm.calls == ["pause", "close"], "the end of the VM")


def test_half_full_overlay_requests_checkpoint(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("checkpointd.secondary.guest.colo_driver.OVERLAY_LEVEL", 1e-9)
    pair.ack_output()
    pair.wait_report(state=State.DIVERGED, divergence="overlay-full")
