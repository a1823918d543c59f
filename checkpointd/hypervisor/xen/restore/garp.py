"""Sends gratuitous ARP on a guest's behalf after a failover.

Switches and bridges keep forwarding the guest's traffic to the failed host until they see a frame from its new
location. A failover never waits for these announcements, and never fails because of them.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from checkpointd.devices.net import garp, tc
from checkpointd.hypervisor.xen.devices.attached import EMULATED
from checkpointd.hypervisor.xen.restore.paused_domain import DomainControl
from checkpointd.util.errors import CheckpointdError
from checkpointd.util.problem import Problem

log = logging.getLogger(__name__)

# s after the first announcement, which is sent when the guest is unpaused. A bridge forwards the frames only after the
# guest's driver has connected to its new backend. That takes about 100 ms, or many seconds on an overloaded host. Five
# repeats are within the first second.
REPEAT_AT: Final = (0.05, 0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 12.8)
RETRY: Final = 1.0  # s; between later announcements, while a bridge port does not forward
MAX_DURATION: Final = 120.0  # s; STP blocks a new port for up to 60 s (twice the forward delay) after it connects
CONFIRMATIONS: Final = 3  # announcements through a forwarding port, because a single frame can be lost


def announce(domains: DomainControl, domid: int) -> None:
    """Start a thread that sends gratuitous ARP for the interfaces of domain `domid`. Never blocks or fails."""
    interfaces = partial(domains.interfaces, domid)
    try:
        threading.Thread(target=repeat, args=(interfaces,), name="announcer", daemon=True).start()
    except RuntimeError as error:  # out of threads
        log.warning(
            "Cannot send gratuitous ARP: %s. Switches learn the new location when the guest sends. If the guest is "
            "unreachable, send a ping from its console.",
            error,
        )


def _send(interfaces: Mapping[str, str]) -> Mapping[str, Problem]:
    """Send one gratuitous ARP for each interface, and return the interfaces that need another, each with the reason."""
    try:
        pending = garp.announce(interfaces)
    except CheckpointdError as error:
        return dict.fromkeys(interfaces, Problem("announce-failed", str(error)))
    # A guest that has not unplugged its emulated NIC uses that, and never connects the vif.
    return {name: reason for name, reason in pending.items() if tc.index_of(name + EMULATED) is None}


def repeat(
    interfaces: Callable[[], Mapping[str, str]],
    send: Callable[[Mapping[str, str]], Mapping[str, Problem] | None] = _send,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> None:
    """Send gratuitous ARP for a guest now and at each offset in REPEAT_AT (s), as long as it has interfaces. Then
    continue every RETRY s until CONFIRMATIONS consecutive attempts have succeeded on all interfaces, for at most
    MAX_DURATION s.

    `interfaces` returns the guest's MAC addresses by interface. `send` announces them, and returns those that failed.
    """
    began = clock()
    retries = (REPEAT_AT[-1] + RETRY * count for count in range(1, int((MAX_DURATION - REPEAT_AT[-1]) / RETRY) + 1))
    pending: Mapping[str, Problem] = {}
    successes = 0
    for moment in (0.0, *REPEAT_AT, *retries):
        if moment > REPEAT_AT[-1] and successes >= CONFIRMATIONS:
            return
        sleep(max(0.0, began + moment - clock()))
        try:
            found = interfaces()
        except CheckpointdError as error:
            pending = {"the guest's interfaces": Problem("interfaces-unknown", str(error))}
        else:
            if not found:  # the guest has no network, or has terminated
                return
            pending = send(found) or {}
        successes = 0 if pending else successes + 1
    for name, reason in pending.items():
        log.warning(
            "Could not announce %s within %g s. Switches learn the new location when the guest sends a packet. "
            "If the guest is unreachable, check `bridge link`, and send a ping from its console. %s",
            name,
            MAX_DURATION,
            reason,
        )
