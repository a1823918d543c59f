"""The audit raises no false alarm while a backend in dom0 writes to the guest's memory."""

from __future__ import annotations

import shlex

from tests.support.lab.guests import ADDRESS, ECHO_PORT, Guest
from tests.support.lab.rig import Rig

BUSY = Guest("busy", pages=64, rate=0, network=True)
AUDITED = 1024  # pages per second
ALL = 2 * (BUSY.memory << 20) // 4096 // AUDITED  # epochs of a second in which each page is audited twice
SECONDS = 120  # epochs take a second each in software emulation
FLOOD = f"""
import random, socket, time
guest = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
guest.setblocking(False)
end = time.monotonic() + {SECONDS}
while time.monotonic() < end:
    try:
        guest.sendto(random.randbytes(1400), ("{ADDRESS}", {ECHO_PORT}))
    except OSError:
        pass
    time.sleep(0.03)
"""


def test_audit_with_packets_arriving_during_the_pause_finds_no_mismatch(rig: Rig) -> None:
    """dom0 delivers packets into guest pages between the harvest and the audit's digests. Regression test: before the
    digests were deferred to the next harvest, this caused a full resync within 15 s.
    """
    running = rig.create(BUSY)
    secondary = rig.secondary()
    primary = rig.primary(running, environment={"CHECKPOINTD_AUDIT_PAGES": str(AUDITED)})
    first = rig.protected(running, primary)["acked_epoch"]
    rig.a.ssh(f"python3 -c {shlex.quote(FLOOD)}", timeout=SECONDS + 120)
    rig.protected(running, primary, epochs=first + ALL)
    assert "differ" not in secondary.read_log()
    assert rig.domain(rig.b, "secondary")["state"] == "standby"
