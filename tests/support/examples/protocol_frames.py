"""One message of each kind, and the recording of their frames: `python -m tests.support.examples.protocol_frames`.

A recording is made once, when its protocol version is introduced, and is never changed after a release.
"""

from __future__ import annotations

import struct

from checkpointd.devices.block.regions import RegionSet
from checkpointd.devices.block.tracking.baseline import Baseline, SyncPoints
from checkpointd.devices.block.tracking.write_evidence import ContentReport, Reading
from checkpointd.devices.net.packet_feed import FeedRecord, RecordKind
from checkpointd.native import DigestKey
from checkpointd.util.check_result import refused
from checkpointd.util.domain_info import DiskLineage, DomainInfo, EndReason, HostIdentity
from checkpointd.util.problem import Problem
from checkpointd.wire import messages as m
from checkpointd.wire import versions
from checkpointd.wire.frames import AUDIT_ENTRY, UNCHANGED_ENTRY, Header, Kind, OutputAck, PartEnd, pack_message, seal
from checkpointd.wire.resync_state import ResumePoint, Span
from tests.support import DATA
from tests.support.examples.recordings import record

RECORDINGS = DATA / "protocol"
SESSION, TERM = 0x1122334455667788, 5
SEED = bytes(range(32))

_UUID = "12345678-1234-4234-8234-123456789abc"
_ID = "0123456789abcdef" * 2
_HOST = HostIdentity("0b9f3a2e-boot", 4711, 123456, "/run/checkpointd/4.sock")
_INFO = DomainInfo(
    uuid=_UUID,
    domid=4,
    name="web",
    nr_pfns=65536,
    ram_pages=65000,
    hypervisor="embedded",
    host=_HOST,
    config={"program": "kv", "term": 4},
    disks={"xvda": 4 << 20},
)
_PROBLEM = Problem("stale", "The peer has newer disks.", "Start the guest on the peer.")
_POINT = ResumePoint(7, (Span(3, 9), Span(4, 0)))
_RECORD = FeedRecord(RecordKind.OUTPUT, 0, 9, 4, b"frame").encode()
_DISKS = m.SyncedDisks(_ID, 0, {0: Baseline((SyncPoints(_ID, 3, 9),), b"\0\1\0\0")}, _POINT)

CONTROL: list[m.Message] = [
    m.Hello(
        SESSION,
        TERM,
        _INFO,
        100_000_000,
        SEED,
        b"static",
        11,
        resume=True,
        generations=("0011223344556677",),
        disks=DiskLineage({"xvda": "8899aabbccddeeff"}, {"xvdb": "0011223344556677"}),
    ),
    m.Heartbeat(1, 2, 3, 4, 5, 6),
    m.Query(12, 1),
    m.Invalidate("stopped"),
    m.End(EndReason.REBOOT, disks=True),
    m.EngineLost(_UUID, m.GuestCondition.STRANDED, "killed"),
    m.RegionsRequest(1, 0, 2, 2),
    m.HolesRequest(1, 0, 2),
    m.ContentReply({"xvda": ContentReport((Reading(512, 512, 7, written=True),), "a" * 32, (("b" * 32, (512,)),))}),
    m.SwitchoverRequest(),
    m.Handover(12, _UUID),
    m.ColoRequest(2),
    m.MemoryRequest(2, wanted=True),
    m.SyncRequest(1 << 30, short=True),
    m.LearnerHello(SESSION, TERM, _INFO, SEED, ("0011223344556677",), DiskLineage({"xvda": "8899aabbccddeeff"})),
    m.SyncPoint(12),
    m.LearnerAck(11, _DISKS),
    m.SyncGrant(2, 1 << 20),
    m.Settings(50_000_000, True, m.ClientNetwork("192.0.2.1", ("xenbr0",), ("192.0.2.2",))),
    m.CheckRequest(_INFO, ("0011223344556677",), colo=True),
    m.StartRequest(_UUID, ("0011223344556677",), "domain", discarded=True, machine="boot"),
    m.HelloAck(SESSION, TERM, 10, 9, True, 1 << 30, _HOST, _DISKS, 1_000_000_000),
    m.Refused(SESSION, TERM, "busy", "Another engine protects this guest."),
    m.HeartbeatAck(1, 2, 11, 10, True, (4 << 20,), commit_ns=1000),
    m.Ack(12, 1, final=True),
    m.Missing(12, 1, ((0, 2), (5, 5))),
    m.ResyncRequest("audit failed"),
    m.Invalidated(SESSION),
    m.EngineLostAck(SESSION),
    m.ShutdownRequest(SESSION),
    m.NoReplica(SESSION),
    m.RegionsReply(1, 10, m.IN_MEMORY + m.UNREADABLE),
    m.HolesReply(1, b"\5"),
    m.ContentRequest({"xvda": ((512, 512),)}),
    m.SwitchoverReply(_PROBLEM),
    m.HandoverReply(m.HandoverOutcome.DECLINED, _PROBLEM),
    m.MemoryReport(2, has_image=True, problem=_PROBLEM),
    m.ColoReport(2, m.SecondaryVmState.DIVERGED, 12, 1000, "payload", _PROBLEM, lost=True),
    m.CheckReply(
        "1.0",
        (refused("peer memory", "insufficient-memory", "It does not fit.", "Add memory."),),
        fence=m.FenceStatus.READY,
        guest_here=False,
        starts_at_boot=True,
        clock_ns=1_700_000_000_000_000_000,
        announce_problem=_PROBLEM,
    ),
    m.StartReply(_PROBLEM),
]

# Bulk payloads. Those that wire/ does not decode are only as long as their kind requires.
BULK: dict[Kind, bytes] = {
    Kind.PAGES: bytes(range(24)),
    Kind.DELTAS: struct.pack("<QIQBQ", 7, 1, 2, 4, 9),
    Kind.ZERO: struct.pack("<Q", 7),
    Kind.UNPOPULATED: struct.pack("<Q", 8),
    Kind.CONTEXT: bytes(range(8)),
    Kind.AUDIT: AUDIT_ENTRY.pack(7, bytes(range(16))),
    Kind.PART_END: PartEnd(3, True, 56).pack(),
    Kind.COMPRESSED: bytes(range(33)),
    Kind.WRITES: struct.pack("<IIQQQ", 0, 1, 512, 512, 3),
    Kind.DEVICES: b"\1",
    Kind.DEVICES_DELTA: b"\1",
    Kind.UNCHANGED: UNCHANGED_ENTRY.pack(0, 2, bytes(range(16))),
    Kind.HOLES: RegionSet(0, 1, b"\1\0\1").pack(),
    Kind.RESYNC: RegionSet(0, 1, b"\1\1").pack(),
    Kind.PROGRESS: _POINT.pack(),
    Kind.BITMAPS: struct.pack("<HH8s16s16sQQB", 0, 1, b"p" * 8, b"s" * 16, b"s" * 16, 1, 2, 0),
}


def frames(version: int) -> dict[str, list[str]]:
    """Return the ZeroMQ parts of each example in this protocol version, in hexadecimal, by the name of its kind."""
    key = DigestKey(SEED)
    bulk = [(Header(kind, SESSION, TERM, 12, 1, 3, 1), payload) for kind, payload in BULK.items()]
    bulk += [
        (Header(Kind.DIGESTS_REQUEST, SESSION, TERM, flags=1), b""),
        (Header(Kind.DIGESTS, SESSION, TERM, sequence=2, flags=1), bytes(range(24))),
        (Header(Kind.BULK_ACK, SESSION, TERM, 12, 1, 3), b""),
    ]
    found = {
        name: [part.hex() for part in m.encode(message, session=SESSION, term=TERM, version=version)]
        for message in CONTROL
        if versions.has_kind(name := m._KINDS[type(message)].name, version)
    }
    bulk = [(seal(header, payload, key), payload) for header, payload in bulk]
    bulk += [
        (Header(Kind.FEED, SESSION, TERM, sequence=3, flags=1, length=len(_RECORD)), _RECORD),
        OutputAck(12, 9, 4).frame(SESSION, TERM),
    ]
    for header, payload in bulk:
        if versions.has_kind(header.kind.name, version):
            found[header.kind.name] = [part.hex() for part in pack_message(header, payload, version)]
    return found


def main() -> None:
    newest = versions.SUPPORTED.newest
    record(RECORDINGS / f"{newest}.json", frames(newest))


if __name__ == "__main__":
    main()
