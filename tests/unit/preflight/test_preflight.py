"""The judgement of a preflight: from facts that are plain values to items, verdicts and the exit code."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from checkpointd.block.nbd_server import RING_BYTES
from checkpointd.daemon.config import SecondaryOptions
from checkpointd.ha.fencing.command import CommandFence
from checkpointd.ha.ownership import Lineage, VolumeContent, VolumeRecord
from checkpointd.hypervisor.base import PAGE_SIZE, DomainInfo, HostIdentity
from checkpointd.hypervisor.capacity import Capacity, mapping_limit
from checkpointd.hypervisor.embedded.fence import EmbeddedFence
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.hypervisor.xen.devices import Device
from checkpointd.hypervisor.xen.eligibility import BuildInfo
from checkpointd.hypervisor.xen.restore import feed
from checkpointd.preflight.client import clock_ahead
from checkpointd.preflight.facts import DomainFacts, Engine, Facts, Peer, Wanted
from checkpointd.preflight.gather import xen_libraries
from checkpointd.preflight.local_checks import exit_code, judge
from checkpointd.preflight.peer_checks import XL_ROUNDS
from checkpointd.preflight.result import Item, Verdict
from checkpointd.secondary import preflight as answering
from checkpointd.secondary.guest.fencer import create_fence
from checkpointd.util.domain import CpuPolicy
from checkpointd.util.errors import (
    CheckpointdError,
    DomainBusyError,
    FenceError,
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
from tests.support.fakes.scripts import script

MIB, GIB = 1 << 20, 1 << 30
WANTED = Wanted(32 * MIB, 2, GIB, 256 * MIB, False, False, False, "standby:10946:10947", standby_fence="")
# A PVH guest of 160 MiB: its p2m has the hole below 4 GiB.
INFO = DomainInfo("12345678-1234-4234-8234-123456789abc", 4, "web", 1_044_480, 40_960, "xen", HostIdentity("b", 0, 0))
BITMAPS = 2 * INFO.nr_pfns  # octets
DIGESTS = 16 * INFO.ram_pages
CPU = CpuPolicy((0x0183FBFF, 0x80202001), (0xD, 2, 0x80000021))
GUEST = DomainFacts(INFO, BuildInfo("pvh"), "running", cpu=CPU)
HERE = Capacity(800 * MIB, 900 * MIB, "4.17", CPU)
CHECK_REPLY = CheckReply(
    "0.1.0",
    "xen",
    "4.17",
    2 * GIB,
    GIB,
    "memory",
    0,
    256 * MIB,
    "0183fbff:80202001",
    "0000000d:00000002:80000021",
    FenceStatus.READY,
    guest_here=False,
    starts_at_boot=False,
    fence_detail="the command fence",
    clock_ns=0,
)
PEER = Peer(CHECK_REPLY, 1000)
GOOD = Facts(WANTED, "xen", "0.1.0", ("4.17", "4.20"), domain=GUEST, here=HERE, peer=PEER)


def with_guest(**changes: Any) -> Facts:
    return replace(GOOD, domain=replace(GUEST, **changes))


def fence_fields(reply: CheckReply) -> dict[str, object]:
    return {"fence": reply.fence, "fence_detail": reply.fence_detail}


def with_peer(**changes: Any) -> Facts:
    return replace(GOOD, peer=replace(PEER, checked=replace(CHECK_REPLY, **changes)))


def wanting(**changes: Any) -> Facts:
    return replace(GOOD, wanted=replace(WANTED, **changes))


def the(facts: Facts, name: str) -> Item:
    (item,) = (item for item in judge(facts) if item.name == name)
    return item


def is_refused(facts: Facts, name: str, error: type[CheckpointdError] = HypervisorError) -> Item:
    """Check that this item alone is refused, with that error's exit code. Return the item."""
    items = judge(facts)
    (item,) = (item for item in items if item.verdict is Verdict.REFUSED)
    assert item.name == name
    assert exit_code(items) == item.exit_code == error.exit_code
    return item


def test_a_good_guest_on_two_good_hosts() -> None:
    items = judge(GOOD)
    assert {item.verdict for item in items} == {Verdict.OK}, [i for i in items if i.verdict != "ok"]
    assert exit_code(items) == 0
    assert [item.name for item in items] == [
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
        "start at boot",
        "keys",
        "memory here",
        "ports",
        "releases",
        "memory there",
        "CPU",
        "guest there",
        "fence",
        "standby lost",
        "clock",
    ]


def test_each_item_is_told_once() -> None:
    names = [item.name for item in judge(GOOD)]
    assert len(names) == len(set(names))


@pytest.mark.parametrize(("kind", "word"), [("pv", "dirty log"), ("invented", "is unknown")])
def test_types_that_cannot_be_protected_say_why(kind: str, word: str) -> None:
    item = is_refused(with_guest(build=BuildInfo(kind)), "type", UnsupportedGuestError)
    assert word in item.text
    assert item.hint


@pytest.mark.parametrize("state", ["paused", "suspended", "crashed", "ended"])
def test_only_a_running_guest_is_protected(state: str) -> None:
    assert state in is_refused(with_guest(state=state), "state").text


def test_a_suspended_guest_is_released_by_force_unless_an_engine_left_it_so() -> None:
    """A suspension without an engine's note may belong to somebody's migration, so it is not undone unless --force is
    given.
    """
    force = "checkpointd recover --domid 4 --force"
    assert force in the(with_guest(state="suspended"), "state").hint
    left = with_guest(state="suspended", engine=Engine(4711, alive=False))
    assert the(left, "state").verdict is Verdict.WARNING  # `primary` resumes it, and begins
    assert exit_code(judge(left)) == 0


def test_another_engine_has_the_guest() -> None:
    item = is_refused(with_guest(engine=Engine(4711, alive=True)), "engine", DomainBusyError)
    assert "4711" in item.text


def test_what_a_dead_engine_left_is_in_nobodys_way_and_told() -> None:
    facts = with_guest(engine=Engine(4711, alive=False))
    assert the(facts, "engine").verdict is Verdict.WARNING
    assert "checkpointd recover --domid 4" in the(facts, "engine").hint
    assert exit_code(judge(facts)) == 0


def test_no_dirty_log_and_a_log_that_was_not_tried() -> None:
    assert "shadow" in is_refused(with_guest(log_trouble="no shadow paging"), "dirty log").text
    assert the(with_guest(log_trouble=None), "dirty log").verdict is Verdict.UNKNOWN


def test_a_guest_that_has_not_said_that_it_suspends_is_a_warning() -> None:
    facts = with_guest(says_it_suspends=False)
    assert the(facts, "suspend").verdict is Verdict.WARNING
    assert exit_code(judge(facts)) == 0
    assert "suspend" not in {item.name for item in judge(GOOD)}


def test_windows_drivers_that_take_each_epoch_for_a_failover_are_a_warning() -> None:
    facts = with_guest(drivers=("XenServer XENVIF 8.1.0 ", "XenServer XENBUS 8.1.0 "))
    assert the(facts, "drivers").verdict is Verdict.WARNING
    current = with_guest(drivers=("XCP_ng XENBUS 8.2.1.36 ", "Xen_Project XENBUS 10.0.0.5 "))
    assert "drivers" not in {item.name for item in judge(current)}


def test_what_the_stream_has_no_place_for_is_refused() -> None:
    is_refused(with_guest(build=BuildInfo("pvh", nested=True)), "nested virtualization", UnsupportedGuestError)
    is_refused(with_guest(build=BuildInfo("pvh", vnuma_nodes=2)), "vNUMA", UnsupportedGuestError)
    is_refused(with_guest(pod_pages=1), "populate on demand")


def test_a_guest_that_either_host_starts_at_boot_is_a_warning() -> None:
    assert "/etc/xen/auto/web" in the(with_guest(boot_file="/etc/xen/auto/web"), "start at boot").text
    assert the(with_peer(starts_at_boot=True), "start at boot there").verdict is Verdict.WARNING


@pytest.mark.parametrize(
    ("there", "verdict"), [("7.2.9", "refused"), ("7.2.22", "ok"), ("10.0.8", "ok"), ("", "unknown")]
)
def test_the_other_hosts_device_model_is_no_older(there: str, verdict: str) -> None:
    here, hvm = replace(HERE, emulator="7.2.22"), replace(GUEST, build=BuildInfo("hvm"))
    facts = replace(with_peer(emulator=there), here=here, domain=hvm)
    assert the(facts, "device model there").verdict == verdict
    assert "device model there" not in {item.name for item in judge(GOOD)}


def test_what_the_other_host_lacks_of_a_guest_is_refused() -> None:
    item = is_refused(
        with_peer(start_problem=Problem("missing", "/srv/web.img, bridge xenbr0")), "start there", RefusedError
    )
    assert "/srv/web.img, bridge xenbr0" in item.text


def disk(**changes: Any) -> Device:
    return replace(Device("vbd", "51712", "xvda", "phy:/dev/vg/web"), **changes)


VIF = Device("vif", "0", "vif0", "bridge xenbr0", interface="vif4.0")


def test_each_network_is_told_with_where_it_is_held() -> None:
    other = replace(VIF, ident="1", name="vif1", interface="web1")
    items = [item for item in judge(with_guest(devices=(disk(), VIF, other))) if item.name == "output"]
    assert [item.verdict for item in items] == [Verdict.OK] * 2
    assert "held at vif4.0 in dom0" in items[0].text
    assert "held at web1 in dom0" in items[1].text


def test_a_guest_that_may_have_its_disk_on_the_network_is_told() -> None:
    assert "iSCSI" in the(with_guest(devices=(VIF,)), "disk").text
    assert the(with_guest(devices=(VIF,)), "disk").verdict is Verdict.WARNING
    assert the(with_guest(devices=(VIF, disk())), "disk").verdict is Verdict.OK


def test_a_secondary_that_cannot_tell_its_network_of_the_guest_is_a_warning() -> None:
    facts = with_peer(announce_problem=Problem("no-redirect", "this host's kernel cannot redirect packets"))
    assert "cannot redirect packets" in the(facts, "network there").text
    assert exit_code(judge(facts)) == 0


def test_disks_and_networks_are_judged_by_what_is_allowed() -> None:
    assert "--unsafe-disk" in is_refused(with_guest(devices=(disk(writable=True),)), "disk", UnsupportedGuestError).hint
    unheld = {"vif4.0": Problem("redirect-unsupported", "the kernel lacks a module", "load it")}
    item = is_refused(with_guest(devices=(disk(), VIF), obstacles=unheld), "output", UnsupportedGuestError)
    assert "the kernel lacks a module" in item.text
    assert item.hint.startswith("load it Alternatively, accept the risk with --unsafe-output")
    allowed = replace(
        with_guest(devices=(disk(writable=True), VIF), obstacles=unheld),
        wanted=replace(WANTED, unsafe_disk=True, unsafe_output=True),
    )
    assert [the(allowed, name).verdict for name in ("disk", "output")] == [Verdict.WARNING] * 2
    assert exit_code(judge(allowed)) == 0


def test_a_read_only_disk_is_fine_if_the_other_host_has_it_too() -> None:
    item = the(with_guest(devices=(disk(),)), "disk")
    assert item.verdict is Verdict.OK
    assert "other host" in item.hint


def test_a_disk_of_our_script_is_part_of_the_epochs_if_dom0_has_what_that_needs() -> None:
    ours = disk(writable=True, ours=True)
    assert "a part of its epochs" in the(with_guest(devices=(ours,)), "disk").text
    lacks = with_guest(devices=(ours,), missing_modules=("nbd",))
    assert exit_code(judge(lacks)) == UnsupportedGuestError.exit_code
    assert exit_code(judge(with_guest(devices=(disk(),), missing_modules=("nbd",)))) == 0


def test_persistent_grants_and_passthrough_have_no_option() -> None:
    everything = replace(WANTED, unsafe_disk=True, unsafe_output=True, unsafe_untested_xen=True)
    for device, name in (
        (disk(persistent_grants=True), "disk"),
        (Device("pci", "0", "pci 0"), "passthrough"),
        (Device("vusb", "0", "vusb 0"), "passthrough"),
        (Device("vtpm", "0", "vtpm 0"), "device"),
    ):
        is_refused(replace(with_guest(devices=(device,)), wanted=everything), name, UnsupportedGuestError)


def test_no_passthrough_and_no_disk_are_told_too() -> None:
    console = Device("console", "0", "console 0")
    for devices in ((), (console,)):
        facts = with_guest(devices=devices)
        assert [the(facts, name).text for name in ("passthrough", "disk")] == ["none", "none"]
    assert the(with_guest(devices=(disk(),)), "passthrough").verdict is Verdict.OK


def test_a_xen_that_no_test_has_run_on() -> None:
    facts = replace(GOOD, here=replace(HERE, xen="4.19"), peer=None)
    assert "4.17 and 4.20" in is_refused(facts, "hypervisor").text
    demanded = replace(facts, wanted=replace(WANTED, unsafe_untested_xen=True))
    assert the(demanded, "hypervisor").verdict is Verdict.WARNING


def test_the_libraries_that_were_found_are_told_beside_the_release() -> None:
    facts = replace(GOOD, libraries=("libxenctrl.so.4.17", "libxenstore.so.4.0"))
    assert "4.17" in the(facts, "hypervisor").text
    assert "libxenctrl.so.4.17, libxenstore.so.4.0" in the(facts, "hypervisor").text
    assert "libxenctrl" not in the(facts, "releases").text  # of the other host nothing is known


def test_libraries_are_those_that_this_process_has_mapped(tmp_path: Path) -> None:
    maps = tmp_path / "maps"
    lib = "/usr/lib/x86_64-linux-gnu"
    maps.write_text(
        f"7f00-7f01 r--p 00000000 fe:01 11      {lib}/libxenstore.so.4.0\n"
        f"7f02-7f03 r--p 00000000 fe:01 12      {lib}/libxenctrl.so.4.17\n"
        f"7f03-7f04 r-xp 00001000 fe:01 12      {lib}/libxenctrl.so.4.17\n"
        f"7f05-7f06 r-xp 00001000 fe:01 13      {lib}/libxentoollog.so.1.0\n"
        f"7f07-7f08 r-xp 00001000 fe:01 14      {lib}/libc.so.6\n"
        "7f09-7f0a rw-p 00000000 00:00 0\n"
    )
    assert xen_libraries(maps) == ("libxenctrl.so.4.17", "libxenstore.so.4.0")


def test_the_other_xen_may_be_later_and_not_earlier() -> None:
    assert exit_code(judge(with_peer(xen="4.20"))) == 0
    older = replace(with_peer(xen="4.17"), here=replace(HERE, xen="4.20"))
    assert "older" in is_refused(older, "releases").text
    assert "4.9" in is_refused(with_peer(xen="4.9"), "releases").text  # by numbers, not as text


def test_both_sides_run_one_release_of_one_hypervisor() -> None:
    is_refused(with_peer(release="0.2.0"), "releases", WireError)
    is_refused(with_peer(hypervisor="embedded"), "releases")


@pytest.mark.parametrize(
    ("hypervisor", "pv", "wanted", "most"),
    [
        ("embedded", False, None, 8 << 30),
        ("xen", True, None, 8 << 30),
        ("xen", False, None, 1 << 30),  # each page that is mapped takes one of dom0's
        ("xen", False, 3 << 30, 3 << 30),
        ("embedded", False, 5 << 20, 5 << 20),
    ],
)
def test_all_of_a_guest_is_kept_mapped_where_that_takes_page_tables_only(
    monkeypatch: pytest.MonkeyPatch, hypervisor: str, pv: bool, wanted: int | None, most: int
) -> None:
    monkeypatch.setattr("checkpointd.hypervisor.xen.inspection.is_pv_dom0", lambda: pv)
    assert mapping_limit(hypervisor, 8 << 30, wanted) == most


def test_a_large_guest_leaves_mappings_for_hypercalls(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """An extent of 2 MiB takes one mapping, of which a process may have 65530 by default."""
    count = tmp_path / "max_map_count"
    count.write_text("65530\n")
    monkeypatch.setattr("checkpointd.hypervisor.capacity._MAP_COUNT", count)
    monkeypatch.setattr("checkpointd.hypervisor.xen.inspection.is_pv_dom0", lambda: True)
    for wanted in (None, 1 << 40):
        assert mapping_limit("xen", 256 << 30, wanted) == 32765 * (2 << 20)


def test_a_guest_that_is_too_large_to_be_kept_mapped_is_a_warning() -> None:
    guest = replace(GUEST, info=replace(INFO, ram_pages=(64 * GIB + 2 * MIB) // 4096))
    here = replace(HERE, memory_free=1 << 50, mappable=64 * GIB)
    large = replace(GOOD, domain=guest, here=here, wanted=replace(WANTED, mapping_budget=None))
    item = the(large, "mappings")
    assert item.verdict is Verdict.WARNING
    assert "max_map_count=131072`" in item.hint
    for enough in (
        replace(large, here=replace(here, mappable=65 * GIB)),
        replace(large, wanted=replace(WANTED, mapping_budget=GIB)),
        replace(large, here=replace(here, ballooned=True)),
        GOOD,
    ):
        assert "mappings" not in [item.name for item in judge(enough)]


def test_memory_here_counts_all_that_an_engine_may_come_to_take() -> None:
    # 64 MiB of arenas, 160 MiB of mapped guest, as much for its history.
    need = 64 * MIB + 160 * MIB + 160 * MIB + DIGESTS + BITMAPS
    ballooned = replace(HERE, ballooned=True)
    assert exit_code(judge(replace(GOOD, here=replace(ballooned, memory_free=need)))) == 0
    is_refused(replace(GOOD, here=replace(ballooned, memory_free=need - 1)), "memory here")
    with_disk = replace(GOOD, domain=replace(GUEST, devices=(disk(ours=True),)))
    is_refused(replace(with_disk, here=replace(ballooned, memory_free=need + RING_BYTES - 1)), "memory here")
    assert exit_code(judge(replace(with_disk, here=replace(ballooned, memory_free=need + RING_BYTES)))) == 0


def test_a_history_is_no_larger_than_it_may_be_nor_there_where_nothing_is_reduced() -> None:
    rest = 64 * MIB + 160 * MIB // 512 + DIGESTS + BITMAPS
    for history in (0, 8 * MIB):
        good = replace(GOOD, wanted=replace(GOOD.wanted, delta_cache=history))
        enough = replace(HERE, memory_free=rest + history)
        assert exit_code(judge(replace(good, here=enough))) == 0
        is_refused(replace(good, here=replace(HERE, memory_free=rest + history - 1)), "memory here")


def test_a_pv_dom0_pays_for_page_tables_only() -> None:
    need = 64 * MIB + 160 * MIB // 512 + 160 * MIB + DIGESTS + BITMAPS
    assert exit_code(judge(replace(GOOD, here=replace(HERE, memory_free=need)))) == 0
    is_refused(replace(GOOD, here=replace(HERE, memory_free=need - 1)), "memory here")


@pytest.mark.parametrize(
    ("image", "need"),
    [  # MiB for dom0: an epoch of ours and one of xl's, and with `memory` the guest
        ("memory", 160 + 512),
        ("disk", 512),
    ],
)
def test_memory_there_depends_on_where_the_image_is(image: str, need: int) -> None:
    enough = need * MIB + BITMAPS
    facts = with_peer(replica_storage=image, memory_free=enough, disk_free=INFO.nr_pfns * PAGE_SIZE)
    assert exit_code(judge(facts)) == 0
    short = with_peer(replica_storage=image, memory_free=enough - 1, disk_free=INFO.nr_pfns * PAGE_SIZE)
    item = is_refused(short, "memory there", RefusedError)
    assert all(f"--replica-storage {choice}" in item.text for choice in ("memory", "disk"))
    assert "an --receive-buffer of 255 MiB at most" in item.hint  # of 256: one byte is missing


def test_memory_that_xl_may_come_to_hold_is_a_warning() -> None:
    # The image, an epoch of ours, and twice the guest in xl.
    most = (160 + 256 + 320) * MIB + BITMAPS
    assert the(with_peer(memory_free=most), "memory there").verdict is Verdict.OK
    item = the(with_peer(memory_free=most - 1), "memory there")
    assert item.verdict is Verdict.WARNING
    assert "320 MiB" in item.text
    assert XL_ROUNDS == feed.MAX_EPOCH_GROWTH


def test_memory_there_needs_disk_and_xens_own() -> None:
    image = INFO.nr_pfns * PAGE_SIZE  # holes of the map included
    assert exit_code(judge(with_peer(replica_storage="disk", disk_free=image))) == 0
    is_refused(with_peer(replica_storage="disk", disk_free=image - 1), "memory there", RefusedError)
    # The guest, its page tables (1/128 and 1 MiB a vcpu) and 4 MiB.
    guest = 160 * MIB + 160 * MIB // 128 + MIB + 4 * MIB
    assert exit_code(judge(with_peer(guest_memory_free=guest))) == 0
    is_refused(with_peer(guest_memory_free=guest - 1), "memory there", RefusedError)


def test_the_other_cpu_must_have_what_the_guest_sees() -> None:
    assert exit_code(judge(with_peer(cpu_features="ffffffff:ffffffff:1"))) == 0
    item = is_refused(with_peer(cpu_features="0183fbfe:00202001"), "CPU")
    assert "2 features" in item.text
    assert "0.0, 1.31" in item.text
    assert "1 features" in is_refused(with_peer(cpu_features="ffffffff:7fffffff"), "CPU").text
    is_refused(with_peer(cpu_features="0183fbff"), "CPU")  # a word it does not have at all


def test_the_other_cpu_must_go_as_far_as_the_guests() -> None:
    assert exit_code(judge(with_peer(cpu_leaves="00000016:00000002:80000021"))) == 0
    for older in ("0000000b:00000002:80000021", "0000000d:00000000:80000021", "0000000d:00000002:80000008"):
        assert "higher leaves" in is_refused(with_peer(cpu_leaves=older), "CPU").text


def test_a_cpu_of_which_nothing_is_known() -> None:
    assert the(with_peer(cpu_features=""), "CPU").verdict is Verdict.UNKNOWN
    assert the(with_peer(cpu_leaves=""), "CPU").verdict is Verdict.UNKNOWN
    assert the(with_guest(cpu=CpuPolicy()), "CPU").verdict is Verdict.UNKNOWN


def test_a_guest_that_is_there_already() -> None:
    is_refused(with_peer(guest_here=True), "guest there", RefusedError)


def test_without_a_fence_there_is_no_failover() -> None:
    item = is_refused(with_peer(fence=FenceStatus.UNAVAILABLE), "fence", FenceError)
    assert "--fence-command" in item.hint
    assert "--unsafe-no-fencing" in item.hint


def test_a_fence_that_was_declined_there_is_a_warning() -> None:
    facts = with_peer(fence=FenceStatus.DISABLED)
    assert the(facts, "fence").verdict is Verdict.WARNING
    assert exit_code(judge(facts)) == 0


@pytest.mark.parametrize(
    ("trouble", "word"),
    [(None, "no answers until somebody says"), ("--peer-fence-command: fence-b cannot be run", "cannot be run")],
)
def test_users_who_would_wait_for_a_person_are_a_warning(trouble: str | None, word: str) -> None:
    item = the(wanting(standby_fence=trouble), "standby lost")
    assert item.verdict is Verdict.WARNING
    assert word in item.text
    assert "--peer-fence-command" in item.hint


@pytest.mark.parametrize(("ahead_ms", "word"), [(90_000, "1m30s ahead"), (-2_500, "2.5s behind")])
def test_clocks_that_differ_are_a_warning(ahead_ms: int, word: str) -> None:
    item = the(replace(GOOD, peer=replace(PEER, clock_ahead_ns=ahead_ms * 1_000_000)), "clock")
    assert item.verdict is Verdict.WARNING
    assert word in item.text


@pytest.mark.parametrize(("clock", "ahead"), [(100, 0), (107, 0), (110, 0), (113, 3), (96, -4)])
def test_an_answer_that_takes_its_time_is_no_wrong_clock(clock: int, ahead: int) -> None:
    """The question left at 100 and the answer came at 110. The other side read its clock at any moment between."""
    assert clock_ahead(clock, 100, 110) == ahead


def test_a_bulk_port_that_does_not_answer() -> None:
    facts = replace(GOOD, peer=replace(PEER, bulk_trouble="no connection to standby"))
    is_refused(facts, "ports", WireError)


def test_an_error_says_what_to_do_behind_its_last_colon() -> None:
    error = HypervisorError("xenstored does not answer (No such file): is it running?")
    item = is_refused(replace(GOOD, hypervisor_trouble=error), "hypervisor", HypervisorError)
    assert (item.text, item.hint) == ("xenstored does not answer (No such file)", "is it running?")


@pytest.mark.parametrize(
    ("name", "error", "change"),
    [
        ("checkpointd", NativeError("stale"), lambda e: {"native_trouble": e}),
        ("hypervisor", HypervisorError("none"), lambda e: {"hypervisor_trouble": e, "domain": None, "here": None}),
        ("domain", NoSuchDomainError("none"), lambda e: {"domain": e}),
        ("keys", KeyFileError("no key"), lambda e: {"keys_trouble": e, "peer": None}),
        ("ports", WireError("no answer"), lambda e: {"peer": e}),
        ("privilege", HypervisorError(""), lambda _: {"may_call_xen": False}),
    ],
)
def test_what_cannot_be_seen_is_refused_by_its_error(name: str, error: Any, change: Any) -> None:
    is_refused(replace(GOOD, **change(error)), name, type(error))


def test_without_keys_nobody_was_asked_and_that_is_told() -> None:
    facts = replace(GOOD, keys_trouble=KeyFileError("no key"), peer=None)
    assert the(facts, "secondary").verdict is Verdict.UNKNOWN


def test_the_exit_code_is_that_of_the_first_refusal() -> None:
    facts = replace(with_guest(engine=Engine(1, alive=True)), peer=WireError("no answer"))
    assert exit_code(judge(facts)) == DomainBusyError.exit_code


def test_a_secondary_that_nobody_named_is_unknown_and_no_refusal() -> None:
    facts = replace(GOOD, peer=None, not_asked="none was named")
    assert the(facts, "secondary").verdict is Verdict.UNKNOWN
    assert the(facts, "keys").verdict is Verdict.OK  # they were found, or it could not have been asked
    assert exit_code(judge(facts)) == 0


def test_an_embedded_guest_has_fewer_items() -> None:
    guest = replace(GUEST, build=None, info=replace(INFO, hypervisor="embedded"))
    peer = replace(PEER, checked=replace(CHECK_REPLY, hypervisor="embedded", xen=""))
    facts = replace(GOOD, hypervisor="embedded", domain=guest, peer=peer)
    names = {item.name for item in judge(facts)}
    assert exit_code(judge(facts)) == 0
    assert not {"privilege", "passthrough", "vNUMA", "CPU"} & names
    assert "held" in the(facts, "output").text


# -------------------------------------------------------------------- what the secondary says of itself


def answered(
    tmp_path: Path, *, asks: str = "", volumes: str = "", generations: tuple[str, ...] = (), **options: Any
) -> CheckReply:
    """`asks`: the boot ID of the host that asks; "": this machine. `volumes`: see Check."""
    chosen = {"run_dir": tmp_path, "state_dir": tmp_path, **options}
    return answering.answer(
        CheckRequest(INFO.uuid, "web", asks or boot_id(), volumes=volumes, generations=generations),
        SecondaryOptions(**chosen),
        EmbeddedHypervisor("secondary", tmp_path),
        "192.0.2.7",
        guest_here=False,
    )


def test_a_secondary_says_what_it_has(tmp_path: Path) -> None:
    checked = answered(tmp_path, receive_buffer=7 << 20)
    assert (checked.replica_storage, checked.receive_buffer, checked.disk_free) == ("memory", 7 << 20, 0)
    assert checked.memory_free == checked.guest_memory_free > 0
    assert not checked.starts_at_boot  # of an embedded guest nobody asks /etc/xen
    disk = answered(tmp_path, replica_storage="disk", replica_dir=tmp_path)
    assert disk.disk_free > 0
    assert answered(tmp_path, replica_storage="disk", replica_dir=tmp_path / "missing").disk_free == 0


def test_a_secondary_says_whether_it_could_keep_the_guests_disks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def volumes(self: object, info: DomainInfo) -> dict[str, Path]:
        assert info.config["volumes"] == "its disks"
        raise HypervisorError("there is no /dev/vg/web")

    monkeypatch.setattr(EmbeddedHypervisor, "volumes", volumes)
    assert answered(tmp_path).start_problem is None
    assert str(answered(tmp_path, volumes="its disks").start_problem) == "there is no /dev/vg/web"
    monkeypatch.setattr(EmbeddedHypervisor, "volumes", lambda *_: {})
    assert answered(tmp_path, volumes="its disks", disk_journal=MIB).start_problem is None
    assert "set a smaller disk-journal" in str(
        answered(tmp_path, volumes="its disks", disk_journal=1 << 60).start_problem
    )


def test_a_secondary_where_the_guest_was_started_has_its_newer_disks(tmp_path: Path) -> None:
    records = EmbeddedHypervisor("secondary", tmp_path).records(tmp_path)
    replica = VolumeRecord("/dev/vg/web", "LVM-1", VolumeContent.REPLICA, "xvda")
    records.update(INFO.uuid, lambda old: old.standing_by("192.0.2.7", Lineage(("first",)), [replica]))
    assert answered(tmp_path, generations=("first",)).split_brain is None
    records.update(INFO.uuid, lambda old: old.failed_over(2))
    assert "is newer than the primary's" in str(answered(tmp_path, generations=("first",)).split_brain)


def test_a_secondary_says_how_the_old_guest_is_stopped(tmp_path: Path) -> None:
    assert "on this machine" in answered(tmp_path).fence_detail
    assert answered(tmp_path, unsafe_no_fencing=True).fence is FenceStatus.DISABLED


def test_a_fence_command_that_cannot_be_run_is_refused_while_the_primary_lives(tmp_path: Path) -> None:
    power = tmp_path / "power"
    power.write_text("#!/bin/sh\n")  # and nobody made it executable
    said = fence_fields(answered(tmp_path, asks="another", fence_command=(str(power), "off")))
    item = is_refused(with_peer(**said), "fence", FenceError)
    assert "not executable" in item.text
    power.chmod(0o700)
    said = fence_fields(answered(tmp_path, asks="another", fence_command=(str(power), "off")))
    assert the(with_peer(**said), "fence").verdict is Verdict.UNKNOWN, "no --fence-check has tested it"


def test_what_the_fence_check_finds_is_told_while_the_primary_lives(tmp_path: Path) -> None:
    fence = script(tmp_path / "power-off", f"touch {tmp_path}/off")
    check = script(tmp_path / "power-status", f'echo "$CHECKPOINTD_FENCE_HOST is on"; [ -e {tmp_path}/ipmi ]')

    def said() -> dict[str, object]:
        return fence_fields(answered(tmp_path, asks="another", fence_command=(fence,), fence_check=(check,)))

    item = is_refused(with_peer(**said()), "fence", FenceError)
    assert "192.0.2.7 is on" in item.text
    (tmp_path / "ipmi").touch()
    assert the(with_peer(**said()), "fence").verdict is Verdict.OK
    assert not (tmp_path / "off").exists(), "a look has switched the machine off"


def test_an_embedded_guest_of_another_machine_is_not_stopped_by_its_process(tmp_path: Path) -> None:
    """The guest's process is out of reach from here, as the service itself would find once the guest is protected."""
    power = ("/bin/true", "off")
    assert answered(tmp_path, asks="another").fence is FenceStatus.UNAVAILABLE
    assert answered(tmp_path, asks="another", fence_command=power).fence.startswith("the command /bin/true, not tried")
    assert "on this machine" in answered(tmp_path, fence_command=power).fence, "as it is chosen"
    for where in ("another", boot_id()):
        info = replace(INFO, hypervisor="embedded", host=HostIdentity(where, 1, 1))
        options = SecondaryOptions(run_dir=tmp_path, state_dir=tmp_path, fence_command=power)
        fence = create_fence(options, EmbeddedHypervisor("secondary", tmp_path), info, "192.0.2.1")
        assert isinstance(fence, CommandFence if where == "another" else EmbeddedFence)
        fence.close()


def test_judge_protected_guest_passes_although_its_memory_is_taken() -> None:
    engine = Engine(4711, alive=True, secondary=WANTED.secondary)
    full = replace(with_peer(memory_free=MIB, guest_memory_free=MIB), here=replace(HERE, memory_free=MIB))
    assert exit_code(judge(replace(full, domain=replace(GUEST, engine=engine)))) == 0
    elsewhere = replace(GUEST, engine=replace(engine, secondary="other:10946:10947"))
    is_refused(replace(full, domain=elsewhere), "memory there", RefusedError)


def test_judge_engine_without_protection_is_refused_with_its_reason() -> None:
    engine = Engine(4711, alive=True, secondary=WANTED.secondary, problem="disconnected: no heartbeat")
    assert "no heartbeat" in is_refused(with_guest(engine=engine), "engine", DomainBusyError).text


def test_check_with_page_at_high_frame_refuses_the_guest() -> None:
    is_refused(with_guest(info=replace(INFO, nr_pfns=1 << 24)), "address space", UnsupportedGuestError)


def test_check_with_shared_link_warns_for_each_host() -> None:
    here = the(replace(GOOD, peer=replace(PEER, shared_link="heartbeats share eth0")), "link")
    there = the(with_peer(shared_link="heartbeats share eth1"), "link there")
    assert here.verdict is there.verdict is Verdict.WARNING
    assert "eth0" in here.text
    assert "eth1" in there.text


def test_judge_untestable_requirement_is_unknown_and_not_refused() -> None:
    facts = with_peer(unverified="hotplug script vif-route connects vif 0")
    assert the(facts, "failover there").verdict is Verdict.UNKNOWN
    assert "vif-route" in the(facts, "failover there").text
    assert exit_code(judge(facts)) == 0


def test_judge_policer_with_a_burst_below_two_intervals_warns() -> None:
    facts = replace(wanting(interval=100_000_000), domain=replace(GUEST, policers={"vif4.0": 10**7, "vif4.1": 10**9}))
    item = the(facts, "policer")
    assert (item.verdict, "vif4.0" in item.text, "200 ms" in item.hint) == (Verdict.WARNING, True, True)
