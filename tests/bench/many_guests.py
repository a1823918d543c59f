"""Compares many guests on one secondary with one guest that has as many dirty pages as all of them."""

from __future__ import annotations

import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from checkpointd.daemon.units import parse_duration
from checkpointd.util.proc import cpu_time
from deploy.demos.rig import Rig
from tests.bench.embedded_guest import SYNC_TIMEOUT
from tests.bench.results import Goal, Measurement, Spread, compare
from tests.bench.runner import Size
from tests.support.measurement.host_info import HostInfo

TEXT = "many guests on one secondary at a constant total dirty rate: median pause, memory, CPU"


# Options of the primaries and of the secondary.
Pace = dict[str, str]
FAST = {"INTERVAL": "100ms"}
# Two processors carry 64 guests at this pace only; how many at 100 ms is measured.
SLOW = {"INTERVAL": "2s", "HEARTBEAT": "500ms", "PEER_TIMEOUT": "10s"}
# (guests and their pace, dirty pages of all, memory of each, turns, seconds of each)
SIZES = {
    Size.SMALL: (((2, FAST),), 512, "16MiB", 1, 1.0),
    Size.FULL: (((8, FAST), (64, SLOW)), 2_048, "16MiB", 3, 20.0),
}
MOST = {Size.SMALL: 2, Size.FULL: 64}  # guests at most, where more and more are protected until their epochs come late
LATE = 1.1  # epochs come late if they are more than so many intervals apart
RATE = 10  # rewrites a second of each page, so that all are dirty in every epoch
SAME = Goal(1.2)
AT_ONCE = 4  # primaries that start together; 64 at once would miss their heartbeat timeouts


def run(size: Size, host: HostInfo) -> Iterator[Measurement]:
    sizes, pages, memory, rounds, seconds = SIZES[size]
    for count, pace in sizes:
        share = pages // count
        found = [
            [_measure(guests, each, memory, pace, seconds) for guests, each in ((count, share), (1, pages), (1, share))]
            for _ in range(rounds)
        ]
        many, one, alone = ([turn[i][0] for turn in found] for i in range(3))
        what = f"{count} of {share:,} pages at {pace['INTERVAL']}"
        yield compare(f"{what}, median pause", "ms", many, f"1 of {pages:,}", one, SAME, scale=1e-6)
        yield compare(f"{what}, median pause", "ms", many, f"1 of {share:,}", alone, scale=1e-6)
        yield Measurement(
            f"{what}, secondary's memory per guest", "MiB", Spread.of([turn[0][1] / count for turn in found])
        )
        yield Measurement(f"{what}, all of it", "processors", Spread.of([turn[0][2] for turn in found]))
    (count, pace), *_ = sizes
    share = pages // count
    with _rig(pace) as rig:
        carried = _carried(rig, share, memory, pace, seconds / 2, MOST[size])
    yield Measurement(
        f"guests of {share:,} pages at {pace['INTERVAL']}, before epochs come late", "guests", Spread.of([carried])
    )


def _measure(count: int, pages: int, memory: str, pace: Pace, seconds: float) -> tuple[float, float, float]:
    """Protect `count` guests for `seconds`. Return the median of their median pauses (ns), the standby's own memory
    (MiB), and how many processors all processes together kept busy.
    """
    with _rig(pace) as rig:
        standby = rig.secondary().ready()
        for first in range(1, count + 1, AT_ONCE):
            _protect(rig, range(first, min(first + AT_ONCE, count + 1)), pages, memory)
        before = _processors(rig)
        time.sleep(seconds)
        used = (_processors(rig) - before) / seconds
        pause = median(status["pause_p50_ns"] for status in rig.statuses("primary"))
        return pause, _own_mib(standby.pid), used


def _carried(rig: Rig, pages: int, memory: str, pace: Pace, seconds: float, most: int) -> int:
    """Return how many guests of `pages` dirty pages can be protected before their epochs come late: at most `most`."""
    rig.secondary().ready()
    for count in range(AT_ONCE, most + 1, AT_ONCE):
        _protect(rig, range(count - AT_ONCE + 1, count + 1), pages, memory)
        before = _epochs(rig)
        time.sleep(seconds)
        epochs = _epochs(rig) - before
        if seconds * count / epochs > LATE * parse_duration(pace["INTERVAL"]) / 1e9:
            return count - AT_ONCE
    return most


def _epochs(rig: Rig) -> int:
    """Return how many epochs were acked so far, of all guests."""
    return sum(status["acked_epoch"] for status in rig.statuses("primary"))


def _protect(rig: Rig, domids: range, pages: int, memory: str) -> None:
    for domid in domids:
        program = f"dirty:{pages}@{RATE}"
        rig.guest_is_up(rig.guest(domid, "--memory", memory, "--program", program))
    for engine in [rig.primary(domid) for domid in domids]:
        engine.state("protected", timeout=SYNC_TIMEOUT)


@contextmanager
def _rig(pace: Pace) -> Iterator[Rig]:
    directory = Path(tempfile.mkdtemp(prefix="b", dir="/tmp"))
    try:
        with Rig(directory) as rig:
            rig.environment.update({f"CHECKPOINTD_{name}": value for name, value in pace.items()})
            yield rig
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def _processors(rig: Rig) -> float:
    """Return the seconds of processor time that all processes of the rig have taken."""
    return sum(cpu_time(daemon.pid) for daemon in rig.daemons)


def _own_mib(pid: int) -> float:
    """Return a process's anonymous and shared memory in MiB. Replicas are in it, because their images are memfds."""
    status = Path(f"/proc/{pid}/status").read_text(encoding="utf-8")
    kib = {line.split(":")[0]: line.split()[1] for line in status.splitlines() if line.endswith("kB")}
    return (int(kib["RssAnon"]) + int(kib["RssShmem"])) / 1024
