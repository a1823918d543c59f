"""CPU policies as Xen serialises them, and libxl's `cpuid` masks.

Sources: tools/libs/light/libxl_cpuid.c, tools/libs/guest/xg_cpuid_x86.c and xen/lib/x86/cpuid.c of Xen 4.17.
"""

from __future__ import annotations

import re
import struct
import sys
from collections.abc import Iterable, Mapping
from typing import Any

Leaves = Mapping[tuple[int, int], tuple[int, ...]]  # eax to edx, by leaf and subleaf
NONE = 0xFFFFFFFF  # the subleaf of a leaf that has none
_LEAF = struct.Struct("<6I")
_INTEL = (0x756E6547, 0x6C65746E, 0x49656E69)

OLDER: Leaves = {
    (0x0, NONE): (0xD, *_INTEL),
    (0x1, NONE): (0x306E4, 0, 0xF7BA2203, 0x1FCBFBFF),
    (0x7, 0): (0, 0x281, 0, 0xBC000400),
    (0xD, 1): (0x1, 0, 0, 0),
    (0x80000000, NONE): (0x80000008, 0, 0, 0),
    (0x80000001, NONE): (0, 0, 0x1, 0x2C100800),
}
# It also has FMA, MOVBE, BMI1, AVX2, BMI2, XSAVEC, and AVX-VNNI in a further subleaf.
NEWER: Leaves = {
    **OLDER,
    (0x1, NONE): (0x806F8, 0, 0xF7FA3203, 0x1FCBFBFF),
    (0x7, 0): (1, 0x3A9, 0, 0xBC000400),
    (0x7, 1): (0x10, 0, 0, 0),
    (0xD, 1): (0x3, 0, 0, 0),
}


def pack(cpu: Leaves) -> bytes:
    return b"".join(_LEAF.pack(*place, *cpu[place]) for place in sorted(cpu))


def unpack(data: bytes) -> Leaves:
    return {(leaf, subleaf): tuple(registers) for leaf, subleaf, *registers in _LEAF.iter_unpack(data)}


def parse_mask(item: str) -> dict[str, Any]:
    """Return libxl's JSON for an item of a `cpuid` list that has one register."""
    found = re.fullmatch(r"(\w+)(?:,(\d+))?:(e[abcd]x)=([01x]{32})", item) or sys.exit("while parsing CPUID line")
    return {"leaf": int(found[1], 0), **({"subleaf": int(found[2])} if found[2] else {}), found[3]: found[4]}


def masked(host: Leaves, masks: Iterable[Mapping[str, Any]]) -> Leaves:
    """Return the CPU of a new domain. Exits, as xl does, if a mask is for a leaf that the host does not have."""
    cpu = {place: list(registers) for place, registers in host.items()}
    for mask in masks:
        registers = cpu.get((mask["leaf"], mask.get("subleaf", NONE))) or sys.exit("Failed to apply CPUID policy")
        for index, name in enumerate(("eax", "ebx", "ecx", "edx")):
            pairs = zip(mask.get(name, "x" * 32), f"{registers[index]:032b}", strict=True)
            registers[index] = int("".join(old if new == "x" else new for new, old in pairs), 2)
    return {
        (leaf, subleaf): tuple(registers)
        for (leaf, subleaf), registers in cpu.items()
        if leaf <= cpu[leaf & 0x80000000, NONE][0] and (leaf != 7 or subleaf <= cpu[7, 0][0])
    }
