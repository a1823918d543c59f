"""One guest's fence and terms: looks at the old host, stops the old guest, and stores who may run it."""

from __future__ import annotations

import logging
from dataclasses import replace
from enum import Enum, auto
from typing import TYPE_CHECKING

from checkpointd.ha.failover_log import PROOF_KEPT
from checkpointd.ha.fencing.base import FenceResult, HostStatus, NoFence
from checkpointd.ha.fencing.command import CommandFence, fence_environment
from checkpointd.ha.ownership import FailoverPhase, FailoverRecord, Side
from checkpointd.secondary.machine import events as ev
from checkpointd.util import failpoints
from checkpointd.util.domain import HostIdentity
from checkpointd.util.errors import CheckpointdError, FenceError, StateError
from checkpointd.util.problem import Problem
from checkpointd.util.proc import boot_id, is_this_boot

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.daemon.config import SecondaryOptions
    from checkpointd.ha.failover_log import FailoverLog
    from checkpointd.ha.fencing.base import Fence
    from checkpointd.ha.ownership import Ownership
    from checkpointd.hypervisor.base import DomainInfo, Hypervisor

log = logging.getLogger(__name__)


# s; a look at a host on this machine takes a millisecond; this bounds one that hangs.
PROBE_TIMEOUT = 1.0


class Fencer:
    """Does for one guest's driver what may take long: looks at the old host, fences it, and stores terms. All of it
    runs on the authority thread, except check_fence().
    """

    def __init__(
        self,
        uuid: str,
        activations: FailoverLog,
        make_fence: Callable[[DomainInfo, str], Fence],
        fence_timeout: float,
        clock: Callable[[], int],
    ) -> None:
        """`fence_timeout`: in seconds. `clock` gives monotonic ns."""
        self._uuid = uuid
        self._records = activations.records
        self._activations = activations
        self._make_fence = make_fence
        self._fence_timeout = fence_timeout
        self._clock = clock
        self._fence: Fence | None = None
        self._why_none = "no session has begun"  # why there is no fence. begin() sets it when one cannot be made
        self._name = self._address = ""  # name of the session's guest, and where its primary is
        # When an operator last ran `failover --force`, by `clock`; None: never. Any thread may set it. It counts only
        # if the primary has sent nothing since.
        self.forced_ns: int | None = None

    def begin(self, info: DomainInfo, address: str) -> str:
        """Make the fence for a new session, while the primary is heard. Return why it could not be made, or ""."""
        self.close()
        self.forget()  # the guest lives on its old host, so an activation that an earlier process began is void
        self._name, self._address = info.name, address
        try:
            self._fence = self._make_fence(info, address)
        except (CheckpointdError, OSError) as error:
            self._why_none = f"the guest's host cannot be fenced: {error}"
            return self._why_none
        return ""

    def check_fence(self) -> str:
        """Try whether the fence would work, without touching the old guest. Return why it would fail; "": nothing is
        known.

        This runs on another thread than the other methods, so that a fence that is needed meanwhile does not wait.
        """
        fence = self._fence
        return str(fence.check() or "") if fence is not None else ""

    def trouble(self) -> str:
        """Return why a failover could not begin: there is no fence, or the disk has no space for the ownership
        record. "": nothing is known.

        Called while the primary is reachable. To test the disk, the record is written again, unchanged.
        """
        if self._fence is None:
            return self._why_none
        try:
            self._records.update(self._uuid, lambda record: record, always=True)
        except CheckpointdError as error:
            return str(error)
        return str(self._fence.precheck() or "")

    def probe(self, attempt: int, heard_ns: int) -> ev.ProbeDone:
        """Find out whether the old host lives. If it cannot be seen, an operator's word that it is off counts, if given
        after `heard_ns`, when the primary was heard last.
        """
        failpoints.point("secondary.before-probe")
        view = HostStatus(None, None, self._why_none)
        if self._fence is not None:
            view = self._fence.probe(PROBE_TIMEOUT)
        if view.alive is None and self._is_forced(heard_ns):
            view = HostStatus(False, None, f"the guest runs no more on {self._address}, as an operator has confirmed")
        return ev.ProbeDone(attempt, view, self._clock())

    def fence(
        self,
        attempt: int,
        term: int,
        epoch: int,
        heard_ns: int,
        outrun_ns: int = 0,
        doubt: str = "",
        back: Callable[[], bool] = lambda: False,
        may: Callable[[], bool] = lambda: True,
    ) -> ev.FenceDone:
        """Stop the old guest, so that `epoch` can be activated in `term`. A note of this is written first. The note
        stays if the fence fails, because the guest may be stopped although nothing proves it.

        An operator's word that the old host is off replaces the fence, if given after `heard_ns`: the primary was heard
        last then, or the doubt came up. If the guest may have gone on for `outrun_ns` after that epoch, or the replica
        may be wrong (`doubt`), nothing is done without that word. Once the note is written, `back` tells whether the
        primary is heard again. If it is, the old guest is left alone. `may` tells whether it is this side's turn
        (checkpointd/ha/fencing/windows.py). If it is not, the fence waits.
        """
        failpoints.point("secondary.before-fence")
        result = FenceResult(False, self._why_none)
        confirmed = self._is_forced(heard_ns)
        if (outrun_ns or doubt) and not confirmed:
            why = f"{doubt}. So epoch {epoch}, which is what is here, may be wrong"
            if not doubt:
                why = (
                    f"{self._address} is silent, and the guest may have run on there for {outrun_ns // 1_000_000_000} "
                    f"s or more after epoch {epoch}, which is what is here"
                )
            why += ". If that host is lost, make sure that it is off, and run `checkpointd failover GUEST --force`"
            return ev.FenceDone(attempt, FenceResult(False, why), self._clock())
        if self._fence is not None or confirmed:
            activation = FailoverRecord(
                self._uuid, self._name, self._address, term, epoch, FailoverPhase.FENCING, boot_id()
            )
            try:
                self._activations.begin(activation)
            except StateError as error:
                # The term could not be stored either: the old guest would be stopped for nothing.
                return ev.FenceDone(attempt, FenceResult(False, str(error)), self._clock())
            failpoints.point("secondary.fencing")
            if back():
                result = FenceResult(False, f"{self._address} is heard again: left alone")
                return ev.FenceDone(attempt, result, self._clock(), called_off=True)
            if confirmed:
                result = FenceResult(True, f"the guest runs no more on {self._address}, as an operator has confirmed")
            elif self._fence is not None and not may():
                why = f"it is the turn of {self._address} to have this host switched off, and this host's comes next"
                return ev.FenceDone(attempt, FenceResult(False, why), self._clock(), waits=True)
            elif self._fence is not None:
                result = self._fence.fence(self._fence_timeout)
        failpoints.point("secondary.after-fence")
        if result.fenced:
            proof = result.detail[:PROOF_KEPT]
            self._activations.advance(self._uuid, FailoverPhase.FEEDING, proof=proof)
            failpoints.point("secondary.fence-noted")
        return ev.FenceDone(attempt, result, self._clock())

    def store_term(self, step: ev.StoreTerm) -> ev.TermStored | ev.TermFailed:
        def changed(record: Ownership) -> Ownership:
            record = replace(record, next_epoch=max(record.next_epoch, step.next_epoch))
            # A primary's term changes no ownership: that waits until its session may overwrite the volumes.
            return record.failed_over(step.term) if step.owner is Side.LOCAL else record.in_term(step.term)

        try:
            self._records.update(self._uuid, changed)
            if step.owner is Side.LOCAL:
                failpoints.point("secondary.after-term")
        except CheckpointdError as error:
            return ev.TermFailed(str(error), self._clock())
        return ev.TermStored(step.term, step.owner)

    def store_conflict(self, name: str, text: str) -> None:
        """Store that a primary of the guest `name` was refused for the split brain `text`; "": that is resolved. A
        failure is logged.
        """
        try:
            self._records.update(
                self._uuid,
                lambda record: replace(
                    record, conflict=Problem("split-brain", text) if text else None, name=record.name or name
                ),
            )
        except StateError as error:
            log.error("%s: %s", self._uuid, error)

    def _is_forced(self, since_ns: int) -> bool:
        return self.forced_ns is not None and self.forced_ns > since_ns

    def forget(self) -> None:
        """Remove the note of this guest's activation, because none is unfinished any more."""
        self._activations.clear(self._uuid)

    def close(self) -> None:
        if self._fence is not None:
            self._fence.close()
            self._fence = None


# -------------------------------------------------------------------- fences
# Chooses the fence that stops an old guest, and tells a preflight (`checkpointd check`) which one it would be.


class FenceMethod(Enum):
    """The ways to make sure that the old guest has stopped."""

    NONE_WANTED = auto()  # --unsafe-no-fencing
    PROCESS = auto()  # the guest's host is a process of this machine
    COMMAND = auto()  # --fence-command switches the guest's machine off
    NO_WAY = auto()  # nothing stops the old guest, so nothing is activated


def fence_method(options: SecondaryOptions, hypervisor: Hypervisor, host_boot: str) -> FenceMethod:
    """Choose how to stop a guest on the machine whose boot ID is `host_boot`. A process can be stopped only if it is on
    this machine.
    """
    if options.unsafe_no_fencing:
        return FenceMethod.NONE_WANTED
    if hypervisor.process_fence is not None and host_boot == boot_id():
        return FenceMethod.PROCESS
    return FenceMethod.COMMAND if options.fence_command else FenceMethod.NO_WAY


def fence_scope(options: SecondaryOptions, hypervisor: Hypervisor, host: HostIdentity) -> HostIdentity:
    """Return what a fence of a guest on `host` ends: the whole machine if a command switches it off, otherwise only
    `host`.
    """
    if fence_method(options, hypervisor, host.boot_id) is FenceMethod.COMMAND:
        return HostIdentity(host.boot_id, 0, 0)
    return host


def create_fence(options: SecondaryOptions, hypervisor: Hypervisor, info: DomainInfo, address: str) -> Fence:
    """Make the fence of a guest whose primary is at `address`. Raises FenceError, which says what is missing."""
    match fence_method(options, hypervisor, info.host.boot_id):
        case FenceMethod.NONE_WANTED:
            return NoFence()
        case FenceMethod.PROCESS:
            assert hypervisor.process_fence is not None, "it is the way"
            return hypervisor.process_fence(info.host)
        case FenceMethod.COMMAND:
            assert options.fence_command is not None, "it is the way"
            whose = fence_environment(info.uuid, info.name, info.domid, address, info.host.boot_id)
            return CommandFence(options.fence_command, whose, options.fence_check)
        case FenceMethod.NO_WAY if hypervisor.process_fence is not None and is_this_boot(info.host.boot_id):
            raise FenceError(
                f"nothing here can stop {info.name}, which is a process in another container of this machine: run this "
                "secondary where that guest runs"
            )
        case FenceMethod.NO_WAY:
            raise FenceError(
                f"nothing here can stop {info.name} on {address}: give --fence-command, a command that "
                "switches that machine off, or --unsafe-no-fencing, which activates without"
            )
