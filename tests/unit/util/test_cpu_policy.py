"""The comparison of CPUs, and the `cpuid` setting that makes a guest fit all hosts."""

from __future__ import annotations

import ctypes
import ctypes.util
import json
import tomllib
from collections.abc import Sequence
from dataclasses import replace
from itertools import product
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from checkpointd.cli.tables import wrapped
from checkpointd.hypervisor.xen.inspection import cpu_policy
from checkpointd.util.cpu_policy import WORDS, CpuPolicy, cpuid_setting
from checkpointd.wire.messages import TEXT_MAX
from tests.support.fakes.xen_host import cpus
from tests.support.fakes.xen_host.cpus import NEWER, NONE, OLDER, Leaves

ARCH_CAPS = 1 << 29  # in edx of leaf 7
FAMILY_6 = "xxxx00000000xxxxxxxx0110xxxxxxxx"


def policy(cpu: Leaves, arch_caps: int = 0) -> CpuPolicy:
    leaves = {(leaf, sub % NONE): dict(zip("abcd", each, strict=True)) for (leaf, sub), each in cpu.items()}
    found = cpu_policy(leaves, arch_caps)
    return replace(found, native=found.leaves)


def masks_in(setting: str) -> list[dict[str, Any]]:
    return [cpus.parse_mask(item) for item in tomllib.loads(setting)["cpuid"]]


def config_with(masks: Sequence[object], msrs: Sequence[object] = ()) -> str:
    return json.dumps({"b_info": {"cpuid": {"cpuid": masks, "msr": msrs}}})


def fits(guest: CpuPolicy, host: CpuPolicy) -> bool:
    return not guest.missing_on(host) and all(map(int.__le__, guest.leaves, host.leaves))


@st.composite
def hosts(draw: st.DrawFn) -> tuple[Leaves, int]:
    """Any features and any highest leaves, and a value of MSR_ARCH_CAPABILITIES."""
    cpu = {(leaf, subleaf if leaf in (7, 0xD) else NONE): [0, 0, 0, 0] for leaf, subleaf, _ in WORDS}
    for leaf, subleaf, register in WORDS:
        cpu[leaf, subleaf if leaf in (7, 0xD) else NONE]["abcd".index(register)] = draw(st.integers(0, NONE))
    cpu[0, NONE] = [draw(st.sampled_from((5, 0xB, 0xD))), 1, 0, 0]
    cpu[7, 0][0] = draw(st.integers(0, 2))
    cpu[0x80000000, NONE] = [draw(st.sampled_from((0x80000008, 0x80000021))), 0, 0, 0]
    return cpus.masked({place: tuple(each) for place, each in cpu.items()}, ()), draw(st.integers(0, 3))


@given(st.lists(hosts(), min_size=2, max_size=4))
def test_guest_with_the_setting_boots_on_every_host_and_fits_all_others(pool: list[tuple[Leaves, int]]) -> None:
    offered = [policy(*host) for host in pool]
    setting = cpuid_setting(offered[0], offered, "{}")
    for (cpu, arch_caps), standby in product(pool, offered):
        assert fits(policy(cpus.masked(cpu, masks_in(setting)), arch_caps), standby)
    assert len(setting) < TEXT_MAX // 2
    assert masks_in("\n".join(wrapped(setting))) == masks_in(setting)


def test_setting_masks_only_the_differences() -> None:
    other_vendor = replace(policy(OLDER), features=(0,), vendor=1)
    assert masks_in(cpuid_setting(policy(NEWER), [policy(OLDER), policy(NEWER), other_vendor, CpuPolicy()], "")) == [
        {"leaf": 1, "ecx": "xxxxxxxxx0xxxxxxxxx0xxxxxxxxxxxx"},
        {"leaf": 7, "subleaf": 0, "eax": "0" * 32},
        {"leaf": 7, "subleaf": 0, "ebx": "xxxxxxxxxxxxxxxxxxxxxxx0xx0x0xxx"},
        {"leaf": 0xD, "subleaf": 1, "eax": "x" * 30 + "0x"},
    ]


def test_setting_keeps_the_guests_masks_that_every_host_can_apply() -> None:
    own = [
        {"leaf": 1, "eax": FAMILY_6, "ecx": "xxxxxx0xx1" + "x" * 22},
        {"leaf": 7, "subleaf": 1, "eax": "0" * 32},
        {"leaf": 0x80000001, "edx": '"; kernel="/tmp/other"; padding="'},
    ]
    for config in (config_with(own), json.dumps({"b_info": {"cpuid": own}})):
        setting = cpuid_setting(policy(NEWER), [policy(OLDER)], config)
        assert masks_in(setting)[:2] == [
            {"leaf": 1, "eax": FAMILY_6},
            {"leaf": 1, "ecx": "xxxxxx0xx0xxxxxxxxx0xxxxxxxxxxxx"},
        ]
        assert "0x7,1" not in setting
        assert "kernel" not in setting


def test_difference_or_mask_in_arch_capabilities_hides_that_msr() -> None:
    hidden = [{"leaf": 7, "subleaf": 0, "edx": "xx0" + "x" * 29}]
    immune, affected = replace(policy(OLDER, 1 << 26), model=0x806F8), policy(OLDER)
    assert (immune.missing_on(affected), affected.missing_on(immune)) == ({(7, 0, "d"): ARCH_CAPS}, {})
    assert masks_in(cpuid_setting(immune, [affected], "")) == hidden
    assert masks_in(cpuid_setting(affected, [affected], config_with([], [{"index": 0x10A}]))) == hidden


@pytest.mark.parametrize(
    ("place", "registers", "arch_caps"),
    [
        pytest.param((7, 0), (0, 0x281 | 1 << 6 | 1 << 13, 0, 0xBC000400), 0, id="x87 quirks, which Xen always adds"),
        pytest.param((7, 0), (0, 0x281, 0, 0xBC000410), 0, id="fast REP MOVSB"),
        pytest.param((0x80000001, NONE), (0, 0, 0x1, 0x2D93FBFF), 0, id="AMD's copies of leaf 1"),
        pytest.param((7, 0), OLDER[7, 0], 1 << 2, id="a flaw that the host does not have"),
    ],
)
def test_bits_that_are_safe_on_any_host_are_not_missing(
    place: tuple[int, int], registers: tuple[int, ...], arch_caps: int
) -> None:
    assert not policy({**OLDER, place: registers}, arch_caps).missing_on(policy(OLDER))


@pytest.mark.parametrize(
    ("leaves", "arch_caps", "is_immunity"),
    [
        pytest.param({}, 1 << 62, True, id="ITS_NO, which Xen adds"),
        pytest.param({}, 1 << 26 | 1 << 27, True, id="GDS_NO and RFDS_NO"),
        pytest.param({(0x80000021, NONE): (0, 0, 0b110, 0)}, 0, True, id="TSA_SQ_NO and TSA_L1_NO"),
        pytest.param({}, 1 << 8, False, id="TAA_NO, which depends on TSX"),
        pytest.param({(0x80000021, NONE): (1 << 27, 0, 0, 0)}, 0, False, id="SBPB, which the guest writes to an MSR"),
    ],
)
def test_immunity_that_an_update_reports_is_missing_only_on_another_model(
    leaves: Leaves, arch_caps: int, is_immunity: bool
) -> None:
    updated = policy({**OLDER, **leaves}, arch_caps)
    assert updated.fits(policy(OLDER)) == is_immunity
    assert not updated.fits(replace(policy(OLDER), model=0x306E7))


def test_policy_survives_its_text_form_and_other_text_is_unknown() -> None:
    assert CpuPolicy.parse(str(cpu := policy(NEWER, 1 << 62))) == cpu
    assert {CpuPolicy.parse(text) for text in ("", "1/2", "1/2/3/4", str(CpuPolicy()))} == {CpuPolicy()}


@pytest.mark.skipif(not ctypes.util.find_library("xenlight"), reason="libxenlight is not installed")
def test_libxl_parses_each_item_of_the_setting() -> None:
    parse = ctypes.CDLL(ctypes.util.find_library("xenlight")).libxl_cpuid_parse_config_xend
    older = policy({**OLDER, (0, NONE): (0xB, *OLDER[0, NONE][1:]), (0x80000001, NONE): (0, 0, 0, 0)})
    items, masks = tomllib.loads(cpuid_setting(policy(NEWER), [older], ""))["cpuid"], ctypes.c_void_p()
    assert [parse(ctypes.byref(masks), item.encode()) for item in items] == [0] * 6
    assert parse(ctypes.byref(masks), b"5.5=0") != 0
