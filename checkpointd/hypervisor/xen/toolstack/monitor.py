"""Destroys or restarts a domain when it shuts down, like the monitor process that `xl create` leaves.

    python -m checkpointd.hypervisor.xen.toolstack.monitor RUN_DIR DOMID UUID [--backup-for PID]

A promoted secondary VM has no such process: xl's would exit at the first rollback, or boot a VM that has crashed. This
monitor follows the guest across reboots. It exits when the domain is gone, and when an engine attaches, which applies
the shutdown actions from then on (lifecycle.py).

The suspends of an engine, or of `checkpointd check --estimate`, may end the guest's monitor process. So both start a
*backup* monitor, which ignores that engine, and acts only on a shutdown that no other toolstack has handled.
"""

from __future__ import annotations

import argparse
import fcntl
import logging
import os
import select
import sys
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final, Protocol

from checkpointd.hypervisor.xen.core.lib import Xenstore, ffi, lib, open_libs, shutdown_reason
from checkpointd.hypervisor.xen.recovery import engine_state
from checkpointd.hypervisor.xen.toolstack.last_domain import LastDomains
from checkpointd.hypervisor.xen.toolstack.lifecycle import (
    MONITOR_TIMEOUT,
    START_UNIT,
    ShutdownAction,
    Toolstack,
    XlToolstack,
    decide,
    runs_as_unit,
)
from checkpointd.util.domain_info import EndReason
from checkpointd.util.errors import HypervisorError
from checkpointd.util.spawn import module_command, start_detached

log = logging.getLogger(__name__)

_MODULE: Final = "checkpointd.hypervisor.xen.toolstack.monitor"
# xendomains waits for the domain's destruction while the host shuts down. Only a unit without default dependencies can
# start and run then. It must also run xl directly (see runs_as_unit()), because D-Bus has stopped.
_UNIT_OPTIONS: Final = ("--property=DefaultDependencies=no", "--property=UnsetEnvironment=INVOCATION_ID")
# s for which a backup waits. An agent may have adopted the guest again, and acts only after MONITOR_TIMEOUT.
BACKUP_DELAY: Final = 3 * MONITOR_TIMEOUT


class EndRecorder(Protocol):
    """A callback that records why one guest's domain has ended, like LastDomains.ended() with its UUID bound."""

    def __call__(self, reason: EndReason, *, is_final: bool) -> None: ...


def start(run_dir: Path, domid: int, uuid: str, *, as_backup: bool = False) -> None:
    """Start a detached process that applies the domain's shutdown actions, once the guest's previous monitor has
    exited. `as_backup`: it acts only if no other toolstack does, and ignores this process as an engine. Raises OSError.
    """
    backup = ("--backup-for", str(os.getpid())) if as_backup else ()
    command = module_command(_MODULE, str(run_dir), str(domid), uuid, *backup)
    log_file = run_dir / "xen" / f"{uuid}.monitor.log"
    if runs_as_unit():
        command = (*START_UNIT, *_UNIT_OPTIONS, f"--property=StandardOutput=append:{log_file.absolute()}", *command)
    start_detached(command, log_file, {})


def follow(
    domid: int,
    uuid: str,
    toolstack: Toolstack,
    is_ours: Callable[[int], bool],
    wait: Callable[[], None],
    on_end: EndRecorder,
    defer: Callable[[], None] | None = None,
) -> None:
    """Destroy, restart or preserve the domain at each shutdown, as configured, and follow the guest across reboots.
    Returns after a shutdown without a restart, or once `is_ours(domid)` reports that this process is no longer
    responsible for the domain. `wait` returns when a domain may have shut down or disappeared. `on_end` gets the reason
    before a domain is removed. `defer` waits for another toolstack to act first. Raises HypervisorError.
    """
    while is_ours(domid):
        stopped = toolstack.stopped(domid, uuid)
        if stopped and defer:
            defer()
            if not is_ours(domid):
                return
            stopped = toolstack.stopped(domid, uuid)
        if stopped is None or stopped.paused:  # paused: another toolstack is destroying it
            wait()
            continue
        config = toolstack.configuration(domid)
        decision = decide(config, stopped.code)
        log.info("Domain %d has shut down (%s).", domid, decision.setting)
        if reason := shutdown_reason(stopped.code):
            on_end(reason, is_final=False)
        if decision.dump_core:
            toolstack.dump_core(domid, uuid)
        if decision.action is not ShutdownAction.RESTART:
            if decision.action is ShutdownAction.DESTROY:
                toolstack.destroy(domid)
                if reason:
                    on_end(reason, is_final=True)
            return
        domid = toolstack.restart(domid, uuid, config)


def main() -> int:
    parser = argparse.ArgumentParser(prog=f"python -m {_MODULE}")
    parser.add_argument("run_dir", type=Path)
    parser.add_argument("domid", type=int)
    parser.add_argument("uuid")
    parser.add_argument("--backup-for", type=int, metavar="PID")
    args = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    try:
        libs = open_libs()

        def is_ours(domid: int) -> bool:
            exists = lib.xen_domain_state(libs, domid, ffi.new("struct xen_dominfo *")) == 0
            state = engine_state.load(args.run_dir, domid) if exists else None
            return exists and (state is None or state.engine.pid == args.backup_for)

        path = args.run_dir / "xen" / f"{args.uuid}.monitor"
        with closing(Xenstore(libs)) as store, path.open("ab") as lock:

            def wait() -> None:
                select.select([store], [], [])
                store.fired()

            with path.with_suffix(".next-monitor").open("ab") as queue:
                fcntl.flock(queue, fcntl.LOCK_EX | fcntl.LOCK_NB)
                fcntl.flock(lock, fcntl.LOCK_EX)
            store.watch("@releaseDomain", "monitor")  # it also fires at each checkpoint of an engine
            on_end = partial(LastDomains(args.run_dir / "xen").ended, args.uuid)
            defer = partial(time.sleep, BACKUP_DELAY) if args.backup_for else None
            follow(args.domid, args.uuid, XlToolstack(libs, args.run_dir), is_ours, wait, on_end, defer=defer)
    except BlockingIOError:  # another one is already waiting; a primary that keeps failing would add one each time
        pass
    except (HypervisorError, OSError) as error:
        log.error("The guest's shutdown actions are not applied. %s", error)
        return HypervisorError.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main())
