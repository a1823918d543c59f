"""Orders of a random operator: a seed gives the same ones each time, whatever comes of them. Pure."""

from __future__ import annotations

import random
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator


class Do(StrEnum):
    """Troubles that an operator makes, for a part of one guest or for one of its two hosts."""

    KILL_GUEST = "kill the guest's process"
    KILL_ENGINE = "kill the primary"
    KILL_STANDBY = "kill the secondary"
    STOP_ENGINE = "end the primary in order"
    STOP_STANDBY = "end the secondary in order"
    RESTART_ENGINE = "restart the primary"
    RESTART_STANDBY = "restart the secondary"
    FREEZE_GUEST = "freeze the guest's process"
    FREEZE_ENGINE = "freeze the primary"
    FREEZE_STANDBY = "freeze the secondary"
    FREEZE_HOST = "freeze all of the host"
    CUT_POWER = "cut the host's power"
    CUT_LINK = "cut the hosts off from each other"
    CUT_ONE_WAY = "let the host hear nothing of the others"
    CUT_USERS = "cut the host off from the users"
    SLOW_LINK = "slow the link to the host"
    FILL_DISK = "fill the host's disk"
    BREAK_FENCE = "break the power switch"
    HANG_FENCE = "have the power switch hang"
    SECOND_ENGINE = "start a second primary"
    SECOND_STANDBY = "start a second secondary"
    LOSE_STANDBY = "cut the standby's power, and confirm that it is off"
    COPY_GUEST = "start a copy of the guest, and protect it"
    FALSE_CONFIRM = "confirm that a host is off which is not"
    HANG_UP = "close the daemons' terminal"
    DAWDLE = "do nothing"
    LOOK = "look with the manual's harmless commands"


# How often each is done beside the others. What ends a copy of a guest is frequent, for failovers are what is tried.
WEIGHTS = {
    Do.KILL_GUEST: 8,
    Do.KILL_ENGINE: 6,
    Do.KILL_STANDBY: 4,
    Do.STOP_ENGINE: 4,
    Do.STOP_STANDBY: 3,
    Do.RESTART_ENGINE: 4,
    Do.RESTART_STANDBY: 5,
    Do.FREEZE_GUEST: 3,
    Do.FREEZE_ENGINE: 4,
    Do.FREEZE_STANDBY: 4,
    Do.FREEZE_HOST: 4,
    Do.CUT_POWER: 8,
    Do.CUT_LINK: 5,
    Do.CUT_ONE_WAY: 4,
    Do.CUT_USERS: 2,
    Do.SLOW_LINK: 4,
    Do.FILL_DISK: 3,
    Do.BREAK_FENCE: 2,
    Do.HANG_FENCE: 1,
    Do.SECOND_ENGINE: 4,
    Do.SECOND_STANDBY: 2,
    Do.LOSE_STANDBY: 3,
    Do.COPY_GUEST: 3,
    Do.FALSE_CONFIRM: 4,
    Do.HANG_UP: 2,
    Do.DAWDLE: 6,
    Do.LOOK: 4,
}
# Troubles that are over after `lasts`.
LASTING = {
    Do.FREEZE_GUEST,
    Do.FREEZE_ENGINE,
    Do.FREEZE_STANDBY,
    Do.FREEZE_HOST,
    Do.CUT_LINK,
    Do.CUT_ONE_WAY,
    Do.CUT_USERS,
    Do.SLOW_LINK,
    Do.FILL_DISK,
    Do.BREAK_FENCE,
    Do.HANG_FENCE,
    Do.DAWDLE,
}
HARMLESS = {Do.DAWDLE, Do.LOOK}  # no troubles, and not counted as such
# Those that concern the host that stands by for the guest; the others concern the one that runs it.
AT_STANDBY = {
    Do.KILL_STANDBY,
    Do.STOP_STANDBY,
    Do.RESTART_STANDBY,
    Do.FREEZE_STANDBY,
    Do.SECOND_STANDBY,
    Do.LOSE_STANDBY,
    Do.FILL_DISK,
    Do.FALSE_CONFIRM,
}
WRONG_HOST = 0.2  # share of orders that go to the other host instead
MOST_AT_ONCE = 4  # orders of one burst
# s between two orders of a burst, and for what lasts: from "in the same epoch" to "after a failover has begun".
PAUSES = (0.0, 0.01, 0.05, 0.2, 0.5, 1.0, 1.5, 2.5)
LENGTHS = (0.1, 0.4, 0.8, 1.2, 2.0, 4.0)
DAWDLES = (2.0, 6.0, 10.0)  # s before anything is repaired: limits such as --engine-restart-timeout pass meanwhile


@dataclass(frozen=True, slots=True)
class Order:
    do: Do
    guest: int  # number of the guest that it is about
    at_runner: bool  # on the host that runs this guest, else on the one that stands by for it
    pause: float  # s, after the order before
    lasts: float  # s until the trouble is over; 0: somebody has to repair it
    dice: int  # chooses whatever else there is to choose

    def __str__(self) -> str:
        where = "where it runs" if self.at_runner else "where it is stood by for"
        length = f" for {self.lasts:g} s" if self.lasts else ""
        return f"+{self.pause:g} s: {self.do} (guest {self.guest}, {where}){length}"


def bursts(seed: int, guests: int) -> Iterator[list[Order]]:
    """Orders that come so close after one another that nothing is repaired between them; without end."""
    chance = random.Random(f"operator {seed}")
    kinds, weights = list(WEIGHTS), list(WEIGHTS.values())
    while True:
        burst = []
        for number in range(chance.randint(1, MOST_AT_ONCE)):
            do = chance.choices(kinds, weights)[0]
            burst.append(
                Order(
                    do,
                    guest=chance.randrange(guests),
                    at_runner=(do not in AT_STANDBY) != (chance.random() < WRONG_HOST),
                    pause=chance.choice(PAUSES) if number else 0.0,
                    lasts=chance.choice(DAWDLES if do is Do.DAWDLE else LENGTHS) if do in LASTING else 0.0,
                    dice=chance.randrange(1000),
                )
            )
        yield burst
