"""`checkpointd save`: writes a guest's image as `xl save` does, but stops the guest only for one short pause."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from checkpointd.snapshot.writer import Capture

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.hypervisor.base import Domain
    from checkpointd.snapshot.writer import Limits
    from checkpointd.stream.records import Octets


@dataclass(frozen=True, slots=True)
class Saved:
    octets: int
    pause_ns: int  # how long the guest stood still; with `stay` it still does


def save(
    domain: Domain,
    write: Callable[[Octets], object],
    limits: Limits,
    *,
    stay: bool,
    progress: Callable[[int, int], None],
) -> Saved:
    """Write an attached domain as a plain stream: live rounds until little is dirty, then one pause. With `stay` the
    guest is left suspended, in the state that the image has, until the domain is closed. Raises as Capture.begin()
    does. The guest runs on after an error, at the latest once the domain is closed.
    """
    octets = 0

    def count(part: Octets) -> None:
        nonlocal octets
        write(part)
        octets += memoryview(part).nbytes

    capture = Capture(domain, count, limits, progress=progress)
    try:
        capture.begin()
        outcome = capture.take(stay=stay)
        capture.end()
    finally:
        capture.close()
    return Saved(octets, outcome.pause_ns)
