"""A device model's state, from its encoding to the replica."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import closing

import pytest

from checkpointd.native import DeltaBaseError
from checkpointd.secondary.receive.budget import Budget
from checkpointd.secondary.receive.content import DEVICES, SECTIONS, Part
from checkpointd.secondary.replica import Replica
from checkpointd.wire.compression import ZstdCodec
from checkpointd.wire.device_state import encode
from checkpointd.wire.stream.libxl import LibxlType
from checkpointd.wire.stream.writer import record
from tests.support.fakes.page_parts import KEY, commit, load, local_replica

BODY = random.Random(0).randbytes(20_000)


def state(prefix: bytes) -> bytes:
    return record(LibxlType.EMULATOR_CONTEXT, prefix + BODY)


def received(epoch: int, new: bytes, base: bytes) -> Part:
    kind, payload = encode(new, base, KEY, ZstdCodec())
    part = load(epoch)
    del part.content[DEVICES]
    part.content[SECTIONS[kind]] = SECTIONS[kind].join([payload])
    return part


@pytest.fixture
def replica() -> Iterator[Replica]:
    with closing(local_replica("devices", 8, Budget(1 << 20))) as replica:
        commit(replica, received(1, state(b"a"), b""))
        yield replica


def test_delta_of_small_change_is_small() -> None:
    assert len(encode(state(b"b"), state(b"a"), KEY, ZstdCodec())[1]) < 100


def test_state_of_any_length_is_committed_exactly_after_repeated_admission(replica: Replica) -> None:
    for epoch, prefix in enumerate([b"a", b"b", b"cc", b"dd", b"e" * 5000, b"f" * 5000, b""], 2):
        base = replica.devices
        part = received(epoch, state(prefix), base)
        replica.admit(part, KEY)
        assert replica.devices == base
        commit(replica, part)
        assert replica.devices == state(prefix)


def test_base_outlasts_aborted_and_invalidated_epochs(replica: Replica) -> None:
    replica.admit(received(2, state(b"b"), state(b"a")), KEY)
    replica.invalidate_epoch()
    commit(replica, received(3, state(b"c"), state(b"a")))
    assert replica.devices == state(b"c")


@pytest.mark.parametrize("base", [b"x", b"", b"x" * 9])
def test_delta_against_another_base_is_not_admitted(replica: Replica, base: bytes) -> None:
    with pytest.raises(DeltaBaseError, match="differs"):
        replica.admit(received(2, state(base), state(base)), KEY)
    assert replica.devices == state(b"a")


def test_delta_of_the_padding_is_not_admitted(replica: Replica) -> None:
    with pytest.raises(DeltaBaseError, match="exceeds"):
        replica.admit(received(2, state(b"a")[:-1] + b"x", state(b"a")), KEY)
