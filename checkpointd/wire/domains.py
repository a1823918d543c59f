"""Encodes what HELLO and WELCOME say of a guest, its disks, and the processes on both sides. Pure."""

from __future__ import annotations

import base64
import re
import struct
import uuid
from dataclasses import asdict, dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final

from checkpointd.block.tracking.baseline import REGIONS_MAX, Baseline, SyncPoints, compress, decompress
from checkpointd.util.domain import DomainInfo, HostIdentity
from checkpointd.wire import fields, preflight
from checkpointd.wire.preflight import DISKS_MAX as DISKS_MAX
from checkpointd.wire.resync_state import PACKED_MAX, ResumePoint

if TYPE_CHECKING:
    from collections.abc import Mapping

    from checkpointd.wire.fields import Fields

PFNS_MAX: Final = 1 << 36  # 256 TiB of guest
DOMID_MAX: Final = 0x7FEF  # the last domid of an ordinary domain; those above are Xen's own
_HEX: Final = re.compile(r"([0-9a-f]{2})+")
_SESSION: Final = re.compile(r"[0-9a-f]{32}")
_POINTS: Final = struct.Struct("<16sQQ")  # session, first and last epoch
_POINTS_MAX: Final = 16  # ranges in a baseline; a change log has half as many
BITMAPS_MAX: Final = 128 << 10  # bytes of all compressed bitmaps in a WELCOME, so that it fits a control frame


@dataclass(frozen=True, slots=True)
class SyncedDisks:
    """Describes the secondary's volumes of the guest's disks, as they are on stable storage."""

    session: str  # 32 random hexadecimal digits, which identify the epochs of the session that WELCOME accepts
    epoch: int  # the last one, of any session, that has changed a disk; 0: the volumes are inconsistent
    # By the disk's place in DomainInfo.disks. A volume without a baseline can differ anywhere.
    baselines: Mapping[int, Baseline] = field(default_factory=dict)
    resume: ResumePoint | None = None  # how far an interrupted copy has come; only with epoch 0


def as_sent(info: DomainInfo) -> DomainInfo:
    """Make the guest's name fit to travel, because toolstacks take any text for one."""
    return replace(info, name=fields.one_line(info.name, preflight.NAME_MAX))


def encode_info(info: DomainInfo) -> dict[str, Any]:
    """Return the description of a guest as a JSON object."""
    plain = asdict(replace(as_sent(info), config={}, disks={}))  # asdict cannot copy every mapping
    return {**plain, "config": dict(info.config), "disks": dict(info.disks)}


def decode_info(document: Fields) -> DomainInfo:
    guest_uuid = decode_uuid(document)
    nr_pfns = document.integer("nr_pfns", 1, PFNS_MAX)
    info = DomainInfo(
        uuid=guest_uuid,
        domid=document.integer("domid", 0, DOMID_MAX),
        name=document.text("name", preflight.NAME_MAX),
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
        if len(dirty) <= room and len(baseline.dirty) <= REGIONS_MAX:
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
