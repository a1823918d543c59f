"""Streams of real guests: `xl restore` of a `checkpointd save`, and Xen's verifier on a stream of several epochs."""

from __future__ import annotations

import shlex
import time
from pathlib import Path

import pytest

from tests.support import recorder
from tests.support.lab.console import TICK_LIMIT
from tests.support.lab.guests import Guest
from tests.support.lab.image import VENV
from tests.support.lab.machine import Machine
from tests.support.lab.rig import Living, Rig

KEPT = Guest("kept", pages=256, rate=50)
FILE = "/root/guest.file"
EPOCHS = 3
RECORD_LIMIT = 600.0  # s; a full sync of 160 MiB takes 15 s on two idle cores
TICKS_AFTER = 2
# s of the guest's own time between its last tick seen and the moment it was saved at.
BETWEEN = 60.0

# The libxc part of FILE, closed by END as Xen's own verifier wants it.
INNER = f"""
from checkpointd.stream.reader import Reader
from checkpointd.stream.records import Layer, RecordType
from checkpointd.stream.writer import encode, record
reader = Reader()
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


def goes_on(rig: Rig, living: Living, command: str) -> None:
    """`command` brings the guest back, after it was destroyed: its checks pass, and its clock goes on."""
    _, before = living.console.ticks[-1]
    rig.a.ssh(f"xl destroy {living.guest.name}")
    since = time.monotonic()
    rig.a.ssh(command)
    ticks = [tick for _, tick in living.console.wait_ticks(TICKS_AFTER, TICK_LIMIT, after=since)]
    assert all(tick.ok for tick in ticks), living.console.text
    assert [tick.number for tick in ticks] == list(range(ticks[0].number, ticks[0].number + len(ticks)))
    assert 0 < ticks[0].uptime < before.uptime + BETWEEN
    assert ticks[0].number > 1, "it has not been started anew"
    assert rig.uuid(rig.a, living.guest.name) == living.uuid


@pytest.mark.short
def test_xl_restores_what_save_wrote(rig: Rig) -> None:
    living = rig.create(KEPT)
    rig.a.ssh(f"checkpointd save --domid {living.domid} --force {FILE}")
    since = time.monotonic()
    living.console.wait_ticks(TICKS_AFTER, TICK_LIMIT, after=since)  # the guest went on
    rig.a.ssh(f"checkpointd stream verify {FILE}")
    xen_verifies(rig.a, FILE, "xl")
    goes_on(rig, living, f"xl restore {FILE}")


def test_a_saved_guest_that_was_to_be_destroyed_is_gone(rig: Rig) -> None:
    living = rig.create(KEPT)
    rig.a.ssh(f"checkpointd save --domid {living.domid} --destroy --force {FILE}")
    assert rig.state(rig.a, KEPT.name) == ""
    since = time.monotonic()
    rig.a.ssh(f"xl restore {FILE}")
    assert living.console.wait_ticks(1, TICK_LIMIT, after=since)[0][1].ok


@pytest.mark.short
def test_xen_verifier_accepts_recorded_epochs(rig: Rig) -> None:
    living = rig.create(KEPT)
    python(rig.a, Path(recorder.__file__).read_text(encoding="utf-8"), living.domid, FILE, 1.0, EPOCHS)
    python(rig.a, INNER)
    xen_verifies(rig.a, f"{FILE}.libxc", "libxc")
