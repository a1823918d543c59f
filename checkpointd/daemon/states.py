"""The states of a guest in each role, and what they mean to an operator.

The names of the states are public: the status, the metrics and the history contain them.
"""

from enum import StrEnum
from typing import Final, TypeAlias


class PrimaryState(StrEnum):
    CONNECTING = "connecting"  # the secondary has not accepted the new session yet
    SYNCING = "syncing"  # the secondary has no epoch of this session, or only an outdated one
    MIRRORED = "mirrored"  # the secondary's disks have every confirmed write, so it can boot the guest
    PROTECTED = "protected"  # the secondary can run the guest from a recent epoch
    DISCONNECTED = "disconnected"  # heartbeats or acks have timed out: nothing is sent, and output stays buffered
    INVALIDATING = "invalidating"  # the secondary is invalidating its replica; a new session follows
    UNPROTECTED = "unprotected"  # the secondary's host is powered off, and the guest continues in a later term
    HANDED_OVER = "handed-over"  # the guest is paused at the last epoch of a switchover, which the secondary may start
    STOPPING = "stopping"  # the engine exits once the secondary has invalidated its replica
    STOPPED = "stopped"


class SecondaryState(StrEnum):
    WAITING = "waiting"  # no session has started in this process, and there is no replica
    SYNCING = "syncing"  # a session has started, and no epoch is committed yet
    STANDBY = "standby"  # the replica is one committed epoch
    ENGINE_LOST = "engine-lost"  # the primary's host is up without an engine: waiting for a new one
    PEER_LOST = "peer-lost"  # the primary is lost, and the arbiter has not ordered a claim; the reason shows why not
    CLAIMING = "claiming"  # acks have stopped for good; the replica's disks and the claim are being stored
    CLAIMED = "claimed"  # the claim is stored, and ownership is not yet confirmed
    PROMOTING = "promoting"  # this host is the owner, and starts the guest
    ACTIVE = "active"  # the guest runs here, started by this process or an earlier one
    ENDED = "ended"  # the guest was started here and no longer runs here
    INVALIDATED = "invalidated"  # the replica was discarded and will never be promoted
    FAILED = "failed"  # starting the guest has failed, and is retried
    FAILOVER_INTERRUPTED = (
        "failover-interrupted"  # an earlier process died during or after fencing; there is no replica
    )
    QUARANTINED = "quarantined"  # after an internal error, the guest has no state machine (guest/quarantine.py)


# States with a committed epoch and no claim, in which the primary can still continue its session.
CLAIMABLE = (SecondaryState.STANDBY, SecondaryState.ENGINE_LOST, SecondaryState.PEER_LOST)
CLAIMS = (SecondaryState.CLAIMING, SecondaryState.CLAIMED)

RoleState: TypeAlias = PrimaryState | SecondaryState


class GuestState(StrEnum):
    """The state of a guest as a whole, from worst to best."""

    BLOCKED = "blocked"  # the guest should run, and does not serve clients
    SWITCHING = "switching"  # a failover, a switchover or a boot is in progress
    UNKNOWN = "unknown"  # recent evidence from one of its hosts is missing
    UNPROTECTED = "unprotected"  # the guest would not survive the loss of a host
    SYNCING = "syncing"  # the guest runs, and is being copied to its standby
    MIRRORED = "mirrored"  # the guest serves, and the loss of its host would cost a reboot, but no confirmed write
    PROTECTED = "protected"  # the guest serves, and would survive the loss of either host
    STOPPED = "stopped"  # the guest was shut down


LEVELS: Final = (GuestState.MIRRORED, GuestState.PROTECTED)  # the states in which the guest's standby is up to date

# What the state of one role implies for the guest. GuestStatus.verdict refines it by the role's problem.
GUEST_STATES: Final[dict[RoleState, GuestState]] = {
    PrimaryState.CONNECTING: GuestState.UNPROTECTED,
    PrimaryState.SYNCING: GuestState.SYNCING,
    PrimaryState.MIRRORED: GuestState.MIRRORED,
    PrimaryState.PROTECTED: GuestState.PROTECTED,
    PrimaryState.DISCONNECTED: GuestState.BLOCKED,
    PrimaryState.INVALIDATING: GuestState.UNPROTECTED,
    PrimaryState.UNPROTECTED: GuestState.UNPROTECTED,
    PrimaryState.HANDED_OVER: GuestState.SWITCHING,
    PrimaryState.STOPPING: GuestState.UNPROTECTED,
    PrimaryState.STOPPED: GuestState.UNPROTECTED,
    SecondaryState.WAITING: GuestState.UNKNOWN,
    SecondaryState.SYNCING: GuestState.SYNCING,
    SecondaryState.STANDBY: GuestState.PROTECTED,
    SecondaryState.ENGINE_LOST: GuestState.BLOCKED,
    SecondaryState.PEER_LOST: GuestState.SWITCHING,
    SecondaryState.CLAIMING: GuestState.SWITCHING,
    SecondaryState.CLAIMED: GuestState.SWITCHING,
    SecondaryState.PROMOTING: GuestState.SWITCHING,
    SecondaryState.ACTIVE: GuestState.UNPROTECTED,
    SecondaryState.ENDED: GuestState.STOPPED,
    SecondaryState.INVALIDATED: GuestState.UNPROTECTED,
    SecondaryState.FAILED: GuestState.BLOCKED,
    SecondaryState.FAILOVER_INTERRUPTED: GuestState.BLOCKED,
    SecondaryState.QUARANTINED: GuestState.UNKNOWN,
}
# The states in which a role's part in protecting the guest has ended, or has not started.
INACTIVE_STATES: Final[frozenset[RoleState]] = frozenset(
    {PrimaryState.STOPPED, SecondaryState.WAITING, SecondaryState.INVALIDATED, SecondaryState.ENDED}
)
