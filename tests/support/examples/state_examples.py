"""An example of each JSON state file and etcd value.

`python -m tests.support.examples.state_examples` records a new state version. A released recording never changes.
"""

from __future__ import annotations

import tempfile
from dataclasses import replace
from pathlib import Path

from checkpointd.cluster import store as etcd_store
from checkpointd.cluster.membership import Membership
from checkpointd.daemon.drill import DrillOutcome, DrillResult
from checkpointd.devices.block.journal_superblock import DiskState, EpochId, Superblock, UndoEnd, UndoState
from checkpointd.devices.block.tracking import change_log
from checkpointd.devices.block.tracking.baseline import SyncPoints
from checkpointd.devices.block.tracking.peer_bitmaps import PeerBitmap
from checkpointd.devices.block.tracking.write_evidence import ContentId, ExtentSample, Stamp
from checkpointd.ha import ownership as o
from checkpointd.ha import store
from checkpointd.ha.fingerprint import Fingerprint
from checkpointd.ha.schema import Change, ClusterState, Drain, Guest, GuestSpec, Host, Identity, Shutdown
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.secondary.disk import baselines
from checkpointd.util import codec, state_file
from checkpointd.util.domain_info import DomainInfo, EndReason, HostIdentity
from checkpointd.util.fitness import Resource
from checkpointd.util.problem import Problem
from tests.support import DATA
from tests.support.examples.recordings import record

RECORDINGS = DATA / "state"
UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
FILE_ID = "12:34"

_SESSION, _EPOCH, _STAMP = "5e" * 16, EpochId(3, 70), Stamp("boot", 5, 6, 7)
_PROBLEM = Problem("out-of-space", "The volume group is full.", "Extend it.")
_MACHINE = Fingerprint("system", ("02:00:00:00:00:01",), "/var/lib/checkpointd")
_INFO = DomainInfo(UUID, 4, "web", 512, 256, "xen", HostIdentity("boot", 0, 0), {"xl": "{}"}, {"xvda": 1 << 30})

OWNERSHIP = o.Ownership(
    UUID,
    3,
    cause=Cause.FAILOVER,
    failover=o.FailoverRecord(UUID, "web", "192.0.2.2", 3, 70, o.FailoverPhase.SEALED, "boot"),
    generations=("first", "second"),
    volumes=(o.VolumeRecord("/dev/vg/web", "volume", o.VolumeContent.GUEST, "xvda", "disk ID", "second"),),
    removed_disks={"xvdb": "first"},
    accepted_volumes={"xvdb": o.AcceptedVolume("/dev/vg/data", "other volume", ContentId(_STAMP, 8), "xvdb")},
    peer=o.PeerAddress("192.0.2.2", 2),
    conflict=_PROBLEM,
    last_yield=o.LastYield(Resource.STORAGE, 9),
)
SUPERBLOCK = Superblock(
    8, DiskState.INCONSISTENT, _EPOCH, _INFO.disks, "store", b"samples", 1.5, UndoState.ACTIVE, UndoEnd(4096, b"digest")
)
MEMBERSHIP = Membership(
    state_dir=Path(),
    host="a",
    name="alpha",
    endpoints=("https://192.0.2.1:2379",),
    cluster_id="1f",
    fingerprint=_MACHINE,
)
_PEERS = (PeerBitmap("b" * 16, (SyncPoints("b" * 32, 1, 9),), b"compressed", "b" * 32, 2),)
CHANGES = change_log.ChangeRecord(
    "/dev/vg/web",
    "volume",
    _STAMP,
    points=(SyncPoints(_SESSION, 1, 70),),
    dirty=b"\0\1",
    unverified=b"\1\0",
    samples=(ExtentSample(0, 4096, 9),),
    sample_eras=(1,),
    peers=_PEERS,
    crash_peer="c" * 16,
)
SESSIONS = baselines._SessionsFile(
    "store",
    [baselines.SessionRange(_SESSION, 3, 1)],
    baselines._Merge(_EPOCH, 71, {"xvda": b"\1\0"}),
    baselines._Inherited(_EPOCH, {"xvda": _PEERS}),
)
# The type and the value of the other files' JSON.
DOCUMENTS: dict[str, tuple[type[object], object]] = {
    "changes": (change_log._RecordFile, change_log._RecordFile(CHANGES, FILE_ID)),
    "sessions": (baselines._SessionsFile, SESSIONS),
    "event-hook": (dict[str, bytes], {"history.jsonl": b"line"}),
    "drill": (DrillResult, DrillResult(outcome=DrillOutcome.FAILED, time=1.5, duration_ns=9, problem=_PROBLEM)),
}

_HOST = Host(
    name="alpha",
    key="key",
    address="192.0.2.1",
    agent_port=1,
    control_port=2,
    bulk_port=3,
    zone="east",
    etcd_zones={"gamma": "west"},
    drain=Drain.OPERATOR,
    fingerprint=_MACHINE,
)
_SPEC = GuestSpec(
    info=_INFO,
    options={"interval": "50ms"},
    preferred_standby="b",
    move_to="c",
    learner="c",
    move_term=2,
    ended=EndReason.POWEROFF,
    starts_requested=2,
    starts_handled=1,
    shutdown=Shutdown.RESTART,
    change=Change(_INFO, _HOST.id),
    failure=_PROBLEM,
    next_standby="d",
    starts_with_cluster=True,
    drained_from="e",
    left_hosts=("e",),
)
_RECORD = TermRecord(3, _HOST.id, None, Cause.SWITCHOVER, "b")
IDENTITY = Identity("1f", ("1e",), "cluster")
CLUSTER = ClusterState(
    hosts={_HOST.id: _HOST}, guests={UUID: Guest(_SPEC, _RECORD)}, frozen=_PROBLEM, frozen_guests={UUID: _PROBLEM}
)


def _written(state_dir: Path) -> dict[str, bytes]:
    membership = replace(MEMBERSHIP, state_dir=state_dir)
    membership.save()
    return {
        "ownership": store._encode(OWNERSHIP, FILE_ID, 1),
        "superblock": SUPERBLOCK.render().rstrip(b"\0"),
        "membership": membership.path.read_bytes(),
        **{name: state_file.dumps(value) for name, (_, value) in DOCUMENTS.items()},
        etcd_store.IDENTITY: codec.dumps(IDENTITY),
        etcd_store.FROZEN: codec.dumps(_PROBLEM),
        etcd_store.host_key(_HOST.id): codec.dumps(_HOST),
        etcd_store.spec_key(UUID): codec.dumps(_SPEC),
        etcd_store.record_key(UUID): codec.dumps(_RECORD),
        etcd_store.frozen_key(UUID): codec.dumps(_PROBLEM),
    }


def texts() -> dict[str, str]:
    """Return each example as this release writes it, by its name or its key in etcd."""
    with tempfile.TemporaryDirectory() as directory:
        return {name: data.decode("ascii") for name, data in _written(Path(directory)).items()}


def main() -> None:
    record(RECORDINGS / f"{state_file.VERSION}.json", texts())


if __name__ == "__main__":
    main()
