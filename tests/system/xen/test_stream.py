"""Xen's verifier accepts a stream of several epochs of a real guest."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from tests.support.lab.guests import Guest
from tests.support.lab.image import VENV
from tests.support.lab.machine import Machine
from tests.support.lab.rig import Rig
from tests.support.rigs import recorder

pytestmark = pytest.mark.one_host

SMALL_GUEST = Guest("kept", pages=256, rate=50)
FILE = "/root/guest.file"
EPOCHS = 3
RECORD_LIMIT = 600.0  # s; a full sync of 160 MiB takes 15 s on two idle cores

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


def test_xen_verifier_accepts_recorded_epochs(rig: Rig) -> None:
    running = rig.create(SMALL_GUEST)
    python(rig.a, Path(recorder.__file__).read_text(encoding="utf-8"), running.domid, FILE, 1.0, EPOCHS)
    python(rig.a, INNER)
    xen_verifies(rig.a, f"{FILE}.libxc", "libxc")
