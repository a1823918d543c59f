"""Tells the network where a guest runs after a failover, without the guest's help.

Switches and bridges learn a machine's place from the frames that it sends. Until they see one from the guest's new
place, they send what is meant for the guest to its dead host. So the secondary sends such frames in the guest's name.
An activation never waits for them, nor fails because of them.
"""

from __future__ import annotations

import logging
import threading
import time
from functools import partial
from typing import TYPE_CHECKING, Final

from checkpointd.hypervisor.xen.devices import EMULATED
from checkpointd.net import garp as requests
from checkpointd.util.errors import CheckpointdError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from checkpointd.hypervisor.xen.restore.receiver import DomainControl

log = logging.getLogger(__name__)

# s after the first announcement, which leaves as the guest is let run. A bridge takes a guest's frames only once the
# guest's driver has connected to its new backend. That takes some 100 ms, and many seconds on a host in trouble. Five
# of these are within the first second.
AGAIN: Final = (0.05, 0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 12.8)
RETRY: Final = 1.0  # s; between later announcements, while a bridge port does not forward
PATIENCE: Final = 120.0  # s; STP blocks a new port for twice the forward delay, 60 s at most, after the guest connects
CONFIRMATIONS: Final = 3  # announcements through a forwarding port, because a single frame can be lost


def announce(domains: DomainControl, domid: int) -> None:
    """Begin to announce the guest that is let run as domain `domid`. Returns at once and never fails."""
    interfaces = partial(domains.interfaces, domid)
    try:
        threading.Thread(target=repeat, args=(interfaces,), name="announcer", daemon=True).start()
    except RuntimeError as error:  # the system has no thread left
        log.warning("the network is not told where the guest runs: %s", error)


def _send(interfaces: Mapping[str, str]) -> Mapping[str, str]:
    """Announce these interfaces once, and return those that need another announcement, each with the reason."""
    try:
        return requests.announce(interfaces)
    except CheckpointdError as error:
        return dict.fromkeys(interfaces, str(error))


def repeat(
    interfaces: Callable[[], Mapping[str, str]],
    send: Callable[[Mapping[str, str]], Mapping[str, str] | None] = _send,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> None:
    """Announce a guest now, and then at each moment of AGAIN, as long as it has interfaces here. After that, continue
    every RETRY s until each interface has been announced CONFIRMATIONS times in a row, for PATIENCE s at most.

    `interfaces` returns their MAC addresses by name. `send`: see _send().
    """
    began = clock()
    retries = (AGAIN[-1] + RETRY * count for count in range(1, int((PATIENCE - AGAIN[-1]) / RETRY) + 1))
    found: Mapping[str, str] = {}
    pending: Mapping[str, str] = {}
    successes = 0
    for moment in (0.0, *AGAIN, *retries):
        if moment > AGAIN[-1] and successes >= CONFIRMATIONS:
            return
        sleep(max(0.0, began + moment - clock()))
        try:
            found = interfaces()
        except CheckpointdError as error:
            pending = {"the guest's interfaces": str(error)}
        else:
            if not found:  # the guest has no network, or has ended
                return
            pending = send(found) or {}
        successes = 0 if pending else successes + 1
    for name, reason in pending.items():
        # The vif of an HVM guest without PV drivers never connects. Its emulated card is announced instead.
        if name + EMULATED not in found or name + EMULATED in pending:
            log.warning(
                "could not announce %s within %g s: %s. Switches learn the new location when the guest sends a packet",
                name,
                PATIENCE,
                reason,
            )
