"""`checkpointd disk resize` and `disk quiesce`: the actions on the volumes of a protected guest."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, TextIO

from checkpointd.admin import daemons
from checkpointd.cli.result import Result
from checkpointd.daemon import registry
from checkpointd.daemon.control import send_command
from checkpointd.daemon.history import utc
from checkpointd.daemon.host_config import tolerant_timeout_factor
from checkpointd.daemon.status import PrimaryStatus, ReplicaStatus
from checkpointd.ha import requests
from checkpointd.hypervisor.factory import choose_backend, choose_hypervisor
from checkpointd.util import codec, selector
from checkpointd.util.errors import (
    CheckpointdError,
    DaemonError,
    NoSuchDomainError,
    StateError,
    UsageError,
    VolumeSizeError,
)
from checkpointd.util.later_effects import continuing

RENEW: Final = 1.0  # s between two renewals of a quiesce, whose lease is 5 s
CAPACITY_TIMEOUT: Final = 6.0  # s; the secondary measures its volumes every 2 s, and reports with the next heartbeat
RESIZE_TIMEOUT: Final = 300.0  # s; the primary needs a second, and minutes on an overloaded host
POLL: Final = 0.2  # s


def quiesce(run_dir: Path, guest: str, command: Sequence[str], timeout_ns: int, result: Result) -> int:
    """Run `command` while the secondary on this host keeps the guest's volumes at one epoch, and return its exit code.

    Raises StateError if the volumes cannot be quiesced, or changed while the command ran; UsageError; DaemonError.
    """
    found = daemons.find(run_dir, ReplicaStatus, guest)
    if found is None:
        raise StateError(f"No secondary on this host has a replica of {guest}. See `checkpointd status`.")
    entry, uuid = found[0], found[1].uuid
    quiesced = send_command(entry, requests.Quiesce(guest=uuid, timeout_ns=timeout_ns))
    token = quiesced["token"]
    result.changed, result.data = True, {"epoch": quiesced["epoch"], "time": quiesced["time"]}
    try:
        code = _run(
            command,
            sys.stderr if result.as_json else None,
            lambda: send_command(entry, requests.RenewQuiesce(guest=uuid, token=token)),
        )
    except BaseException:
        with suppress(CheckpointdError):  # the lease expires
            send_command(entry, requests.Unquiesce(guest=uuid, token=token))
        raise
    try:
        send_command(entry, requests.Unquiesce(guest=uuid, token=token))
    except DaemonError as error:
        raise DaemonError(f"{error} The snapshot may be inconsistent. Delete it, and retry.") from error
    # Not on stdout, which may carry the backup itself.
    result.warn(f"{guest}: the volumes were quiesced at epoch {quiesced['epoch']}, from {utc(quiesced['time'])}")
    return code


def _run(command: Sequence[str], stdout: TextIO | None, renew: Callable[[], object]) -> int:
    """Run `command`, and return its exit code as a shell would. Meanwhile call `renew` periodically, to keep the
    volumes quiesced. Raises UsageError if the command cannot be started.
    """
    try:
        process = subprocess.Popen(command, stdout=stdout)
    except OSError as error:
        raise UsageError(
            f"Cannot run {command[0]}: {error.strerror}. Check the command's path and permissions, and retry."
        ) from error
    with continuing(
        f"Process {process.pid} continues unless it was interrupted too. Its snapshot may be inconsistent."
    ):
        while True:
            try:
                code = process.wait(RENEW)
            except subprocess.TimeoutExpired:
                with suppress(CheckpointdError):  # `unquiesce` reports whether the snapshot is valid
                    renew()
            else:
                return code if code >= 0 else 128 - code


def resize(run_dir: Path, guest: str, result: Result) -> int:
    """Grow the disks of a running Xen guest to the size of their volumes on this host, and return the exit code.

    The guest's primary, if it has one, ends its session, grows the disks, and starts a new session. Raises
    VolumeSizeError, with nothing changed, if a volume of the secondary is too small; HypervisorError; DaemonError.
    """
    from checkpointd.devices.block.capture import resize as disks  # imported late, because `quiesce` works without Xen

    primary = daemons.find(run_dir, PrimaryStatus, guest)
    uuid = primary[1].uuid if primary else _xen_uuid(run_dir, guest)
    sizes = disks.sizes(uuid)
    if not sizes:
        raise NoSuchDomainError(
            f"{guest} has no disk with `script=block-checkpointd` on this host. An embedded guest's disk grows when "
            "the guest is started with a larger --disk."
        )
    wanted = {disk: size.volume for disk, size in sizes.items() if size.disk < size.volume}
    if not wanted:
        _report_sizes(run_dir, uuid)  # an earlier attempt may have failed at this step
        result.line(f"{guest}: every disk already fills its volume. Grow the volume, then repeat this command.")
        return 0

    def has_grown() -> bool:
        now = disks.sizes(uuid)
        if wanted.keys() - now.keys():
            raise NoSuchDomainError(f"{guest} has stopped or moved during the resize. See `checkpointd status`.")
        return all(now[disk].disk >= size for disk, size in wanted.items())

    if primary is None:
        disks.grow(run_dir, uuid)
        result.changed = True
    else:
        factor = tolerant_timeout_factor()
        _require_capacity(primary[0], wanted, factor)
        send_command(primary[0], requests.Resize(), factor)
        result.changed = True
        effect = "The resize continues, unless the primary exits, or has logged an error or a switchover."
        with continuing(effect, unless=(NoSuchDomainError,)):
            if not _wait(has_grown, RESIZE_TIMEOUT):
                raise DaemonError(
                    f"The primary has not grown the disks of {guest} in {RESIZE_TIMEOUT:g} s. Find the cause with "
                    f"`journalctl -u checkpointd-primary@{uuid}`, and retry."
                )
    _report_sizes(run_dir, uuid)  # a primary also does this, but only logs a failure
    for disk, size in wanted.items():
        result.line(f"{guest}: {disk} has grown from {sizes[disk].disk} to {size} bytes")
    if primary is not None:
        result.line("A resync follows. The guest is protected again once `checkpointd status` shows `protected`.")
    return 0


def _require_capacity(primary: registry.DaemonEntry, wanted: Mapping[str, int], timeout_factor: int) -> None:
    """Raise VolumeSizeError if a volume of the secondary is smaller than `wanted` (bytes by disk)."""
    short: dict[str, int] = {}

    def fits() -> bool:
        reply = send_command(primary, requests.Status(), timeout_factor)
        there = codec.decode(PrimaryStatus, reply, lenient=True).secondary_volumes
        short.clear()
        short.update({disk: size for disk, size in there.items() if size < wanted.get(disk, 0)})
        return not short

    if not _wait(fits, CAPACITY_TIMEOUT * timeout_factor):
        faults = (f"{size} bytes for {disk}, which needs {wanted[disk]}" for disk, size in short.items())
        raise VolumeSizeError(
            f"The secondary's volume is too small: it has {', and '.join(faults)}. Nothing was changed. Grow it "
            "on the secondary, then repeat this command."
        )


def _wait(condition: Callable[[], bool], timeout: float) -> bool:
    deadline = time.monotonic() + timeout
    while not condition():
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL)
    return True


def _report_sizes(run_dir: Path, uuid: str) -> None:
    if choose_backend("xen").is_available():
        hypervisor = choose_hypervisor("xen", run_dir, "")
        hypervisor.report_disk_sizes(hypervisor.find(uuid=uuid))


def _xen_uuid(run_dir: Path, guest: str) -> str:
    """Return the UUID of the Xen domain that `guest` selects, or `guest` itself if there is none."""
    domains = choose_hypervisor("xen", run_dir, "").domains() if choose_backend("xen").is_available() else []
    return info.uuid if (info := selector.select(guest, domains)) else guest
