"""`checkpointd check` in dom0, on guests that can be protected and on guests that cannot."""

from __future__ import annotations

import io
import json
import os
import re
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from pathlib import Path
from typing import Any

import pytest

from checkpointd.cli import main as cli
from checkpointd.hypervisor.xen.core.lib import Xenstore, open_libs
from checkpointd.hypervisor.xen.recovery import engine_state
from checkpointd.hypervisor.xen.toolstack import autostart
from checkpointd.hypervisor.xen.toolstack import xl as commands
from checkpointd.util.errors import HypervisorError, NoSuchDomainError, UnsupportedGuestError
from checkpointd.util.proc import HostIdentity, boot_id
from tests.support.lab.blkback import persistent_grants
from tests.support.lab.guests import DISK, STORAGE_PATHS, Guest

NAME = "check-me"  # of the guest that most tests share
OTHER = "check-me-too"  # of a second guest that a single test creates
LIMIT = 300.0  # s for one call of xl, and for a guest's kernel to reach its disk; seconds on an idle machine
POLL_INTERVAL = 0.2  # s between two polls


def xl(*argv: str) -> str:
    done = subprocess.run(["xl", *argv], capture_output=True, text=True, timeout=LIMIT)
    assert done.returncode == 0, f"xl {' '.join(argv)}: {done.stderr}"
    return done.stdout.strip()


@contextmanager
def running(name: str, config: str, directory: Path) -> Iterator[int]:
    """Run a guest with this name and configuration, and yield its domid."""
    path = directory / "guest.cfg"
    path.write_text(config)
    xl("create", "-q", str(path))
    try:
        yield int(xl("domid", name))
    finally:
        xl("destroy", name)


@pytest.fixture(scope="module")
def idle(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    """An eligible PVH guest, for tests that leave it unchanged."""
    config = Guest(NAME, pages=64, rate=0).config()
    with running(NAME, config, tmp_path_factory.mktemp("guest")) as domid:
        yield domid


def check(tmp_path: Path, domid: int, *options: str) -> tuple[int, dict[str, list[dict[str, Any]]]]:
    """Return the exit code and the results by name. Runs in this process, because a new one takes 30 s to start."""
    arguments = [
        *("check", "--json", "--domid", str(domid), "--hypervisor", "xen"),
        *("--run-dir", str(tmp_path / "run"), "--state-dir", str(tmp_path / "state"), *options),
    ]
    output = io.StringIO()
    with redirect_stdout(output):
        code = cli.main(arguments)
    document = json.loads(output.getvalue())
    assert document["exit_code"] == code
    items: dict[str, list[dict[str, Any]]] = {}
    for item in document["items"]:
        items.setdefault(item["name"], []).append(item)
    return code, items


def refused(items: dict[str, list[dict[str, Any]]]) -> set[str]:
    return {name for name, found in items.items() for item in found if item["verdict"] == "refused"}


def test_check_pvh_guest_passes_without_side_effects(tmp_path: Path, idle: int) -> None:
    for _ in range(2):  # the second run shows that the first has disabled the dirty log again
        code, items = check(tmp_path, idle)
        assert code == 0, refused(items)
        assert items["type"][0]["message"].startswith("PVH.")
        assert items["dirty log"][0]["message"] == "Available."
        assert items["output"][0]["verdict"] == items["memory"][0]["verdict"] == "ok"
        assert items["secondary"][0]["verdict"] == "unknown"


def test_check_paused_or_missing_guest_is_refused(tmp_path: Path, idle: int) -> None:
    xl("pause", NAME)
    try:
        code, items = check(tmp_path, idle)
    finally:
        xl("unpause", NAME)
    assert (code, refused(items)) == (HypervisorError.exit_code, {"state"})
    code, items = check(tmp_path, 4000)
    assert (code, refused(items)) == (NoSuchDomainError.exit_code, {"domain"})
    assert NAME in items["domain"][0]["message"]  # it lists the existing domains


def test_check_state_of_a_dead_engine_is_a_warning(tmp_path: Path, idle: int) -> None:
    gone = HostIdentity(boot_id(), os.getpid(), 1)  # no process with this PID started at that time
    uuid = xl("list", "-v", NAME).split()[-1]
    engine_state.store(tmp_path / "run", engine_state.SavedEngineState(uuid, idle, gone))
    code, items = check(tmp_path, idle)
    assert code == 0
    assert items["engine"][0]["verdict"] == "warning"
    assert f"checkpointd recover --domid {idle}" in items["engine"][0]["hint"]


def test_check_autostart_guest_is_reported(tmp_path: Path, idle: int) -> None:
    autostart.AUTOSTART.mkdir(exist_ok=True)
    entry = autostart.AUTOSTART / "check-me.cfg"
    entry.write_text(Guest(NAME).config())
    try:
        code, items = check(tmp_path, idle)
    finally:
        entry.unlink()
    assert code == 0
    assert str(entry) in items["autostart"][0]["message"]


def check_with_secondary(tmp_path: Path, domid: int, *options: str) -> tuple[int, dict[str, list[dict[str, Any]]]]:
    """Run check() with a secondary on this host. That is no real configuration, but runs all its checks on real Xen."""
    secondary = subprocess.Popen(
        [
            *("checkpointd", "secondary", "--no-metrics", "--unsafe-no-fencing", "--storage-paths", STORAGE_PATHS),
            *("--receive-buffer", "64MiB"),  # the lab's dom0 has 1 GiB in all
            *("--run-dir", str(tmp_path / "run"), "--state-dir", str(tmp_path / "state")),
        ],
        stderr=subprocess.DEVNULL,
    )
    try:
        deadline = time.monotonic() + LIMIT
        code, items = check(tmp_path, domid, "--secondary", "127.0.0.1:10946:10947", *options)
        while "ports" not in items or items["ports"][0]["verdict"] != "ok":
            assert time.monotonic() < deadline, items
            code, items = check(tmp_path, domid, "--secondary", "127.0.0.1:10946:10947", *options)
    finally:
        secondary.terminate()
        secondary.wait(LIMIT)
    return code, items


def test_estimate_frees_the_dirty_log_and_keeps_the_reboot_action(tmp_path: Path) -> None:
    with running(OTHER, Guest(OTHER, pages=64, rate=0).config(), tmp_path) as domid:
        deadline = time.monotonic() + LIMIT
        while "pause" not in (items := check_with_secondary(tmp_path, domid, "--estimate")[1]):  # it is still booting
            assert time.monotonic() < deadline, items["estimate"]
        items = check(tmp_path, domid)[1]
        assert [items[name][0]["verdict"] for name in ("state", "engine", "dirty log")] == ["ok"] * 3
        xl("reboot", OTHER)
        deadline = time.monotonic() + LIMIT
        while not re.search(rf"^{OTHER} +(?!{domid} )\d+ .* [r-][b-]---- ", xl("list"), re.MULTILINE):
            assert time.monotonic() < deadline, xl("list")
            time.sleep(POLL_INTERVAL)


def test_check_writable_disk_needs_the_unsafe_option_and_output_is_buffered(tmp_path: Path) -> None:
    config = Guest(OTHER, pages=64, rate=0, network=True, disk=True).config()
    with running(OTHER, config.replace("access=ro", "access=rw"), tmp_path) as domid:
        code, items = check(tmp_path, domid)
        assert (code, refused(items)) == (UnsupportedGuestError.exit_code, {"disk"})
        assert f"buffered at vif{domid}.0 in dom0" in items["output"][0]["message"]
        code, items = check(tmp_path, domid, "--unsafe-disk")
        assert (code, refused(items)) == (0, set())
        assert items["disk"][0]["verdict"] == "warning"


@pytest.mark.parametrize("persistent", [False, True])
def test_check_read_only_disk_passes_only_without_persistent_grants(tmp_path: Path, persistent: bool) -> None:
    config = Guest(OTHER, pages=64, rate=0, disk=True, persistent_grants=persistent).config()
    with persistent_grants(enabled=True), running(OTHER, config, tmp_path) as domid:
        connected(domid)
        code, items = check(tmp_path, domid, "--unsafe-disk")
    if persistent:
        assert (code, refused(items)) == (UnsupportedGuestError.exit_code, {"disk"})
        assert "persistent grants" in items["disk"][0]["message"]
    else:
        assert (code, refused(items)) == (0, set())
        assert DISK in items["disk"][0]["message"]


def connected(domid: int) -> None:
    """Wait until the guest's disk is connected. Only then have both ends published their features."""
    store = Xenstore(open_libs())
    try:
        top = f"/local/domain/{domid}/device/vbd"
        deadline = time.monotonic() + LIMIT
        while not (ids := store.list(top)) or store.read(f"{top}/{ids[0]}/state") != "4":
            assert time.monotonic() < deadline, "the guest's disk is never connected"
            time.sleep(POLL_INTERVAL)
    finally:
        store.close()


def test_check_hvm_guest_whose_device_model_could_not_be_restored_is_refused(tmp_path: Path) -> None:
    (disk := tmp_path / "disk").write_bytes(bytes(1 << 20))
    config = f'name="{OTHER}"; type="hvm"; memory=64; vnc=0; disk=["{disk},raw,hda,rw"]'
    with running(OTHER, f'{config}; vcpus=1; maxvcpus=2; device_model_user="nobody"\n', tmp_path) as domid:
        code, items = check(tmp_path, domid, "--unsafe-disk")
    reasons = str([items[name] for name in refused(items)])
    assert code == UnsupportedGuestError.exit_code
    assert "maxvcpus above vcpus" in reasons
    assert "device_model_user" in reasons


def test_check_pv_guest_is_refused_with_the_reason(tmp_path: Path) -> None:
    config = Guest(OTHER, pages=64, rate=0).config().replace('type="pvh"', 'type="pv"')
    with running(OTHER, config, tmp_path) as domid:
        assert commands.configuration(domid).kind == "pv"
        code, items = check(tmp_path, domid)
    # Early Debian builds of Xen 4.17 have no shadow paging; later ones do.
    capable = xl("info", "virt_caps").split()
    assert (code, refused(items)) == (
        UnsupportedGuestError.exit_code,
        {"type"} if "shadow" in capable else {"type", "dirty log"},
    )
    assert "shadow paging" in items["type"][0]["message"]
    assert "shadow" in capable or "shadow paging" in items["dirty log"][0]["message"]
