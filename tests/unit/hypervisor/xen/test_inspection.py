"""The parts of the Xen host inspection that run without Xen."""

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
from checkpointd.util.problem import Problem

UUID = "12345678-1234-4234-8234-123456789abc"


def test_cpu_policy_orders_words_like_xen_feature_sets() -> None:
    leaves = {
        (0x0, 0): {"a": 0xD, "b": 7},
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
    assert policy.features == (10, 11, 1 << 29, 13, 14, 15, 16, 0, 18, 19, 20, 21, 0, 0, 24, 0, 31)
    assert (policy.leaves, policy.vendor, policy.arch_caps) == ((0xD, 2, 0x80000021), 7, 30 << 32 | 29)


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
def test_starts_at_boot_matches_name_or_uuid(tmp_path: Path, line: str, found: bool) -> None:
    (tmp_path / "a.cfg").write_text('name = "other"\n')
    entry = tmp_path / "b.cfg"
    entry.write_text(f"memory = 160\n{line}\n")
    assert starts_at_boot(UUID, "web", [tmp_path / "missing", tmp_path]) == (entry if found else None)


def test_starts_at_boot_finds_xendomains_save_file(tmp_path: Path) -> None:
    assert starts_at_boot(UUID, "web", [], tmp_path) is None
    (tmp_path / "web").touch()
    assert starts_at_boot(UUID, "web", [], tmp_path) == tmp_path / "web"
    assert starts_at_boot(UUID, "", [], tmp_path) is None


def test_starts_at_boot_without_matching_file_is_none(tmp_path: Path) -> None:
    assert starts_at_boot(UUID, "web", [tmp_path / "missing"]) is None
    (tmp_path / "a.cfg").write_text('name = ""\n')
    assert starts_at_boot(UUID, "", [tmp_path]) is None


class Log:
    """A fake of a domain's dirty log, which records the calls."""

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

    def probe(self) -> Problem | None:
        xen = SimpleNamespace(ctrl=SimpleNamespace(xc_shadow_control=self.control), handle=None)
        return inspection._probe_dirty_log(cast("inspection._Xen", xen), 4)


@pytest.fixture
def savers(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Processes that save the domain."""
    found: list[int] = []
    monkeypatch.setattr(
        "checkpointd.hypervisor.xen.core.migration_detect.helper_of", lambda _: found[0] if found else None
    )
    return found


def test_dirty_log_probe_disables_log_again(savers: list[int]) -> None:
    log = Log()
    assert log.probe() is None
    assert not log.on
    assert savers == []


@pytest.mark.usefixtures("savers")
def test_dirty_log_probe_keeps_log_in_use() -> None:
    log = Log()
    log.on = True
    assert "was interrupted" in str(log.probe())
    assert log.on


@pytest.mark.usefixtures("savers")
def test_dirty_log_probe_reports_missing_support() -> None:
    """The error of a Xen without shadow paging, for a PV guest."""
    assert "built with shadow paging" in str(Log(error=errno.EOPNOTSUPP).probe())


def test_dirty_log_probe_during_save_makes_no_call(savers: list[int]) -> None:
    savers.append(77)
    log = Log()
    assert "process 77" in str(log.probe())
    assert log.calls == []


def test_dirty_log_probe_keeps_log_of_save_that_starts_concurrently(savers: list[int]) -> None:
    log = Log(then=lambda: savers.append(77))
    assert "process 77" in str(log.probe())
    assert log.calls == [inspection._LOG_ENABLE]
    assert log.on
