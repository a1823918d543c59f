"""The parts of a preflight's look at a Xen host that need no such host."""

from __future__ import annotations

import ctypes
import errno
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from checkpointd.hypervisor.xen import inspection
from checkpointd.hypervisor.xen.inspection import cpu_policy
from checkpointd.hypervisor.xen.toolstack.autostart import starts_at_boot

UUID = "12345678-1234-4234-8234-123456789abc"


def test_features_are_in_the_order_of_xens_feature_sets() -> None:
    leaves = {
        (0x0, 0): {"a": 0xD},
        (0x80000000, 0): {"a": 0x80000021},
        (0x1, 0): {"c": 11, "d": 10},
        (0x80000001, 0): {"c": 13, "d": 1 << 29},
        (0xD, 1): {"a": 14},
        (0x7, 0): {"a": 2, "b": 15, "c": 16, "d": 19},
        (0x80000008, 0): {"b": 18},
        (0x7, 1): {"a": 20, "c": 24},
        (0x80000021, 0): {"a": 21, "c": 31},
    }
    policy = cpu_policy(leaves, 30 << 32 | 29)
    assert policy.features == (*(10, 11, 1 << 29, 13, 14, 15, 16, 0, 18, 19, 20, 21, 0, 0, 24, 0), *(29, 30, 31))
    assert policy.leaves == (0xD, 2, 0x80000021)


def test_what_amd_repeats_counts_once() -> None:
    """Xen 4.17 gave these bits for a guest on a QEMU CPU. The word's own feature set is 0x20100800."""
    assert cpu_policy({(0x80000001, 0): {"d": 0x2193FBFD}}, 0).features[2] == 0x20100800


@pytest.mark.parametrize(
    ("line", "found"),
    [
        ('name = "web"', True),
        ("name='web'", True),
        (f'uuid="{UUID.upper()}"', True),
        ('name = "web2"', False),
        ('# name = "web"', False),
        ('kernel = "/web"', False),
        (f"<domain type='xen'><title>web</title>\n  <uuid>{UUID}</uuid>", True),  # libvirt's
        ("  <name>web</name>", True),
        ("  <name>web2</name>", False),
    ],
)
def test_guests_that_start_at_boot_are_found_by_name_or_uuid(tmp_path: Path, line: str, found: bool) -> None:
    (tmp_path / "a.cfg").write_text('name = "other"\n')
    entry = tmp_path / "b.cfg"
    entry.write_text(f"memory = 160\n{line}\n")
    assert starts_at_boot(UUID, "web", [tmp_path / "missing", tmp_path]) == (entry if found else None)


def test_a_guest_that_was_saved_when_the_host_was_shut_down_starts_at_boot(tmp_path: Path) -> None:
    assert starts_at_boot(UUID, "web", [], tmp_path) is None
    (tmp_path / "web").touch()
    assert starts_at_boot(UUID, "web", [], tmp_path) == tmp_path / "web"
    assert starts_at_boot(UUID, "", [], tmp_path) is None


def test_nothing_starts_at_boot_where_there_is_nothing(tmp_path: Path) -> None:
    assert starts_at_boot(UUID, "web", [tmp_path / "missing"]) is None
    (tmp_path / "a.cfg").write_text('name = ""\n')
    assert starts_at_boot(UUID, "", [tmp_path]) is None


class Log:
    """A domain's dirty log, as Xen has it; and what is called meanwhile."""

    def __init__(self, then: Callable[[], None] = lambda: None, error: int = 0) -> None:
        self.on = False
        self.calls: list[int] = []
        self._then = then  # after each call
        self._error = error

    def control(self, _handle: object, _domid: int, what: int, *_: object) -> int:
        self.calls.append(what)
        if error := self._error or (errno.EINVAL if what == inspection._LOG_ENABLE and self.on else 0):
            ctypes.set_errno(error)
            return -1
        self.on = what == inspection._LOG_ENABLE
        self._then()
        return 0

    def trouble(self) -> str:
        xen = SimpleNamespace(ctrl=SimpleNamespace(xc_shadow_control=self.control), handle=None)
        return inspection._log_trouble(cast("inspection._Xen", xen), 4)


@pytest.fixture
def savers(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Processes that save the domain."""
    found: list[int] = []
    monkeypatch.setattr(
        "checkpointd.hypervisor.xen.toolstack.migration_detect.helper_of", lambda _: found[0] if found else None
    )
    return found


def test_the_dirty_log_is_tried_and_ended_again(savers: list[int]) -> None:
    log = Log()
    assert log.trouble() == ""
    assert not log.on
    assert savers == []


@pytest.mark.usefixtures("savers")
def test_a_log_that_somebody_has_stays_his() -> None:
    log = Log()
    log.on = True
    assert "broken off" in log.trouble()
    assert log.on


@pytest.mark.usefixtures("savers")
def test_a_xen_that_has_no_log_for_pv_guests_is_told() -> None:
    """Xen answers so where it was built without shadow paging."""
    assert "built with shadow paging" in Log(error=errno.EOPNOTSUPP).trouble()


def test_the_log_of_a_guest_that_is_saved_is_not_tried(savers: list[int]) -> None:
    savers.append(77)
    log = Log()
    assert "process 77" in log.trouble()
    assert log.calls == []


def test_a_save_that_begins_meanwhile_keeps_its_log(savers: list[int]) -> None:
    log = Log(then=lambda: savers.append(77))
    assert "process 77" in log.trouble()
    assert log.calls == [inspection._LOG_ENABLE]
    assert log.on
