"""Finding, attaching to and detaching from a Xen domain, on fake Xen libraries."""

from __future__ import annotations

import errno
import os
import re
import select
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from checkpointd.daemon.config import SecondaryOptions
from checkpointd.hypervisor.base import EXTENT_PAGES, PAGE_SIZE, AllowLists, DomainInfo, EndReason, SuspendState
from checkpointd.hypervisor.xen import domain as domains
from checkpointd.hypervisor.xen import hypervisor as hypervisors
from checkpointd.hypervisor.xen import inspection
from checkpointd.hypervisor.xen.core import lib as xen
from checkpointd.hypervisor.xen.core import migration_detect, versions
from checkpointd.hypervisor.xen.domain import Throttle
from checkpointd.hypervisor.xen.recovery import cleanup, engine_state
from checkpointd.hypervisor.xen.recovery.cleanup import XenDomainOps
from checkpointd.hypervisor.xen.toolstack import eligibility, xl
from checkpointd.native import Mappings
from checkpointd.secondary.guest.readiness import ReadinessCheck
from checkpointd.util.cpu_policy import CpuPolicy
from checkpointd.util.errors import HypervisorError, NoSuchDomainError, UnsupportedGuestError
from checkpointd.util.problem import Problem
from checkpointd.util.proc import HostIdentity, identify
from checkpointd.wire.messages import End
from tests.support import ROOT
from tests.support.fakes.dom0 import NOTHING, NR_PFNS, RAM, SUSPEND, UUID, VERSION, Attached, Dom0, info_of
from tests.support.fakes.libxen import ANSWERS_ONLY, DOMID, FREEZES, NODE
from tests.support.fakes.xl_configs import xl_config
from tests.support.harness.processes import TIMEOUT, until

OTHER = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
CONFIG = xl.XlConfig.of('{"c_info": {"type": "pvh"}}')


@pytest.fixture
def attach(dom0: Dom0, tmp_path: Path) -> Iterator[Callable[..., Attached]]:
    with ExitStack() as made:
        yield lambda **options: made.enter_context(closing(Attached(dom0, tmp_path, **options)))


@pytest.fixture
def attached(attach: Callable[..., Attached]) -> Attached:
    return attach()


# -------------------------------------------------------------------- lookup and attach


def test_ended_finds_terminated_domain_until_it_is_destroyed(dom0: Dom0, hypervisor: hypervisors.XenHypervisor) -> None:
    assert hypervisor.ended(UUID) is None, "it is running"
    dom0.stop(SUSPEND)
    assert hypervisor.ended(UUID) is None
    dom0.reset()
    dom0.stop(1)
    found = hypervisor.ended(UUID)
    assert found is not None
    assert (found[0].domid, found[0].name, found[1]) == (DOMID, "shop", EndReason.REBOOT)
    assert hypervisor.ended(OTHER) is None
    dom0.guest.gone = True
    assert hypervisor.ended(UUID) is None


@pytest.fixture
def hypervisor(dom0: Dom0, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> hypervisors.XenHypervisor:
    monkeypatch.setattr(versions, "running", lambda: VERSION)
    monkeypatch.setattr(hypervisors, "open_libs", lambda **_: dom0.libs)
    monkeypatch.setattr(xl, "configuration", lambda domid: CONFIG)
    monkeypatch.setattr(inspection, "inspect_domain", lambda *_, **__: inspection.XenDomainFacts(0, None, CpuPolicy()))
    return hypervisors.XenHypervisor(tmp_path, NOTHING)


def test_find_describes_domain_after_xl_has_created_it(
    dom0: Dom0, hypervisor: hypervisors.XenHypervisor, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A domain under construction has almost no memory, so protection based on that description would fail."""
    dom0.guest.nr_pfns = dom0.guest.tot_pages = 1
    dom0.put(f"/local/domain/{DOMID}/name", "")

    def complete(domid: int) -> xl.XlConfig:
        dom0.reset()
        return CONFIG

    monkeypatch.setattr(xl, "configuration", complete)
    info = hypervisor.find(uuid=UUID)
    assert (info.name, info.nr_pfns, info.ram_pages) == ("shop", NR_PFNS, RAM)


def test_find_with_domain_destroyed_during_xl_query_raises(
    dom0: Dom0, hypervisor: hypervisors.XenHypervisor, monkeypatch: pytest.MonkeyPatch
) -> None:
    def vanish(domid: int) -> xl.XlConfig:
        dom0.guest.gone = True
        return CONFIG

    monkeypatch.setattr(xl, "configuration", vanish)
    with pytest.raises(NoSuchDomainError, match=f"No guest with domid {DOMID}"):
        hypervisor.find(domid=DOMID)


def test_domain_state_of_missing_domid_does_not_return_next_domain(dom0: Dom0) -> None:
    """Xen returns the first domain at or above the domid."""
    info = xen.ffi.new("struct xen_dominfo *")
    assert xen.lib.xen_domain_state(dom0.libs, DOMID - 1, info) == -errno.ESRCH
    assert info.domain == DOMID


# One guest for each rule in eligibility.py: its libxl configuration, and a part of the message.
UNSUPPORTED = (
    ('{"c_info": {"type": "pv"}}', "PV guest"),
    ('{"c_info": {"type": "pvh"}, "b_info": {"kernel": "/usr/lib/grub-xen/grub-x86_64-xen.bin"}}', "only a PV guest"),
    ('{"c_info": {"type": "new"}}', "is unknown"),
    ('{"c_info": {"type": "pvh"}, "b_info": {"vnuma_nodes": [{}]}}', "NUMA"),
    ('{"c_info": {"type": "pvh"}, "b_info": {"nested_hvm": "True"}}', "Nested virtualization"),
    ('{"c_info": {"type": "pvh"}, "b_info": {"altp2m": "external"}}', "several memory maps"),
    ('{"c_info": {"type": "hvm"}, "b_info": {"device_model_stubdomain": "True"}}', "device model"),
    ('{"c_info": {"type": "hvm"}, "b_info": {"device_model_version": "qemu_xen_traditional"}}', "device model"),
    ('{"c_info": {"type": "pvh"}, "b_info": {"irqs": [3]}}', "has irqs"),
    ('{"c_info": {"type": "pvh"}, "b_info": {"vpmu": "True"}}', "has vpmu.*--mode disks"),
    ('{"c_info": {"type": "pvh"}, "nics": [{"script": "/etc/xen/scripts/vif-openvswitch"}]}', "start gate"),
    ('{"c_info": {"type": "pvh"}, "nics": [{"script": "vif-custom"}], "disks": [{}]}', "start gate"),
    ('{"c_info": {"type": "hvm"}, "b_info": {"device_model": "/etc/xen/scripts/qemu-checkpointd"}}', "platform_pci"),
)


@pytest.mark.parametrize(("config", "why"), UNSUPPORTED)
def test_attach_to_unsupported_guest_is_refused(
    hypervisor: hypervisors.XenHypervisor, monkeypatch: pytest.MonkeyPatch, config: str, why: str
) -> None:
    """The engine refuses what `check` would have refused."""
    known = xl.XlConfig.of(config)
    monkeypatch.setattr(xl, "configuration", lambda domid: known)
    with pytest.raises(UnsupportedGuestError, match=why):
        hypervisor.attach(DOMID)


@pytest.mark.parametrize(
    "devices",
    [
        '"nics": [{"script": "vif-openvswitch-checkpointd"}]',
        '"nics": [{"script": "vif-openvswitch"}, {}]',
        '"nics": [{"script": "vif-openvswitch"}], "disks": [{"script": "block-checkpointd"}]',
    ],
)
def test_guest_with_one_gated_device_is_eligible(devices: str) -> None:
    assert eligibility.problems(xl.XlConfig.of(f'{{"c_info": {{"type": "pvh"}}, {devices}}}')) == []


def test_every_eligibility_rule_has_example_and_is_documented() -> None:
    tables = [eligibility.rules(xl.XlConfig.of(config)) for config, _ in UNSUPPORTED]
    by_reason = list(zip(*tables, strict=True))
    assert [row[0][1].code for row in by_reason if not any(applies for applies, _ in row)] == [], "not in UNSUPPORTED"
    text = (ROOT / "docs/design/xen.md").read_text(encoding="utf-8")
    table = text.partition("## Refusals")[2].partition("\n## ")[0]
    documented = " ".join(re.findall(r"^\| (.*?) \|", table, re.MULTILINE))
    assert [each.code for _, each in tables[0] if eligibility.CHECK_NAMES[each.code] not in documented] == []


def test_attach_to_guest_with_populate_on_demand_is_refused(
    hypervisor: hypervisors.XenHypervisor, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = inspection.XenDomainFacts(1, None, CpuPolicy())
    monkeypatch.setattr(inspection, "inspect_domain", lambda *_, **__: found)
    with pytest.raises(HypervisorError, match="on demand"):
        hypervisor.attach(DOMID)


def test_attach_with_outdated_description_is_refused(attach: Callable[..., Attached]) -> None:
    with pytest.raises(HypervisorError, match="memory map of domain 4 changed from 10 to 1000 pages"):
        attach(info=info_of(nr_pfns=10))


def test_attach_with_page_at_high_frame_is_refused(dom0: Dom0, hypervisor: hypervisors.XenHypervisor) -> None:
    dom0.guest.nr_pfns = 1 << 29
    with pytest.raises(UnsupportedGuestError, match="address space extends to 2097152 MiB"):
        hypervisor.attach(DOMID)


def test_attach_with_frame_mapped_after_description_allocates_nothing(
    dom0: Dom0, attach: Callable[..., Attached]
) -> None:
    """The C code reads the size again, and allocates the dirty log buffer accordingly."""
    dom0.guest.nr_pfns = 1 << 29
    with pytest.raises(HypervisorError, match=f"Cannot attach.*{os.strerror(errno.ERANGE)}"):
        attach()


def test_p2m_limit_of_ballooned_guest_follows_maxmem(
    dom0: Dom0, hypervisor: hypervisors.XenHypervisor, monkeypatch: pytest.MonkeyPatch
) -> None:
    known = xl.XlConfig.of('{"c_info": {"type": "pvh"}, "b_info": {"max_memkb": 67108864}}')
    monkeypatch.setattr(xl, "configuration", lambda domid: known)
    dom0.guest.nr_pfns = (64 + 4) << 18  # 64 GiB and the largest MMIO hole
    info = hypervisor.find(domid=DOMID)
    assert (info.ram_pages, info.max_pages, info.p2m_problem) == (RAM, 64 << 18, None)


def test_watch_events_of_other_guests_are_drained_between_checkpoints(
    dom0: Dom0, attach: Callable[..., Attached]
) -> None:
    """A checkpoint of any guest fires a watch of every engine. libxenstore queues events until they are read."""
    mappings = Mappings(attach().domain.table, NR_PFNS, EXTENT_PAGES * PAGE_SIZE)
    dom0.guest.prompt = 50
    for _ in range(20):
        dom0.put("@releaseDomain", "")
    assert dom0.lib.fake_unread_events()
    mappings.refresh()
    until(lambda: dom0.lib.fake_unread_events() == 0, "the monitor thread to drain its connection")
    mappings.close()


# -------------------------------------------------------------------- devices

BACKEND = f"/local/domain/0/backend/vbd/{DOMID}/51712"
FRONTEND = f"/local/domain/{DOMID}/device/vbd/51712"


def plug(dom0: Dom0, kind: str = "vbd", ident: str = "51712") -> None:
    """Add a read-only disk, or another device, as libxl does."""
    entry = f"/libxl/{DOMID}/device/{kind}/{ident}"
    behind, front = (part.replace("vbd/", f"{kind}/") for part in (BACKEND, FRONTEND))
    for key, value in {"dev": "xvda", "mode": "r", "type": "phy", "params": "/dev/vg/web"}.items():
        dom0.put(f"{behind}/{key}".replace("51712", ident), value)
    dom0.put(f"{entry}/backend", behind.replace("51712", ident))
    dom0.put(f"{entry}/frontend", front.replace("51712", ident))


def test_attach_without_replication_accepts_the_disks_that_check_accepts(
    dom0: Dom0, attach: Callable[..., Attached]
) -> None:
    """`check --estimate` attaches in this way."""
    plug(dom0)
    dom0.put(f"{BACKEND}/mode", "w")
    with pytest.raises(UnsupportedGuestError, match=r"not replicated.*script=block-checkpointd"):
        attach()
    dom0.put(f"{BACKEND}/script", "/etc/xen/scripts/block-checkpointd")
    domain = attach().domain
    assert (domain.unsafe, domain.disks) == ([], None)


def reported(attached: Attached) -> Problem | None:
    """Wait for the domain's descriptor to become readable, and return its problem."""
    assert select.select([attached.domain.fileno()], [], [], TIMEOUT)[0], "no event"
    return attached.domain.problem


def test_persistent_grants_negotiated_after_attach_end_protection(dom0: Dom0, attach: Callable[..., Attached]) -> None:
    plug(dom0)
    attached = attach()
    dom0.put(f"{FRONTEND}/feature-persistent", "1")
    dom0.put(f"{BACKEND}/feature-persistent", "1")
    dom0.put(f"{FRONTEND}/state", "4")
    assert "persistent grants" in str(reported(attached))


def test_xenstore_writes_of_guest_reach_no_watch(
    dom0: Dom0, attach: Callable[..., Attached], monkeypatch: pytest.MonkeyPatch
) -> None:
    paths: list[str] = []
    fired = xen.Xenstore.fired

    def record(store: xen.Xenstore) -> xen.Fired:
        events = fired(store)
        paths.extend(path for path, _ in events)
        return events

    monkeypatch.setattr(xen.Xenstore, "fired", record)
    plug(dom0)
    attached = attach()
    for node in (f"{FRONTEND}/state", f"{FRONTEND}/feature-persistent", f"/local/domain/{DOMID}/device/junk"):
        dom0.put(node, "1")
    dom0.put(f"{BACKEND}/feature-persistent", "1")  # events arrive in order, so this one is the last
    assert reported(attached)
    assert [path for path in paths if path.startswith(f"/local/domain/{DOMID}/")] == []


def test_device_scan_without_token_waits_and_close_still_returns(
    dom0: Dom0, attach: Callable[..., Attached], monkeypatch: pytest.MonkeyPatch
) -> None:
    acquire, scan = Mock(return_value=3600.0), Mock(return_value=False)
    monkeypatch.setattr(Throttle, "acquire", acquire)
    monkeypatch.setattr(domains.XenDomain, "_scan_devices", scan)
    plug(dom0)
    attached = attach()
    dom0.put(f"{BACKEND}/feature-persistent", "0")
    until(lambda: acquire.called, "a request for a token")
    attached.close()
    scan.assert_not_called()


def test_throttle_under_flood_admits_burst_and_then_fixed_rate() -> None:
    throttle = Throttle(interval=1.0, burst=4)
    for start in (0, 1000):  # an idle period restores the burst, and no more than that
        admitted = [tick / 8 for tick in range(32) if throttle.acquire(start + tick / 8) == 0]
        assert admitted == [0, 0.125, 0.25, 0.375, 1, 2, 3]
    assert throttle.acquire(1003.75) == 0.25


@pytest.mark.parametrize(("kind", "ident"), [("vbd", "51728"), ("vif", "0")])
@pytest.mark.parametrize("comes", [True, False])
def test_device_change_ends_the_engine(
    dom0: Dom0, attach: Callable[..., Attached], kind: str, ident: str, *, comes: bool
) -> None:
    """The secondary would build the domain with the previous devices."""
    plug(dom0)
    if not comes:
        plug(dom0, kind, ident)
    attached = attach()
    assert attached.domain.unsafe == []
    if comes:
        plug(dom0, kind, ident)
    else:
        dom0.drop(f"/libxl/{DOMID}/device/{kind}/{ident}")
    assert getattr(reported(attached), "code", None) == "devices-changed"
    assert attached.domain.ended() is None


def test_xen_error_in_monitor_is_engine_failure_and_not_guest_problem(
    dom0: Dom0, attach: Callable[..., Attached], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The engine is restarted after an internal failure, but not if the guest itself cannot be protected."""
    attached = attach()
    monkeypatch.setattr(domains, "devices_of", Mock(side_effect=HypervisorError("no memory for a hypercall")))
    dom0.put(f"/libxl/{DOMID}/device", "")  # adds no device, which a check that is already running would report
    assert reported(attached) is None
    with pytest.raises(HypervisorError, match="no memory for a hypercall"):
        attached.domain.ended()


def test_device_removal_during_xl_destroy_is_no_problem(dom0: Dom0, attach: Callable[..., Attached]) -> None:
    plug(dom0)
    attached = attach()
    dom0.guest.flags |= xen.lib.XEN_STATE_PAUSED
    dom0.drop(f"/libxl/{DOMID}/device")
    dom0.guest.gone = True
    dom0.put("@releaseDomain", "")
    assert reported(attached) is None
    assert attached.domain.ended() is EndReason.DESTROYED


@pytest.mark.parametrize("stale", [None, EndReason.DESTROYED])
def test_first_end_reason_survives_concurrent_query(
    attached: Attached, monkeypatch: pytest.MonkeyPatch, stale: EndReason | None
) -> None:
    """The engine and the monitor thread both query Xen, and a reboot is visible only briefly."""
    domain = attached.domain
    os.eventfd_write(domain._stop, 1)
    domain._monitor.join()

    def overtaken() -> EndReason | None:
        monkeypatch.setattr(domain, "_find_end", lambda: EndReason.REBOOT)
        assert domain.ended() is EndReason.REBOOT
        return stale

    monkeypatch.setattr(domain, "_find_end", overtaken)
    assert domain.ended() is EndReason.REBOOT


def test_device_change_on_paused_domain_is_reported_after_unpause(
    dom0: Dom0, attach: Callable[..., Attached], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(domains, "PAUSED_POLL", 0.01)
    plug(dom0)
    attached = attach()
    dom0.guest.flags |= xen.lib.XEN_STATE_PAUSED
    dom0.drop(f"/libxl/{DOMID}/device")
    dom0.guest.flags = 0
    assert "xvda (phy:/dev/vg/web) was removed" in str(reported(attached))


# -------------------------------------------------------------------- detach

SHORT = 1  # ns; expires before the first poll


def detached_cleanly(attached: Attached) -> bool:
    """Detach, and return whether nothing is left for the supervisor to clean up."""
    attached.domain.close()
    assert attached.supervisor.detached == (attached.state is None)
    return attached.state is None


def test_close_undoes_all_changes(dom0: Dom0, attached: Attached) -> None:
    attached.domain.enable_dirty_log()
    assert attached.suspend() == 0
    assert detached_cleanly(attached)
    assert attached.supervisor.state_at_stop, "heartbeats stop before the state file is removed"
    assert not dom0.suspended
    assert not dom0.guest.log_on
    assert not dom0.guest.server


def test_engine_without_memory_tracks_it_only_while_the_log_is_enabled(
    dom0: Dom0, attach: Callable[..., Attached]
) -> None:
    attached = attach(memory=False)
    with closing(Mappings(attached.domain.table, NR_PFNS, EXTENT_PAGES * PAGE_SIZE)) as mappings:
        for _ in range(2):
            assert (dom0.guest.log_on, dom0.guest.server, mappings.refresh()) == (False, 0, 0)
            attached.domain.enable_dirty_log()
            assert dom0.guest.log_on
            assert dom0.guest.server
            assert mappings.refresh() == NR_PFNS, "the memory map may have changed meanwhile"
            attached.domain.disable_dirty_log()
    assert attached.domain.ended() is None
    assert detached_cleanly(attached)


def test_disabling_keeps_dirty_log_of_another_process(dom0: Dom0, attached: Attached) -> None:
    attached.domain.enable_dirty_log()
    xen.lib.xen_log_off(dom0.libs, DOMID)
    xen.lib.xen_log_enable(dom0.libs, DOMID)
    with pytest.raises(HypervisorError, match="Cannot disable the dirty log"):
        attached.domain.disable_dirty_log()
    assert (attached.domain.ended(), dom0.guest.log_on) == (EndReason.MOVED, True)


def test_guest_with_a_memory_problem_needs_a_replicated_disk(attach: Callable[..., Attached]) -> None:
    with pytest.raises(UnsupportedGuestError, match="needs a replicated disk"):
        attach(memory=False, memory_problem=Problem("pv-guest", "It is a PV guest."))


def test_persistent_grants_only_exclude_the_memory(dom0: Dom0, attach: Callable[..., Attached]) -> None:
    plug(dom0)
    for end in (FRONTEND, BACKEND):
        dom0.put(f"{end}/feature-persistent", "1")
    domain = attach(info=replace(info_of(), disks={"xvdb": 1 << 20}), memory=False).domain
    assert (getattr(domain.memory_problem, "code", None), domain.unsafe) == ("persistent-grants", [])


def test_isolated_guest_stays_paused_after_close(dom0: Dom0, attached: Attached) -> None:
    assert attached.suspend() == 0
    attached.domain.isolate()
    assert attached.domain.ended() is None
    assert detached_cleanly(attached)
    assert dom0.guest.flags == xen.lib.XEN_STATE_PAUSED, "it is resumed from the suspend, so an unpause lets it run"


def test_final_message_is_handed_to_supervisor(attached: Attached) -> None:
    attached.domain.supervisor.hand_over(End(EndReason.MOVED))
    assert detached_cleanly(attached)
    assert attached.supervisor.final_message == End(EndReason.MOVED)


def test_engine_failure_is_reported_to_supervisor_immediately(attached: Attached) -> None:
    attached.domain.supervisor.report_failure()
    assert attached.supervisor.failure_reported, "immediately, because detaching may be slow"


def test_suspend_state_follows_a_refusal_and_a_late_suspend(dom0: Dom0, attached: Attached) -> None:
    dom0.guest.manner = FREEZES
    state = attached.domain.suspend_state
    for end, result in (
        (dom0.lib.fake_refuse, SuspendState.RUNNING),
        (lambda: dom0.stop(SUSPEND), SuspendState.SUSPENDED),
    ):
        assert attached.suspend(SHORT) == -errno.EINPROGRESS
        assert state() is SuspendState.PENDING
        end()
        assert state() is result
    assert attached.suspend() == attached.resume() == 0
    assert (state(), dom0.guest.resumes) == (SuspendState.RUNNING, 1)


def test_close_with_pending_suspend_leaves_cleanup_to_supervisor(dom0: Dom0, attached: Attached) -> None:
    dom0.guest.manner = ANSWERS_ONLY
    assert attached.suspend(SHORT) == -errno.EINPROGRESS
    assert not detached_cleanly(attached)


@pytest.mark.parametrize("saver", [None, 4711])
def test_suspect_dirty_log_means_moved_only_if_save_is_running(
    attached: Attached, monkeypatch: pytest.MonkeyPatch, saver: int | None
) -> None:
    status = SimpleNamespace(
        foreign=False, thefts=0, suspicions=1, grown=False, emulator_lost=False, suspended=False, late=False
    )
    monkeypatch.setattr(domains.XenDomain, "_status_of", staticmethod(lambda _: status))
    monkeypatch.setattr(migration_detect, "helper_of", lambda domid: saver)
    assert attached.domain.ended() is (EndReason.MOVED if saver else None)


@pytest.mark.parametrize("noticed", [True, False])
def test_late_suspend_with_foreign_request_is_not_resumed(dom0: Dom0, attached: Attached, *, noticed: bool) -> None:
    dom0.guest.manner = ANSWERS_ONLY
    assert attached.suspend(SHORT) == -errno.EINPROGRESS
    dom0.put(NODE, "suspend")  # xl save
    dom0.put(NODE, "")  # the guest's answer
    dom0.stop(SUSPEND)
    if noticed:
        assert attached.suspend() == 0
        assert attached.resume() == -errno.ESHUTDOWN
        assert attached.domain.ended() is EndReason.MOVED
    assert detached_cleanly(attached)
    assert dom0.suspended
    assert dom0.guest.resumes == 0


def test_close_after_move_with_undestroyable_ioreq_server_leaves_it_to_supervisor(
    dom0: Dom0, attached: Attached
) -> None:
    """The guest's vCPUs would block indefinitely, regardless of who controls the guest."""
    dom0.stop(SUSPEND)  # by xl save
    assert attached.suspend() == -errno.EBUSY
    dom0.guest.fail_destroy = errno.EPERM
    assert not detached_cleanly(attached)
    assert dom0.suspended


def test_close_keeps_dirty_log_of_another_process(dom0: Dom0, attached: Attached) -> None:
    """`xl migrate` starts between checkpoints, so the engine has not detected it yet."""
    attached.domain.enable_dirty_log()
    xen.lib.xen_log_off(dom0.libs, DOMID)
    xen.lib.xen_log_enable(dom0.libs, DOMID)
    ended = dom0.guest.logs_ended
    assert detached_cleanly(attached)
    assert attached.domain.ended() is EndReason.MOVED
    assert dom0.guest.log_on
    assert dom0.guest.logs_ended == ended


# -------------------------------------------------------------------- after a dead engine


def test_cleanup_without_xenstored_resumes_guest(
    dom0: Dom0, ops: XenDomainOps, dead: engine_state.SavedEngineState, tmp_path: Path
) -> None:
    """The resume must precede every xenstore access."""
    dom0.stop()
    dom0.guest.no_store = True
    for _ in range(2):  # the second attempt fails as well
        with pytest.raises(HypervisorError, match=r"Broken pipe"):
            cleanup.clean_up(tmp_path, dead, ops)
        assert not dom0.suspended
    assert dom0.guest.resumes == 1


@pytest.fixture
def dead(tmp_path: Path, ops: XenDomainOps) -> engine_state.SavedEngineState:
    """An engine that died after it had asked the guest to suspend, less than a minute ago."""
    state = engine_state.SavedEngineState(UUID, DOMID, HostIdentity("an earlier boot", 1, 1))
    engine_state.store(tmp_path, state)
    engine_state.SuspendMarker(tmp_path, DOMID, late=60.0).close()
    return state


def test_late_suspend_for_dead_engine_is_resumed_by_next_engine(
    dom0: Dom0,
    hypervisor: hypervisors.XenHypervisor,
    dead: engine_state.SavedEngineState,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The guest suspends only after attach() has stopped waiting."""
    monkeypatch.setattr(cleanup, "LATE_SUSPEND", 0.0)
    domain = hypervisor.attach(DOMID)
    assert engine_state.pending_suspend(tmp_path, DOMID) == 60.0
    table = xen.ffi.cast("struct ck_hypervisor *", domain.table)
    dom0.stop(SUSPEND)
    assert table.suspend(table.domain, 10**10) == 0
    assert table.resume(table.domain) == 0
    assert domain.ended() is None
    assert engine_state.pending_suspend(tmp_path, DOMID) == 0.0
    dom0.stop(SUSPEND)  # by another process
    assert table.suspend(table.domain, 10**10) == -errno.EBUSY
    assert domain.ended() is EndReason.MOVED
    domain.close()


def test_late_suspend_during_xl_query_is_resumed_immediately(
    dom0: Dom0,
    hypervisor: hypervisors.XenHypervisor,
    dead: engine_state.SavedEngineState,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(cleanup, "LATE_SUSPEND", 0.0)

    def stops(domid: int) -> xl.XlConfig:
        dom0.stop(SUSPEND)
        return CONFIG

    monkeypatch.setattr(xl, "configuration", stops)
    hypervisor.attach(DOMID).close()
    assert dom0.guest.resumes == 1
    assert not dom0.suspended


def test_late_suspend_during_attach_is_resumed(
    dom0: Dom0,
    hypervisor: hypervisors.XenHypervisor,
    dead: engine_state.SavedEngineState,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(cleanup, "LATE_POLL", 0.0)

    def stops(*_: object) -> bool:
        dom0.stop(SUSPEND)
        return False

    monkeypatch.setattr(XenDomainOps, "foreign_suspend_requested", stops)
    domain = hypervisor.attach(DOMID)
    assert dom0.guest.resumes == 1
    assert engine_state.pending_suspend(tmp_path, DOMID) == 0.0
    domain.close()


def test_pending_suspend_survives_cleanup_and_failed_attach(
    dom0: Dom0,
    hypervisor: hypervisors.XenHypervisor,
    ops: XenDomainOps,
    dead: engine_state.SavedEngineState,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The supervisor cleans up immediately and keeps polling. One attach fails, and the next one succeeds."""
    monkeypatch.setattr(cleanup, "LATE_SUSPEND", 0.0)
    with engine_state.DomainLock(tmp_path, DOMID):
        assert cleanup.clean_up(tmp_path, dead, ops).late == 60.0
    assert cleanup.poll_late_suspend(tmp_path, dead, ops) is None

    with monkeypatch.context() as patched:
        patched.setattr(
            xl, "configuration", Mock(side_effect=HypervisorError("`xl list -l` has not answered within 20 s"))
        )
        with pytest.raises(HypervisorError, match="has not answered"):
            hypervisor.attach(DOMID)
    domain = hypervisor.attach(DOMID)
    assert cleanup.poll_late_suspend(tmp_path, dead, ops) is None, "the new engine may yet fail"
    dom0.stop(SUSPEND)
    table = xen.ffi.cast("struct ck_hypervisor *", domain.table)
    assert table.suspend(table.domain, 10**10) == 0
    assert domain.ended() is None
    domain.close()
    assert not dom0.suspended
    cleanup.remove_stale_state(tmp_path, dead)
    assert engine_state.load(tmp_path, DOMID) is None


def test_attach_during_save_is_refused(
    dom0: Dom0, hypervisor: hypervisors.XenHypervisor, ops: XenDomainOps, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(migration_detect, "helper_of", lambda domid: 4711)
    with pytest.raises(HypervisorError, match=r"being saved or migrated \(process 4711\)"):
        hypervisor.attach(DOMID)


def test_suspend_with_endless_transaction_conflicts_returns_busy(dom0: Dom0, attached: Attached) -> None:
    dom0.guest.broken_in = 1000
    assert attached.suspend() == -errno.EBUSY
    assert dom0.guest.broken_in > 900


def test_withdrawal_with_endless_transaction_conflicts_returns(dom0: Dom0, ops: XenDomainOps) -> None:
    dom0.put(NODE, "suspend")
    dom0.guest.broken_in = 1000
    assert not ops.withdraw_suspend(DOMID)
    assert dom0.guest.broken_in > 900


def test_supervisor_poll_drains_watch_events_and_keeps_their_count(dom0: Dom0, ops: XenDomainOps) -> None:
    assert not ops.foreign_suspend_requested(DOMID)
    dom0.guest.prompt = 50
    for _ in range(20):
        dom0.put(NODE, "")
    ops.query(DOMID)
    assert dom0.lib.fake_unread_events() == 0
    assert ops.foreign_suspend_requested(DOMID)


def test_supervisor_pid_reused_by_another_process_is_not_running() -> None:
    own = identify()
    state = engine_state.SavedEngineState(UUID, DOMID, own, supervisor_pid=own.pid, supervisor_started=own.start_time)
    assert state.supervisor_running
    assert not replace(state, supervisor_started=own.start_time - 1).supervisor_running


def test_admission_privileged_setting_needs_the_secondary_option(
    hypervisor: hypervisors.XenHypervisor, tmp_path: Path
) -> None:
    config = {"xl": xl_config("pvh", {"nics/0/script": "/opt/vif"})}
    info = DomainInfo(UUID, 4, "db", 1, 1, "xen", HostIdentity("another boot", 0, 0), config, disks={"xvda": 1 << 20})
    check = ReadinessCheck(SecondaryOptions(), hypervisor, list)
    assert 'allow-guest-settings = "script=/opt/vif"' in str(check.problem_without_blocking(info))
    assert check.problem(info) == check.problem_without_blocking(info)
    allowing = hypervisors.XenHypervisor(tmp_path, replace(NOTHING, lists=AllowLists(("script=/opt/*",))))
    check = ReadinessCheck(SecondaryOptions(), allowing, list)
    assert check.problem_without_blocking(info) is None
    assert "name=../db" in str(check.problem_without_blocking(replace(info, name="../db")))


def test_cpu_time_is_read_for_each_vcpu(attached: Attached) -> None:
    assert attached.domain.vcpu_times_ns() == [1 << 40, 2 << 40]


def test_vcpu_is_runnable_unless_xen_reports_all_as_blocked(attached: Attached) -> None:
    assert attached.domain.has_runnable_vcpu()
    attached.dom0.guest.flags |= xen.lib.XEN_STATE_BLOCKED
    assert not attached.domain.has_runnable_vcpu()
