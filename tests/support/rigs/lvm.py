"""Runs LVM and other storage commands in user-mode Linux, which has no udev."""

from __future__ import annotations

import subprocess

LVM_CONF = """
activation { udev_sync=0 udev_rules=0 monitoring=0 }
devices { obtain_device_list_from_udev=0 }
global { thin_check_executable="" }
"""


def sh(line: str) -> str:
    return subprocess.run(line, shell=True, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()
