"""The operations of a random operator. The sequence depends only on the seed, not on their outcome. Pure."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum


class Action(StrEnum):
    """An action on one of a guest's processes or hosts."""

    KILL_GUEST = "kill the guest's process"
    KILL_PRIMARY = "kill the primary"
    KILL_SECONDARY = "kill the secondary"
    STOP_PRIMARY = "stop the primary cleanly"
    STOP_SECONDARY = "stop the secondary cleanly"
    RESTART_PRIMARY = "restart the primary"
    RESTART_SECONDARY = "restart the secondary"
    FREEZE_GUEST = "freeze the guest's process"
    FREEZE_PRIMARY = "freeze the primary"
    FREEZE_SECONDARY = "freeze the secondary"
    FREEZE_HOST = "freeze all processes of the host"
    CUT_POWER = "cut the host's power"
    CUT_LINK = "cut the replication link"
    CUT_ONE_WAY = "cut the replication link in one direction"
    CUT_CLIENTS = "cut the host's link to the clients"
    SLOW_LINK = "slow the link to the host"
    FILL_DISK = "fill the host's disk"
    BREAK_FENCE = "break the power switch"
    HANG_FENCE = "make the power switch hang"
    DUPLICATE_PRIMARY = "start a second primary"
    DUPLICATE_SECONDARY = "start a second secondary"
    LOSE_SECONDARY = "cut the secondary host's power, and run `standalone --force`"
    CLONE_GUEST = "start a clone of the guest, and protect it"
    FALSE_OVERRIDE = "run an override while the peer is healthy"
    SEND_SIGHUP = "send SIGHUP to the daemons"
    WAIT = "do nothing"
    INSPECT = "run an inspection command"


# Relative frequencies. Actions that destroy a copy of a guest are frequent, because they cause failovers.
WEIGHTS = {
    Action.KILL_GUEST: 8,
    Action.KILL_PRIMARY: 6,
    Action.KILL_SECONDARY: 4,
    Action.STOP_PRIMARY: 4,
    Action.STOP_SECONDARY: 3,
    Action.RESTART_PRIMARY: 4,
    Action.RESTART_SECONDARY: 5,
    Action.FREEZE_GUEST: 3,
    Action.FREEZE_PRIMARY: 4,
    Action.FREEZE_SECONDARY: 4,
    Action.FREEZE_HOST: 4,
    Action.CUT_POWER: 8,
    Action.CUT_LINK: 5,
    Action.CUT_ONE_WAY: 4,
    Action.CUT_CLIENTS: 2,
    Action.SLOW_LINK: 4,
    Action.FILL_DISK: 3,
    Action.BREAK_FENCE: 2,
    Action.HANG_FENCE: 1,
    Action.DUPLICATE_PRIMARY: 4,
    Action.DUPLICATE_SECONDARY: 2,
    Action.LOSE_SECONDARY: 3,
    Action.CLONE_GUEST: 3,
    Action.FALSE_OVERRIDE: 4,
    Action.SEND_SIGHUP: 2,
    Action.WAIT: 6,
    Action.INSPECT: 4,
}
# Faults that expire after `duration`.
TEMPORARY = {
    Action.FREEZE_GUEST,
    Action.FREEZE_PRIMARY,
    Action.FREEZE_SECONDARY,
    Action.FREEZE_HOST,
    Action.CUT_LINK,
    Action.CUT_ONE_WAY,
    Action.CUT_CLIENTS,
    Action.SLOW_LINK,
    Action.FILL_DISK,
    Action.BREAK_FENCE,
    Action.HANG_FENCE,
    Action.WAIT,
}
HARMLESS = {Action.WAIT, Action.INSPECT}  # not counted as faults
# Actions on the guest's secondary host. The others target its primary host.
AT_SECONDARY = {
    Action.KILL_SECONDARY,
    Action.STOP_SECONDARY,
    Action.RESTART_SECONDARY,
    Action.FREEZE_SECONDARY,
    Action.DUPLICATE_SECONDARY,
    Action.LOSE_SECONDARY,
    Action.FILL_DISK,
    Action.FALSE_OVERRIDE,
}
WRONG_HOST = 0.2  # share of operations that target the other host instead
MAX_BURST = 4  # operations per burst
# s between two operations of a burst, and fault durations: from within one epoch to beyond the start of a failover.
PAUSES = (0.0, 0.01, 0.05, 0.2, 0.5, 1.0, 1.5, 2.5)
DURATIONS = (0.1, 0.4, 0.8, 1.2, 2.0, 4.0)
WAITS = (2.0, 6.0, 10.0)  # s before recovery starts, so that timeouts such as --engine-restart-timeout expire


@dataclass(frozen=True, slots=True)
class Operation:
    action: Action
    guest: int  # index of the affected guest
    at_primary: bool  # targets the guest's primary host, otherwise its secondary host
    pause: float  # s after the previous operation
    duration: float  # s until the fault expires; 0: it persists until it is repaired
    choice: int  # random number for any further choice

    def __str__(self) -> str:
        where = "primary host" if self.at_primary else "secondary host"
        length = f" for {self.duration:g} s" if self.duration else ""
        return f"+{self.pause:g} s: {self.action} (guest {self.guest}, {where}){length}"


def bursts(seed: int, guests: int) -> Iterator[list[Operation]]:
    """Yield an endless sequence of bursts. There is no recovery between the operations of one burst."""
    rng = random.Random(f"operator {seed}")
    kinds, weights = list(WEIGHTS), list(WEIGHTS.values())
    while True:
        burst = []
        for number in range(rng.randint(1, MAX_BURST)):
            action = rng.choices(kinds, weights)[0]
            burst.append(
                Operation(
                    action,
                    guest=rng.randrange(guests),
                    at_primary=(action not in AT_SECONDARY) != (rng.random() < WRONG_HOST),
                    pause=rng.choice(PAUSES) if number else 0.0,
                    duration=rng.choice(WAITS if action is Action.WAIT else DURATIONS) if action in TEMPORARY else 0.0,
                    choice=rng.randrange(1000),
                )
            )
        yield burst
