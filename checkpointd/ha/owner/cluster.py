"""The primary's arbiter for a guest of a cluster, which leaves all decisions on ownership to the agent. Pure."""

from __future__ import annotations

import shlex

from checkpointd.ha.owner.arbiter import FailedOver, HandedBack, LaterTerm, OwnerReport, SwitchedOver
from checkpointd.ha.ownership import Ownership, PeerAddress
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import OwnershipError, UsageError


class ClusterOwnerArbiter:
    """The arbiter of a primary in a cluster. It never fences or changes the term: the agent stores the next term, and
    then detaches the engine. So one primary serves one term.
    """

    can_drop_standby = True

    def __init__(self, term: int) -> None:
        self._term = term

    def standby(self, record: Ownership, name: str, *, unsafe: bool) -> PeerAddress | None:
        if not record.is_owner or record.standby is None or record.peer is None:
            cause = "it has no standby" if record.is_owner else "another host owns it"
            raise OwnershipError(
                f"{name} belongs to the cluster, and {cause} in term {record.term}. The agent starts its primary. "
                f"Check `checkpointd status`, or run `checkpointd unprotect {shlex.quote(name)}` to protect it in a "
                "pair."
            )
        if unsafe:
            raise UsageError(
                f"{name} belongs to the cluster, where only buffered output and replicated disks prevent a split "
                "brain. Remove --unsafe-output and --unsafe-disk."
            )
        return record.peer

    def has_ended(self, record: Ownership) -> bool:
        return (record.arbiter, record.term) != (ArbiterKind.CLUSTER, self._term)

    def set_fence_delay(self, fence_delay_ns: int | None) -> None:
        pass  # a cluster does not fence

    def must_fence(self, report: OwnerReport, now: int) -> bool:
        return False

    def on_fence_done(self, term: int, *, fenced: bool) -> LaterTerm | None:
        return None

    def on_refused(self, term: int, code: str, peer_term: int) -> LaterTerm | FailedOver | None:
        return None

    def on_handover_reply(self, *, started: bool) -> SwitchedOver | HandedBack | None:
        return None

    def check_detach(self, name: str) -> None:
        pass

    def handles_crash(self) -> bool:
        return False  # the agent does, after its back-off

    def completes_reboot(self, *, stopping: bool) -> bool:
        return not stopping  # the agent does, once the gate opens
