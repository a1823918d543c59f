"""Encodes what HELLO and WELCOME say of a guest, its disks, and the processes on both sides. Pure."""

from __future__ import annotations

import re
import uuid
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Any, Final

from checkpointd.domain import DomainInfo, HostIdentity
from checkpointd.wire import checks, fields
from checkpointd.wire.checks import DISKS_MAX as DISKS_MAX
from checkpointd.wire.resume import PACKED_MAX, ResumePoint

if TYPE_CHECKING:
    from checkpointd.wire.fields import Fields

PFNS_MAX: Final = 1 << 36  # 256 TiB of guest
DOMID_MAX: Final = 0x7FEF  # the last domid of an ordinary domain; those above are Xen's own
_STORE: Final = re.compile(r"[0-9a-f]{32}")
_HEX: Final = re.compile(r"([0-9a-f]{2})+")


@dataclass(frozen=True, slots=True)
class SyncedDisks:
    """Names the epoch that the secondary's volumes of the guest's disks certainly are, also after a power cut."""

    store: str  # 32 hex digits, which name these volumes and what they have seen
    term: int
    epoch: int  # the last one of that term, of any session, that has changed a disk; 0: they are no whole epoch
    resume: ResumePoint | None = None  # how far an interrupted copy has come; only with epoch 0


def as_sent(info: DomainInfo) -> DomainInfo:
    """Make the guest's name fit to travel, because toolstacks take any text for one."""
    return replace(info, name=fields.one_line(info.name, checks.NAME_MAX))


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
        name=document.text("name", checks.NAME_MAX),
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


def encode_disks(disks: SyncedDisks | None) -> dict[str, Any] | None:
    """Return what WELCOME reports of the secondary's volumes as a JSON object."""
    if disks is None:
        return None
    return {**asdict(disks), "resume": disks.resume.pack().hex() if disks.resume else ""}


def decode_disks(document: Fields | None) -> SyncedDisks | None:
    if document is None:
        return None
    store = document.text("store", 32)
    if not _STORE.fullmatch(store):
        document.fail("store", "is not 32 hexadecimal digits")
    packed = document.text("resume", 2 * PACKED_MAX)
    resume = ResumePoint.unpack(bytes.fromhex(packed)) if _HEX.fullmatch(packed) else None
    if packed and resume is None:
        document.fail("resume", "is no resume point")
    disks = SyncedDisks(store, document.integer("term"), document.integer("epoch"), resume)
    document.done()
    return disks
