"""--compression auto, on a model of the link and the codec. Costs are ns per byte."""

from __future__ import annotations

import pytest

from checkpointd.primary.send.compression_policy import CALIBRATION_PERIOD, SLOW_PARTS, CompressionPolicy

MIB = 1 << 20
CODEC = 3
FAST, GIGABIT, SLOW = 1, 8, 800


def run(
    policy: CompressionPolicy, wire: int, nbytes: int, parts: int = 100, *, ratio: int = 4, blocked_ns: int = 0
) -> float:
    """Send parts, and return the share of their frames that were passed to the codec."""
    size, compressed = min(nbytes, MIB), 0
    for _ in range(parts):
        policy.begin(nbytes)
        sent = codec_ns = 0
        for _ in range(nbytes // size):
            sent += size // ratio if policy.compress else size
            if policy.compress:
                compressed, codec_ns = compressed + size, codec_ns + size * CODEC
                policy.compressed(size, size // ratio, size * CODEC)
        policy.sent(sent, max(sent * wire, codec_ns) + 2_000_000 + blocked_ns, blocked_ns)
    return compressed / (parts * nbytes)


@pytest.mark.parametrize("wire", [FAST, GIGABIT])
def test_small_epochs_on_a_fast_link_are_never_compressed(wire: int) -> None:
    policy = CompressionPolicy()
    run(policy, wire, 8 * MIB)  # the sync
    assert run(policy, wire, 40_000, 1000) == 0


@pytest.mark.parametrize(("wire", "nbytes"), [(SLOW, 40_000), (SLOW, 8 * MIB), (GIGABIT, 8 * MIB)])
def test_compression_follows_the_speed_of_the_link(wire: int, nbytes: int) -> None:
    policy = CompressionPolicy()
    for _ in range(2):
        assert run(policy, wire, nbytes) > 0.9
        run(policy, FAST, 8 * MIB, CALIBRATION_PERIOD)
        assert run(policy, FAST, nbytes) < 0.01


def test_incompressible_data_is_only_probed_until_it_changes() -> None:
    policy = CompressionPolicy()
    assert run(policy, GIGABIT, 8 * MIB, ratio=1) < 0.03
    run(policy, GIGABIT, 8 * MIB)
    assert run(policy, GIGABIT, 8 * MIB) > 0.9


def test_stalls_and_long_pauses_do_not_start_compression() -> None:
    policy = CompressionPolicy()
    run(policy, FAST, 8 * MIB)
    run(policy, SLOW, 8 * MIB, SLOW_PARTS - 1)
    assert run(policy, FAST, 8 * MIB, blocked_ns=10**9) < 0.01
