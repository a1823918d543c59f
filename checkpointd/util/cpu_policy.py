"""Compares the CPU of a Xen guest with those of hosts, and derives the `cpuid` setting that makes it fit them. Pure.

At a restore Xen checks only the highest leaves, and silently removes the features that the host does not have. The
guest has read them at its boot, and keeps using them.
"""

from __future__ import annotations

import json
import operator
import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from itertools import product, zip_longest
from typing import Final, TypeAlias

Register: TypeAlias = tuple[int, int, str]  # of CPUID: the leaf, the subleaf, and "a" to "d"

WORDS: Final = (  # those of Xen's feature set that CPUID returns (public/arch-x86/cpufeatureset.h)
    *((0x1, 0, "d"), (0x1, 0, "c"), (0x80000001, 0, "d"), (0x80000001, 0, "c"), (0xD, 1, "a"), (0x7, 0, "b")),
    *((0x7, 0, "c"), (0x80000007, 0, "d"), (0x80000008, 0, "b"), (0x7, 0, "d"), (0x7, 1, "a"), (0x80000021, 0, "a")),
    *((0x7, 1, "b"), (0x7, 2, "d"), (0x7, 1, "c"), (0x7, 1, "d"), (0x80000021, 0, "c")),
)
LIMITS: Final = ((0x0, 0, "a"), (0x7, 0, "a"), (0x80000000, 0, "a"))  # each has the highest leaf of its kind
_INDEXED: Final = (0x4, 0x7, 0xB, 0xD)  # the leaves with subleaves
# Bits that a guest can keep on any host. Xen sets some of them itself, so that a host's policy never has them.
_HARMLESS: Final = {
    (0x1, 0, "d"): 1 << 28,  # HTT: libxl defines the topology
    (0x1, 0, "c"): 1 << 27,  # OSXSAVE: a copy of a bit of CR4
    (0x80000001, 0, "d"): 0x0183F3FF,  # AMD's copies of leaf 1
    (0x80000001, 0, "c"): 1 << 1,  # CMP_LEGACY: like HTT
    (0x7, 0, "b"): 1 << 6 | 1 << 13 | 1 << 9,  # FDP_EXCP_ONLY, NO_FPU_SEL: always the host's; ERMS: only a speed
    (0x7, 0, "c"): 1 << 4,  # OSPKE: like OSXSAVE
    (0x7, 0, "d"): 1 << 4 | 1 << 10,  # FSRM: like ERMS; MD_CLEAR: the guest executes VERW, which every CPU has
    (0x7, 1, "a"): 0b111 << 10,  # FZRM, FSRS, FSRCS: like ERMS
    (0x80000021, 0, "a"): 1 << 5 | 0b11 << 10 | 1 << 19,  # VERW_CLEAR: like MD_CLEAR; the others are like ERMS
}
_HARMLESS_CAPS: Final = 1 << 2 | 1 << 19 | 1 << 17 | 1 << 28  # RSBA, RRSBA: flaws; FB_CLEAR, RFDS_CLEAR: like MD_CLEAR
# Bits that only report that the CPU does not have a flaw. They follow from its model, but an update of the microcode or
# of Xen adds them: SSB_NO and BTC_NO; MCDT_NO; SRSO_NO and SRSO_US_NO; TSA_SQ_NO and TSA_L1_NO.
_IMMUNITIES: Final = {
    (0x80000008, 0, "b"): 1 << 26 | 1 << 29,
    (0x7, 2, "d"): 1 << 5,
    (0x80000021, 0, "a"): 0b11 << 29,
    (0x80000021, 0, "c"): 0b11 << 1,
}
# The same in MSR_ARCH_CAPABILITIES, from RDCL_NO to ITS_NO. TAA_NO is omitted, because it depends on the use of TSX.
_IMMUNITY_CAPS: Final = sum(1 << bit for bit in (0, 4, 5, 6, 13, 14, 15, 20, 24, 26, 27, 62))
_CAPS_WORD, _CAPS_BIT = (0x7, 0, "d"), 1 << 29  # ARCH_CAPS: the CPU has MSR_ARCH_CAPABILITIES
_ANY: Final = "x" * 32  # a mask that changes no bit


@dataclass(frozen=True, slots=True)
class CpuPolicy:
    """The CPUID features and limits of a guest's CPU, or the most that a host can offer. Empty: they are unknown."""

    features: tuple[int, ...] = ()  # the registers of WORDS
    leaves: tuple[int, ...] = ()  # those of LIMITS
    native: tuple[int, ...] = ()  # of a host: the `leaves` of a new domain, which Xen 4.19 and later allow to exceed
    vendor: int = 0  # ebx of leaf 0
    arch_caps: int = 0  # MSR_ARCH_CAPABILITIES: mostly the flaws that the CPU does not have
    model: int = 0  # eax of leaf 1: the family, the model and the stepping
    address_bits: int = 0  # of a physical address; a restore silently lowers a guest's to that of the host

    def __str__(self) -> str:
        groups = self.features, self.leaves, self.native, (self.vendor, self.arch_caps, self.model, self.address_bits)
        return "/".join(":".join(f"{word:x}" for word in group) for group in groups)

    @classmethod
    def parse(cls, text: str) -> CpuPolicy:
        """Parse a policy's text form, groups of hexadecimal words from str(). Any other text gives an empty policy."""
        with suppress(ValueError):
            groups = (tuple(int(word, 16) for word in re.findall("[0-9a-f]{1,16}", each)) for each in text.split("/"))
            features, leaves, native, (vendor, arch_caps, model, address_bits) = groups
            return cls(features, leaves, native, vendor, arch_caps, model, address_bits=address_bits)
        return cls()

    def fits(self, host: CpuPolicy) -> bool:
        """Return whether `host` offers every feature and CPUID leaf of this CPU. The vendors are not compared."""
        return not self.missing_on(host) and all(map(operator.le, self.leaves, host.leaves))

    def missing_on(self, host: CpuPolicy) -> dict[Register, int]:
        """Return the feature bits of this CPU that a guest could not safely use on `host`, by CPUID register."""
        pairs = dict(zip(WORDS, zip_longest(self.features, host.features, fillvalue=0), strict=False))
        shared, shared_caps = (_IMMUNITIES, _IMMUNITY_CAPS) if self.model == host.model != 0 else ({}, 0)
        if self.arch_caps & ~(host.arch_caps | _HARMLESS_CAPS | shared_caps):  # masks can only hide the entire MSR
            ours, theirs = pairs.get(_CAPS_WORD, (0, 0))
            pairs[_CAPS_WORD] = ours, theirs & ~_CAPS_BIT
        missing = {
            word: ours & ~(theirs | _HARMLESS.get(word, 0) | shared.get(word, 0))
            for word, (ours, theirs) in pairs.items()
        }
        return {word: bits for word, bits in missing.items() if bits}


def cpuid_setting(guest: CpuPolicy, hosts: Iterable[CpuPolicy], config: str) -> str:
    """Return the `cpuid` line for xl.cfg(5) that lets a guest boot on any of `hosts`, and fail over to any other.

    Hosts of another CPU vendor are ignored. The line includes the masks in `config` (libxl's JSON), and may be wrapped
    at any space.

    Xen itself removes the features and the XSAVE components that depend on a masked feature.
    """
    hosts = [host for host in hosts if host.features and host.vendor == guest.vendor]
    masks = _masks_of(config)
    for cpu, host in product((guest, *hosts), hosts):
        for word, bits in cpu.missing_on(host).items():
            masks[word] = _without(masks.get(word, _ANY), bits)
    highest = dict.fromkeys(LIMITS, 0)
    for word, used, *offered in zip(LIMITS, guest.leaves, *(host.native for host in hosts), strict=False):
        highest[word] = min([used, *offered]) if word in masks else min(offered, default=used)
        if max([used, *offered]) > highest[word]:
            masks[word] = f"{highest[word]:032b}"
    basic, structured, extended = highest.values()
    entries = [
        f'"{leaf:#x}{f",{subleaf}" * (leaf in _INDEXED)}:e{register}x={mask}"'
        for (leaf, subleaf, register), mask in sorted(masks.items())
        # libxl does not create the domain if a mask is for a leaf that the host does not have.
        if not (basic < leaf < 0x40000000 or leaf > max(extended, 0x80000000) or (leaf == 7 and subleaf > structured))
    ]
    return f"cpuid=[ {', '.join(entries)} ]"


def _without(mask: str, bits: int) -> str:
    return "".join("0" if bits >> (31 - index) & 1 else old for index, old in enumerate(mask))


def _masks_of(config: str) -> dict[Register, str]:
    """Return the CPUID masks in `config`, libxl's JSON, by register. It is untrusted, so invalid ones are omitted."""
    masks: dict[Register, str] = {}
    with suppress(ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError):
        policy = json.loads(config)["b_info"]["cpuid"]
        is_list = isinstance(policy, list)  # before libxl had masks for MSRs
        for entry, register in product(policy if is_list else policy["cpuid"], "abcd"):
            if re.fullmatch("[01xks]{32}", mask := entry.get(f"e{register}x", "")):
                masks[int(entry["leaf"]) & 0xFFFFFFFF, int(entry.get("subleaf", 0)), register] = mask
        if not is_list and policy["msr"]:
            masks[_CAPS_WORD] = _without(masks.get(_CAPS_WORD, _ANY), _CAPS_BIT)
    return masks
