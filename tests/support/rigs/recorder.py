"""Records checkpoints of a guest in a Remus stream file, as input for tests.

Usage: recorder.py DOMID FILE INTERVAL_S [EPOCHS]. Without EPOCHS, it records until SIGTERM. The module imports nothing
from `tests`, so that its source can be passed to `python -c` in a lab host.
"""

from __future__ import annotations

import signal
import sys
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from checkpointd.admin.snapshot.writer import CaptureFailedError, CaptureLimits, SnapshotWriter
from checkpointd.hypervisor.base import Domain, UnsafeOptions
from checkpointd.hypervisor.factory import choose_hypervisor

LIMITS = CaptureLimits(
    arena=64 << 20, mapping_budget=1 << 30, suspend_timeout_ns=60_000_000_000, max_precopy_iterations=10
)
POLL_INTERVAL = 0.05  # s; as in the primary's epoch loop


def record(
    domain: Domain, path: Path, interval: float, done: Callable[[int], bool], limits: CaptureLimits = LIMITS
) -> list[int]:
    """Write an epoch every `interval` s until `done(epoch count)`. Return the file offset at which each epoch ends."""
    ends: list[int] = []
    with path.open("wb") as file, closing(SnapshotWriter(domain, file.write, limits)) as capture:
        capture.begin()
        while not done(len(ends)):
            due = time.monotonic() + interval
            try:
                capture.take()
            except CaptureFailedError as error:
                sys.stderr.write(f"retrying: {error}\n")
            else:
                capture.seal()
                ends.append(file.tell())
            if time.monotonic() >= due:  # let the guest run after a long pause
                due = time.monotonic() + interval
            while (remaining := due - time.monotonic()) > 0:
                time.sleep(min(remaining, POLL_INTERVAL))
                capture.maintain()
    return ends


def main(domid: str, path: str, interval: str, epochs: str = "") -> None:
    signals = []
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    unsafe = UnsafeOptions(disk=False, output=False, untested=False)
    hypervisor = choose_hypervisor("xen", Path("/run/checkpointd"), "primary", unsafe)
    with closing(hypervisor.attach(int(domid))) as domain:
        record(domain, Path(path), float(interval), lambda count: bool(signals) or str(count) == epochs)


if __name__ == "__main__":
    main(*sys.argv[1:])
