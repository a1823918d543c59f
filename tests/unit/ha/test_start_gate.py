"""The start gate on a real state directory, and its hook for Xen's network scripts."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.admin import ownership_overrides
from checkpointd.cli.main import main
from checkpointd.daemon import host_config
from checkpointd.ha import start_gate
from checkpointd.ha.ownership import Copy, FailoverPhase, FailoverRecord, Ownership
from checkpointd.ha.start_rules import RefusalCode
from checkpointd.secondary.disk.baselines import Baselines
from checkpointd.util.errors import OwnershipError, StateError, VolumeError
from checkpointd.util.problem import Problem
from tests.support import ROOT
from tests.support.examples.records import failed_over
from tests.support.fakes.scripts import script
from tests.support.fakes.xenstore import FakeXenstore
from tests.support.rigs.owned_host import WEB, OwnedHost

SHOP = "7a2d2ce5-6d0c-4c52-9a53-1c1f6f7d0a12"
HOOK = ROOT / "deploy/xen/checkpointd.hook"
REPLICA = Problem(RefusalCode.REPLICA, "It has a replica")
RUNNING = Problem(RefusalCode.RUNNING, "It runs there")


@pytest.fixture
def host(tmp_path: Path) -> OwnedHost:
    return OwnedHost(tmp_path)


@pytest.fixture
def peer(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """The query to the secondary, which has no objection unless the test sets one."""
    query = Mock(return_value=None)
    monkeypatch.setattr(start_gate, "query_peer", query)
    monkeypatch.setattr(start_gate, "RETRY", 0)
    monkeypatch.setattr(start_gate, "RETRY_LATER", 0)
    return query


def test_admit_unprotected_guest_without_disks_stores_nothing(host: OwnedHost) -> None:
    start_gate.admit(host.records, WEB, "web", "domain", {})
    assert host.records.records() == []


def test_admit_devices_of_one_domain_share_a_generation(host: OwnedHost, peer: Mock) -> None:
    host.protect()
    before = host.record.generations
    (data := host.state_dir / "data.img").touch()
    for disks in ({"xvda": host.image}, {"xvdb": data}, {}):
        start_gate.admit(host.records, WEB, "web", "next domain", disks)
    assert sorted(volume.disk for volume in host.record.volumes) == ["xvda", "xvdb"]
    assert (host.record.generations[:-1], host.record.replicated, peer.call_count) == (before, False, 1)


def test_admit_refuses_a_guest_that_was_offered_to_the_peer_after_its_consent(host: OwnedHost, peer: Mock) -> None:
    host.protect()
    standby = host.record.peer
    assert standby is not None
    for _ in range(2):  # the second offer changes only the term
        with pytest.raises(OwnershipError, match="switched over"):
            start_gate.admit(
                host.records,
                WEB,
                "web",
                "next",
                {"xvda": host.image},
                prepare=lambda: host.change(lambda old: old.offered_to(standby)),
            )
    host.boot()
    assert peer.call_count == 3


def test_admit_peer_objects_prepares_and_stores_nothing(host: OwnedHost, peer: Mock) -> None:
    host.protect()
    before, prepare, peer.return_value = host.record, Mock(), RUNNING
    with pytest.raises(OwnershipError, match="It runs there"):
        start_gate.admit(host.records, WEB, "web", "next", {"xvda": host.image}, patience=60, prepare=prepare)
    assert (host.record, prepare.called, peer.call_count) == (before, False, 1)


def test_admit_secondary_not_listening_refuses_only_while_it_may_have_failed_over(host: OwnedHost) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        host.protect(closed.getsockname()[1])
        with pytest.raises(OwnershipError, match=r"no secondary listens.*checkpointd standalone web --force"):
            host.boot()
        host.change(lambda old: replace(old, replicated=False))
        host.boot()


def test_admit_reboot_waits_until_the_replica_is_dropped(host: OwnedHost, peer: Mock) -> None:
    host.protect()
    peer.side_effect = [REPLICA, REPLICA, REPLICA, None]
    with pytest.raises(OwnershipError, match="It has a replica"):
        host.boot()
    host.boot(patience=3600)
    assert peer.call_count == 4


def test_admit_session_that_begins_during_the_check_wins(host: OwnedHost) -> None:
    with pytest.raises(OwnershipError, match="is the secondary of web"):
        start_gate.admit(host.records, WEB, "web", "domain", {"xvda": host.image}, prepare=host.stand_by)
    assert host.record.copy is Copy.STALE


def test_admit_boot_after_an_interrupted_failover_prevents_its_resumption(host: OwnedHost) -> None:
    host.stand_by()
    with host.replica() as store:  # synced for the failover, and not handed over yet
        Baselines(host.state_dir, WEB).start_change_logs(store, {"xvda": host.image})
    failover = FailoverRecord(WEB, "web", "192.0.2.1", 2, 8, FailoverPhase.RESTORING, "boot")
    host.change(lambda old: replace(failed_over(old, 2), failover=failover))
    host.boot()
    assert host.record.failover == replace(failover, phase=FailoverPhase.FINISHED, booted=True)


@pytest.mark.usefixtures("peer")
def test_admit_replaced_volume_is_refused_until_accepted_and_inherits_nothing(host: OwnedHost) -> None:
    host.protect()
    before = host.record.generations
    host.image.rename(host.state_dir / "old.img")
    host.image.write_bytes(b"a backup")
    with pytest.raises(OwnershipError, match="was replaced or modified"):
        host.boot()
    host.accept()
    host.boot()
    assert not set(before) & set(host.record.generations)


def test_admit_replica_of_another_guest_is_refused_under_any_name(host: OwnedHost) -> None:
    host.stand_by()
    before = host.record
    (link := host.state_dir / "link").symlink_to(host.image)
    with pytest.raises(VolumeError, match="configuration needs `uuid`"):
        start_gate.admit(host.records, SHOP, "shop", "domain", {"xvda": link})
    with pytest.raises(OwnershipError, match="is the secondary of web"):
        start_gate.admit_boot_loader(host.records, link)
    assert host.records.records() == [before]


@pytest.mark.usefixtures("peer")
@pytest.mark.parametrize("protected", [False, True])
def test_admit_volume_of_a_stopped_guest_leaves_its_record(host: OwnedHost, *, protected: bool) -> None:
    (host.protect if protected else host.boot)()
    start_gate.admit(host.records, SHOP, "shop", "domain", {"xvda": host.image})
    assert (host.record.volumes, list(host.record.removed_disks)) == ((), ["xvda"] * protected)
    assert [record.uuid for record in host.records.records()] == [*[WEB] * protected, SHOP]


def test_admit_volume_in_use_is_refused(host: OwnedHost) -> None:
    with host.image.open("r+b"), pytest.raises(VolumeError, match=f"in use by process {os.getpid()}"):
        host.boot()
    assert host.records.records() == []


def test_admit_damaged_record_is_refused(host: OwnedHost) -> None:
    host.boot()
    host.records.path(WEB).write_text("{")
    with pytest.raises(StateError, match=f"checkpointd standalone {WEB} --force"):
        host.boot()


ACCIDENTS: dict[str, Callable[[Path, Path], object]] = {
    "missing": lambda file, _: file.unlink(),
    "corrupt": lambda file, _: os.truncate(file, file.stat().st_size - 1),
    "stale copy": lambda file, old: shutil.copyfile(old, file),
    "stale hard link": lambda file, old: old.replace(file),
}


@pytest.mark.usefixtures("peer")
@pytest.mark.parametrize("accident", ACCIDENTS)
@pytest.mark.parametrize("pattern", ["guests/*.json", "disks/*.changes"])
def test_admit_without_a_current_state_file_is_refused(host: OwnedHost, pattern: str, accident: str) -> None:
    host.protect()
    (file,) = host.state_dir.glob(pattern)
    (old := host.state_dir / "old").hardlink_to(file)
    host.boot()
    ACCIDENTS[accident](file, old)
    with pytest.raises((OwnershipError, StateError), match=r"checkpointd (standalone|disk accept)"):
        host.boot()
    assert ownership_overrides.find(host.state_dir, WEB, None, lambda _: True).record == host.record


def test_admit_labelled_file_without_a_state_directory_is_refused(host: OwnedHost) -> None:
    try:
        os.setxattr(host.image, "user.test", b"")
    except OSError:
        pytest.skip("this file system has no extended attributes")
    host.protect()
    for folder in ("guests", "disks"):
        shutil.rmtree(host.state_dir / folder)
    with pytest.raises(OwnershipError, match="was lost, restored or copied"):
        host.boot()
    assert ownership_overrides.losses(host.guest) == [f"{host.image}: data of unknown origin"]


def test_wait_blocked_reboot_is_reported_once(host: OwnedHost, peer: Mock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(start_gate, "REBOOT_TIMEOUT", 0)
    host.protect()
    peer.side_effect = [REPLICA, REPLICA, None, RUNNING]
    reports: list[str] = []
    start_gate.wait(host.records, WEB, reports.append)
    assert ["It has a replica" in text for text in reports] == [True]
    with pytest.raises(OwnershipError, match="It runs there"):
        start_gate.wait(host.records, WEB, reports.append)


# -------------------------------------------------------------------- the hook

VIF = "backend/vif/4/0"
# What a hook can rely on in Xen's vif scripts (tools/hotplug/Linux): it is sourced in a function, under `set -e`, and
# the script reports success afterwards.
VIF_SCRIPT = """
set -e
command=$1
report() { xenstore-write "$XENBUS_PATH/hotplug-$1" "$2"; }
fatal() { report error "$*"; report status error; exit 1; }
xenstore_read_default() { if ! xenstore-read "$1" 2>/dev/null; then echo "$2"; fi; }
hooks() { if [ -x "$HOOK" ]; then . "$HOOK"; fi; }
hooks
report status connected
"""


def hotplug(
    host: OwnedHost,
    command: str = "online",
    name: str = "web",
    program: str | None = None,
    vif_script: str = VIF_SCRIPT,
    neighbour: str = SHOP,
) -> tuple[str, str]:
    """Run the vif script, and return the status and the error that libxl reads. `program`: replaces checkpointd.
    `neighbour`: the UUID of another domain.
    """
    store = FakeXenstore(host.state_dir / "xenstore")
    store.write("/local/domain/4/vm", f"/vm/{WEB}")
    store.write("/local/domain/4/name", name)
    store.write("/local/domain/0/name", "Domain-0")
    store.write("/local/domain/7/vm", f"/vm/{neighbour}")
    store.write("/local/domain/7/name", "neighbour")
    store.write(f"{VIF}/hotplug-error", "")
    script(store.programs / "checkpointd", program or f'exec "{sys.executable}" -P -m checkpointd.cli.main "$@"')
    variables = {"XENBUS_PATH": VIF, "CHECKPOINTD_STATE_DIR": str(host.state_dir), "HOOK": str(HOOK)}
    env = {**os.environ, **variables, "PATH": f"{store.programs}:/usr/bin:/bin"}
    ended = subprocess.run(["bash", "-c", vif_script, "vif-bridge", command], env=env, check=False)
    nodes = [str(store.programs / "xenstore-read"), f"{VIF}/hotplug-status", f"{VIF}/hotplug-error"]
    status, error, *_ = subprocess.check_output(nodes, text=True).split("\n")
    assert ended.returncode == (status != "connected")
    return status, error


def test_hook_secondary_without_disks_fails_with_the_reason(host: OwnedHost) -> None:
    host.change(lambda _: Ownership(WEB, 1, copy=Copy.STALE, has_replica=True))
    status, error = hotplug(host)
    assert status == "error"
    assert "checkpointd failover web --force" in error


def test_hook_runs_checkpointd_if_only_the_last_valid_file_sets_the_state_directory(
    host: OwnedHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CHECKPOINTD_STATE_DIR", str(host.state_dir))
    host_config.store(Path("/etc/checkpointd.toml"), '[primary]\nstate-dir = "/srv"', host.state_dir)
    assert hotplug(host, program="echo refused; exit 1") == ("error", "refused")


def test_hook_second_domain_of_a_guest_without_a_record_is_refused(host: OwnedHost) -> None:
    status, error = hotplug(host, neighbour=WEB)
    assert (status, "still has domain 7" in error, host.records.records()) == ("error", True, [])


def test_hook_owner_connects_and_begins_a_generation(host: OwnedHost) -> None:
    host.change(lambda _: Ownership(WEB, 1))
    assert hotplug(host) == ("connected", "")
    assert len(host.record.generations) == 1


@pytest.mark.parametrize(
    ("command", "name", "recorded"),
    [("offline", "web", True), ("add", "web", True), ("online", "web--incoming", True), ("online", "web", False)],
)
def test_hook_nothing_to_decide_does_not_run_checkpointd(
    host: OwnedHost, command: str, name: str, *, recorded: bool
) -> None:
    if recorded:
        host.stand_by()
    assert hotplug(host, command, name, program="exit 1") == ("connected", "")


@pytest.mark.parametrize("copy", [Copy.CURRENT, Copy.STALE])
def test_openvswitch_wrapper_runs_the_script_of_xen_only_for_the_owner(host: OwnedHost, copy: Copy) -> None:
    host.change(lambda _: Ownership(WEB, 1, copy=copy, has_replica=copy is Copy.STALE))
    scripts = host.state_dir / "scripts"
    (scripts / "vif-post.d").mkdir(parents=True)
    (scripts / "vif-post.d" / HOOK.name).symlink_to(HOOK)
    (scripts / "xen-hotplug-common.sh").write_text(VIF_SCRIPT.partition("hooks()")[0])
    script(scripts / "vif-openvswitch", 'xenstore-write "$XENBUS_PATH/hotplug-status" connected')
    wrapper = shutil.copy(HOOK.with_name("vif-openvswitch-checkpointd"), scripts)
    assert hotplug(host, vif_script=f'exec bash {wrapper} "$@"')[0] == (
        "connected" if copy is Copy.CURRENT else "error"
    )


@pytest.mark.parametrize("content", [b'{"state_version":99}', b"damaged"])
def test_unreadable_record_blocks_only_volumes_without_an_owner(
    host: OwnedHost, content: bytes, capsys: pytest.CaptureFixture[str]
) -> None:
    host.boot()
    host.records.path(SHOP).write_bytes(content)
    start_gate.admit(host.records, WEB, "web", "next domain", {"xvda": host.image})
    (other := host.state_dir / "other.img").write_bytes(bytes(4096))
    with pytest.raises(StateError, match=SHOP):
        start_gate.admit_boot_loader(host.records, other)
    assert main(["disk", "list", "--state-dir", str(host.state_dir)]) == StateError.exit_code
    assert str(host.image) in capsys.readouterr().out
    assert host.records.path(SHOP).read_bytes() == content
