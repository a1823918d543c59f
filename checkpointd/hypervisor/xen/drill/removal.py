"""Removes a drill's copy at any stage. The removal needs only the copy's directory, RUN_DIR/xen/drills/UUID.

    python -m checkpointd.hypervisor.xen.drill.removal DIRECTORY

A watchdog runs this command when the secondary dies. If the watchdog is killed too, the next secondary removes the
copy.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from checkpointd.devices.block.overlay_devices import OverlayDevices
from checkpointd.hypervisor.xen.core.lib import open_libs
from checkpointd.hypervisor.xen.restore.domains import LocalXenDomains
from checkpointd.hypervisor.xen.restore.orphans import IncomingFiles, stop_builder
from checkpointd.hypervisor.xen.restore.paused_domain import DomainControl
from checkpointd.hypervisor.xen.restore.receiver import XlTimeouts
from checkpointd.util.errors import CheckpointdError
from checkpointd.util.spawn import module_command

# s for `xl destroy`; longer than libxl's own timeouts, which are 50 s for each kind of device. No failover waits for
# it, and an xl that is killed earlier leaves the domain.
DESTROY_TIMEOUT: Final = 300.0


class Watchdog:
    """A /bin/sh process that waits until this process exits, and then removes the drill's copy."""

    def __init__(self, directory: Path, namespace: int) -> None:
        """Start the process that removes the drill's copy in `directory` once this process exits. It keeps `namespace`
        open, the descriptor of the copy's network namespace, which must outlast the domain. Raises OSError.
        """
        self._shell = subprocess.Popen(
            ("/bin/sh", "-c", 'read line; exec "$@"', "sh", *module_command(__name__, str(directory.absolute()))),
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            pass_fds=(namespace,),
            cwd="/",
            start_new_session=True,  # Ctrl-C must not end it
        )

    def close(self) -> None:
        """Kill the watchdog process, so that it does not remove the drill's copy of the guest."""
        with self._shell:
            self._shell.kill()


def remove(domains: DomainControl, directory: Path) -> None:
    """Remove a drill's copy: the xl or libxl process that is creating it, its domain, its disk devices, and last its
    `directory`. Waits for another process that does the same. Idempotent. Raises HypervisorError and OSError.
    """
    uuid, limits = directory.name, XlTimeouts()
    try:
        lock = os.open(directory, os.O_RDONLY)
    except FileNotFoundError:  # the directory is created first, so nothing else exists
        return
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        disks = OverlayDevices(uuid)
        disks.disconnect()  # neither QEMU nor the backends could close while they wait for a dead server
        if builder := IncomingFiles(directory).builder(uuid):
            stop_builder(builder, limits.destroy, limits)  # if it ends by itself, libxl leaves no files
        for found in domains.all_of(uuid):
            domains.destroy(found.domid, DESTROY_TIMEOUT)
        disks.remove()
        with suppress(FileNotFoundError):
            shutil.rmtree(directory)
    finally:
        os.close(lock)


if __name__ == "__main__":
    try:
        with closing(LocalXenDomains(open_libs())) as local:
            remove(local, Path(sys.argv[1]))
    except (CheckpointdError, OSError) as error:
        sys.exit(f"Cannot remove the copy of an interrupted drill. The next secondary retries. {error}")
