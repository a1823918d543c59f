"""The states of one guest's standby, the steps of its takeover, and the times that the state machine keeps to."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, StrEnum, auto


class SecondaryState(StrEnum):
    WAITING = "waiting"  # no session has begun in this process, and no replica is here
    SYNCING = "syncing"  # a session has begun, and no epoch is committed: there is nothing to activate
    STANDBY = "standby"  # the replica is one committed epoch
    PROBING = "probing"  # the primary is silent: its host is looked at, and fenced once all that was acked is committed
    ENGINE_LOST = "engine-lost"  # the host lives and the engine is gone: a new engine is waited for
    FENCING = "fencing"  # the old guest is being stopped: only a fence that fails leads back
    PROMOTING = "promoting"  # the old guest is stopped: the term is being stored, then the guest started here
    ACTIVE = "active"  # this process or an earlier one has started the guest, which runs here
    ENDED = "ended"  # the guest was started here, and does not run here any more
    INVALIDATED = "invalidated"  # the replica is thrown away and will never be activated
    FAILED = "failed"  # a fence, a term or a start has failed: `reason` says why, and it is tried again
    FAILOVER_INTERRUPTED = (
        "failover-interrupted"  # an earlier process fenced the old guest, or began to, and died: no replica is here
    )


class FailoverStep(Enum):
    """How far a takeover is. Each step excludes the others."""

    NONE = auto()  # nothing is being done to the old guest or its host
    PROBING = auto()  # a Probe is under way
    FENCE_WANTED = auto()  # fence once every acked epoch is committed, and no later term is being stored
    FENCING = auto()  # a Fence is under way, also if its guest has ended meanwhile
    # The old guest is stopped, and the replica may be wrong: a Fence is under way that only asks an operator.
    ASKING = auto()
    FENCED = auto()  # the old guest is stopped; the new term is not on stable storage yet
    TERM_TAKEN = auto()  # the new term is on stable storage; the guest is being started
    RESUMED = auto()  # an earlier process took the term; the activation that it left is being finished


# States in which this side has started the guest, whether or not it still runs.
PROMOTED = (SecondaryState.ACTIVE, SecondaryState.ENDED)


# Reasons for SYNCING. They have no figures, because people read them much later, when a figure would be wrong.
FIRST_COPY = "receiving the first full copy"
BROKEN_OFF = "the primary is silent, and no epoch is committed: there is nothing to activate"

# Told to people while a guest's primary is silent and its host lives.
OTHERS_HEARD = (
    "engines of other guests there are heard. See whether this one runs; if it does not, `checkpointd failover "
    "GUEST --force` starts it here"
)

# ns; a failed fence, term or start is tried again after this time: soon enough for a standby that alone can go on,
# seldom enough not to hammer a toolstack that is in trouble.
RETRY_NS = 1_000_000_000
# ns; an activation that an earlier process left is tried again after this time. It is longer, because an operator has
# to mend by hand what is missing.
RESUME_RETRY_NS = 10_000_000_000
# ns; after so long a silence the guest is started only by an operator's word. The fence may have failed because the
# network is cut, and the old host may be well. Once the fence works again, a takeover would set the guest back by all
# this time.
MAX_UNREACHABLE_NS = 600_000_000_000
# ns; an activated guest counts as ended once it is missing for so long. One that reboots is missing for a moment: xl
# destroys its domain, waits for 2 s, and creates it anew.
GONE_NS = 5_000_000_000
# At most so many epochs that were staged before a fence may arrive after it (the option arenas). One more proves that
# the guest lives.
MAX_STAGED_EPOCHS = 16


@dataclass(frozen=True, slots=True)
class FailoverPolicy:
    # How long a lost engine is waited for while its host lives and its guest stands still; and by how much a replica
    # may be behind a guest that went on without it, and still be started without an operator's word.
    engine_restart_ns: int
    # How long a fence may take. One that was broken off may still stop the old guest for as long again.
    fence_timeout_ns: int
