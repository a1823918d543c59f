"""The audit finds missed dirt, and nothing else: all of a guest is audited while a backend in dom0 writes to it."""

from __future__ import annotations

import shlex

from tests.support.lab.guests import ADDRESS, ECHO_PORT, Guest
from tests.support.lab.rig import Rig

BUSY = Guest("busy", pages=64, rate=0, network=True)
AUDITED = 1024  # pages an epoch
ALL = 2 * (BUSY.memory << 20) // 4096 // AUDITED  # epochs in which each page is audited twice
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


def test_packets_that_come_while_the_guest_stands_still_are_no_missed_dirt(rig: Rig) -> None:
    """dom0 puts packets into pages that the epoch lacks, after its log was read and before digests are taken. Before
    the digests waited for the next log, protection began anew within a quarter of a minute.
    """
    living = rig.create(BUSY)
    secondary = rig.secondary()
    primary = rig.primary(living, environment={"CHECKPOINTD_AUDIT_PAGES": str(AUDITED)})
    first = rig.protected(living, primary)["acked_epoch"]
    rig.a.ssh(f"python3 -c {shlex.quote(FLOOD)}", timeout=SECONDS + 120)
    rig.protected(living, primary, epochs=first + ALL)
    assert "differ" not in secondary.said()
    assert rig.domain(rig.b, "secondary")["state"] == "standby"
