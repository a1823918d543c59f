"""The control messages and their encoding (docs/reference/wire-protocol.md, section 3).

Pure. encode() refuses each value that the peer's decode() would refuse, so that a fault shows where it was made. Errors
are FrameError and name the field.
"""

from __future__ import annotations

import base64
import re
import struct
import uuid
from dataclasses import asdict, dataclass, field, replace
from enum import StrEnum
from typing import TYPE_CHECKING, Any, Final, TypeAlias, assert_never

from checkpointd.block.tracking import baseline as bitmaps
from checkpointd.block.tracking.baseline import Baseline, SyncPoints, compress, decompress
from checkpointd.util.domain import DomainInfo, EndReason, HostIdentity
from checkpointd.wire import fields
from checkpointd.wire.frames import FLAG, REGIONS_MAX, U32_MAX, Channel, FrameError, Header, Kind, pack, unpack_message
from checkpointd.wire.resync_state import PACKED_MAX, ResumePoint

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from checkpointd.wire.fields import Fields
    from checkpointd.wire.frames import BytesLike


# -------------------------------------------------------------------- preflight
# CHECK_REQUEST and CHECK_REPLY: the question of a preflight, and a secondary's answer (docs/reference/wire-protocol.md,
# section 3).
#
# Pure. Neither message belongs to a guest's session, and the secondary keeps nothing of them.


# Checked.fence begins with UNSAFE if a guest would be activated although its old host was not stopped, and with
# UNUSABLE if the fence would fail, so that the guest is never activated.
UNSAFE: Final = "UNSAFE"
UNUSABLE: Final = "UNUSABLE"
UNTESTED: Final = "not tried: there is no --fence-check"  # Checked.fence ends with this if the fence may not work
NAME_MAX: Final = 256
WORD_MAX: Final = 64
DISKS_MAX: Final = 16  # of one guest (csrc/write_log.h)
LACKING_MAX: Final = 1024  # characters; more than a person reads
FEATURES_MAX: Final = 4096  # characters; a word of 32 bits takes 9, and Xen 4.20 has 19 words


@dataclass(frozen=True, slots=True)
class CheckRequest:
    """Asks whether the secondary could stand by for this guest."""

    uuid: str
    name: str
    boot_id: str  # of the host that has the guest, which is the one that asks: see HostIdentity
    config: str = ""  # the toolstack's own description of a Xen guest; at most as long as a HELLO may bring
    # The guest's domain on the host that asks, as domain.identity_of() names it; "": there is no guest.
    domain: str = ""
    # The volumes of the disks that are part of a Xen guest's epochs, as the adapter there describes them; "": none is.
    volumes: str = ""
    disks: dict[str, int] = field(default_factory=dict)  # as in DomainInfo
    generations: tuple[str, ...] = ()  # as a HELLO would have them


@dataclass(frozen=True, slots=True)
class CheckReply:
    """Describes the secondary and its host. Sizes are in bytes."""

    release: str  # of checkpointd
    hypervisor: str  # "xen" or "embedded"
    xen: str  # version of Xen, such as "4.17"; empty: there is no Xen
    memory_free: int  # memory that the daemon could take; on Xen that of dom0
    guest_memory_free: int  # memory that a guest could take; on Xen that of the hypervisor
    image: str  # the daemon's --replica-storage: memory or disk
    disk_free: int  # free space in the directory for images, which --replica-storage disk needs
    receive_buffer: int  # the daemon's --receive-buffer
    cpu_features: str  # all features that a guest can have on this host, as Xen numbers their words: "0183fbff:..."
    cpu_leaves: str  # the highest leaves of CPUID: basic, of leaf 7, extended; "0000000d:00000002:80000021"
    fence: str  # how the secondary would stop the old guest at a failover; empty: it would not
    guest_here: bool  # a domain with the guest's UUID lives on this host
    starts_at_boot: bool  # a domain with the guest's UUID or name is started when this host boots
    lacking: str  # why this host could not start the guest, as a trial has shown; empty: it could
    clock_ns: int  # the host's wall clock
    # Why this host could not tell its network where the guest is after a failover; "": it could.
    unannounced: str = ""
    # If the secondary already protects another domain with the guest's UUID: where that lives, for a person. Else "".
    protected_from: str = ""
    split_brain: str = ""  # why the secondary would refuse to replace its copy of the guest; "": it would not
    emulator: str = ""  # version of the device model (QEMU) that HVM guests get there, such as "7.2.22"; "": none
    shared_link: str = ""  # how guests of this host share its link to the host that asks; "": they do not
    unverified: str = ""  # what a failover needs on that host and cannot be tested in advance; "": nothing


def hex_words(words: Iterable[int]) -> str:
    """Write words of 32 bits as text, in the form of Checked.cpu_features: "0183fbff:..."."""
    return ":".join(f"{word:08x}" for word in words)


def parse_words(text: str) -> tuple[int, ...]:
    """Read words that hex_words() wrote."""
    return tuple(int(word, 16) for word in text.split(":") if word)


def encode_check(check: CheckRequest) -> bytes:
    name = fields.one_line(check.name, NAME_MAX)
    return fields.dumps({**asdict(check), "name": name})


def decode_check(document: Fields) -> CheckRequest:
    check = CheckRequest(
        document.text("uuid", 36, 36),
        document.text("name", NAME_MAX),
        document.text("boot_id", WORD_MAX),
        document.text("config", fields.SETTING_MAX),
        document.text("domain", NAME_MAX),
        document.text("volumes", fields.SETTING_MAX),
        document.sizes("disks", DISKS_MAX),
        document.generations("generations"),
    )
    document.done()
    return check


def encode_checked(checked: CheckReply) -> bytes:
    return fields.dumps(asdict(as_sent(checked)))


def as_sent(checked: CheckReply) -> CheckReply:
    """Return the message that the peer will read: an operator's own words lose characters that cannot travel."""
    return replace(
        checked,
        fence=fields.one_line(checked.fence, NAME_MAX),
        lacking=fields.one_line(checked.lacking, LACKING_MAX),
        unverified=fields.one_line(checked.unverified, LACKING_MAX),
        unannounced=fields.one_line(checked.unannounced, LACKING_MAX),
        protected_from=fields.one_line(checked.protected_from, LACKING_MAX),
        split_brain=fields.one_line(checked.split_brain, LACKING_MAX),
        shared_link=fields.one_line(checked.shared_link, LACKING_MAX),
    )


def decode_checked(document: Fields) -> CheckReply:
    checked = CheckReply(
        release=document.text("release", WORD_MAX),
        hypervisor=document.text("hypervisor", 32, 1),
        xen=document.text("xen", WORD_MAX),
        memory_free=document.integer("memory_free"),
        guest_memory_free=document.integer("guest_memory_free"),
        image=document.text("image", 32, 1),
        disk_free=document.integer("disk_free"),
        receive_buffer=document.integer("receive_buffer"),
        cpu_features=document.text("cpu_features", FEATURES_MAX),
        cpu_leaves=document.text("cpu_leaves", WORD_MAX),
        fence=document.text("fence", NAME_MAX),
        guest_here=document.boolean("guest_here"),
        starts_at_boot=document.boolean("starts_at_boot"),
        lacking=document.text("lacking", LACKING_MAX),
        clock_ns=document.integer("clock_ns"),
        unverified=document.text("unverified", LACKING_MAX),
        unannounced=document.text("unannounced", LACKING_MAX),
        protected_from=document.text("protected_from", LACKING_MAX),
        split_brain=document.text("split_brain", LACKING_MAX),
        emulator=document.text("emulator", WORD_MAX),
        shared_link=document.text("shared_link", LACKING_MAX),
    )
    document.done()
    return checked


# -------------------------------------------------------------------- domains
# Encodes what HELLO and HELLO_ACK say of a guest, its disks, and the processes on both sides. Pure.


PFNS_MAX: Final = 1 << 36  # 256 TiB of guest
DOMID_MAX: Final = 0x7FEF  # the last domid of an ordinary domain; those above are Xen's own
_HEX: Final = re.compile(r"([0-9a-f]{2})+")
_SESSION: Final = re.compile(r"[0-9a-f]{32}")
_POINTS: Final = struct.Struct("<16sQQ")  # session, first and last epoch
_POINTS_MAX: Final = 16  # ranges in a baseline; a change log has half as many
BITMAPS_MAX: Final = 128 << 10  # bytes of all compressed bitmaps in a HELLO_ACK, so that it fits a control frame


@dataclass(frozen=True, slots=True)
class SyncedDisks:
    """Describes the secondary's volumes of the guest's disks, as they are on stable storage."""

    session: str  # 32 random hexadecimal digits, which identify the epochs of the session that HELLO_ACK accepts
    epoch: int  # the last one, of any session, that has changed a disk; 0: the volumes are inconsistent
    # By the disk's place in DomainInfo.disks. A volume without a baseline can differ anywhere.
    baselines: Mapping[int, Baseline] = field(default_factory=dict)
    resume: ResumePoint | None = None  # how far an interrupted copy has come; only with epoch 0


def _info_as_sent(info: DomainInfo) -> DomainInfo:
    """Make the guest's name fit to travel, because toolstacks take any text for one."""
    return replace(info, name=fields.one_line(info.name, NAME_MAX))


def encode_info(info: DomainInfo) -> dict[str, Any]:
    """Return the description of a guest as a JSON object."""
    plain = asdict(replace(_info_as_sent(info), config={}, disks={}))  # asdict cannot copy every mapping
    return {**plain, "config": dict(info.config), "disks": dict(info.disks)}


def decode_info(document: Fields) -> DomainInfo:
    guest_uuid = decode_uuid(document)
    nr_pfns = document.integer("nr_pfns", 1, PFNS_MAX)
    info = DomainInfo(
        uuid=guest_uuid,
        domid=document.integer("domid", 0, DOMID_MAX),
        name=document.text("name", NAME_MAX),
        nr_pfns=nr_pfns,
        ram_pages=document.integer("ram_pages", 0, nr_pfns),
        hypervisor=document.text("hypervisor", 32, 1),
        host=decode_identity(document.object("host")),
        config=document.settings("config", 64),
        disks=document.sizes("disks", DISKS_MAX),
    )
    document.done()
    return info


def decode_identity(document: Fields) -> HostIdentity:
    identity = HostIdentity(
        boot_id=document.text("boot_id", 64),
        pid=document.integer("pid", 0, (1 << 31) - 1),
        start_time=document.integer("start_time"),
        control=document.text("control", 256),
    )
    document.done()
    return identity


def decode_uuid(document: Fields) -> str:
    text = document.text("uuid", 36)
    try:
        if str(uuid.UUID(text)) != text:
            document.fail("uuid", "is not in canonical form")
    except ValueError:
        document.fail("uuid", "is not a UUID")
    return text


def encode_disks(disks: SyncedDisks) -> dict[str, Any]:
    """Return the description of the secondary's volumes as a JSON object. Baselines beyond BITMAPS_MAX are omitted."""
    baselines: list[dict[str, str] | None] = [None] * DISKS_MAX
    room = BITMAPS_MAX
    for disk, baseline in disks.baselines.items():
        dirty = compress(baseline.dirty)
        if len(dirty) <= room and len(baseline.dirty) <= bitmaps.REGIONS_MAX:
            room -= len(dirty)
            points = b"".join(_POINTS.pack(bytes.fromhex(session), *epochs) for session, *epochs in baseline.points)
            baselines[disk] = {"points": base64.b64encode(points).decode(), "dirty": base64.b64encode(dirty).decode()}
    resume = disks.resume.pack().hex() if disks.resume else ""
    return {"session": disks.session, "epoch": disks.epoch, "baselines": dict(enumerate(baselines)), "resume": resume}


def decode_disks(document: Fields | None) -> SyncedDisks | None:
    if document is None:
        return None
    packed = document.text("resume", 2 * PACKED_MAX)
    resume = ResumePoint.unpack(bytes.fromhex(packed)) if _HEX.fullmatch(packed) else None
    if packed and resume is None:
        document.fail("resume", "is no resume point")
    session = document.text("session", 32)
    if not _SESSION.fullmatch(session):
        document.fail("session", "is not 32 hexadecimal digits")
    listed = document.object("baselines")
    baselines = {
        disk: _decode_baseline(each) for disk in range(DISKS_MAX) if (each := listed.optional_object(str(disk)))
    }
    listed.done()
    disks = SyncedDisks(session, document.integer("epoch"), baselines, resume)
    document.done()
    return disks


def _decode_baseline(document: Fields) -> Baseline:
    points = document.binary("points", _POINTS.size, _POINTS_MAX * _POINTS.size)
    if len(points) % _POINTS.size:
        document.fail("points", f"is not a multiple of {_POINTS.size} bytes")
    compressed = document.binary("dirty", 1, BITMAPS_MAX)
    try:
        dirty = decompress(compressed)
    except ValueError:
        document.fail("dirty", "is not a compressed bitmap")
    document.done()
    return Baseline(tuple(SyncPoints(name.hex(), *epochs) for name, *epochs in _POINTS.iter_unpack(points)), dirty)


SEED_BYTES: Final = 32
STATIC_RECORDS_MAX: Final = 128 << 10  # bytes; a PVH guest has under 4 KiB, mostly CPUID
TEXT_MAX: Final = 1024  # characters of a reason or refusal: a sentence or two
RANGES_MAX: Final = 4096  # ranges in one Missing; if a part has more gaps, Missing names coarser ranges
EVERYTHING: Final = ((0, U32_MAX),)  # value of Missing.ranges: the whole part has to be sent again

# What stands for a region's digest in Regions. (No digest has such bytes, because each half of one is below 2^61 - 1.)
IN_MEMORY: Final = b"\xff" * 16  # the secondary still has to write to the region
UNREADABLE: Final = b"\xfe" * 16  # its volume gives an error there

_HEARTBEAT: Final = struct.Struct("<QQQIIQ")
_ECHO: Final = struct.Struct("<QQQQ?7x")
_COMMITTED: Final = struct.Struct("<QII")
_NUMBER: Final = struct.Struct("<Q")
_REGIONS_WANTED: Final = struct.Struct("<QIIQ")
_CODE: Final = re.compile(r"[a-z][a-z-]{0,31}")


@dataclass(frozen=True, slots=True)
class Hello:
    """The primary begins a session, or takes it up again on a new connection."""

    session: int
    term: int
    info: DomainInfo
    interval_ns: int  # time from one epoch to the next that the primary aims at
    digest_seed: bytes  # SEED_BYTES; both sides make the session's digest key from it
    static_records: bytes  # the beginning of the guest's stream, up to STATIC_DATA_END
    first_epoch: int  # number of the first epoch that this session will ship
    resume: bool  # the secondary has answered this session by Welcome before
    # The primary may have the secondary's host switched off once that is silent (--peer-fence-command), so the two
    # take turns (checkpointd/ha/fencing/windows.py).
    fences: bool = False
    generations: tuple[str, ...] = ()  # the ancestry of the guest's data, oldest first (ha/ownership.py)

    # The seed is secret and the records are long: neither belongs in a log.
    def __repr__(self) -> str:
        return f"Hello({self.info.uuid}, session={self.session:#x}, term={self.term})"


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """The primary says regularly that it lives, and what its epoch loop does."""

    count: int  # number of this heartbeat in its session, from 1
    sent_ns: int  # when it was sent, by the primary's monotonic clock
    epoch: int  # the epoch that the primary is making
    progress: int  # grows whenever the epoch loop does something
    phase: int  # the state of the epoch loop, as a number for display
    round_trip_us: int = 0  # the shortest round trip that the primary has measured on this connection; 0: not known yet
    echoed_ns: int = 0  # Echo.echoed_ns of the last one of this session that has come; 0: none has


@dataclass(frozen=True, slots=True)
class Query:
    """The primary asks which frames of this part have not arrived."""

    epoch: int
    part: int


@dataclass(frozen=True, slots=True)
class Invalidate:
    """The primary ends protection: the secondary drops the replica and never activates it."""

    reason: str
    # The primary begins anew at once. The replica's pages stay, so that it sends only those that have changed.
    keep_pages: bool = False


@dataclass(frozen=True, slots=True)
class End:
    """The primary says that the guest has ended while its host lives: the secondary never activates the replica."""

    reason: EndReason
    # The live parts after the last whole epoch have all that the guest has written to its disks since. The secondary
    # brings that to its volumes before it answers, so that the guest may be started anew on either host.
    disks: bool = False


class GuestCondition(StrEnum):
    """The state in which a lost engine has left its guest. If the guest has ended, the watcher sends End instead."""

    RELEASED = "released"  # the guest runs with its output open, or somebody other than the engine has stopped it
    STRANDED = "stranded"  # the guest stands still, or soon will, because of the lost engine


@dataclass(frozen=True, slots=True)
class EngineLost:
    """The watcher on the primary's host says that the session's engine is gone, while the host itself still lives."""

    uuid: str  # of the guest, because a secondary that was restarted knows no session
    guest: GuestCondition
    detail: str  # for a person: how the engine was lost, and what the watcher did


@dataclass(frozen=True, slots=True)
class RegionsRequest:
    """The primary asks what some regions (1 MiB each) of one of the guest's disks are on the secondary's volume."""

    number: int  # the answer repeats it
    disk: int  # its place in DomainInfo.disks
    first: int  # the first region's number
    count: int  # 1 to REGIONS_MAX


@dataclass(frozen=True, slots=True)
class HelloAck:
    """The secondary accepts the session of a Hello."""

    session: int
    term: int
    last_epoch: int  # the highest epoch of this session that the secondary has acknowledged; 0: none
    # The last epoch, of any session, from which the secondary could run the guest: committed, or acknowledged and soon
    # to be committed. None: there is none, so nothing that the guest has said can be taken back.
    replica_epoch: int | None
    has_image: bool  # the secondary holds pages, whose digests the primary may ask for
    epoch_limit_bytes: int  # most memory that one part may take on the secondary
    secondary: HostIdentity
    silence_ns: int  # the secondary takes the primary for lost after so long without a word (--peer-timeout)
    fence_ns: int  # and a command that has a host switched off may take so long, on either side (--fence-timeout)
    disks: SyncedDisks | None = None  # None: the guest has none


@dataclass(frozen=True, slots=True)
class Refused:
    """The secondary does not accept the session of a Hello, or ends a session that it had accepted."""

    session: int
    term: int  # the latest term that the secondary knows
    code: str  # term, active, busy, memory, state, ...
    text: str  # for a person: what is wrong, and what to do


@dataclass(frozen=True, slots=True)
class HeartbeatAck:
    """The secondary answers a heartbeat."""

    count: int  # as in the heartbeat
    sent_ns: int  # as in the heartbeat
    committed_epoch: int | None  # the epoch whose state the replica has; None: there is no replica
    echoed_ns: int = 0  # when this was sent, by the secondary's clock. The next heartbeats repeat it
    # The last epoch of this session that has changed a disk and is on the secondary's volumes, also after a power cut.
    # 0: there is none.
    synced_epoch: int = 0
    stalled: bool = False  # I/O to the secondary's volumes or journal hangs
    capacities: tuple[int, ...] = ()  # bytes of its volume for each disk, in HELLO's order; empty: they are not open


@dataclass(frozen=True, slots=True)
class Ack:
    """The secondary says that it holds all of a part, and has checked it."""

    epoch: int
    part: int
    final: bool  # this was the epoch's last part, so the whole epoch is acknowledged: its commit cannot fail any more


@dataclass(frozen=True, slots=True)
class Missing:
    """The secondary says which frames of a part it lacks."""

    epoch: int
    part: int
    # The first and last sequence number of each gap, or EVERYTHING. Empty: the part has to wait for memory.
    ranges: tuple[tuple[int, int], ...]


@dataclass(frozen=True, slots=True)
class Committed:
    """The secondary has committed this epoch: the replica now has its state."""

    epoch: int
    commit_ns: int  # how long the commit took
    audited: int  # pages of the replica that were compared with the guest's by their digests, and found equal


@dataclass(frozen=True, slots=True)
class ResyncRequest:
    """The secondary asks for a full copy, because an audit found its replica to be wrong, or the replica was lost."""

    reason: str


@dataclass(frozen=True, slots=True)
class Invalidated:
    """The secondary answers Retire or End: it will never activate the replica."""

    session: int


@dataclass(frozen=True, slots=True)
class EngineLostAck:
    """The secondary answers EngineLost: it has not taken the guest over, and waits for a new engine."""

    session: int


@dataclass(frozen=True, slots=True)
class ShutdownRequest:
    """The secondary asks for a Retire, because an operator ends it and it may not drop the replica without one."""

    session: int


@dataclass(frozen=True, slots=True)
class RegionsReply:
    """The secondary answers RegionsRequest."""

    number: int  # as in the question
    epoch: int  # what the digests are of has at least all of this epoch. 0: the secondary's disks are no whole epoch
    digests: bytes  # 16 bytes for each region, under the session's key; or IN_MEMORY, or UNREADABLE


@dataclass(frozen=True, slots=True)
class StartRequest:
    """Asks whether the secondary objects to the guest running on the sender's host. It belongs to no session."""

    uuid: str
    generations: tuple[str, ...]  # of the sender's copy
    domain: str = ""  # identity_of() that copy's domain; "": it does not run
    discarded: bool = False  # an operator has discarded that copy, which resolves a split brain


@dataclass(frozen=True, slots=True)
class StartReply:
    """The secondary answers StartRequest."""

    code: str = ""  # a value of authority.arbiter.Reason; "": it has no objection
    text: str = ""  # for a person


FromPrimary: TypeAlias = (
    Hello | Heartbeat | Query | Invalidate | End | CheckRequest | EngineLost | RegionsRequest | StartRequest
)
FromSecondary: TypeAlias = (
    HelloAck
    | Refused
    | HeartbeatAck
    | Ack
    | Missing
    | Committed
    | ResyncRequest
    | Invalidated
    | CheckReply
    | EngineLostAck
    | ShutdownRequest
    | RegionsReply
    | StartReply
)
Message: TypeAlias = FromPrimary | FromSecondary


def encode(message: Message, *, session: int, term: int) -> list[bytes]:
    """Encode a message as ZeroMQ parts. Raises FrameError if a field is out of its bounds, or if the message names
    another session or term than these.
    """
    epoch = part = flags = 0
    payload = b""
    match message:
        case Hello():
            kind, payload = Kind.HELLO, _encode_hello(message)
        case Heartbeat():
            kind, epoch = Kind.HEARTBEAT, message.epoch
            payload = _packed(
                _HEARTBEAT,
                message.count,
                message.sent_ns,
                message.progress,
                message.phase,
                message.round_trip_us,
                message.echoed_ns,
            )
        case Query():
            kind, epoch, part = Kind.QUERY, message.epoch, message.part
        case Invalidate():
            kind, flags, payload = Kind.INVALIDATE, FLAG * message.keep_pages, _reason(message.reason)
        case End():
            kind, flags, payload = Kind.END, FLAG * message.disks, _reason(message.reason.value)
        case EngineLost():
            detail = fields.one_line(message.detail, TEXT_MAX)
            kind, payload = Kind.ENGINE_LOST, fields.dumps({**asdict(message), "detail": detail})
        case RegionsRequest(number, disk, first, count):
            kind, payload = Kind.REGIONS_REQUEST, _packed(_REGIONS_WANTED, number, disk, count, first)
        case HelloAck():
            kind, payload = Kind.HELLO_ACK, _encode_welcome(message)
        case Refused():
            kind = Kind.REFUSED
            text = fields.one_line(message.text, TEXT_MAX)
            payload = fields.dumps({"code": message.code, "text": text})
        case HeartbeatAck():
            kind = Kind.HEARTBEAT_ACK
            payload = _packed(
                _ECHO, message.count, message.sent_ns, message.echoed_ns, message.synced_epoch, message.stalled
            )
            payload += b"".join(_packed(_NUMBER, size) for size in message.capacities)
            if message.committed_epoch is not None:
                epoch, flags = message.committed_epoch, FLAG
        case Ack():
            kind, epoch, part = Kind.ACK, message.epoch, message.part
            flags = FLAG if message.final else 0
        case Missing():
            kind, epoch, part = Kind.MISSING, message.epoch, message.part
            payload = fields.dumps({"ranges": message.ranges})
        case Committed():
            kind, epoch = Kind.COMMITTED, message.epoch
            payload = _packed(_COMMITTED, message.commit_ns, message.audited, 0)
        case ResyncRequest():
            kind, payload = Kind.RESYNC_REQUEST, _reason(message.reason)
        case Invalidated():
            kind = Kind.INVALIDATED
        case EngineLostAck():
            kind = Kind.ENGINE_LOST_ACK
        case ShutdownRequest():
            kind = Kind.SHUTDOWN_REQUEST
        case RegionsReply(number, epoch, digests):
            kind, payload = Kind.REGIONS_REPLY, _packed(_NUMBER, number) + digests
        case CheckRequest():
            kind, payload = Kind.CHECK_REQUEST, encode_check(message)
        case CheckReply():
            kind, payload = Kind.CHECK_REPLY, encode_checked(message)
        case StartRequest():
            kind, payload = Kind.START_REQUEST, fields.dumps(asdict(message))
        case StartReply(code, text):
            kind, payload = Kind.START_REPLY, fields.dumps({"code": code, "text": fields.one_line(text, TEXT_MAX)})
        case _:
            assert_never(message)
    header = Header(kind, session, term, epoch, part, flags=flags, length=len(payload))
    if decode_payload(header, payload) != _as_sent(message):
        raise FrameError(kind.name, "does not agree with the session and term it is sent under")
    return [pack(header), payload] if payload else [pack(header)]


def decode(parts: Sequence[BytesLike], channel: Channel) -> tuple[Header, Message]:
    """Decode a message that came by `channel`, one of the two control channels."""
    header, payload = unpack_message(parts, channel)
    return header, decode_payload(header, payload)


def decode_payload(header: Header, payload: BytesLike) -> Message:
    """Decode a message whose header is decoded already, for a receiver that looks at the header first."""
    match header.kind:
        case Kind.HELLO:
            return _decode_hello(header, _json(header, payload))
        case Kind.HEARTBEAT:
            count, sent_ns, progress, phase, round_trip_us, echoed_ns = _HEARTBEAT.unpack(payload)
            return Heartbeat(count, sent_ns, header.epoch, progress, phase, round_trip_us, echoed_ns)
        case Kind.QUERY:
            return Query(header.epoch, header.part)
        case Kind.INVALIDATE:
            return Invalidate(_decode_reason(header, payload), bool(header.flags))
        case Kind.END:
            return End(_end_reason(_decode_reason(header, payload)), bool(header.flags))
        case Kind.ENGINE_LOST:
            return _decode_engine_lost(_json(header, payload))
        case Kind.REGIONS_REQUEST:
            number, disk, count, first = _REGIONS_WANTED.unpack(payload)
            if not 1 <= count <= REGIONS_MAX:
                raise FrameError("count", f"is {count}, and 1 to {REGIONS_MAX} regions may be asked for")
            return RegionsRequest(number, disk, first, count)
        case Kind.HELLO_ACK:
            return _decode_welcome(header, _json(header, payload))
        case Kind.REFUSED:
            return _decode_refused(header, _json(header, payload))
        case Kind.HEARTBEAT_ACK:
            count, sent_ns, echoed_ns, synced_epoch, stalled = _ECHO.unpack_from(payload)
            if len(payload) % _NUMBER.size or bytes(payload[32 : _ECHO.size]) != bytes([stalled]) + bytes(7):
                raise FrameError("payload", "has a partial capacity, or an unknown storage state")
            sizes = tuple(size for (size,) in _NUMBER.iter_unpack(payload[_ECHO.size :]))
            if header.epoch and not header.flags:
                raise FrameError("epoch", "is not 0, but the flag says that there is none")
            return HeartbeatAck(
                count, sent_ns, header.epoch if header.flags else None, echoed_ns, synced_epoch, stalled, sizes
            )
        case Kind.ACK:
            return Ack(header.epoch, header.part, bool(header.flags))
        case Kind.MISSING:
            document = _json(header, payload)
            ranges = document.ranges("ranges", RANGES_MAX, U32_MAX)
            document.done()
            return Missing(header.epoch, header.part, ranges)
        case Kind.COMMITTED:
            commit_ns, audited, reserved = _COMMITTED.unpack(payload)
            _must_be_zero(reserved)
            return Committed(header.epoch, commit_ns, audited)
        case Kind.RESYNC_REQUEST:
            return ResyncRequest(_decode_reason(header, payload))
        case Kind.INVALIDATED:
            return Invalidated(header.session)
        case Kind.CHECK_REQUEST:
            return decode_check(_json(header, payload))
        case Kind.CHECK_REPLY:
            return decode_checked(_json(header, payload))
        case Kind.START_REQUEST:
            return _decode_start_request(_json(header, payload))
        case Kind.START_REPLY:
            document = _json(header, payload)
            reply = StartReply(document.text("code", 32), document.text("text", TEXT_MAX))
            document.done()
            return reply
        case Kind.ENGINE_LOST_ACK:
            return EngineLostAck(header.session)
        case Kind.SHUTDOWN_REQUEST:
            return ShutdownRequest(header.session)
        case Kind.REGIONS_REPLY:
            (number,) = _NUMBER.unpack_from(payload)
            return RegionsReply(number, header.epoch, bytes(payload[_NUMBER.size :]))
    raise FrameError("kind", f"{header.kind.name} is no control message")


def _as_sent(message: Message) -> Message:
    """Return the message that the peer will read: free text loses characters that cannot travel."""
    match message:
        case Hello(info=info):
            return replace(message, info=_info_as_sent(info))
        case Invalidate(reason, keep_pages):
            return Invalidate(fields.one_line(reason, TEXT_MAX), keep_pages)
        case ResyncRequest(reason):
            return ResyncRequest(fields.one_line(reason, TEXT_MAX))
        case EngineLost(guest_uuid, guest, detail):
            return EngineLost(guest_uuid, guest, fields.one_line(detail, TEXT_MAX))
        case Refused(session, term, code, text):
            return Refused(session, term, code, fields.one_line(text, TEXT_MAX))
        case StartReply(code, text):
            return StartReply(code, fields.one_line(text, TEXT_MAX))
        case CheckRequest(name=name):
            return replace(message, name=fields.one_line(name, NAME_MAX))
        case CheckReply():
            return as_sent(message)
    return message


def _packed(layout: struct.Struct, *values: int) -> bytes:
    try:
        return layout.pack(*values)
    except struct.error as error:
        raise FrameError("payload", f"has a number out of bounds: {error}") from None


def _must_be_zero(reserved: int) -> None:
    if reserved:
        raise FrameError("reserved", f"is {reserved:#x}, not 0")


def _json(header: Header, payload: BytesLike) -> fields.Fields:
    return fields.loads(bytes(payload), header.kind.name)


def _reason(text: str) -> bytes:
    return fields.dumps({"reason": fields.one_line(text, TEXT_MAX)})


def _decode_reason(header: Header, payload: BytesLike) -> str:
    document = _json(header, payload)
    reason = document.text("reason", TEXT_MAX)
    document.done()
    return reason


def _end_reason(text: str) -> EndReason:
    try:
        return EndReason(text)
    except ValueError:
        raise FrameError("END.reason", f"is none of {', '.join(EndReason)}") from None


def _decode_engine_lost(document: fields.Fields) -> EngineLost:
    lost = EngineLost(decode_uuid(document), _left_guest(document), document.text("detail", TEXT_MAX))
    document.done()
    return lost


def _decode_start_request(document: fields.Fields) -> StartRequest:
    request = StartRequest(
        decode_uuid(document),
        document.generations("generations"),
        document.text("domain", NAME_MAX),
        document.boolean("discarded"),
    )
    document.done()
    return request


def _left_guest(document: fields.Fields) -> GuestCondition:
    try:
        return GuestCondition(document.text("guest", 32))
    except ValueError:
        document.fail("guest", f"is none of {', '.join(GuestCondition)}")


def _encode_hello(hello: Hello) -> bytes:
    return fields.dumps(
        {
            "info": encode_info(hello.info),
            "interval_ns": hello.interval_ns,
            "digest_seed": base64.b64encode(hello.digest_seed).decode(),
            "static_records": base64.b64encode(hello.static_records).decode(),
            "first_epoch": hello.first_epoch,
            "resume": hello.resume,
            "fences": hello.fences,
            "generations": hello.generations,
        }
    )


def _decode_hello(header: Header, document: fields.Fields) -> Hello:
    hello = Hello(
        header.session,
        header.term,
        decode_info(document.object("info")),
        interval_ns=document.integer("interval_ns", 1),
        digest_seed=document.binary("digest_seed", SEED_BYTES, SEED_BYTES),
        static_records=document.binary("static_records", 0, STATIC_RECORDS_MAX),
        first_epoch=document.integer("first_epoch", 1),
        resume=document.boolean("resume"),
        fences=document.boolean("fences"),
        generations=document.generations("generations"),
    )
    document.done()
    return hello


def _encode_welcome(welcome: HelloAck) -> bytes:
    return fields.dumps(
        {
            "last_epoch": welcome.last_epoch,
            "replica_epoch": welcome.replica_epoch,
            "has_image": welcome.has_image,
            "epoch_limit_bytes": welcome.epoch_limit_bytes,
            "secondary": asdict(welcome.secondary),
            "silence_ns": welcome.silence_ns,
            "fence_ns": welcome.fence_ns,
            "disks": encode_disks(welcome.disks) if welcome.disks else None,
        }
    )


def _decode_welcome(header: Header, document: fields.Fields) -> HelloAck:
    welcome = HelloAck(
        header.session,
        header.term,
        last_epoch=document.integer("last_epoch"),
        replica_epoch=document.optional_integer("replica_epoch"),
        has_image=document.boolean("has_image"),
        epoch_limit_bytes=document.integer("epoch_limit_bytes", 1),
        secondary=decode_identity(document.object("secondary")),
        silence_ns=document.integer("silence_ns", 1),
        fence_ns=document.integer("fence_ns", 1),
        disks=decode_disks(document.optional_object("disks")),
    )
    document.done()
    return welcome


def _decode_refused(header: Header, document: fields.Fields) -> Refused:
    code = document.text("code", 32, 1)
    if not _CODE.fullmatch(code):
        document.fail("code", "is not a lower-case word")
    refused = Refused(header.session, header.term, code, document.text("text", TEXT_MAX))
    document.done()
    return refused
