"""The command `drill`, on the guest's standby. The secondary runs the drill, and this process runs the probe."""

from __future__ import annotations

import os
import shlex
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from checkpointd.admin import daemons
from checkpointd.daemon import paths
from checkpointd.daemon.control import send_command
from checkpointd.daemon.dispatch import Reply, Request
from checkpointd.daemon.drill import DrillPhase, DrillResult, DrillSettings
from checkpointd.daemon.host_config import tolerant_timeout_factor
from checkpointd.daemon.registry import DaemonEntry
from checkpointd.daemon.status import ReplicaStatus
from checkpointd.daemon.waiting import Output
from checkpointd.ha import requests
from checkpointd.util.errors import DaemonError, DrillAbortedError, NoSuchDomainError, UsageError
from checkpointd.util.proc import identify
from checkpointd.util.shell_probe import Probe

POLL: Final = 0.1  # s
SLOW_POLL: Final = 1.0  # s; on a slow host, frequent polls take the CPU from the copy and the checkpoints
POLL_SHARE: Final = 0.05  # of the time, at most, that polls may take until their interval is SLOW_POLL
_PROGRESS: Final = {
    DrillPhase.CHECKING: "Waiting for the readiness check.",
    DrillPhase.COPYING: "Copying the replica: {percent}%.",
    DrillPhase.RESUMING: "Starting the copy.",
    DrillPhase.PROBING: "Running the probe.",
    DrillPhase.CONFIRMING: "Checking the copy and the volumes.",
}


def find_replica(run_dir: Path, guest: str) -> tuple[DaemonEntry, ReplicaStatus]:
    """Return this host's secondary, and its status of `guest`. Raises NoSuchDomainError, DaemonError, UsageError."""
    if found := daemons.find(run_dir, ReplicaStatus, guest):
        return found
    raise NoSuchDomainError(
        f"No secondary on this host has a replica of {guest}. Nothing was changed. Run this command on the standby "
        "that `checkpointd status` shows."
    )


def installed_probe(name: str) -> str:
    """Return the probe that this host's administrator has installed for a guest, as a shell command; "": there is none.
    Raises UsageError if it is not executable, or if another user could change it.
    """
    directory = (paths.config_file() or paths.CONFIG_FILE).absolute().parent / "checkpointd" / "probes"
    path = directory / name
    if "/" in name or not name.strip(".") or not os.path.lexists(path):  # the name is from the primary
        return ""
    shared = any(
        each.st_uid not in (0, os.geteuid()) or each.st_mode & 0o022 for each in map(os.stat, (directory, path))
    )
    if shared or not os.access(path, os.X_OK):
        raise UsageError(
            f"The probe {path} is not executable, or other users can change it. The drill was not started. Run `chown "
            "root` and `chmod 755` on it and on its directory."
        )
    return shlex.quote(str(path))


def drill(
    secondary: DaemonEntry, guest: ReplicaStatus, settings: DrillSettings, command: str, output: Output
) -> DrillResult:
    """Have the secondary run a drill of `guest`, and return its result. If `settings` requests a probe, this process
    runs the shell `command` against the drill's copy of the guest. That copy is removed even if this process dies.
    Raises DrillAbortedError if the drill is refused or the secondary fails.
    """
    client, factor = identify(), tolerant_timeout_factor()

    def send(request: Request[Reply]) -> Reply:
        try:
            return send_command(secondary, request, factor)
        except DaemonError as error:
            raise DrillAbortedError(f"The drill was aborted. {error}") from error

    send(requests.StartDrill(guest.uuid, client, settings))
    names = {"CHECKPOINTD_DRILL_GUEST": guest.name, "CHECKPOINTD_DRILL_UUID": guest.uuid}
    probe: Probe | None = None
    with ExitStack() as probing:
        while True:
            started = time.monotonic()
            progress = send(requests.PollDrill(client, probe.status if probe else None))
            if progress.phase is DrillPhase.PROBING:
                probe = probe or probing.enter_context(
                    Probe(command, {**names, **progress.environment}, progress.namespace)
                )
            elif probe:
                for line in probe.output():
                    output.line(f"probe: {line}")
                probing.close()
                probe = None
            if progress.result:
                return progress.result
            step = _PROGRESS.get(progress.phase, "Removing the copy.").format(percent=progress.copied_percent)
            output.progress(f"{guest.name}: {step}")
            time.sleep(min(max(POLL, (time.monotonic() - started) / POLL_SHARE), SLOW_POLL))
