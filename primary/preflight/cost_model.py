"""Predicts the cost of protection from a sample of the guest and one of the link. Pure; times are nanoseconds.

The model is the steady state of Remus with one client that waits for each reply. The guest runs until the scheduler or
flow control ends the epoch, is paused, and stays suspended for as long as the transfer lags.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from dataclasses import dataclass
from typing import Final

from checkpointd.daemon.units import SECOND
from checkpointd.primary.machine.flow_control import MIN_RUN_NS, min_run_ns
from checkpointd.primary.machine.scheduler import MIN_QUIET_NS, QUIET_DIVISOR, SATURATION, Fixed, IntervalPolicy
from checkpointd.primary.machine.window import window_bytes
from checkpointd.primary.send.compression_policy import CODEC_DECODE_COST

# Each daemon's CPU time for an empty epoch, in empty probes. Both consist mostly of system calls and thread wakeups.
EPOCH_PROBES: Final = 10
EPOCH_BYTES: Final = 2048  # the headers of an empty epoch, and the registers of a vCPU
SECONDARY_COPIES: Final = 2  # verifying a page, and committing it, each take about as long as capturing it
RUN_STEP: Final = 1.02  # the ratio of two consecutive run times that are tried


@dataclass(frozen=True, slots=True)
class StageSample:
    """One stage of the data path, applied to the guest's dirty pages."""

    ratio: float = 1.0  # output bytes per input byte
    ns_per_byte: float = 0.0  # of input


@dataclass(frozen=True, slots=True, kw_only=True)
class GuestSample:
    """The behaviour of a guest without protection."""

    dirty: tuple[tuple[float, float], ...]  # two or more run times, ascending, each with the bytes of its dirty pages
    ram_bytes: int
    disk_bytes_per_s: float
    cpu_share: float  # of its busiest vCPU
    suspend_ns: int
    pause_ns: int  # from the suspend request to the resume, without copying
    capture: StageSample  # into whole pages and deltas
    codec: StageSample  # on the output of `capture`
    own_suspend_ns: int = 0  # the median time that the guest takes to suspend itself; 0: its host stops it

    def dirty_bytes(self, run_ns: float) -> float:
        """Interpolate `dirty`. Beyond its end, the last slope continues."""
        index = min(max(bisect_left(self.dirty, (run_ns,)), 1), len(self.dirty) - 1)
        (start, first), (end, last) = self.dirty[index - 1 : index + 1]
        return min(first + (last - first) * max(run_ns - start, 0) / (end - start), self.ram_bytes)


@dataclass(frozen=True, slots=True)
class LinkSample:
    """The encrypted connection to the secondary's bulk port."""

    round_trip_ns: int
    bytes_per_s: float
    probe_cpu_ns: int  # this host's CPU time for an empty probe and its reply


@dataclass(frozen=True, slots=True, kw_only=True)
class Cost:
    """The cost of protecting one guest. This is `cost` in the JSON of `checkpointd check --estimate`."""

    measured: bool  # the guest is protected, and its primary has reported these values
    latency_ns: int | None  # added to a round trip; None: it was measured, and the guest has sent nothing
    bytes_per_s: int  # on the link
    slowdown: float  # the share of the time for which the guest is suspended, by pauses and the throttle
    throttled: bool


@dataclass(frozen=True, slots=True)
class _Epoch:
    run_ns: float
    nbytes: float  # before compression
    sent_bytes: float
    pause_ns: float
    transfer_ns: float  # from the end of the pause to the ack
    cpu_ns: float  # of the primary, between two pauses


def predict(guest: GuestSample, link: LinkSample, policy: IntervalPolicy, compression: str, arena_bytes: int) -> Cost:
    """Return the cost with an unlimited throttle. `compression`: --compression."""
    limit = arena_bytes if arena_bytes < guest.ram_bytes else math.inf
    epoch = _epoch(guest, link, compression, MIN_RUN_NS)
    while epoch.run_ns < _scheduled_run_ns(epoch, policy, guest.cpu_share):
        ns_per_byte = (epoch.transfer_ns - link.round_trip_ns) / max(epoch.nbytes, 1)
        if epoch.nbytes > window_bytes(ns_per_byte, policy.ns, limit) and epoch.run_ns >= min_run_ns(guest.suspend_ns):
            break
        epoch = _epoch(guest, link, compression, epoch.run_ns * RUN_STEP)
    period_ns = max(epoch.run_ns + epoch.pause_ns, epoch.transfer_ns)
    # If the ack comes after the guest's next run, the client's next request misses a checkpoint.
    periods = 1 if epoch.transfer_ns < epoch.run_ns else 2
    return Cost(
        measured=False,
        latency_ns=round(periods * period_ns),
        bytes_per_s=round(epoch.sent_bytes * SECOND / period_ns),
        slowdown=1 - epoch.run_ns / period_ns,
        throttled=period_ns > epoch.run_ns + epoch.pause_ns,
    )


def typical_pause_ns(guest: GuestSample, policy: IntervalPolicy) -> int:
    """Return the pause, with its copying, after the guest has run for the base interval."""
    return round(guest.pause_ns + guest.dirty_bytes(policy.ns) * guest.capture.ns_per_byte)


def _scheduled_run_ns(epoch: _Epoch, policy: IntervalPolicy, cpu_share: float) -> float:
    """Return how long the scheduler lets the guest run after such an epoch. It also has to wait for a free arena."""
    period_ns: float = policy.ns
    if not isinstance(policy, Fixed):
        cost_ns = epoch.pause_ns + epoch.cpu_ns
        quiet = epoch.pause_ns + epoch.transfer_ns + max(epoch.pause_ns / QUIET_DIVISOR, MIN_QUIET_NS)
        spare_cpu = (cost_ns + cpu_share * epoch.run_ns) / SATURATION
        period_ns = min(period_ns, max(quiet, cost_ns / policy.overhead, spare_cpu))
    return max(period_ns, epoch.transfer_ns, 2 * epoch.pause_ns) - epoch.pause_ns


def _epoch(guest: GuestSample, link: LinkSample, compression: str, run_ns: float) -> _Epoch:
    """Return the epoch of this run time. Disk writes count as incompressible, and no two steps overlap."""
    memory, writes = guest.dirty_bytes(run_ns), guest.disk_bytes_per_s * run_ns / SECOND
    wire_ns_per_byte, copy_ns = SECOND / link.bytes_per_s, memory * guest.capture.ns_per_byte
    compressed, codec, encode_ns = memory * guest.capture.ratio, guest.codec, 0.0
    saves_time = codec.ns_per_byte * (1 + CODEC_DECODE_COST) < (1 - codec.ratio) * wire_ns_per_byte
    if compression == "always" or (compression == "auto" and saves_time):
        compressed, encode_ns = compressed * codec.ratio, compressed * codec.ns_per_byte
    decode_ns = encode_ns * CODEC_DECODE_COST
    sent = EPOCH_BYTES + compressed + writes
    fixed_ns = EPOCH_PROBES * link.probe_cpu_ns
    primary_ns, secondary_ns = fixed_ns + encode_ns, fixed_ns + decode_ns + SECONDARY_COPIES * copy_ns
    return _Epoch(
        run_ns=run_ns,
        nbytes=memory + writes,
        sent_bytes=sent,
        pause_ns=guest.pause_ns + copy_ns,
        transfer_ns=primary_ns + link.round_trip_ns + sent * wire_ns_per_byte + secondary_ns,
        cpu_ns=primary_ns,
    )
