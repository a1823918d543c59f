"""Gives a guest's disks to an operator, where its host is lost and nothing else is here of the guest."""

from __future__ import annotations

import queue
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from checkpointd.secondary.standby import State

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.secondary.jobs import Jobs
    from checkpointd.secondary.standby import Standby

    from .guest import GuestDisks

LIMIT: Final = 3.0  # s; volumes are synced and closed in a moment, and the operator's command waits for 5 s


class LastDisks:
    """The disks of one guest whose memory was being copied when its primary fell silent, or was about to be.

    The primary may only have lost the link, so the secondary keeps the beginning of the copy and the volumes for a
    while. An operator who knows better need not wait. Any thread may call the methods, except that free() waits for the
    acceptor's.
    """

    def __init__(
        self,
        machine: Standby,
        disks: GuestDisks,
        jobs: Jobs,
        post: Callable[[Callable[[], None]], None],
        give_up: Callable[[str], None],
    ) -> None:
        """`jobs`: of the replica's thread. `post`: see Jobs. `give_up` drops what has come of the copy, and with it
        closes the volumes. It gets the reason.
        """
        self._machine = machine
        self._disks = disks
        self._jobs = jobs
        self._post = post
        self._give_up = give_up

    @property
    def are_all_there_is(self) -> bool:
        """Whether the disks are a replica, nothing else is here of the guest, and its primary is silent."""
        machine = self._machine
        no_memory = machine.state is State.RETIRED or (machine.state is State.SYNCING and not machine.pending)
        return no_memory and machine.old.silent_ns > 0 and self._disks.have_replica

    def free(self) -> bool:
        """Close the volumes, because an operator says that the guest's host is lost. Return whether they are closed, so
        that the guest can start from them.
        """
        free: queue.SimpleQueue[bool] = queue.SimpleQueue()

        def let_go() -> None:
            if self.are_all_there_is:  # else the primary speaks again
                self._give_up("an operator says that its host is lost")
            self._jobs.do(lambda: not self._disks.are_open, free.put)

        self._post(let_go)
        with suppress(queue.Empty):
            return free.get(timeout=LIMIT)
        return False
