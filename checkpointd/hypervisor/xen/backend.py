"""Implements the Backend of hypervisor/base.py for Xen. Late imports let commands start quickly."""

from __future__ import annotations

import json
import os
from collections.abc import Container, Iterator, Mapping
from pathlib import Path

from checkpointd.daemon.waiting import Output
from checkpointd.hypervisor.base import BlockedOutput, Hypervisor, UnsafeOptions
from checkpointd.hypervisor.lookup import locate
from checkpointd.hypervisor.xen.core import versions
from checkpointd.util.check_result import CheckResult, ok, refused
from checkpointd.util.errors import UsageError


def is_available() -> bool:
    return versions.is_dom0()


def check_privilege() -> Iterator[CheckResult]:
    from checkpointd.hypervisor.xen.inspection import PRIVCMD

    if os.access(PRIVCMD, os.R_OK | os.W_OK):
        yield ok("privilege", "This process can make hypercalls.")
    else:
        yield refused("privilege", "no-privilege", "This process cannot make hypercalls.", "Run it as root in dom0.")


def connect(run_dir: Path, namespace: str, allow: UnsafeOptions) -> Hypervisor:
    from checkpointd.hypervisor.xen.hypervisor import XenHypervisor

    return XenHypervisor(run_dir, allow)


def blocked_outputs(run_dir: Path, served: Container[str]) -> Iterator[BlockedOutput]:
    from checkpointd.hypervisor.xen.recovery import unplug

    for state in unplug.blocked_outputs(run_dir):
        if state.uuid not in served:
            yield BlockedOutput(state.uuid, state.name, state.domid, f"--uuid {state.uuid}")


def recover(run_dir: Path, guest: str, output: Output, *, force: bool) -> None:
    from checkpointd.devices.block.capture.nbd_server import detach_unserved
    from checkpointd.hypervisor.xen.recovery import cleanup, engine_state, unplug

    for message in detach_unserved(run_dir):
        output.changed = True
        output.line(message)
    key = locate(guest, lambda: connect(run_dir, "", UnsafeOptions(disk=False, output=False, untested=False)).domains())
    which = key._asdict()
    domids = sorted({*engine_state.find(run_dir, **which), *unplug.find(run_dir, **which)})
    if force and not domids:
        if key.domid is None:
            raise UsageError("No engine state names this guest, so --force needs --domid. Find it with `xl list`.")
        domids = [key.domid]
    if not domids:
        output.line("Nothing to recover: no engine has left any state for this guest on this host.")
    for domid in domids:
        ops = cleanup.XenDomainOps()
        done = cleanup.recover(run_dir, domid, ops, force=force)
        output.changed |= bool(done)
        with engine_state.DomainLock(run_dir, domid):
            unplugged = unplug.unplug_if_allowed(run_dir, domid, ops)
        output.changed |= unplugged is unplug.UnplugResult.UNPLUGGED
        network = unplug.describe(unplugged, guest) or ""
        output.line(f"Domain {domid}: {', '.join(done) or 'nothing to recover'}. {network}".rstrip())


def describe_volumes(paths: Mapping[str, Path]) -> dict[str, str]:
    from checkpointd.hypervisor.xen.devices import disk_config

    disks = [{"vdev": disk, "pdev_path": str(path), "script": disk_config.SCRIPT} for disk, path in paths.items()]
    volumes = {disk: disk_config.measure(path) for disk, path in paths.items()}
    return {"xl": json.dumps({"disks": disks}), disk_config.VOLUMES: disk_config.render(volumes)}
