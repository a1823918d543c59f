"""The control messages and their encoding (docs/reference/wire-protocol.md, section 3). Pure.

The annotations of a JSON message are its schema (util/codec.py). encode() rejects every value that the peer's decode()
would reject, so that an error is reported by its sender. The functions raise only FrameError, which names the field.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, fields
from enum import StrEnum
from functools import lru_cache
from typing import Annotated, Any, Final, NamedTuple, TypeAlias

from checkpointd.devices.block import regions
from checkpointd.devices.block.tracking import baseline
from checkpointd.devices.block.tracking.baseline import Baseline, SyncPoints
from checkpointd.devices.block.tracking.peer_bitmaps import PEERS_MAX, SESSIONS_MAX
from checkpointd.devices.block.tracking.write_evidence import SAMPLE_MAX, ContentReport, Reading
from checkpointd.util import codec
from checkpointd.util.check_result import CheckResult, Verdict
from checkpointd.util.codec import (
    PRINTABLE,
    CodecError,
    Count,
    EncodedAs,
    FreeText,
    Length,
    Positive,
    Range,
    Require,
    serializable,
)
from checkpointd.util.domain_info import (
    DISKS_MAX,
    GENERATIONS_MAX,
    ArbiterKind,
    DiskLineage,
    DomainInfo,
    EndReason,
    HostIdentity,
    Identifier,
    Uuid,
)
from checkpointd.util.fence_device import normalized_address
from checkpointd.util.fitness import NO_EVIDENCE, OK, Condition, Evidence, Fault, Fitness, Resource
from checkpointd.util.problem import Problem
from checkpointd.wire import versions
from checkpointd.wire.frames import (
    DISKS_ONLY,
    FLAG,
    REGIONS_MAX,
    U32_MAX,
    U64_MAX,
    BytesLike,
    Channel,
    FrameError,
    Header,
    Kind,
    pack,
    unpack_message,
)
from checkpointd.wire.resync_state import ResumePoint

SEED_BYTES: Final = 32
STATIC_RECORDS_MAX: Final = 128 << 10  # bytes; a PVH guest has under 4 KiB, mostly CPUID
TEXT_MAX: Final = 2048  # characters of a text for the operator; a `cpuid` setting alone can have 1,000
RANGES_MAX: Final = 4096  # ranges in one Missing; if a part has more gaps, Missing lists coarser ranges
POINTS_MAX: Final = 16  # ranges of sync points in a baseline; a change log has half as many
EXTENTS_MAX: Final = 64  # of one disk in a ContentRequest; a replica and a change log each have at most 48 samples
BITMAPS_MAX: Final = 128 << 10  # bytes of all compressed bitmaps in a HELLO_ACK, so that it fits a control frame
# JSON objects in one message; the largest has 20. Parsing 256 KiB of objects would block the receiver for 65 ms.
OBJECTS_MAX: Final = 64
EVERYTHING: Final = ((0, U32_MAX),)  # value of Missing.ranges: the entire part must be sent again

# Placeholders for a digest in RegionsReply. No digest has these values, because each half of one is below 2^61 - 1.
IN_MEMORY: Final = b"\xff" * 16  # the secondary has pending writes to the region
UNREADABLE: Final = b"\xfe" * 16  # reading the region has failed


# -------------------------------------------------------------------- field types

_KEBAB_CASE: Final = Require(re.compile(r"[a-z][a-z0-9-]*").fullmatch, "is not a lower-case word")

_U32: TypeAlias = Annotated[int, Range(0, U32_MAX)]
_U64: TypeAlias = Annotated[int, Range(0, U64_MAX)]
_Text: TypeAlias = Annotated[str, FreeText(TEXT_MAX)]
_ShortText: TypeAlias = Annotated[str, Length(0, 64), PRINTABLE]
_Keyword: TypeAlias = Annotated[str, Length(1, 32), PRINTABLE]
_DomainIdentity: TypeAlias = Annotated[str, Length(0, 256), PRINTABLE]
_Generations: TypeAlias = Annotated[tuple[Identifier, ...], Length(0, GENERATIONS_MAX)]
_SessionId: TypeAlias = Annotated[str, Require(re.compile(r"[0-9a-f]{32}").fullmatch, "is not 32 hexadecimal digits")]


@serializable
class _BoundedProblem(NamedTuple):
    code: Annotated[str, Length(1, 64), _KEBAB_CASE]
    message: _Text
    hint: _Text


@serializable
class _BoundedResult(NamedTuple):
    name: _Keyword
    verdict: Verdict
    code: Annotated[str, Length(1, 64), _KEBAB_CASE]
    message: _Text
    hint: _Text
    exit_code: Annotated[int, Range(0, 99)]


@serializable
class _PackedBaseline(NamedTuple):
    points: Annotated[tuple[tuple[_SessionId, _U64, _U64], ...], Length(1, POINTS_MAX)]
    dirty: Annotated[bytes, Length(1, BITMAPS_MAX)]  # compressed


def _pack_baselines(baselines: Mapping[int, Baseline]) -> dict[int, _PackedBaseline]:
    """Compress the bitmap of dirty regions in each disk's baseline, for a message. If they exceed BITMAPS_MAX bytes in
    total, their resolution is reduced, and a baseline that still does not fit is omitted.
    """
    packed, available = {}, BITMAPS_MAX
    compressed = baseline.compress_within((each.dirty for each in baselines.values()), BITMAPS_MAX)
    for (disk, each), dirty in zip(baselines.items(), compressed, strict=True):
        if len(dirty) <= available and len(each.dirty) <= baseline.REGIONS_MAX:
            available -= len(dirty)
            packed[disk] = _PackedBaseline(each.points, dirty)
    return packed


def _unpack_baselines(packed: Mapping[int, _PackedBaseline]) -> dict[int, Baseline]:
    return {
        disk: Baseline(tuple(map(SyncPoints._make, points)), baseline.decompress(dirty))
        for disk, (points, dirty) in packed.items()
    }


def _ascend_with_gaps(ranges: Iterable[tuple[int, int]]) -> bool:
    floor = 0
    for first, last in ranges:
        if not floor <= first <= last:
            return False
        floor = last + 2
    return True


_Problem: TypeAlias = Annotated[Problem, EncodedAs(_BoundedProblem, lambda problem: problem, lambda it: Problem(*it))]
_CheckResult: TypeAlias = Annotated[CheckResult, EncodedAs(_BoundedResult, lambda it: it, lambda it: CheckResult(*it))]
_Baselines: TypeAlias = Annotated[
    Mapping[int, Baseline],
    EncodedAs(Mapping[Annotated[int, Range(0, DISKS_MAX - 1)], _PackedBaseline], _pack_baselines, _unpack_baselines),
]
_ResumePoint: TypeAlias = Annotated[
    ResumePoint, EncodedAs(bytes, ResumePoint.pack, ResumePoint.unpack), Require(bool, "is not a resume point")
]
_Offset: TypeAlias = Annotated[int, Range(0, 1 << 62)]  # bytes; the end of an extent fits an off_t
_Length: TypeAlias = Annotated[int, Range(1, SAMPLE_MAX)]
_Extents: TypeAlias = Annotated[
    Mapping[Identifier, Annotated[tuple[tuple[_Offset, _Length], ...], Length(0, EXTENTS_MAX)]], Length(0, DISKS_MAX)
]
_Readings: TypeAlias = Annotated[tuple[tuple[_Offset, _Length, _U32 | None, bool], ...], Length(0, EXTENTS_MAX)]
_Offsets: TypeAlias = Annotated[tuple[_Offset, ...], Length(0, EXTENTS_MAX)]
_CleanOffsets: TypeAlias = Annotated[tuple[tuple[_SessionId, _Offsets], ...], Length(0, PEERS_MAX)]
_BitmapEpochs: TypeAlias = Annotated[tuple[tuple[_ShortText, Count], ...], Length(0, (PEERS_MAX + 2) * SESSIONS_MAX)]
_ContentReport: TypeAlias = Annotated[
    ContentReport,
    EncodedAs(
        tuple[_Readings, _ShortText, _CleanOffsets, _BitmapEpochs, _ShortText],
        tuple,
        lambda it: ContentReport(tuple(map(Reading._make, it[0])), *it[1:]),
    ),
]
_Content: TypeAlias = Annotated[Mapping[Identifier, _ContentReport], Length(0, DISKS_MAX)]
_Ranges: TypeAlias = Annotated[
    tuple[tuple[_U32, _U32], ...], Length(0, RANGES_MAX), Require(_ascend_with_gaps, "is not ascending with gaps")
]


# -------------------------------------------------------------------- from the primary


@serializable
@dataclass(frozen=True, slots=True)
class ClientNetwork:
    """The settings that both hosts need, besides the guest's configuration, to probe the network of its clients."""

    probe_address: Annotated[Identifier, Require(normalized_address, "is not an IP address")] | None = None
    uplinked: Annotated[tuple[Identifier, ...], Length(0, 256)] = ()  # the bridges that have an uplink on the primary
    replication: Annotated[tuple[Annotated[str, FreeText(256)], ...], Length(0, 16)] = ()  # the hosts of --secondary


@serializable
@dataclass(frozen=True, slots=True)
class Hello:
    """Opens a session, or resumes it on a new connection."""

    session: int
    term: int
    info: Annotated[DomainInfo, Require(lambda info: info.ram_pages <= info.nr_pfns, "exceeds nr_pfns", "ram_pages")]
    interval_ns: Positive  # the shortest target time from one epoch to the next
    digest_seed: Annotated[bytes, Length(SEED_BYTES, SEED_BYTES)]  # both sides derive the session's digest key from it
    static_records: Annotated[bytes, Length(0, STATIC_RECORDS_MAX)]  # the guest's stream up to STATIC_DATA_END
    first_epoch: Positive  # the first epoch that this session will send
    resume: bool  # the secondary has already accepted this session
    generations: _Generations = ()  # the ancestry of the guest's data, oldest first (ha/ownership.py)
    arbiter: ArbiterKind = ArbiterKind.PAIR  # the arbiter that has decided `term`
    colo: bool = False  # the primary has --mode colo
    network: ClientNetwork = ClientNetwork()
    disks: DiskLineage = field(default_factory=DiskLineage)
    _: KW_ONLY
    awaits_storage: bool = False  # as in PrimaryStatus, when this message is sent
    lossless: bool = False  # no --unsafe option lets output or disk writes bypass replication
    mirrors: bool = False  # the session may have disk epochs, and then replicates memory only after a MemoryRequest
    disks_only: bool = False  # the primary has --mode disks

    def __repr__(self) -> str:  # omits the seed, which is secret, and the records, which are long
        return f"Hello({self.info.uuid}, session={self.session:#x}, term={self.term})"


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """Reports periodically that the primary is alive, and the progress of its epoch loop."""

    count: int  # sequence number within the session, from 1
    sent_ns: int  # by the primary's monotonic clock
    epoch: int  # the epoch in progress
    progress: int  # increases with every step of the epoch loop
    phase: int  # the state of the epoch loop, for display
    round_trip_us: int = 0  # the shortest round trip measured on this connection; 0: not known yet
    fitness: Fitness = NO_EVIDENCE  # of the primary's host
    _: KW_ONLY
    link_down: bool = False  # one of several links to the secondary has failed
    ready: bool = False  # checkpoints complete and output is released; only for the secondary's status
    storage_responds: bool = False  # the guest's volumes have just completed a probe, and no request is waiting


@dataclass(frozen=True, slots=True)
class Query:
    """Asks the secondary which frames of a part it has not received, so that the primary can send them again."""

    epoch: int
    part: int


@serializable
@dataclass(frozen=True, slots=True)
class Invalidate:
    """Ends protection. The secondary invalidates the replica and never promotes it."""

    reason: _Text
    split_brain: _Problem | None = None  # the scrub has found that the volumes have diverged


@serializable
@dataclass(frozen=True, slots=True)
class End:
    """Reports that the guest has ended while its host is alive. The secondary never promotes the replica."""

    reason: EndReason
    # The parts after the last complete epoch contain all of the guest's later disk writes. The secondary writes them to
    # its volumes before it replies, so that the guest can boot on either host.
    disks: bool = False


class GuestCondition(StrEnum):
    """The state in which a lost engine has left its guest. If the guest has ended, the supervisor sends End instead."""

    RUNNING = "running"  # the guest runs, or another program has stopped it
    STRANDED = "stranded"  # the guest is suspended, or soon will be, because of the lost engine


@serializable
@dataclass(frozen=True, slots=True)
class EngineLost:
    """From the supervisor on the primary's host: the session's engine has died, but the host is alive."""

    uuid: Uuid  # identifies the guest to a restarted secondary, which has no session
    guest: GuestCondition
    detail: _Text  # how the engine was lost, and what the supervisor did
    output_open: bool = False  # an interface of the guest may be passing its output


@dataclass(frozen=True, slots=True)
class RegionsRequest:
    """Requests the digests of consecutive regions (1 MiB each) of one of the secondary's volumes."""

    number: int  # repeated in the reply
    disk: int  # index in DomainInfo.disks
    first: int  # number of the first region
    count: int  # 1 to REGIONS_MAX


@serializable
@dataclass(frozen=True, slots=True)
class HolesRequest:
    """Asks which of regions.WINDOW consecutive regions of one of the secondary's volumes are holes (unallocated)."""

    number: _U64  # repeated in the reply
    disk: _U32  # index in DomainInfo.disks
    first: _U32  # number of the first region


@serializable
@dataclass(frozen=True, slots=True)
class ContentReply:
    """The reply to a ContentRequest: checksums of the primary's volumes at the requested extents."""

    content: _Content  # by disk


@dataclass(frozen=True, slots=True)
class SwitchoverRequest:
    """Asks whether the secondary could start the guest now. It changes nothing."""


@serializable
@dataclass(frozen=True, slots=True)
class Handover:
    """Asks the secondary to start the guest. The primary has stored the handover, and keeps its own copy paused."""

    epoch: Positive  # the last epoch that the secondary has acknowledged
    uuid: Uuid  # identifies the guest to a secondary that has no session, because it has restarted or failed over
    # In a yield, or after a later fault of its storage: what has failed on the primary's host, and how.
    resource: Resource | None = None
    problem: _Problem | None = None
    # Only after the refusal `disks-kept`: the secondary is to boot the guest, if its disks have reached this epoch.
    position: Count | None = None

    @classmethod
    def of(cls, epoch: int, uuid: str, fault: Fault | None, position: int | None = None) -> Handover:
        return cls(epoch, uuid, fault.resource if fault else None, fault.problem if fault else None, position)

    @property
    def fault(self) -> Fault | None:
        return Fault(self.resource, self.problem) if self.resource and self.problem else None


@serializable
@dataclass(frozen=True, slots=True)
class ColoRequest:
    """The primary's request to run a secondary VM, or none. It is repeated, and each gets a ColoReport."""

    # 0: no VM. Otherwise the number of the primary's attempt at COLO. A VM that has failed is created again only for
    # another attempt. A new session starts with 0.
    attempt: Count


@serializable
@dataclass(frozen=True, slots=True)
class MemoryRequest:
    """Asks the secondary to prepare a replica of the guest's memory, or to free it. It is repeated, and gets a
    MemoryReport once the replica is ready or has failed.
    """

    attempt: Count  # grows with each sync of the memory in this session; 0: there was none
    wanted: bool  # False: the primary sends only disk epochs until the next attempt


@serializable
@dataclass(frozen=True, slots=True)
class Settings:
    """Updates the options that the primary has sent in its Hello, after a reload. It is repeated, and has no reply."""

    interval_ns: Positive
    colo: bool
    network: ClientNetwork
    disks_only: bool = False


@serializable
@dataclass(frozen=True, slots=True)
class SyncRequest:
    """Requests a place for a full sync in a host's sync queue, or renews it. The reply is a SyncGrant."""

    remaining_bytes: Count  # an estimate, which orders the queue; 0: the sync leaves it
    _: KW_ONLY
    short: bool = False  # the sync has copied little so far, and waits for no other sync
    stalled: bool = False  # it makes no progress, so no other waits for it
    learner: bool = False  # it waits for all syncs that protect a guest


@serializable
@dataclass(frozen=True, slots=True)
class LearnerHello:
    """Opens a session that copies only the guest's disks, to its learner. The fields are as in Hello."""

    session: int
    term: int
    info: DomainInfo
    digest_seed: Annotated[bytes, Length(SEED_BYTES, SEED_BYTES)] = field(repr=False)
    generations: _Generations
    disks: DiskLineage
    arbiter: ArbiterKind = ArbiterKind.CLUSTER  # PAIR: the session is an offline switchover

    def as_hello(self, first_epoch: int) -> Hello:
        """Return an equivalent Hello, so that a learner can run a standby's containment check, which decides whether
        its volumes may be overwritten.
        """
        return Hello(
            self.session,
            self.term,
            self.info,
            interval_ns=1,
            digest_seed=self.digest_seed,
            static_records=b"",
            first_epoch=first_epoch,
            resume=False,
            generations=self.generations,
            arbiter=self.arbiter,
            disks=self.disks,
        )


@dataclass(frozen=True, slots=True)
class SyncPoint:
    """Marks a sync point: the learner's volumes equal the owner's at `epoch`, except in the dirty regions.

    The dirty regions are those that RESYNC frames have listed since the last SyncPoint.
    """

    epoch: int


@serializable
@dataclass(frozen=True, slots=True)
class CheckRequest:
    """Asks whether the secondary could protect a guest. It belongs to no session, and the secondary stores nothing."""

    info: DomainInfo
    generations: _Generations = ()  # as in Hello
    colo: bool = False  # as in Hello
    disks: DiskLineage = field(default_factory=DiskLineage)  # as in Hello
    disks_only: bool = False  # as in Hello


@serializable
@dataclass(frozen=True, slots=True)
class StartRequest:
    """Asks whether the secondary objects to the guest running on the sender's host. It belongs to no session."""

    uuid: Uuid
    generations: _Generations  # of the sender's copy
    domain: _DomainIdentity = ""  # identity_of() that copy's domain; "": it does not run
    discarded: bool = False  # an operator has discarded that copy, which resolves a split brain
    arbiter: ArbiterKind = ArbiterKind.PAIR  # the arbiter that has decided `adopted_term`
    adopted_term: Count = 0  # the sender's
    # What the sender has read at StartReply.extents; empty in the first request. None: the guest has no disks.
    content: _Content | None = None
    disks: DiskLineage = field(default_factory=DiskLineage)  # as in Hello
    machine: Annotated[str, Length(0, 64), PRINTABLE] = ""  # the sender's boot ID; "": no domain is being started


# -------------------------------------------------------------------- from the secondary


@serializable
@dataclass(frozen=True, slots=True)
class SyncedDisks:
    """Describes the secondary's volumes of the guest's disks, as they are on stable storage."""

    session: _SessionId  # random; identifies the epochs of the session that HELLO_ACK accepts
    epoch: Count  # the last epoch, of any session, that has changed a disk; 0: the volumes are inconsistent
    # By index in DomainInfo.disks. A volume without a baseline can differ anywhere.
    baselines: _Baselines = field(default_factory=dict)
    resume: _ResumePoint | None = None  # the progress of an interrupted resync; only with epoch 0


@serializable
@dataclass(frozen=True, slots=True)
class HelloAck:
    """Accepts the session of a Hello."""

    session: int
    term: int
    last_epoch: Count  # the highest epoch of this session that the secondary has acknowledged; 0: none
    # The last acknowledged epoch, of any session, from which the secondary could run the guest. None: there is none, so
    # no failover can revoke the guest's output.
    replica_epoch: Count | None
    has_image: bool  # the secondary holds pages, whose digests the primary may request
    epoch_limit_bytes: Positive  # the most memory that one part may take on the secondary
    secondary: HostIdentity
    disks: SyncedDisks | None = None  # None: the guest has none
    peer_timeout_ns: Count = 0  # the secondary's --peer-timeout, which limits the primary's --heartbeat; 0: not known
    _: KW_ONLY
    mirrors: bool = False  # as in the Hello
    has_memory: bool = True  # `replica_epoch` is a checkpoint, and not a disk epoch


@serializable
@dataclass(frozen=True, slots=True)
class LearnerAck:
    """Accepts the session of a LearnerHello."""

    first_epoch: Positive  # of the first SyncPoint
    disks: SyncedDisks | None  # None: the guest has none


@serializable
@dataclass(frozen=True, slots=True)
class Refused:
    """Rejects the session of a Hello, or ends an accepted session."""

    session: int
    term: int  # the secondary's latest term
    code: Annotated[str, Length(1, 32), _KEBAB_CASE]  # as in Problem: term, active, busy, memory, state, ...
    text: _Text  # the problem's message and hint


@dataclass(frozen=True, slots=True)
class HeartbeatAck:
    """The reply to a Heartbeat. It reports the state of the replica, of its volumes and of the secondary's host."""

    count: int  # as in the heartbeat
    sent_ns: int  # as in the heartbeat
    committed_epoch: int | None  # the replica's epoch; None: there is no replica
    synced_epoch: int = 0  # the last epoch of this term that has changed a disk and is on the volumes; 0: none
    stalled: bool = False  # I/O to the secondary's volumes or journal hangs
    capacities: tuple[int, ...] = ()  # bytes of each volume, in the order of DomainInfo.disks; empty: they are closed
    ready: bool = False  # the secondary could fail over now; only for the primary's status
    fitness: Fitness = NO_EVIDENCE  # of the secondary's host
    commit_ns: int = 0  # duration of the last commit
    # While there is no replica: the session's last acknowledged epoch, or 0. An Ack of a later epoch is newer than this
    # message, and may have overtaken it. None: there is a replica, or an acknowledged epoch awaits its commit.
    dropped_epoch: int | None = None
    _: KW_ONLY
    storage_responds: bool = False  # as in Heartbeat, and including the journal
    write_window: int | None = None  # the bytes of disk writes per epoch that the volumes keep up with; None: any


@dataclass(frozen=True, slots=True)
class Ack:
    """Confirms that the secondary has received and validated a part."""

    epoch: int
    part: int
    final: bool  # this was the epoch's last part, so the epoch is acknowledged and its commit can no longer fail
    _: KW_ONLY
    disks_only: bool = False  # that epoch is committed as a disk epoch, even if it was sent as a checkpoint

    @classmethod
    def of(cls, header: Header) -> Ack:
        return cls(header.epoch, header.part, bool(header.flags & FLAG), disks_only=bool(header.flags & DISKS_ONLY))

    @property
    def flags(self) -> int:
        return FLAG * self.final | DISKS_ONLY * self.disks_only


@serializable
@dataclass(frozen=True, slots=True)
class Missing:
    """Lists the frames of a part that the secondary has not received."""

    epoch: int
    part: int
    ranges: _Ranges  # first and last sequence number of each gap, or EVERYTHING; empty: the part must wait for memory


@serializable
@dataclass(frozen=True, slots=True)
class ResyncRequest:
    """Requests a full resync, because the replica has failed an audit or was lost."""

    reason: _Text


@dataclass(frozen=True, slots=True)
class Invalidated:
    """The reply to Invalidate and End: the secondary will never promote the replica."""

    session: int


@dataclass(frozen=True, slots=True)
class EngineLostAck:
    """The reply to EngineLost: the secondary has not failed over, and waits for a new engine."""

    session: int


@dataclass(frozen=True, slots=True)
class NoReplica:
    """Reports, ahead of a delayed HelloAck, that the secondary has no replica of the guest. No failover is then
    possible, so the primary can release the guest's output without waiting.
    """

    session: int


@dataclass(frozen=True, slots=True)
class ShutdownRequest:
    """Reports that the secondary is shutting down. It asks the primary to end protection with an Invalidate, after
    which the secondary may drop the replica.
    """

    session: int


@serializable
@dataclass(frozen=True, slots=True)
class ContentRequest:
    """Requests checksums of certain extents of the primary's volumes. Before it accepts a session, the secondary
    compares them with its own, to check that overwriting its volumes loses no data.
    """

    extents: _Extents  # offsets and lengths in bytes, by disk


@dataclass(frozen=True, slots=True)
class RegionsReply:
    """The reply to a RegionsRequest: the digests of the requested regions of the secondary's volume."""

    number: int  # as in the request
    epoch: int  # the regions contained at least this epoch; 0: the volumes are inconsistent
    digests: bytes  # 16 bytes per region: a digest under the session's key, IN_MEMORY or UNREADABLE


@serializable
@dataclass(frozen=True, slots=True)
class HolesReply:
    """The reply to a HolesRequest: a bitmap of the requested regions that are holes in the secondary's volume."""

    number: _U64  # as in the request
    holes: Annotated[bytes, Length(0, regions.WINDOW // 8)]  # regions.pack_bits(); 1: a hole without pending writes


@serializable
@dataclass(frozen=True, slots=True)
class SyncGrant:
    """The reply to a SyncRequest: how many syncs are ahead in the host's sync queue, and the allowed rate."""

    ahead: Count = 0  # the syncs for which this one has to wait
    bytes_per_s: Positive | None = None  # its share of the host's --sync-rate; None: unlimited


@serializable
@dataclass(frozen=True, slots=True)
class SwitchoverReply:
    """The reply to a SwitchoverRequest. Without a `problem`, the secondary could start the guest now."""

    problem: _Problem | None = None  # why the secondary could not start the guest


class HandoverOutcome(StrEnum):
    PENDING = "pending"  # the guest does not run on the secondary's host, but may start there or may have run there
    RUNNING = "running"  # the guest was started there
    DECLINED = "declined"  # the secondary has not run the guest from that epoch, and never will


@serializable
@dataclass(frozen=True, slots=True)
class HandoverReply:
    """The reply to a Handover: whether the secondary has started the guest. It is sent again when that changes."""

    outcome: HandoverOutcome
    problem: _Problem | None = None  # why the guest does not run there


class SecondaryVmState(StrEnum):
    NONE = "none"  # no secondary VM is requested
    CREATING = "creating"  # it is being built, until its first rollback ends
    ROLLING_BACK = "rolling-back"  # a later epoch than `base` is acknowledged, and the VM does not run from it yet
    COMPARING = "comparing"  # it runs from `base`, and its output is compared
    DIVERGED = "diverged"  # it matches nothing more until the next checkpoint
    FAILED = "failed"  # it cannot be created or rolled back, or it has ended


class Divergence(StrEnum):
    """Why the primary VM's output needs a checkpoint to be released, in COLO mode. The values are metric labels."""

    PAYLOAD = "payload"  # the VMs sent different bytes
    TCP_CLOSE = "tcp-close"  # one VM closed a stream where the other continued it
    SECONDARY_ONLY = "secondary-only"  # the primary VM has not sent the secondary VM's output within --interval
    NEW_CONNECTION = "new-connection"  # each VM chooses its own initial sequence number
    UNPARSED = "unparsed"  # a fragment, a malformed frame, or an unsupported feature
    RECORD_LOST = "record-lost"  # the packet feed is incomplete
    FLOW_LIMIT = "flow-limit"
    MEMORY_LIMIT = "memory-limit"
    # These two come from the VM's driver and its state machine.
    OVERLAY_FULL = "overlay-full"  # the VM's disk writes are about to block
    VM_PAUSED = "vm-paused"  # a paused VM runs again only after a checkpoint


@serializable
@dataclass(frozen=True, slots=True)
class ColoReport:
    """The complete state of the secondary VM. It is sent after each change, and in reply to each ColoRequest."""

    attempt: Count  # of the last ColoRequest
    state: SecondaryVmState
    base: Count = 0  # the epoch of the last completed rollback; 0: there was none
    rollback_ns: Count = 0  # its duration
    divergence: Annotated[str, Length(1, 32), _KEBAB_CASE] | None = None  # a Divergence; a later release may add some
    problem: _Problem | None = None  # the cause, in the state FAILED
    # The VM has ended while it was the copy to promote. Until a later epoch than `base` is acknowledged, a failover
    # needs an operator.
    lost: bool = False


@serializable
@dataclass(frozen=True, slots=True)
class MemoryReport:
    """Reports that the secondary accepts the pages of an attempt, or that it no longer does."""

    attempt: Positive
    has_image: bool = False  # as in HelloAck
    problem: _Problem | None = None  # why the attempt has ended; the secondary then commits only the disk writes
    untried: bool = False  # the secondary has only checked its capacity, so a further attempt costs it nothing


class FenceStatus(StrEnum):
    """Whether the secondary could fence the host that sent a CheckRequest."""

    READY = "ready"
    UNTESTED = "untested"  # it has a fence command, but no --fence-check
    FAILING = "failing"  # the fence would fail, so the secondary would never fail over
    DISABLED = "disabled"  # --unsafe-no-fencing: it would fail over without stopping the old guest
    UNAVAILABLE = "unavailable"  # it has no fence for that host


@serializable
@dataclass(frozen=True, slots=True)
class CheckReply:
    """The reply to a CheckRequest: the secondary's findings on whether it could protect the guest and fail it over."""

    release: _ShortText  # of checkpointd
    readiness: Annotated[tuple[_CheckResult, ...], Length(0, 32)]  # see secondary/guest/readiness.py
    fence: FenceStatus
    _: KW_ONLY
    guest_here: bool  # a domain with the guest's UUID exists on this host
    starts_at_boot: bool  # a domain with the guest's UUID or name is started when this host boots
    clock_ns: Count  # the host's wall clock
    fence_detail: Annotated[str, FreeText(512)] = ""  # the fence method, or why it would fail
    announce_problem: _Problem | None = None  # why it could not announce the guest's addresses after a failover
    split_brain: _Problem | None = None  # why the secondary would refuse to replace its copy of the guest
    protected_from: _Text = ""  # the host of another domain with the guest's UUID that is protected here; "": none
    shared_link: _Problem | None = None  # this host's guests share its link to the requesting host
    unverified: _Text = ""  # requirements of a failover that cannot be tested in advance


@serializable
@dataclass(frozen=True, slots=True)
class StartReply:
    """The reply to a StartRequest: why the guest must not start on the requesting host, if the secondary objects, or
    the extents of that host's disks whose checksums the secondary needs in order to decide.
    """

    objection: _Problem | None = None  # its code is one of ha.start_rules.RefusalCode
    extents: _Extents = field(default_factory=dict)  # if not empty, repeat the request with their content


FromPrimary: TypeAlias = (
    Hello
    | Heartbeat
    | Query
    | Invalidate
    | End
    | CheckRequest
    | EngineLost
    | RegionsRequest
    | HolesRequest
    | ContentReply
    | StartRequest
    | SwitchoverRequest
    | Handover
    | ColoRequest
    | MemoryRequest
    | Settings
    | SyncRequest
    | LearnerHello
    | SyncPoint
)
FromSecondary: TypeAlias = (
    HelloAck
    | Refused
    | HeartbeatAck
    | Ack
    | Missing
    | ResyncRequest
    | Invalidated
    | CheckReply
    | EngineLostAck
    | ShutdownRequest
    | NoReplica
    | RegionsReply
    | HolesReply
    | ContentRequest
    | StartReply
    | SwitchoverReply
    | HandoverReply
    | ColoReport
    | MemoryReport
    | SyncGrant
    | LearnerAck
)
Message: TypeAlias = FromPrimary | FromSecondary


# -------------------------------------------------------------------- encoding

_CLASSES: Final[dict[Kind, type[Message]]] = {
    Kind.HELLO: Hello,
    Kind.HEARTBEAT: Heartbeat,
    Kind.QUERY: Query,
    Kind.INVALIDATE: Invalidate,
    Kind.END: End,
    Kind.ENGINE_LOST: EngineLost,
    Kind.REGIONS_REQUEST: RegionsRequest,
    Kind.HOLES_REQUEST: HolesRequest,
    Kind.SWITCHOVER_REQUEST: SwitchoverRequest,
    Kind.HANDOVER: Handover,
    Kind.COLO_REQUEST: ColoRequest,
    Kind.MEMORY_REQUEST: MemoryRequest,
    Kind.SETTINGS: Settings,
    Kind.SYNC_REQUEST: SyncRequest,
    Kind.LEARNER_HELLO: LearnerHello,
    Kind.SYNC_POINT: SyncPoint,
    Kind.CONTENT_REPLY: ContentReply,
    Kind.CHECK_REQUEST: CheckRequest,
    Kind.START_REQUEST: StartRequest,
    Kind.HELLO_ACK: HelloAck,
    Kind.REFUSED: Refused,
    Kind.HEARTBEAT_ACK: HeartbeatAck,
    Kind.ACK: Ack,
    Kind.MISSING: Missing,
    Kind.RESYNC_REQUEST: ResyncRequest,
    Kind.INVALIDATED: Invalidated,
    Kind.ENGINE_LOST_ACK: EngineLostAck,
    Kind.SHUTDOWN_REQUEST: ShutdownRequest,
    Kind.REGIONS_REPLY: RegionsReply,
    Kind.HOLES_REPLY: HolesReply,
    Kind.SWITCHOVER_REPLY: SwitchoverReply,
    Kind.HANDOVER_REPLY: HandoverReply,
    Kind.COLO_REPORT: ColoReport,
    Kind.MEMORY_REPORT: MemoryReport,
    Kind.SYNC_GRANT: SyncGrant,
    Kind.NO_REPLICA: NoReplica,
    Kind.LEARNER_ACK: LearnerAck,
    Kind.CONTENT_REQUEST: ContentRequest,
    Kind.CHECK_REPLY: CheckReply,
    Kind.START_REPLY: StartReply,
}
_KINDS: Final = {cls: kind for kind, cls in _CLASSES.items()}
# Message fields that are sent in the frame header, under the same name or as its flag. The other fields are the JSON
# payload, except in the messages that have one of the binary layouts below.
_HEADER_FIELDS: Final = {
    kind: [each.name for each in fields(cls) if each.name in ("session", "term", "epoch", "part")]
    for kind, cls in _CLASSES.items()
}
_FLAG_FIELDS: Final = {Kind.HEARTBEAT: "link_down", Kind.END: "disks"}

_HEARTBEAT: Final = struct.Struct("<QQQHBBI")
_HEARTBEAT_ACK: Final = struct.Struct("<QQQQqQBBHI")
_REGIONS_REQUEST: Final = struct.Struct("<QIIQ")
_NUMBER: Final = struct.Struct("<Q")


def encode(message: Message, *, session: int, term: int, version: int | None = None) -> list[bytes]:
    """Encode a message as ZeroMQ parts, in a protocol `version`; None: the newest. Raises FrameError if a field is out
    of bounds, if the message names another session or term, or if that version has no such message.
    """
    version = version or versions.SUPPORTED.newest
    kind = _KINDS[type(message)]
    in_header = {name: getattr(message, name) for name in _HEADER_FIELDS[kind]}
    if (in_header.pop("session", session), in_header.pop("term", term)) != (session, term):
        raise FrameError(kind.name, "does not match the session and term of its header")
    if kind in _FLAG_FIELDS:
        in_header["flags"] = FLAG * getattr(message, _FLAG_FIELDS[kind])
    elif isinstance(message, Ack):
        in_header["flags"] = message.flags
    elif isinstance(message, HeartbeatAck) and message.committed_epoch is not None:
        in_header |= {"epoch": message.committed_epoch, "flags": FLAG}
    try:
        payload = _encode_payload(kind, message, version)
    except struct.error as error:
        raise FrameError("payload", f"has a number out of bounds: {error}") from None
    header = Header(kind, session, term, length=len(payload), version=version, **in_header)
    decode_payload(header, payload)
    return [pack(header, version), payload] if payload else [pack(header, version)]


def _encode_payload(kind: Kind, message: Message, version: int) -> bytes:
    match message:
        case Heartbeat(count, sent_ns, _, progress, phase, round_trip_us):
            fixed = _HEARTBEAT.pack(
                count, sent_ns, progress, phase, message.ready, message.storage_responds, round_trip_us
            )
            return fixed + _encode_fitness(message.fitness)
        case HeartbeatAck(count, sent_ns, _, synced_epoch, stalled, capacities, ready, _, commit_ns, dropped):
            dropped = -1 if dropped is None else dropped
            storage = message.write_window or 0, stalled, message.storage_responds
            fixed = _HEARTBEAT_ACK.pack(
                count, sent_ns, synced_epoch, commit_ns, dropped, *storage, ready, len(capacities)
            )
            return fixed + b"".join(map(_NUMBER.pack, capacities)) + _encode_fitness(message.fitness)
        case Ack():
            return b""
        case RegionsRequest(number, disk, first, count):
            return _REGIONS_REQUEST.pack(number, disk, count, first)
        case RegionsReply(number, _, digests):
            return _NUMBER.pack(number) + digests
    in_header = (*_HEADER_FIELDS[kind], _FLAG_FIELDS.get(kind))
    document = {name: value for name, value in codec.encode(message).items() if name not in in_header}
    versions.downgrade(document, kind.name, version)
    return codec.dumps(document) if document else b""


def decode(parts: Sequence[BytesLike], channel: Channel) -> tuple[Header, Message]:
    """Decode a message that was received on `channel`, one of the two control channels."""
    header, payload = unpack_message(parts, channel)
    return header, decode_payload(header, payload)


def decode_payload(header: Header, payload: BytesLike) -> Message:
    """Decode a message whose header is already decoded, for a receiver that filters by the header first."""
    kind = header.kind
    match kind:
        case Kind.HEARTBEAT:
            count, sent_ns, progress, phase, ready, responds, round_trip_us = _HEARTBEAT.unpack_from(payload)
            if max(ready, responds) > 1:
                raise FrameError("ready" if ready > 1 else "storage_responds", f"is {max(ready, responds)}, not 0 or 1")
            fitness = _decode_fitness(bytes(payload[_HEARTBEAT.size :]))
            return Heartbeat(
                count,
                sent_ns=sent_ns,
                epoch=header.epoch,
                progress=progress,
                phase=phase,
                round_trip_us=round_trip_us,
                fitness=fitness,
                link_down=bool(header.flags),
                ready=bool(ready),
                storage_responds=bool(responds),
            )
        case Kind.HEARTBEAT_ACK:
            fixed = _HEARTBEAT_ACK.unpack_from(payload)
            count, sent_ns, synced_epoch, commit_ns, dropped, window, stalled, responds, ready, disks = fixed
            end = _HEARTBEAT_ACK.size + disks * _NUMBER.size
            if disks > DISKS_MAX or end > len(payload) or max(stalled, responds, ready) > 1:
                raise FrameError("payload", "has a wrong number of disks, or an unknown storage state or readiness")
            if header.epoch and not header.flags:
                raise FrameError("epoch", "is not 0, but the flag is clear")
            if dropped < -1:
                raise FrameError("dropped_epoch", f"is {dropped}")
            dropped = None if dropped == -1 else dropped
            sizes = tuple(size for (size,) in _NUMBER.iter_unpack(payload[_HEARTBEAT_ACK.size : end]))
            fitness = _decode_fitness(bytes(payload[end:]))
            committed = header.epoch if header.flags else None
            return HeartbeatAck(
                count,
                sent_ns=sent_ns,
                committed_epoch=committed,
                synced_epoch=synced_epoch,
                stalled=bool(stalled),
                capacities=sizes,
                ready=bool(ready),
                fitness=fitness,
                commit_ns=commit_ns,
                dropped_epoch=dropped,
                storage_responds=bool(responds),
                write_window=window or None,
            )
        case Kind.ACK:  # not by the slower codec, because output waits for it
            return Ack.of(header)
        case Kind.REGIONS_REQUEST:
            number, disk, count, first = _REGIONS_REQUEST.unpack(payload)
            if not 1 <= count <= REGIONS_MAX:
                raise FrameError("count", f"is {count}, not 1..{REGIONS_MAX}")
            return RegionsRequest(number, disk, first, count)
        case Kind.REGIONS_REPLY:
            (number,) = _NUMBER.unpack_from(payload)
            return RegionsReply(number, header.epoch, bytes(payload[_NUMBER.size :]))
    if kind not in _CLASSES:
        raise FrameError("kind", f"{kind.name} is not a control message")
    try:
        return _decode_json(header, payload)
    except CodecError as error:
        raise FrameError(error.within(kind.name).path, error.problem) from None


@serializable
@dataclass(frozen=True, slots=True)
class _WireEvidence:
    condition: Condition
    problem: _Problem | None


# The resources that are not ok, or have a warning.
_WireFitness: TypeAlias = Mapping[
    Resource,
    Annotated[_WireEvidence, Require(lambda it: it.problem or it.condition is Condition.UNKNOWN, "is null", "problem")],
]


@lru_cache  # nearly every heartbeat repeats the last value
def _encode_fitness(fitness: Fitness) -> bytes:
    resources = fitness.by_resource().items()
    return codec.dumps(
        {name: _WireEvidence(it.condition, it.problem) for name, it in resources if it != OK}, _WireFitness
    )


@lru_cache
def _decode_fitness(text: bytes) -> Fitness:
    try:
        listed = codec.decode(_WireFitness, codec.parse(text, max_objects=OBJECTS_MAX, floats=False))
    except CodecError as error:
        raise FrameError(error.within("fitness").path, error.problem) from None
    found = {name: Evidence(each.condition, each.problem) for name, each in listed.items()}
    return Fitness(*(found.get(name, OK) for name in Resource))


def _decode_json(header: Header, payload: BytesLike) -> Message:
    in_header: dict[str, Any] = {name: getattr(header, name) for name in _HEADER_FIELDS[header.kind]}
    if header.kind in _FLAG_FIELDS:
        in_header[_FLAG_FIELDS[header.kind]] = bool(header.flags)
    document = codec.parse(bytes(payload), max_objects=OBJECTS_MAX, floats=False) if payload else {}
    if not isinstance(document, dict):
        raise CodecError("is not an object")
    if repeated := document.keys() & in_header.keys():
        raise CodecError("is unknown", min(repeated))
    versions.upgrade(document, header.kind.name, header.version)
    message: Message = codec.decode(_CLASSES[header.kind], document | in_header)
    return message
