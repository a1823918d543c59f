"""The compression of disk writes is suspended while it gains nothing."""

from __future__ import annotations

from random import Random
from unittest.mock import Mock

import pytest

from checkpointd.primary.memory.capture import Frame
from checkpointd.primary.send import compressor as module
from checkpointd.primary.send.compressor import SKIP_DIVISOR, Compressor
from checkpointd.util.clock import Clock
from checkpointd.wire.compression import FrameCodec
from checkpointd.wire.frames import Kind

SIZE = 4096  # bytes of a frame
MOST_SKIPPED = 32  # frames in a row
NOISE = Frame(Kind.WRITES, memoryview(Random(1).randbytes(SIZE)), b"")
ZEROS = Frame(Kind.WRITES, memoryview(bytes(SIZE)), b"")


@pytest.fixture(autouse=True)
def pack(monkeypatch: pytest.MonkeyPatch) -> Mock:
    pack = Mock(wraps=FrameCodec().pack)
    monkeypatch.setattr(FrameCodec, "pack", pack)
    monkeypatch.setattr(module, "MAX_SKIP", MOST_SKIPPED * SIZE)
    return pack


def after_noise(mode: str, frames: int) -> Compressor:
    compressor = Compressor(mode, Clock(lambda: 0))
    for _ in range(frames):
        assert compressor.compress(NOISE) == (Kind.WRITES, NOISE.payload)
    return compressor


@pytest.mark.parametrize(("mode", "attempts"), [("off", [0]), ("auto", range(30, 60)), ("always", [1000])])
def test_compress_incompressible_writes_are_only_probed_by_default(pack: Mock, mode: str, attempts: range) -> None:
    after_noise(mode, 1000)
    assert pack.call_count in attempts


@pytest.mark.parametrize("frames", [0, 1, 3, 4, 20, 100, 1000])
def test_compress_after_incompressible_writes_resumes_within_a_bound(frames: int) -> None:
    compressor = after_noise("auto", frames)
    kinds = [compressor.compress(ZEROS)[0] for _ in range(2 * MOST_SKIPPED)]
    skipped = kinds.index(Kind.COMPRESSED)
    assert skipped <= min(frames // SKIP_DIVISOR, MOST_SKIPPED)
    assert Kind.WRITES not in kinds[skipped:]


def test_compress_alternating_writes_loses_no_gain() -> None:
    compressor = after_noise("auto", 0)
    kinds = [compressor.compress(frame)[0] for frame in [NOISE, NOISE, NOISE, ZEROS] * 50]
    assert kinds.count(Kind.COMPRESSED) == 50
