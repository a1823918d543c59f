"""Kills a process or a host at a failpoint of a pair's switchover."""

from __future__ import annotations

import signal
from contextlib import suppress
from pathlib import Path

from checkpointd.daemon.control import send_command
from checkpointd.ha import requests
from checkpointd.ha.ownership import Copy
from checkpointd.ha.store import has_primary
from checkpointd.util.errors import DaemonError
from deploy.demos.rig import PATIENCE
from tests.support.harness.clock import NEVER
from tests.support.harness.processes import until, wait_stopped
from tests.support.rigs.daemon_clocks import expire
from tests.support.rigs.embedded_hosts import UUID, two_hosts

ENGINE, SECONDARY, SOURCE, TARGET = VICTIMS = ("engine", "secondary", "source-host", "target-host")
PRIMARY_POINTS = (
    *("primary.after-last-epoch", "primary.before-handover", "primary.handover-stored", "primary.guest-isolated"),
    *("primary.after-handover", "primary.before-destroy", "primary.after-destroy"),
)
SECONDARY_POINTS = (
    *("secondary.handover", "secondary.before-claim", "secondary.after-claim", "secondary.after-term"),
    *("secondary.before-start", "secondary.after-start", "secondary.before-handover-reply"),
)
# Reached only if the guest cannot be started on the target.
RELINQUISH_POINTS = ("secondary.before-relinquish", "secondary.after-relinquish", "primary.after-unpause")
START_FAILS = "secondary.before-start=fail+again"


def interrupt(directory: Path, point: str, victim: str) -> str:
    """Kill `victim` while a daemon is stopped at `point`, and restart what systemd or a reboot would restart. Assert
    that the guest then runs on exactly one host, has lost nothing, and can be protected. Return SOURCE or TARGET.
    """
    with two_hosts(directory) as (source, target):
        client = source.client()
        stop = f"{point}=stop"
        source.boot()
        faults = [stop] * point.startswith("secondary") + [START_FAILS] * (point in RELINQUISH_POINTS)
        secondary = target.start_secondary(",".join(faults), NEVER)
        engine = source.start_primary(target, faults=stop * point.startswith("primary"))
        engine.state("protected")
        client.set("saved", "on disk")
        client.save("saved")
        client.set("unsaved", "in memory")
        with suppress(DaemonError):  # the engine may stop at the failpoint before it has replied
            send_command(source.entries("primary")[0], requests.Switchover())
        stopped = engine if point.startswith("primary") else secondary
        assert wait_stopped(stopped.pid), "the failpoint was not reached"

        {ENGINE: engine.kill, SECONDARY: secondary.kill, SOURCE: source.power_off, TARGET: target.power_off}[victim]()
        if stopped.process.poll() is None:
            stopped.process.send_signal(signal.SIGCONT)
        if victim == ENGINE and source.domain is not None:
            source.start_primary(target)
        # The only copy of the memory is lost with a host that may have run the guest. It then boots from its disk.
        booted = victim == TARGET and target.record.copy is Copy.CURRENT and target.record.promoted
        booted = booted and not target.record.never_ran
        # A guest that was being returned has no other memory than that on the source.
        rebooted = victim == SOURCE and point in RELINQUISH_POINTS
        if victim in (SECONDARY, TARGET):
            target.start_secondary(engine_restart=NEVER)
        if victim == SOURCE and not rebooted:
            expire(secondary, "active")
        if booted:
            target.boot()
        if rebooted:
            until(lambda: target.record.copy is Copy.STALE and not target.record.has_replica, "the relinquishment")
            source.boot()

        assert client.get("saved").value == "on disk"
        assert booted or rebooted or client.get("unsaved").value == "in memory"
        client.set("after", "the fault")
        client.save("after")
        until(lambda: source.runs_guest or target.runs_guest, "the domain, which replies before it is listed")
        assert source.runs_guest != target.runs_guest
        if target.runs_guest:
            until(lambda: source.domain is None and not has_primary(source.directory / "state", UUID), "the cleanup")
            source.start_secondary()
            target.start_primary(source)
        elif rebooted:
            source.start_primary(target)
        owner = target if target.runs_guest else source
        until(lambda: owner.status("primary").get("state") == "protected", "protection", timeout=PATIENCE)
        assert client.get("after").value == "the fault"
        return SOURCE if owner is source else TARGET
