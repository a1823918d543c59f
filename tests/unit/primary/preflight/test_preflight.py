"""The preflight checks: from facts to results, verdicts and the exit code."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from checkpointd.daemon.config import PrimaryOptions, SecondaryOptions
from checkpointd.devices.block.capture.nbd_server import RING_BYTES
from checkpointd.ha.fencing.command import CommandFence
from checkpointd.ha.ownership import Lineage, VolumeContent, VolumeRecord
from checkpointd.hypervisor.base import PAGE_SIZE, Capacity, DomainInfo, HostIdentity, UnsafeOptions
from checkpointd.hypervisor.domain_facts import EngineFacts
from checkpointd.hypervisor.embedded.fence import EmbeddedFence
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.hypervisor.xen.core.versions import XenVersion
from checkpointd.hypervisor.xen.devices.attached import Device
from checkpointd.hypervisor.xen.inspection import mapping_limit
from checkpointd.hypervisor.xen.preflight import GuestFacts, check_release, evaluate
from checkpointd.hypervisor.xen.toolstack.eligibility import BuildInfo
from checkpointd.hypervisor.xen.toolstack.shell import colo_problem
from checkpointd.primary.preflight.client import clock_ahead
from checkpointd.primary.preflight.facts import Facts, PeerFacts, PrimaryConfig
from checkpointd.primary.preflight.gather import gather_local
from checkpointd.primary.preflight.local_checks import exit_code, run_checks
from checkpointd.primary.suspend_advice import suspend_advice
from checkpointd.secondary import preflight
from checkpointd.secondary.guest.fencer import create_fence
from checkpointd.util.check_result import CheckResult, Verdict, failed, ok, refused
from checkpointd.util.cpu_policy import CpuPolicy
from checkpointd.util.errors import (
    CheckpointdError,
    HypervisorError,
    KeyFileError,
    NativeError,
    NoSuchDomainError,
    RefusedError,
    UnsupportedGuestError,
    WireError,
)
from checkpointd.util.problem import Problem
from checkpointd.util.proc import boot_id
from checkpointd.wire.messages import CheckReply, CheckRequest, FenceStatus
from tests.support.examples.records import failed_over
from tests.support.fakes.scripts import script
from tests.support.fakes.xl_configs import xl_config

MIB, GIB = 1 << 20, 1 << 30
CONFIG = PrimaryConfig(128 * MIB, GIB, "standby:10946:10947", has_peer_fence=True)
# A PVH guest of 160 MiB: its p2m has the hole below 4 GiB.
INFO = DomainInfo("12345678-1234-4234-8234-123456789abc", 4, "web", 1_044_480, 40_960, "xen", HostIdentity("b", 0, 0))
BITMAPS = 2 * INFO.nr_pfns  # bytes
DIGESTS = 16 * INFO.ram_pages
CPU = CpuPolicy((0x0183FBFF, 0x80202001), (0xD, 2, 0x80000021))
NOTHING, EVERYTHING = (
    UnsafeOptions(disk=False, output=False, untested=False),
    UnsafeOptions(disk=True, output=True, untested=True),
)
GUEST = GuestFacts(INFO, BuildInfo("pvh"), "running")
CAPACITY = Capacity(800 * MIB, 900 * MIB, "4.17", CPU)
CHECK_REPLY = CheckReply(
    "0.1.0",
    (ok("peer memory", "It fits."),),
    FenceStatus.READY,
    guest_here=False,
    starts_at_boot=False,
    fence_detail="the command fence",
    clock_ns=0,
)
PEER = PeerFacts(CHECK_REPLY, 1000)
HOST = (ok("privilege", ""), check_release(XenVersion(4, 17), (), None, NOTHING))
GOOD = Facts(CONFIG, "0.1.0", HOST, domain=evaluate(GUEST, NOTHING, 0), capacity=CAPACITY, peer=PEER)


def with_guest(allow: UnsafeOptions = NOTHING, interval_ns: int = 0, **changes: Any) -> Facts:
    return replace(GOOD, domain=evaluate(replace(GUEST, **changes), allow, interval_ns))


def with_xen(minor: int, *loaded: str, failure: HypervisorError | None = None, allow: UnsafeOptions = NOTHING) -> Facts:
    return replace(GOOD, host=(check_release(XenVersion(4, minor), loaded, failure, allow),))


def fence_fields(reply: CheckReply) -> dict[str, object]:
    return {"fence": reply.fence, "fence_detail": reply.fence_detail}


def with_peer(**changes: Any) -> Facts:
    return replace(GOOD, peer=replace(PEER, reply=replace(CHECK_REPLY, **changes)))


def with_config(**changes: Any) -> Facts:
    return replace(GOOD, config=replace(CONFIG, **changes))


def result_of(facts: Facts, name: str) -> CheckResult:
    (result,) = (result for result in run_checks(facts) if result.name == name)
    return result


def is_refused(facts: Facts, name: str, error: type[CheckpointdError] = HypervisorError) -> CheckResult:
    """Assert that only this check is refused, with that error's exit code. Return its result."""
    results = run_checks(facts)
    (result,) = (result for result in results if result.verdict is Verdict.REFUSED)
    assert result.name == name
    assert exit_code(results) == result.exit_code == error.exit_code
    return result


@pytest.mark.parametrize(
    "changes",
    [
        {"build": BuildInfo("pv"), "dirty_log_problem": Problem("dirty-log-unsupported", "There is none.", "Use PVH.")},
        {"build": BuildInfo("pvh", nested=True)},
        {"pod_pages": 1},
    ],
)
def test_mode_disks_only_warns_of_what_excludes_the_memory(changes: dict[str, Any]) -> None:
    guest = replace(GUEST, devices=(Device("vbd", "51712", "xvda", writable=True, ours=True),), **changes)
    strict, relaxed = (evaluate(guest, NOTHING, 0, memory=memory) for memory in (True, False))
    refusals = [each for each in run_checks(replace(GOOD, domain=strict)) if each.verdict is Verdict.REFUSED]
    assert {"--mode disks" in each.hint for each in refusals} == {True}
    assert exit_code(run_checks(replace(GOOD, domain=relaxed))) == 0
    assert strict.memory_problem == relaxed.memory_problem is not None
    assert exit_code(run_checks(replace(GOOD, domain=evaluate(replace(guest, devices=()), NOTHING, 0, memory=False))))


def test_good_guest_and_hosts_pass_every_check() -> None:
    results = run_checks(GOOD)
    assert {result.verdict for result in results} == {Verdict.OK}, [i for i in results if i.verdict != "ok"]
    assert exit_code(results) == 0
    assert [result.name for result in results] == [
        "checkpointd",
        "privilege",
        "hypervisor",
        "domain",
        "type",
        "state",
        "engine",
        "dirty log",
        "disk",
        "output",
        "passthrough",
        "populate on demand",
        "autostart",
        "keys",
        "memory",
        "ports",
        "versions",
        "peer guest",
        "peer memory",
        "fence",
        "peer loss",
        "clock",
    ]


def test_colo_mode_is_refused_only_for_an_hvm_guest() -> None:
    def facts(kind: str, *, colo: bool) -> Facts:
        return replace(with_config(colo=colo), colo_problem=colo_problem(xl_config(kind)))

    assert "device model" in is_refused(facts("hvm", colo=True), "COLO", UnsupportedGuestError).message
    assert result_of(facts("pvh", colo=True), "COLO").verdict is Verdict.OK
    assert exit_code(run_checks(facts("hvm", colo=False))) == 0


def test_check_names_are_unique() -> None:
    names = [result.name for result in run_checks(GOOD)]
    assert len(names) == len(set(names))


@pytest.mark.parametrize(("kind", "word"), [("pv", "dirty log"), ("invented", "is unknown")])
def test_unsupported_guest_type_is_refused_with_a_hint(kind: str, word: str) -> None:
    result = is_refused(with_guest(build=BuildInfo(kind)), "type", UnsupportedGuestError)
    assert word in result.message
    assert result.hint


@pytest.mark.parametrize("state", ["paused", "suspended", "crashed", "ended"])
def test_guest_that_is_not_running_is_refused(state: str) -> None:
    assert state in is_refused(with_guest(state=state), "state").message


def test_suspended_guest_needs_force_unless_a_primary_left_it() -> None:
    """Without an engine state file, the suspension may belong to a migration, so only --force undoes it."""
    force = "checkpointd recover --domid 4 --force"
    assert force in result_of(with_guest(state="suspended"), "state").hint
    left = with_guest(state="suspended", engine=EngineFacts(4711, alive=False))
    assert result_of(left, "state").verdict is Verdict.WARNING  # `primary` resumes it and starts
    assert exit_code(run_checks(left)) == 0


def test_attached_engine_is_refused() -> None:
    result = is_refused(with_guest(engine=EngineFacts(4711, alive=True)), "engine")
    assert "4711" in result.message


def test_dead_engine_is_a_warning() -> None:
    facts = with_guest(engine=EngineFacts(4711, alive=False))
    assert result_of(facts, "engine").verdict is Verdict.WARNING
    assert "checkpointd recover --domid 4" in result_of(facts, "engine").hint
    assert exit_code(run_checks(facts)) == 0


def test_unavailable_dirty_log_is_refused() -> None:
    result = is_refused(with_guest(dirty_log_problem=Problem("dirty-log-unsupported", "no shadow paging")), "dirty log")
    assert (result.code, result.message) == ("dirty-log-unsupported", "no shadow paging")


def test_guest_without_advertised_suspend_is_a_warning() -> None:
    facts = with_guest(advertises_suspend=False)
    assert result_of(facts, "suspend").verdict is Verdict.WARNING
    assert exit_code(run_checks(facts)) == 0
    assert "suspend" not in {result.name for result in run_checks(GOOD)}


def test_outdated_windows_driver_is_a_warning() -> None:
    facts = with_guest(drivers=("XenServer XENVIF 8.1.0 ", "XenServer XENBUS 8.1.0 "))
    assert result_of(facts, "drivers").verdict is Verdict.WARNING
    current = with_guest(drivers=("XCP_ng XENBUS 8.2.1.36 ", "Xen_Project XENBUS 10.0.0.5 "))
    assert "drivers" not in {result.name for result in run_checks(current)}


def test_features_missing_from_the_stream_format_are_refused() -> None:
    is_refused(with_guest(build=BuildInfo("pvh", nested=True)), "nested virtualization", UnsupportedGuestError)
    is_refused(with_guest(build=BuildInfo("pvh", vnuma_nodes=2)), "vNUMA", UnsupportedGuestError)
    is_refused(with_guest(pod_pages=1), "populate on demand")


def test_autostart_on_either_host_is_a_warning() -> None:
    assert "/etc/xen/auto/web" in result_of(with_guest(boot_file="/etc/xen/auto/web"), "autostart").message
    assert result_of(with_peer(starts_at_boot=True), "peer autostart").verdict is Verdict.WARNING


def test_peer_that_cannot_start_the_guest_is_refused() -> None:
    result = is_refused(
        with_peer(
            readiness=(
                refused("peer restore", "requirements-missing", "/srv/web.img, bridge xenbr0", "", RefusedError),
            )
        ),
        "peer restore",
        RefusedError,
    )
    assert "/srv/web.img, bridge xenbr0" in result.message


def disk(**changes: Any) -> Device:
    return replace(Device("vbd", "51712", "xvda", "phy:/dev/vg/web"), **changes)


VIF = Device("vif", "0", "vif0", "bridge xenbr0", interface="vif4.0")


def test_each_vif_is_listed_with_its_dom0_interface() -> None:
    other = replace(VIF, ident="1", name="vif1", interface="web1")
    results = [result for result in run_checks(with_guest(devices=(disk(), VIF, other))) if result.name == "output"]
    assert [result.verdict for result in results] == [Verdict.OK] * 2
    assert "buffered at vif4.0 in dom0" in results[0].message
    assert "buffered at web1 in dom0" in results[1].message


def test_guest_with_network_and_no_disk_is_a_warning() -> None:
    assert "iSCSI" in result_of(with_guest(devices=(VIF,)), "disk").message
    assert result_of(with_guest(devices=(VIF,)), "disk").verdict is Verdict.WARNING
    assert result_of(with_guest(devices=(VIF, disk())), "disk").verdict is Verdict.OK


def test_peer_that_cannot_announce_is_a_warning() -> None:
    facts = with_peer(announce_problem=Problem("redirect-unsupported", "this host's kernel cannot redirect packets"))
    assert "cannot redirect packets" in result_of(facts, "peer network").message
    assert exit_code(run_checks(facts)) == 0


def test_unsafe_options_turn_device_refusals_into_warnings() -> None:
    assert "--unsafe" not in is_refused(with_guest(devices=(disk(writable=True),)), "disk", UnsupportedGuestError).hint
    unbufferable = {"vif4.0": Problem("redirect-unsupported", "a module is missing", "load it")}
    result = is_refused(with_guest(devices=(disk(), VIF), obstacles=unbufferable), "output", UnsupportedGuestError)
    assert "a module is missing" in result.message
    assert result.hint == "load it"
    allowed = with_guest(
        replace(NOTHING, disk=True, output=True), devices=(disk(writable=True), VIF), obstacles=unbufferable
    )
    assert [result_of(allowed, name).verdict for name in ("disk", "output")] == [Verdict.WARNING] * 2
    assert exit_code(run_checks(allowed)) == 0


def test_read_only_disk_passes_with_a_hint() -> None:
    result = result_of(with_guest(devices=(disk(),)), "disk")
    assert result.verdict is Verdict.OK
    assert "other host" in result.hint


def test_replicated_disk_requires_kernel_modules() -> None:
    ours = disk(writable=True, ours=True)
    assert "is replicated" in result_of(with_guest(devices=(ours,)), "disk").message
    missing = with_guest(devices=(ours,), missing_modules=("nbd",))
    assert exit_code(run_checks(missing)) == UnsupportedGuestError.exit_code
    assert exit_code(run_checks(with_guest(devices=(disk(),), missing_modules=("nbd",)))) == 0


def test_persistent_grants_and_passthrough_are_always_refused() -> None:
    for device, name in (
        (disk(persistent_grants=True), "disk"),
        (Device("pci", "0", "pci 0"), "passthrough"),
        (Device("vusb", "0", "vusb 0"), "passthrough"),
        (Device("vtpm", "0", "vtpm 0"), "device"),
    ):
        is_refused(with_guest(EVERYTHING, devices=(device,)), name, UnsupportedGuestError)


def test_absent_passthrough_and_disk_are_listed() -> None:
    console = Device("console", "0", "console 0")
    for devices in ((), (console,)):
        facts = with_guest(devices=devices)
        assert [result_of(facts, name).message for name in ("passthrough", "disk")] == ["None.", "None."]
    assert result_of(with_guest(devices=(disk(),)), "passthrough").verdict is Verdict.OK


def test_hypervisor_line_distinguishes_lab_and_self_test() -> None:
    assert "4.17 was tested in the lab" in result_of(GOOD, "hypervisor").message
    found = result_of(with_xen(19), "hypervisor")
    assert (found.verdict, "self-tested on this host" in found.message) == (Verdict.OK, True)


def test_untested_xen_is_refused_unless_allowed() -> None:
    failure = HypervisorError("The dirty log misses a write.")
    facts = with_xen(19, failure=failure)
    assert str(failure) in is_refused(facts, "hypervisor").message
    demanded = with_xen(19, failure=failure, allow=replace(NOTHING, untested=True))
    assert result_of(demanded, "hypervisor").verdict is Verdict.WARNING


def test_loaded_libraries_are_listed_with_the_xen_version() -> None:
    facts = with_xen(17, "libxenctrl.so.4.17", "libxenstore.so.4.0")
    assert "4.17" in result_of(facts, "hypervisor").message
    assert "libxenctrl.so.4.17, libxenstore.so.4.0" in result_of(facts, "hypervisor").message
    assert "libxenctrl" not in result_of(facts, "versions").message  # the other host's libraries are unknown


def test_other_release_is_accepted() -> None:
    assert all(result.verdict is not Verdict.REFUSED for result in run_checks(with_peer(release="0.2.0")))


@pytest.mark.parametrize(
    ("pv", "budget", "most"),
    [
        (True, None, 8 << 30),
        (False, None, 1 << 30),  # each mapped page uses a page of dom0
        (False, 3 << 30, 3 << 30),
    ],
)
def test_mapping_limit_is_unlimited_except_in_a_pvh_dom0(
    monkeypatch: pytest.MonkeyPatch, pv: bool, budget: int | None, most: int
) -> None:
    monkeypatch.setattr("checkpointd.hypervisor.xen.inspection.is_pv_dom0", lambda: pv)
    assert mapping_limit((8 << 30) // PAGE_SIZE, budget) == most


def test_mapping_limit_reserves_mappings_for_hypercalls(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """An extent of 2 MiB takes one mapping, of which a process may have 65530 by default."""
    count = tmp_path / "max_map_count"
    count.write_text("65530\n")
    monkeypatch.setattr("checkpointd.hypervisor.capacity._MAP_COUNT", count)
    monkeypatch.setattr("checkpointd.hypervisor.xen.inspection.is_pv_dom0", lambda: True)
    for budget in (None, 1 << 40):
        assert mapping_limit((256 << 30) // PAGE_SIZE, budget) == 32765 * (2 << 20)


def test_guest_beyond_the_map_count_is_a_warning() -> None:
    facts = with_guest(info=replace(INFO, ram_pages=(64 * GIB + 2 * MIB) // 4096))
    capacity = replace(CAPACITY, memory_free=1 << 50, mappable=64 * GIB)
    large = replace(facts, capacity=capacity, config=replace(CONFIG, mapping_budget=None))
    result = result_of(large, "mappings")
    assert result.verdict is Verdict.WARNING
    assert "max_map_count=131072`" in result.hint
    for enough in (
        replace(large, capacity=replace(capacity, mappable=65 * GIB)),
        replace(large, config=replace(CONFIG, mapping_budget=GIB)),
        replace(large, capacity=replace(capacity, mapping_cost=4096)),
        GOOD,
    ):
        assert "mappings" not in [result.name for result in run_checks(enough)]


def test_memory_counts_every_allocation_of_the_primary() -> None:
    # 64 MiB of checkpoint buffers, 160 MiB of mappings, and 64 MiB for the delta cache, beside its index.
    need = 64 * MIB + 160 * MIB + 64 * MIB + 160 * MIB // 1024 + DIGESTS + BITMAPS
    ballooned = replace(CAPACITY, mapping_cost=4096)
    assert exit_code(run_checks(replace(GOOD, capacity=replace(ballooned, memory_free=need)))) == 0
    is_refused(replace(GOOD, capacity=replace(ballooned, memory_free=need - 1)), "memory")
    with_disk = with_guest(devices=(disk(ours=True),))
    is_refused(replace(with_disk, capacity=replace(ballooned, memory_free=need + RING_BYTES - 1)), "memory")
    assert exit_code(run_checks(replace(with_disk, capacity=replace(ballooned, memory_free=need + RING_BYTES)))) == 0


def test_memory_counts_only_the_smallest_buffers() -> None:
    rest = 160 * MIB // 512 + 160 * MIB // 1024 + DIGESTS + BITMAPS
    for budget, needed in ((8 * MIB, 8 * MIB), (1 << 40, 128 * MIB)):
        good = replace(GOOD, config=replace(GOOD.config, buffer_memory=budget))
        assert exit_code(run_checks(replace(good, capacity=replace(CAPACITY, memory_free=rest + needed)))) == 0
        is_refused(replace(good, capacity=replace(CAPACITY, memory_free=rest + needed - 1)), "memory")


def test_memory_in_a_pv_dom0_counts_only_page_tables() -> None:
    need = 128 * MIB + 160 * MIB // 512 + 160 * MIB // 1024 + DIGESTS + BITMAPS
    assert exit_code(run_checks(replace(GOOD, capacity=replace(CAPACITY, memory_free=need)))) == 0
    is_refused(replace(GOOD, capacity=replace(CAPACITY, memory_free=need - 1)), "memory")


def test_guest_that_exists_on_the_peer_is_refused() -> None:
    is_refused(with_peer(guest_here=True), "peer guest", RefusedError)


def test_missing_fence_is_refused() -> None:
    result = is_refused(with_peer(fence=FenceStatus.UNAVAILABLE), "fence")
    assert "--fence-command" in result.hint
    assert "--unsafe-no-fencing" in result.hint


def test_disabled_fencing_is_a_warning() -> None:
    facts = with_peer(fence=FenceStatus.DISABLED)
    assert result_of(facts, "fence").verdict is Verdict.WARNING
    assert exit_code(run_checks(facts)) == 0


@pytest.mark.parametrize(
    ("problem", "word"),
    [
        (None, "blocked until an operator confirms"),
        (Problem("fence-not-executable", "fence-b cannot be run"), "cannot be run"),
    ],
)
def test_missing_or_broken_peer_fence_is_a_warning(problem: Problem | None, word: str) -> None:
    result = result_of(with_config(has_peer_fence=problem is not None, peer_fence_problem=problem), "peer loss")
    assert result.verdict is Verdict.WARNING
    assert word in result.message
    assert "fence" in result.hint


@pytest.mark.parametrize(("ahead_ms", "word"), [(90_000, "1m30s ahead"), (-2_500, "2.5s behind")])
def test_clock_skew_is_a_warning(ahead_ms: int, word: str) -> None:
    result = result_of(replace(GOOD, peer=replace(PEER, clock_ahead_ns=ahead_ms * 1_000_000)), "clock")
    assert result.verdict is Verdict.WARNING
    assert word in result.message


@pytest.mark.parametrize(("clock", "ahead"), [(100, 0), (107, 0), (110, 0), (113, 3), (96, -4)])
def test_slow_reply_is_not_clock_skew(clock: int, ahead: int) -> None:
    """The request was sent at 100 and the reply received at 110. The peer read its clock at any time in between."""
    assert clock_ahead(clock, 100, 110) == ahead


def test_unreachable_bulk_port_is_refused() -> None:
    facts = replace(GOOD, peer=replace(PEER, bulk_problem=Problem("bulk-port-unreachable", "No connection.")))
    is_refused(facts, "ports")


def test_error_is_reported_with_its_class_as_code(monkeypatch: pytest.MonkeyPatch) -> None:
    error = HypervisorError("xenstored does not answer (No such file): is it running?")
    monkeypatch.setattr("checkpointd.hypervisor.embedded.backend.connect", Mock(side_effect=error))
    facts, _ = gather_local(PrimaryOptions(domid=4, hypervisor="embedded"))
    result = is_refused(facts, "hypervisor", HypervisorError)
    assert (result.code, result.message) == ("hypervisor-error", str(error))


@pytest.mark.parametrize(
    ("name", "error", "change"),
    [
        ("checkpointd", NativeError("stale"), lambda e: {"native_error": e}),
        ("domain", NoSuchDomainError("none"), lambda e: {"domain": e}),
        ("keys", KeyFileError("no key"), lambda e: {"keys_error": e, "peer": None}),
        ("ports", WireError("no answer"), lambda e: {"peer": e}),
    ],
)
def test_unavailable_fact_is_refused_with_its_error(name: str, error: Any, change: Any) -> None:
    is_refused(replace(GOOD, **change(error)), name, type(error))


def test_missing_keys_make_the_secondary_unknown() -> None:
    facts = replace(GOOD, keys_error=KeyFileError("no key"), peer=None)
    assert result_of(facts, "secondary").verdict is Verdict.UNKNOWN


def test_exit_code_is_that_of_the_first_refusal() -> None:
    refusals = [failed("guest", NoSuchDomainError()), failed("ports", WireError()), failed("peer", RefusedError())]
    assert exit_code([ok("privilege", ""), *refusals]) == NoSuchDomainError.exit_code


def test_unspecified_secondary_is_unknown() -> None:
    facts = replace(GOOD, peer=None, no_secondary=Problem("no-secondary", "None was specified."))
    assert result_of(facts, "secondary").verdict is Verdict.UNKNOWN
    assert result_of(facts, "keys").verdict is Verdict.OK  # the keys were needed for the attempt
    assert exit_code(run_checks(facts)) == 0


def test_embedded_guest_skips_the_xen_checks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("checkpointd.hypervisor.embedded.toolstack.query", lambda _: Mock(paused=False, engine=False))
    hypervisor = EmbeddedHypervisor("primary", tmp_path)
    facts = replace(GOOD, host=(hypervisor.check_release(),), domain=hypervisor.inspect(INFO, 0))
    names = {result.name for result in run_checks(facts)}
    assert exit_code(run_checks(facts)) == 0
    assert not {"privilege", "passthrough", "vNUMA"} & names
    assert "buffered" in result_of(facts, "output").message


# -------------------------------------------------------------------- the secondary's reply


def reply_of(tmp_path: Path, *, asks: str = "", generations: tuple[str, ...] = (), **changes: Any) -> CheckReply:
    """`asks`: the boot ID of the requesting host; "": this machine."""
    options = SecondaryOptions(run_dir=tmp_path, state_dir=tmp_path, **changes)
    hypervisor = EmbeddedHypervisor("secondary", tmp_path)
    info = replace(INFO, hypervisor="embedded", host=HostIdentity(asks or boot_id(), 1, 1))
    readiness = Mock(results=lambda *_, **__: [])
    return preflight.answer(
        CheckRequest(info, generations), options, hypervisor, readiness, "192.0.2.7", guest_here=False
    )


def test_reply_for_embedded_guest_reports_no_autostart(tmp_path: Path) -> None:
    assert not reply_of(tmp_path).starts_at_boot


def test_reply_reports_split_brain_after_a_failover(tmp_path: Path) -> None:
    records = EmbeddedHypervisor("secondary", tmp_path).records(tmp_path)
    replica = VolumeRecord("/dev/vg/web", "LVM-1", VolumeContent.REPLICA, "xvda")
    records.update(INFO.uuid, lambda old: old.standing_by("192.0.2.7", Lineage(("first",)), [replica]))
    assert reply_of(tmp_path, generations=("first",)).split_brain is None
    records.update(INFO.uuid, lambda old: failed_over(old, 2))
    assert "is newer than the primary's" in str(reply_of(tmp_path, generations=("first",)).split_brain)


def test_reply_reports_the_fence_method(tmp_path: Path) -> None:
    assert "on this machine" in reply_of(tmp_path).fence_detail
    assert reply_of(tmp_path, unsafe_no_fencing=True).fence is FenceStatus.DISABLED


def test_fence_command_that_is_not_executable_is_refused(tmp_path: Path) -> None:
    power = tmp_path / "power"
    power.write_text("#!/bin/sh\n")  # not executable
    fields = fence_fields(reply_of(tmp_path, asks="another", fence_command=(str(power), "off")))
    result = is_refused(with_peer(**fields), "fence")
    assert "not executable" in result.message
    power.chmod(0o700)
    fields = fence_fields(reply_of(tmp_path, asks="another", fence_command=(str(power), "off")))
    assert result_of(with_peer(**fields), "fence").verdict is Verdict.UNKNOWN, "no --fence-check has tested it"


def test_fence_check_result_is_reported_without_fencing(tmp_path: Path) -> None:
    fence = script(tmp_path / "power-off", f"touch {tmp_path}/off")
    check = script(tmp_path / "power-status", f'echo "$CHECKPOINTD_FENCE_HOST is on"; [ -e {tmp_path}/ipmi ]')

    def fields() -> dict[str, object]:
        return fence_fields(reply_of(tmp_path, asks="another", fence_command=(fence,), fence_check=(check,)))

    result = is_refused(with_peer(**fields()), "fence")
    assert "192.0.2.7 is on" in result.message
    (tmp_path / "ipmi").touch()
    assert result_of(with_peer(**fields()), "fence").verdict is Verdict.OK
    assert not (tmp_path / "off").exists(), "the check has fenced the host"


def test_embedded_guest_on_another_machine_needs_a_fence_command(tmp_path: Path) -> None:
    """The guest's process cannot be killed from this host."""
    power = ("/bin/true", "off")
    assert reply_of(tmp_path, asks="another").fence is FenceStatus.UNAVAILABLE
    remote = reply_of(tmp_path, asks="another", fence_command=power)
    assert (remote.fence, "/bin/true" in remote.fence_detail) == (FenceStatus.UNTESTED, True)
    local = reply_of(tmp_path, fence_command=power)
    assert (local.fence, "/bin/true" in local.fence_detail) == (FenceStatus.READY, False)
    for where in ("another", boot_id()):
        info = replace(INFO, hypervisor="embedded", host=HostIdentity(where, 1, 1))
        options = SecondaryOptions(run_dir=tmp_path, state_dir=tmp_path, fence_command=power)
        fence = create_fence(options, EmbeddedHypervisor("secondary", tmp_path), info, "192.0.2.1")
        assert isinstance(fence, CommandFence if where == "another" else EmbeddedFence)
        fence.close()


def test_protected_guest_passes_although_its_memory_is_taken() -> None:
    engine = EngineFacts(4711, alive=True, secondary=CONFIG.secondary)
    full = replace(GOOD, capacity=replace(CAPACITY, memory_free=MIB))
    assert exit_code(run_checks(replace(full, domain=with_guest(engine=engine).domain))) == 0


def test_engine_without_protection_is_refused_with_its_reason() -> None:
    engine = EngineFacts(
        4711, alive=True, secondary=CONFIG.secondary, problem=Problem("peer-unreachable", "no heartbeat")
    )
    assert "no heartbeat" in is_refused(with_guest(engine=engine), "engine").message


def test_page_at_high_frame_is_refused() -> None:
    is_refused(with_guest(info=replace(INFO, nr_pfns=1 << 24)), "address space", UnsupportedGuestError)


def test_shared_link_warns_for_each_host() -> None:
    local = result_of(
        replace(GOOD, peer=replace(PEER, shared_link=Problem("shared-link", "Heartbeats share eth0."))), "link"
    )
    there = result_of(with_peer(shared_link=Problem("shared-link", "Heartbeats share eth1.")), "peer link")
    assert local.verdict is there.verdict is Verdict.WARNING
    assert "eth0" in local.message
    assert "eth1" in there.message


def test_untestable_requirement_is_unknown_and_not_refused() -> None:
    facts = with_peer(unverified="hotplug script vif-route connects vif 0")
    assert result_of(facts, "peer requirements").verdict is Verdict.UNKNOWN
    assert "vif-route" in result_of(facts, "peer requirements").message
    assert exit_code(run_checks(facts)) == 0


def test_policer_with_a_burst_below_two_intervals_warns() -> None:
    facts = with_guest(interval_ns=100_000_000, policers={"vif4.0": 10**7, "vif4.1": 10**9})
    result = result_of(facts, "policer")
    assert (result.verdict, "vif4.0" in result.message, "200 ms" in result.hint) == (Verdict.WARNING, True, True)


WRAPPER = {"device_model": "/etc/xen/scripts/qemu-checkpointd"}


@pytest.mark.parametrize(
    ("settings", "itself", "kind", "codes"),
    [
        (WRAPPER, False, "virtio", set()),
        (WRAPPER, True, "still suspends", {"pv-drivers-active", "possible-network-disk"}),
        ({"type.hvm": {"hpet": "False"}}, False, "without active PV", {"no-hpet"}),
        ({"type.hvm": {"hdtype": "ahci", "hpet": "True"}}, False, "without active PV", {"unsupported-settings"}),
        ({"type.hvm": {"hdtype": "ahci", "hpet": "False"}}, True, "with PV", {"possible-network-disk"}),
    ],
)
def test_hvm_guest_gets_only_the_advice_for_its_kind(
    settings: dict[str, object], itself: bool, kind: str, codes: set[str]
) -> None:
    info = replace(INFO, config={"xl": json.dumps({"b_info": settings})})
    vif = Device("vif", "0", "vif0", interface="vif4.0")
    facts = with_guest(info=info, build=BuildInfo("hvm"), suspends_itself=itself, devices=(vif,))
    assert kind in result_of(facts, "type").message
    assert {each.code for each in run_checks(facts)} == {"ok", *codes}


def test_suspend_advice_of_a_running_primary_is_a_warning() -> None:
    facts = with_guest(engine=EngineFacts(1, True, "standby", suspend_advice=suspend_advice(10**8, 10**8)))
    assert (result_of(facts, "suspend cost").code, exit_code(run_checks(facts))) == ("suspend-dominates", 0)
    assert "guest-types.md" in result_of(GOOD, "type").hint
