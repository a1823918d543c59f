"""Operations on a Xen domain without attaching to it, as used by cleanup, the supervisor and the restorer."""

from __future__ import annotations

import ctypes
import mmap
from contextlib import closing
from pathlib import Path

import pytest

from checkpointd.hypervisor.base import EndReason
from checkpointd.hypervisor.xen.core import lib as xen
from checkpointd.hypervisor.xen.core import migration_detect
from checkpointd.hypervisor.xen.recovery.cleanup import XenDomainOps
from checkpointd.hypervisor.xen.restore.domains import LocalXenDomains
from checkpointd.hypervisor.xen.toolstack import lifecycle
from checkpointd.native import Bitmap, address_of
from checkpointd.util.errors import HypervisorError
from tests.support.fakes.dom0 import NR_PFNS, RAM, SUSPEND, UUID, Dom0
from tests.support.fakes.libxen import DOMID, NODE

OTHER = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"


def test_stopped_domain_follows_xen_state(dom0: Dom0, tmp_path: Path) -> None:
    ops = lifecycle.XlToolstack(dom0.libs, tmp_path)
    assert ops.stopped(DOMID, UUID) is None, "it is running"
    dom0.stop(1)
    assert ops.stopped(DOMID, UUID) == lifecycle.StoppedDomain(1, paused=False)
    assert ops.stopped(DOMID, OTHER) is None, "the domid was reused"
    dom0.guest.flags |= xen.lib.XEN_STATE_PAUSED
    assert ops.stopped(DOMID, UUID) == lifecycle.StoppedDomain(1, paused=True)
    dom0.guest.flags |= xen.lib.XEN_STATE_DYING
    assert ops.stopped(DOMID, UUID) is None


@pytest.mark.parametrize(
    ("reason", "end"), [(0, EndReason.POWEROFF), (5, EndReason.REBOOT), (200, EndReason.CRASH), (SUSPEND, None)]
)
def test_query_reports_same_end_reason_as_engine(
    dom0: Dom0, ops: XenDomainOps, reason: int, end: EndReason | None
) -> None:
    """This includes a soft reset and an unknown shutdown code."""
    dom0.stop(reason)
    seen = ops.query(DOMID)
    assert seen is not None
    assert (seen.uuid, seen.ended, seen.suspended) == (UUID, end, end is None)


def test_pages_are_freed_populated_and_mapped(dom0: Dom0) -> None:
    dom0.guest.shell = True
    pfns = Bitmap(NR_PFNS)
    pfns.add(3, 4)
    with closing(LocalXenDomains(dom0.libs)) as domains, mmap.mmap(-1, 4 * 4096) as view:
        for _ in range(2):
            domains.free_pages(DOMID, pfns)
            assert dom0.guest.tot_pages == RAM - 4
        with pytest.raises(HypervisorError, match="pfn 0x3 cannot be mapped"):
            domains.map_pages(DOMID, range(3, 7), address_of(view))
        domains.populate(DOMID, range(3, 7))
        domains.map_pages(DOMID, range(3, 7), address_of(view))
        view[4096:4104] = (77).to_bytes(8, "little")
        assert (dom0.guest.tot_pages, dom0.lib.fake_value(4)) == (RAM, 77)


@pytest.mark.parametrize(
    ("target", "left"),
    [
        ("5120", "5120"),  # KiB
        ("6144", "3072"),  # rounded down to MiB
        ("3000", "3000"),
        ("1024", "3072"),
        (None, None),
    ],
)
def test_set_memory_sets_balloon_to_current_size(dom0: Dom0, target: str | None, left: str | None) -> None:
    if target is not None:
        dom0.put(f"/local/domain/{DOMID}/memory/target", target)
    incoming = LocalXenDomains(dom0.libs)
    incoming.set_memory(DOMID, 900)  # 3600 KiB
    assert incoming._store.read(f"/local/domain/{DOMID}/memory/target") == left
    assert dom0.guest.max_pages == max(900, (int(left or 0) + 1024) // 4)
    incoming.close()


def test_foreign_suspend_request_is_detected_even_after_guest_acknowledged_it(dom0: Dom0, ops: XenDomainOps) -> None:
    dom0.put(NODE, "suspend")
    assert ops.withdraw_suspend(DOMID)
    assert not ops.foreign_suspend_requested(DOMID)
    dom0.put(NODE, "poweroff")
    assert not ops.foreign_suspend_requested(DOMID)
    dom0.put(NODE, "")  # the guest's answer
    assert not ops.foreign_suspend_requested(DOMID)
    dom0.put(NODE, "suspend")
    assert ops.foreign_suspend_requested(DOMID)
    dom0.put(NODE, "")
    assert ops.foreign_suspend_requested(DOMID), "it stays so"
    assert not ops.withdraw_suspend(DOMID)
    dom0.put(NODE, "suspend")
    dom0.put(NODE, "")
    assert ops.foreign_suspend_requested(DOMID), "requested and acknowledged between two polls"


def process(proc: Path, pid: int, *words: str) -> None:
    (proc / str(pid)).mkdir()
    (proc / str(pid) / "status").write_bytes(Path("/proc/self/status").read_bytes())
    if words:
        (proc / str(pid) / "exe").symlink_to(words[0])
    (proc / str(pid) / "cmdline").write_bytes(b"".join(word.encode() + b"\0" for word in words))


def test_helper_of_finds_save_helper_of_domain(tmp_path: Path) -> None:
    (tmp_path / "self").mkdir()
    (tmp_path / "17").mkdir()  # is exiting
    process(tmp_path, 18)  # a kernel thread or zombie
    process(tmp_path, 19, "xl", "save", "4", "file")
    process(tmp_path, 20, "/usr/lib/xen/bin/libxl-save-helper", "--restore-domain", "9", "8", "4", "1")
    process(tmp_path, 21, "/usr/lib/xen/bin/libxl-save-helper", "--save-domain", "9", "4", "14", "1")
    assert migration_detect.helper_of(DOMID, tmp_path) is None
    process(tmp_path, 22, "/usr/lib/xen/bin/libxl-save-helper", "--save-domain", "9", "8", "4", "1")
    assert migration_detect.helper_of(DOMID, tmp_path) == 22
    assert migration_detect.helper_of(14, tmp_path) == 21


def test_migrated_away_domain_belongs_to_xl(dom0: Dom0, ops: XenDomainOps) -> None:
    assert ops.foreign_saver(DOMID) is None
    dom0.put(f"/local/domain/{DOMID}/name", "shop--migratedaway")
    assert "xl migrate" in (ops.foreign_saver(DOMID) or "")


def test_map_present_marks_only_pages_with_memory(dom0: Dom0) -> None:
    dom0.guest.shell = True
    hole = Bitmap(NR_PFNS)
    hole.add(3, 2)
    with closing(LocalXenDomains(dom0.libs)) as domains:
        domains.free_pages(DOMID, hole)
        assert domains.map_present(DOMID, range(3, 5)) is None
        mapping = domains.map_present(DOMID, range(2, 6))
    assert mapping is not None
    address, present = mapping
    assert list(present) == [1, 0, 0, 1]
    assert ctypes.c_uint64.from_address(address + 3 * 4096).value == dom0.lib.fake_value(5)
    xen.lib.xen_unmap_range(address, len(present))
