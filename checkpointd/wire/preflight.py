"""CHECK and CHECKED: the question of a preflight, and a secondary's answer (docs/wire-protocol.md, section 3).

Pure. Neither message belongs to a guest's session, and the secondary keeps nothing of them.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass, field, replace
from typing import TYPE_CHECKING, Final

from checkpointd.wire import fields

if TYPE_CHECKING:
    from collections.abc import Iterable

    from checkpointd.wire.fields import Fields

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
class Check:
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
class Checked:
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


def encode_check(check: Check) -> bytes:
    name = fields.one_line(check.name, NAME_MAX)
    return fields.dumps({**asdict(check), "name": name})


def decode_check(document: Fields) -> Check:
    check = Check(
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


def encode_checked(checked: Checked) -> bytes:
    return fields.dumps(asdict(as_sent(checked)))


def as_sent(checked: Checked) -> Checked:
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


def decode_checked(document: Fields) -> Checked:
    checked = Checked(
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
