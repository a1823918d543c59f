"""systemd applies deploy/guest at boot. User-Mode Linux boots the database guest's disk, which takes seconds.

The tour's step frozen-file-system tests the effect of the settings under protection.
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from tests.support.lab import requirements
from tests.support.lab.database import BOOTED
from tests.support.lab.paths import ROOT
from tests.support.rigs import uml

INIT = """#!/bin/sh -e
mount -t hostfs -o {shared} shared /mnt
cp -r /mnt/guest/etc /
systemd-machine-id-setup
exec /lib/systemd/systemd
"""
# The kernel logs each write to drop_caches with the priority `info`.
REPORT = """
cd /mnt
systemctl start rsyslog
echo 1 >/proc/sys/vm/drop_caches
until journalctl -t kernel | grep -q drop_caches; do sleep 0.1; done
logger last-line
until grep -q last-line /var/log/syslog && grep -q drop_caches /var/log/syslog; do sleep 0.1; done
cat /sys/power/pm_freeze_timeout /sys/module/tcp_cubic/parameters/hystart /proc/sys/kernel/printk >values
journalctl >journal
journalctl -t kernel -p notice >notices
cp /var/log/syslog .
"""


def test_guest_settings_apply_at_boot_and_log_other_kernel_messages_once(file_system: Path, tmp_path: Path) -> None:
    requirements.install(["user-mode-linux", "kmod"] if uml.missing() else [])
    disk, init = tmp_path / "disk", tmp_path / "init"
    shutil.copyfile(file_system, disk)
    shutil.copytree(ROOT / "deploy/guest", tmp_path / "guest")
    (tmp_path / "report").write_text(REPORT)
    init.write_text(INIT.format(shared=tmp_path))
    init.chmod(0o755)
    requirements.run("debugfs", "-w", "-R", f"write {init} init", disk)
    kernel = [uml.KERNEL, "mem=256M", f"uml_dir={tmp_path}", f"ubd0={disk}", "rw", "con=null", "con0=null,fd:1"]
    boot = ["init=/init", 'systemd.run="/bin/sh /mnt/report"']
    subprocess.run(["timeout", str(BOOTED), *kernel, *boot], stdin=subprocess.DEVNULL, check=True)
    values, journal, notices, syslog = (
        (tmp_path / name).read_text() for name in ("values", "journal", "notices", "syslog")
    )
    assert values.split()[:3] == ["500", "0", "4"]
    assert journal.count("drop_caches") == syslog.count("drop_caches") == 1
    assert "Linux version" in notices
    assert "drop_caches" not in notices
    assert "ordering cycle" not in journal
