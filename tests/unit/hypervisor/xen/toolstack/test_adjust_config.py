"""The configuration passed to xl covers the guest's current memory size."""

from __future__ import annotations

import json

import pytest

from checkpointd.hypervisor.xen.toolstack.adjust_config import balloon_target, page_limit, with_memory_for

UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
MIB = 256  # pages


def config(**build: object) -> str:
    return json.dumps({"c_info": {"uuid": UUID}, "b_info": build}, separators=(",", ":"))


@pytest.mark.parametrize(
    ("target", "maximum", "mib", "becomes"),
    [
        (128, 256, 200, 200),  # ballooned up
        (128, 256, 257, 256),  # with special pages; capped at the maximum
        (128, 256, 64, 128),  # ballooned down: it may grow again
        (128, 128, 129, 128),
        (128, 256, 128, 128),
    ],
)
def test_memory_target_covers_current_size_up_to_maximum(target: int, maximum: int, mib: int, becomes: int) -> None:
    before = config(max_memkb=maximum << 10, target_memkb=target << 10, type="pvh")
    after = with_memory_for(before, mib * MIB)
    assert json.loads(after)["b_info"]["target_memkb"] == becomes << 10
    assert json.loads(after)["b_info"]["max_memkb"] == maximum << 10
    assert page_limit(after) == (becomes + 1) * MIB


def test_domid_is_removed() -> None:
    """A guest that arrived by `xl migrate -D` has one."""
    before = json.loads(config(max_memkb=400, target_memkb=400))
    before["c_info"]["domid"] = 7
    assert json.loads(with_memory_for(json.dumps(before), 1))["c_info"] == {"uuid": UUID}


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"b_info":{}}', '{"b_info":7}', config(target_memkb="much")])
def test_malformed_configuration_is_unchanged(text: str) -> None:
    assert with_memory_for(text, 1000) == text


@pytest.mark.parametrize(
    ("size", "target", "wanted"), [(160, 152, 152), (156, 152, 152), (100, 152, 92), (160, 92, 152), (300, 92, 192)]
)
def test_balloon_target_excludes_video_memory(size: int, target: int, wanted: int) -> None:
    """In MiB, with 8 of video memory and a maximum of 200."""
    assert balloon_target(size * 1024 + 300, target * 1024, 8 * 1024, 200 * 1024) == wanted * 1024
