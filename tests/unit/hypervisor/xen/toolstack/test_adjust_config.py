"""The configuration passed to xl covers the guest's current memory size."""

from __future__ import annotations

import json
import threading
from types import SimpleNamespace
from typing import Any

import pytest

from checkpointd.hypervisor.base import DomainInfo, HostIdentity
from checkpointd.hypervisor.xen.restore.feed import Feed
from checkpointd.hypervisor.xen.restore.receiver import InterruptedFeedError, XlTimeouts
from checkpointd.hypervisor.xen.toolstack.adjust_config import page_limit, with_memory_for
from checkpointd.native import Bitmap
from checkpointd.wire.stream.records import DomainType, RecordType
from checkpointd.wire.stream.writer import headers, record
from tests.support.fakes.xl_guest import RESERVATION

UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
MIB = 256  # pages
STATIC = headers(DomainType.HVM) + record(RecordType.STATIC_DATA_END)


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


def test_feed_sends_adjusted_configuration() -> None:
    fed: list[bytes] = []

    class Receive:
        identity = domid = None

        def start(self) -> None: ...

        def feed(self, part: Any) -> None:
            fed.append(bytes(part))

        def hold(self) -> None:
            raise InterruptedFeedError

    populated = Bitmap(1000)
    populated.add(0, 900)
    replica: Any = SimpleNamespace(nr_pfns=1000, populated=populated, lock=threading.Lock(), changed=None)
    text = config(max_memkb=4000, target_memkb=400)
    info = DomainInfo(UUID, 4, "shop", 1000, 100, "xen", HostIdentity("b", 0, 0), {"xl": text})
    receiver: Any = Receive()
    feed = Feed(lambda _: receiver, RESERVATION, info, STATIC, replica, XlTimeouts())
    feed._thread.join()
    feed.close()
    assert feed.error is None
    assert b'"target_memkb":3600' in b"".join(fed)
