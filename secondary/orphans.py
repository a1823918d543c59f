"""Frees the retained memory that a secondary has left at its exit, unless another secondary starts in time.

systemd runs this module as a transient service. It stops the service before xendomains, which would wait for a paused
domain to shut down.
"""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from checkpointd.daemon import registry, systemd
from checkpointd.daemon.config import SecondaryOptions
from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.store import DaemonLock, LockedError
from checkpointd.hypervisor.factory import choose_hypervisor
from checkpointd.secondary.replica.retention import POLL, RETENTION_NS
from checkpointd.util.spawn import module_command

log = logging.getLogger(__name__)

START_TIMEOUT: Final = 10.0  # s for systemd to start the service; it takes milliseconds


def schedule_removal(options: SecondaryOptions) -> bool:
    """Start the transient systemd service that later frees the retained memory, and return whether the exiting
    secondary may leave that memory behind. Return False if the service cannot start, as during the host's shutdown.
    Without systemd, return True: the memory then stays until the next secondary starts.
    """
    if not systemd.is_service():
        return True
    arguments = options.hypervisor, options.namespace, options.run_dir.absolute(), options.state_dir.absolute()
    command = (
        *("systemd-run", "--quiet", "--collect", f"--unit=checkpointd-retention-{os.getpid()}"),
        "--description=checkpointd: memory that is retained for the next secondary",
        "--property=After=xen.service xenstored.service xendomains.service",
        *module_command(__name__, str(os.getpid()), *map(str, arguments)),
    )
    try:
        subprocess.run(command, capture_output=True, check=True, timeout=START_TIMEOUT)
    except (OSError, subprocess.SubprocessError) as error:
        log.debug("Freeing the retained memory: %s", error)
        return False
    return True


def main(exiting: int, hypervisor_name: str, namespace: str, run_dir: Path, state_dir: Path) -> None:
    """Free the retained memory after RETENTION_NS or at SIGTERM, unless another secondary has started by then.
    `exiting` is the process ID of the secondary that has left it. Raises CheckpointdError.
    """
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    for _ in range(round(RETENTION_NS / 1e9 / POLL)):
        if any(each.role == "secondary" and each.pid != exiting for each in registry.running(run_dir)):
            return
        if signal.sigtimedwait([signal.SIGTERM], POLL):
            break
    with suppress(LockedError), DaemonLock(state_dir):
        hypervisor = choose_hypervisor(hypervisor_name, run_dir, namespace)
        for acquire in hypervisor.adopt_orphans(FailoverLog(hypervisor.records(state_dir))).values():
            acquire(lambda: True).close()


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2], sys.argv[3], Path(sys.argv[4]), Path(sys.argv[5]))
