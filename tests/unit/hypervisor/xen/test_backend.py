"""Parts of the Xen backend that run without Xen: version detection, xl queries, domain flags and library loading."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import _cffi_backend
import pytest

from checkpointd.devices.net.base import NullOutput
from checkpointd.hypervisor.base import EndReason
from checkpointd.hypervisor.xen.core import versions
from checkpointd.hypervisor.xen.core.lib import end_reason, ffi, lib, open_libs
from checkpointd.hypervisor.xen.toolstack import xl
from checkpointd.util.errors import HypervisorError, NoSuchDomainError
from tests.support.fakes.scripts import script

# -------------------------------------------------------------------- version detection


def sysfs(directory: Path, **files: str) -> Path:
    (directory / "version").mkdir()
    (directory / "properties").mkdir()
    facts = {"type": "xen", "version/major": "4", "version/minor": "17", "properties/features": "8c5"}
    for name, text in {**facts, **files}.items():
        (directory / name).write_text(text + "\n")
    return directory


def test_running_release_is_read_from_sysfs(tmp_path: Path) -> None:
    version = versions.running(sysfs(tmp_path))
    assert (str(version), version.tested) == ("4.17", True)


@pytest.mark.parametrize(("features", "dom0"), [("8c5", True), ("00000705", False), ("?", False)])
def test_is_dom0_follows_xen_feature_flag(tmp_path: Path, features: str, *, dom0: bool) -> None:
    assert versions.is_dom0(sysfs(tmp_path, **{"properties/features": features})) is dom0


def test_is_dom0_without_xen_is_false(tmp_path: Path) -> None:
    assert not versions.is_dom0(tmp_path / "nowhere")


@pytest.mark.parametrize("files", [{"type": "kvm"}, {"version/minor": "unstable"}, {"version/major": ""}])
def test_running_without_xen_raises(tmp_path: Path, files: dict[str, str]) -> None:
    with pytest.raises(HypervisorError, match="dom0 of a Xen host"):
        versions.running(sysfs(tmp_path, **files))
    with pytest.raises(HypervisorError, match="dom0 of a Xen host"):
        versions.running(tmp_path / "nowhere")


@pytest.mark.parametrize("system", ["xcp-ng", "xenenterprise"])
def test_xapi_host_is_refused(monkeypatch: pytest.MonkeyPatch, system: str) -> None:
    monkeypatch.setattr(versions, "running", lambda: versions.XenVersion(4, 17))
    monkeypatch.setattr("platform.freedesktop_os_release", lambda: {"ID": system})
    with pytest.raises(HypervisorError, match=r"XCP-ng.*xenopsd shuts down"):
        open_libs()


def test_release_before_the_oldest_is_refused() -> None:
    with pytest.raises(HypervisorError, match=r"4\.9 is older than 4\.17"):
        versions.require_supported(versions.XenVersion(4, 9))
    for release in ((4, 17), (4, 99), (5, 0)):
        versions.require_supported(versions.XenVersion(*release))


@pytest.mark.parametrize("missing", ["libxenctrl.so.4.17", "xc_interface_open"])
def test_libs_open_names_missing_library_or_function(tmp_path: Path, missing: str) -> None:
    if missing.startswith("xc_"):
        for name in [
            "libxenctrl.so.4.17",
            "libxenguest.so.4.17",
            "libxenforeignmemory.so.1",
            "libxenevtchn.so.1",
            "libxendevicemodel.so.1",
            "libxenstore.so.4",
        ]:
            # Any loadable library without Xen's functions will do.
            (tmp_path / name).symlink_to(_cffi_backend.__file__)
    error = ffi.new("char[512]")
    assert lib.xen_libs_open(4, 17, str(tmp_path).encode(), error, len(error)) == ffi.NULL
    assert missing in ffi.string(error).decode()


# -------------------------------------------------------------------- xl queries

LISTING: list[dict[str, Any]] = [
    {
        "domid": 3,
        "config": {
            "c_info": {"type": "pvh", "name": "web", "uuid": "5d1caca9-5ecd-42fe-9eba-28c33703ee01"},
            "b_info": {"max_vcpus": 1},
        },
    }
]


def test_configuration_is_read_from_xl_list(tmp_path: Path) -> None:
    program = script(tmp_path / "xl", f"[ \"$*\" = 'list -l 3' ] && echo '{json.dumps(LISTING)}'")
    found = xl.configuration(3, xl=program)
    assert json.loads(found.text) == LISTING[0]["config"]
    assert (found.kind, found.vnuma_nodes, found.nested) == ("pvh", 0, False)


def test_parse_extracts_unsupported_settings() -> None:
    config = json.loads(json.dumps(LISTING))
    config[0]["config"]["b_info"] |= {"vnuma_nodes": [{}, {}], "nested_hvm": "True"}
    found = xl.XlConfig.parse(json.dumps(config), 3)
    assert found is not None
    assert (found.vnuma_nodes, found.nested) == (2, True)


@pytest.mark.parametrize("listing", ["", '{"domid": 3}', '[{"domid": 3}]', '[{"domid": 3, "config": {}}]'])
def test_parse_of_malformed_listing_raises(listing: str) -> None:
    with pytest.raises(HypervisorError, match="xl list -l 3"):
        xl.XlConfig.parse(listing, 3)


def test_configuration_waits_for_domain_under_construction(tmp_path: Path) -> None:
    """xl lists a domain only when it is complete. Protection restarts earlier than that after a reboot."""
    program = script(
        tmp_path / "xl", f"[ -e {tmp_path}/complete ] || {{ echo '[]'; exit 0; }}; echo '{json.dumps(LISTING)}'"
    )
    waits: list[float] = []

    def sleep(seconds: float) -> None:
        waits.append(seconds)
        if len(waits) == 2:
            (tmp_path / "complete").touch()

    assert xl.configuration(3, xl=program, sleep=sleep).kind == "pvh"
    assert waits == [xl.CREATION_POLL] * 2


def test_configuration_of_unlisted_domain_times_out(tmp_path: Path) -> None:
    times = iter([0.0, 1.0, xl.CREATION_TIMEOUT])
    with pytest.raises(HypervisorError, match="not created by xl"):
        xl.configuration(3, xl=script(tmp_path / "xl", "echo '[]'"), clock=lambda: next(times), sleep=lambda _: None)


@pytest.mark.parametrize(
    ("body", "kind", "message"),
    [
        ("echo 'libxl: error: Domain 3 does not exist.' >&2; exit 1", NoSuchDomainError, "no domain 3"),
        ("echo 'cannot open privcmd' >&2; exit 2", HypervisorError, "cannot open privcmd"),
        ("exit 7", HypervisorError, "exit code 7"),
        ("exec cat /proc/self/fd/0 /dev/zero > /dev/null", HypervisorError, "within"),
    ],
)
def test_configuration_reports_xl_error(tmp_path: Path, body: str, kind: type, message: str) -> None:
    limit = 0.5 if message == "within" else 20
    with pytest.raises(kind, match=message):
        xl.configuration(3, xl=script(tmp_path / "xl", body), timeout=limit, wait_for=limit)


def test_configuration_waits_for_slow_xl(tmp_path: Path) -> None:
    """xl is slow on a host that starts sixty guests simultaneously."""
    program = script(tmp_path / "xl", f"sleep 0.3; echo '{json.dumps(LISTING)}'")
    assert xl.configuration(3, xl=program, timeout=0.01).kind == "pvh"


def test_configuration_without_xl_names_package(tmp_path: Path) -> None:
    with pytest.raises(HypervisorError, match="xen-utils"):
        xl.configuration(3, xl=str(tmp_path / "xl"))


# -------------------------------------------------------------------- domain flags

DYING, SHUTDOWN = lib.XEN_STATE_DYING, lib.XEN_STATE_SHUTDOWN


@pytest.mark.parametrize(
    ("flags", "end"),
    [
        (lib.XEN_STATE_HVM, None),
        (lib.XEN_STATE_PAUSED, None),
        (SHUTDOWN | lib.XEN_SHUTDOWN_SUSPEND << 16, None),
        (SHUTDOWN | lib.XEN_SHUTDOWN_SUSPEND << 16 | DYING, EndReason.DESTROYED),
        (DYING, EndReason.DESTROYED),
        (SHUTDOWN | lib.XEN_SHUTDOWN_POWEROFF << 16, EndReason.POWEROFF),
        (SHUTDOWN | lib.XEN_SHUTDOWN_POWEROFF << 16 | DYING, EndReason.POWEROFF),
        (SHUTDOWN | lib.XEN_SHUTDOWN_REBOOT << 16, EndReason.REBOOT),
        (SHUTDOWN | lib.XEN_SHUTDOWN_CRASH << 16, EndReason.CRASH),
        (SHUTDOWN | lib.XEN_SHUTDOWN_WATCHDOG << 16 | DYING, EndReason.CRASH),
        (SHUTDOWN | 200 << 16, EndReason.CRASH),
    ],
)
def test_end_reason_follows_domain_flags(flags: int, end: EndReason | None) -> None:
    assert end_reason(flags) is end
    info = ffi.new("struct xen_dominfo *", {"flags": flags})
    assert lib.xen_is_ended(info) == (end is not None)  # the C code agrees
    suspended = bool(flags & SHUTDOWN) and flags >> 16 & 0xFF == lib.XEN_SHUTDOWN_SUSPEND
    assert lib.xen_is_suspended(info) == (suspended and not flags & DYING)


def test_null_output_buffers_nothing() -> None:
    output = NullOutput()
    output.release(1)
    output.unplug()
    assert not output.stats().buffering
    assert output.stats().buffered_packets == 0
