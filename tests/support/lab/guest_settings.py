"""Applies deploy/guest to the database guest, and checks its effect on a frozen file system and on the logs."""

from __future__ import annotations

import base64
import re
import subprocess
from collections.abc import Sequence

from checkpointd.util.closing import Closing
from tests.support.lab.paths import ROOT, LabError
from tests.support.lab.rig import PROTECT_LIMIT
from tests.support.lab.switch import Wire

SETTINGS = ROOT / "deploy/guest"
SESSION_LIMIT = 3 * PROTECT_LIMIT  # s; ends a shell that hangs
LINES_PER_CHECKPOINT = 9
REFUSAL = re.compile(r"Freezing .* failed after ([\d.]+) seconds")
FSFREEZE = "fsfreeze -f /; (echo x >/x) & sleep 3; fsfreeze -u /"
# The guest has no init system, so this starts what systemd would. test_guest_settings.py covers the units.
_START = """
dmesg --console-level 8
mount -t tmpfs tmpfs /var/log
mount -t cgroup2 cgroup2 /sys/fs/cgroup
systemd-machine-id-setup
systemd-tmpfiles --create checkpointd-guest.conf
/lib/systemd/systemd-sysctl --prefix=/kernel/printk
/lib/systemd/systemd-journald </dev/null >/dev/null 2>&1 &
until [ -S /run/systemd/journal/stdout ]; do sleep 1; done
/usr/sbin/rsyslogd -n </dev/null >/dev/null 2>&1 &
eval "systemd-cat -t kernel $(sed -n 's/^ExecStart=//p' /etc/systemd/system/checkpointd-kernel-log.service)" &
"""
_LOGS = ("journalctl -t kernel -o cat", "cat /var/log/syslog")
_END = "end of the output"


class GuestShell(Closing):
    """A shell in the guest. It stays open, because a login under protection takes a dozen checkpoints."""

    def __init__(self, wire: Wire, login: Sequence[str]) -> None:
        self._ssh = wire.start("timeout", str(SESSION_LIMIT), *login, "exec sh -e 2>&1")

    def run(self, script: str) -> str:
        """Return the script's output. Raises LabError if a command fails."""
        assert self._ssh.stdin
        assert self._ssh.stdout
        print(f"{script}\necho {_END}", file=self._ssh.stdin, flush=True)
        output = ""
        for line in self._ssh.stdout:
            if line.endswith(f"{_END}\n"):
                return output
            output += line
        raise LabError(f"the guest's shell has exited in:\n{script}\n{output}")

    def close(self) -> None:
        self._ssh.terminate()
        self._ssh.communicate()


def install(shell: GuestShell) -> None:
    archive = base64.b64encode(subprocess.check_output(["tar", "-czC", SETTINGS, "etc"])).decode()
    shell.run(f"echo {archive} | base64 -d | tar -xzmC / --no-same-owner --no-overwrite-dir{_START}")


def freeze_file_system(shell: GuestShell) -> list[float]:
    """Run FSFREEZE until it has coincided with a checkpoint. Return the seconds that each refused attempt took."""
    log = shell.run(f"until dmesg | grep -q 'task:sh .*state:D'; do {FSFREEZE}; wait $!; done; dmesg --level err")
    return [float(seconds) for seconds in REFUSAL.findall(log)]


def check_logs(shell: GuestShell, console: str) -> None:
    """Check that the logs have the refusal, with its line of priority `info`, but no line of a routine checkpoint."""
    cycles = re.findall(r"(?ms)^Freezing user space processes$.*?^Restarting tasks.*?$", shell.run("dmesg --notime"))
    routine = set.intersection(*(set(_masked(each).splitlines()) for each in cycles if not REFUSAL.search(each)))
    assert len(routine) == LINES_PER_CHECKPOINT, routine
    logs = [shell.run(f"until {show} | grep -q 'task:sh .*state:D'; do sleep 1; done; {show}") for show in _LOGS]
    for log in (*logs, console):
        assert REFUSAL.search(log), log
        assert not [line for line in _masked(log).splitlines() if line.endswith(tuple(routine))], log


def _masked(text: str) -> str:
    return re.sub(r"\d+", "N", text)
