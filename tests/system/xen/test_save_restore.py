"""Streams of real guests: `xl restore` of a `checkpointd save`, and Xen's verifier on a stream of several epochs."""

from __future__ import annotations

import shlex
import time
from pathlib import Path

import pytest

from tests.support.lab.console import TICK_LIMIT
from tests.support.lab.guests import Guest
from tests.support.lab.image import VENV
from tests.support.lab.machine import Machine
from tests.support.lab.rig import Rig, RunningGuest
from tests.support.rigs import recorder

SMALL_GUEST = Guest("kept", pages=256, rate=50)
FILE = "/root/guest.file"
EPOCHS = 3
RECORD_LIMIT = 600.0  # s; a full sync of 160 MiB takes 15 s on two idle cores
TICKS_AFTER = 2
# Maximum s of guest time between the last observed tick and the save.
BETWEEN = 60.0

# Extracts the libxc layer of FILE, terminated by END as Xen's verifier requires.
INNER = f"""
from checkpointd.wire.stream.reader import StreamReader
from checkpointd.wire.stream.records import Layer, RecordType
from checkpointd.wire.stream.writer import encode, record
reader = StreamReader()
with open({FILE!r}, "rb") as file, open("{FILE}.libxc", "wb") as inner:
    while piece := file.read(1 << 20):
        for event in reader.feed(piece):
            if event.position.layer is Layer.LIBXC:
                inner.writelines(encode(event.content))
    inner.write(record(RecordType.END))
"""


def python(host: Machine, script: str, *arguments: object) -> str:
    command = shlex.join([f"{VENV}/bin/python", "-c", script, *map(str, arguments)])
    return host.ssh(command, timeout=RECORD_LIMIT).out


def xen_verifies(host: Machine, path: str, form: str) -> None:
    """Check a stream with the verifier of the Xen that runs on `host`."""
    host.ssh(
        f"tree=$(ls -d /usr/lib/xen-4.*) && PYTHONPATH=$tree/lib/python $tree/bin/verify-stream-v2 -i {path} -f {form}"
    )


def check_restores(rig: Rig, running: RunningGuest, command: str) -> None:
    """Destroy the guest, and check that `command` restores it: its self-check passes, and its uptime continues."""
    _, before = running.console.ticks[-1]
    rig.a.ssh(f"xl destroy {running.guest.name}")
    since = time.monotonic()
    rig.a.ssh(command)
    ticks = [tick for _, tick in running.console.wait_ticks(TICKS_AFTER, TICK_LIMIT, after=since)]
    assert all(tick.ok for tick in ticks), running.console.text
    assert [tick.number for tick in ticks] == list(range(ticks[0].number, ticks[0].number + len(ticks)))
    assert 0 < ticks[0].uptime < before.uptime + BETWEEN
    assert ticks[0].number > 1, "the guest has rebooted"
    assert rig.uuid(rig.a, running.guest.name) == running.uuid


@pytest.mark.short
def test_saved_guest_is_restored_by_xl(rig: Rig) -> None:
    running = rig.create(SMALL_GUEST)
    rig.a.ssh(f"checkpointd save --domid {running.domid} --force {FILE}")
    since = time.monotonic()
    running.console.wait_ticks(TICKS_AFTER, TICK_LIMIT, after=since)  # the guest has resumed
    rig.a.ssh(f"checkpointd stream verify {FILE}")
    xen_verifies(rig.a, FILE, "xl")
    check_restores(rig, running, f"xl restore {FILE}")


def test_save_with_destroy_removes_the_domain(rig: Rig) -> None:
    running = rig.create(SMALL_GUEST)
    rig.a.ssh(f"checkpointd save --domid {running.domid} --destroy --force {FILE}")
    assert rig.state(rig.a, SMALL_GUEST.name) == ""
    since = time.monotonic()
    rig.a.ssh(f"xl restore {FILE}")
    assert running.console.wait_ticks(1, TICK_LIMIT, after=since)[0][1].ok


def test_xen_verifier_accepts_recorded_epochs(rig: Rig) -> None:
    running = rig.create(SMALL_GUEST)
    python(rig.a, Path(recorder.__file__).read_text(encoding="utf-8"), running.domid, FILE, 1.0, EPOCHS)
    python(rig.a, INNER)
    xen_verifies(rig.a, f"{FILE}.libxc", "libxc")
