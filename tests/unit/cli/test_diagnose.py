"""`checkpointd diagnose` collects the data for a bug report, and redacts all secrets."""

from __future__ import annotations

import os
import re
import tarfile
from pathlib import Path

import pytest

from checkpointd.cli.diagnose import PARTS, Secrets
from checkpointd.cli.main import main
from checkpointd.daemon.history import HistoryWriter, StateChange
from checkpointd.wire.keys import KeyStore

# Each secret is planted where it could really occur.
PLANTED = {
    "config": "Tr0mbone",
    "comment": "Xyl0phone",
    "variable": "Harps1chord",
    "log": "Bass00n",
    "address": "Clar1net",
    "memory": "Dulc1mer",
    "storage": "Mand0lin",
    "crypt": "0b0e0b0e0b0e0b0e",
    "disk": "P1ccolo",
}


def program(directory: Path, name: str, text: str, when: str = "true") -> None:
    """Create a program that prints `text` if the shell condition `when` holds."""
    path = directory / name
    path.write_text(f"#!/bin/sh\n{when} && cat <<'END'\n{text}\nEND\n")
    path.chmod(0o700)


@pytest.fixture
def report(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """The files of a report from a host with planted secrets and killed daemons."""
    state, run, bin_dir = tmp_path / "state", tmp_path / "run", tmp_path / "bin"
    for directory in (state / "disks", run / "daemons", bin_dir):
        directory.mkdir(parents=True)
    (run / "daemons" / "secondary-10946.json").write_text('{"schema": 1, "role": "secondary"}')  # a killed one's
    (state / "disks" / "2f1e.journal").write_text(PLANTED["disk"])
    with HistoryWriter(state) as history:
        history.add(StateChange("secondary", "web", "2f1e", "standby", "active", f"fenced with {PLANTED['config']}"))
    (state / "failure-secondary.txt").write_text(f"Arrived(data=b'\\x00 {PLANTED['memory']}\n")
    config = tmp_path / "checkpointd.toml"
    config.write_text(
        f"# {PLANTED['comment']}\n[secondary]\nlisten = '192.0.2.2'\n"
        f"fence-command = 'fence_ipmilan -p{PLANTED['config']} password={PLANTED['variable']}'\n"
        f"[[fence]]\nhost = '192.0.2.1'\nagent = 'fence_apc'\noptions = '{tmp_path}/outlet'\n"
        f"[[fence]]\nhost = '192.0.2.1'\nagent = 'fence_apc'\noptions = '{PLANTED['comment']}'\n"
    )
    program(bin_dir, "journalctl", f"xen: password: {PLANTED['log']}\nnbd0: https://me:{PLANTED['address']}@nas/disk")
    program(bin_dir, "xenstore-ls", f"/b/vbd/4/51712/params = rbd:key={PLANTED['storage']}\n/b/vbd/4/51712/state = 4")
    program(bin_dir, "dmsetup", f"ckpt-2f1e-xvda: 0 8 linear\nroot: 0 8 crypt aes {PLANTED['crypt']}", "[ $1 = table ]")
    for name, text in {"vendor": "0x8086", "uevent": "DRIVER=ixgbe\nPCI_ID=8086:10FB"}.items():
        (tmp_path / "sys/class/net/eth0/device").mkdir(parents=True, exist_ok=True)
        (tmp_path / "sys/class/net/eth0/device" / name).write_text(text)
    program(bin_dir, "lscpu", "Model name: AMD EPYC 7302")
    monkeypatch.setattr("checkpointd.cli.diagnose.SYSFS", tmp_path / "sys")
    monkeypatch.setenv("PATH", f"{bin_dir}:{os.environ['PATH']}")
    monkeypatch.setattr("checkpointd.daemon.registry.elsewhere", list)  # other tests' daemons would add their secrets

    archive = tmp_path / "report.tar.gz"
    places = [f"--run-dir={run}", f"--state-dir={state}", f"--config={config}", f"--output={archive}"]
    PLANTED["key"] = KeyStore(state / "keys").own().secret.decode()
    (state / "cluster").mkdir()
    (state / "cluster" / "membership.json").write_text('{"name": "alpha"}')
    PLANTED["certificate"] = "MIGHAgEAMBMGByqGSM49"
    (state / "cluster" / "client.key").write_text(PLANTED["certificate"])
    assert main(["diagnose", *places]) == 0
    assert archive.stat().st_mode & 0o777 == 0o600
    with tarfile.open(archive) as packed:
        return {Path(name).name: packed.extractfile(name).read().decode() for name in packed.getnames()}  # type: ignore[union-attr]


def test_archive_contains_no_secret(report: dict[str, str]) -> None:
    found = [(part, name) for part, text in report.items() for name, secret in PLANTED.items() if secret in text]
    assert found == []


def test_archive_contains_every_part(report: dict[str, str]) -> None:
    assert list(report) == list(PARTS)
    assert [part for part, text in report.items() if re.match("unavailable", text)] == []
    wanted = {
        "config.txt": 'fence-command = "fence_ipmilan ***"',
        "history.txt": '"state": "active"',
        "cluster.txt": '"name": "alpha"',
        "failures.txt": "Arrived(data=",
        "records.txt": "2f1e.journal",
        "log.txt": "nbd0: ",
        "kernel.txt": "nbd0: ",
        "xen.txt": "/state = 4",
        "devices.txt": "ckpt-2f1e-xvda: 0 8 linear",
        "status.json": '"daemons": []',
    }
    assert [part for part, text in wanted.items() if text not in report[part]] == []
    assert 'agent = "fence_apc"' in report["config.txt"]
    assert re.search("(?s)AMD EPYC 7302.*eth0/device/uevent:PCI_ID=8086:10FB", report["hardware.txt"])


def test_failing_part_does_not_affect_the_others(tmp_path: Path) -> None:
    nowhere = [f"--{name}={tmp_path / name}" for name in ("run-dir", "state-dir", "config")]
    assert main(["diagnose", *nowhere, f"--output={tmp_path / 'report'}"]) == 0
    with tarfile.open(tmp_path / "report") as packed:
        assert len(packed.getnames()) == len(PARTS)


def test_command_arguments_are_redacted() -> None:
    secrets = Secrets()
    assert secrets.add_command("/usr/local/sbin/fence 'open sesame' -H 192.0.2.9") == "/usr/local/sbin/fence ***"
    assert secrets.redact("fence: open sesame is wrong at 192.0.2.9") == "fence: *** is wrong at ***"
