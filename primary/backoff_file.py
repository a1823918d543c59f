"""Passes the backoff after --max-output-delay to the guest's engine of a later term (docs/design/flow-control.md).

In a cluster that engine is another process, so the backoff is a file in the run directory. There is one for each
secondary, because the guest may have another standby in between.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from checkpointd.primary.machine.events import Backoff
from checkpointd.util import codec
from checkpointd.util.clock import Clock
from checkpointd.util.domain_info import DomainInfo, HostIdentity, identity_of


@codec.serializable
@dataclass(frozen=True, slots=True)
class _Stored:
    domain: str
    secondary: HostIdentity
    backoff: Backoff  # by CLOCK_MONOTONIC


class BackoffFile:
    """The backoff of one domain with the secondary at `address`. If the file is unusable, there is none."""

    def __init__(self, run_dir: Path, info: DomainInfo, address: str, clock: Clock) -> None:
        self._path = run_dir / "backoffs" / f"{info.uuid}-{address}"
        self._domain = identity_of(info)
        self._clock = clock

    def load(self, secondary: HostIdentity) -> Backoff | None:
        """Return the stored backoff. None: there is none, or the guest or the `secondary` has restarted since.

        The file is removed, because it would be outdated if this engine were killed.
        """
        stored = codec.load_if_valid(_Stored, self._path)
        self.store(secondary, None)
        if stored is None or (stored.domain, stored.secondary) != (self._domain, secondary):
            return None
        return replace(stored.backoff, until_ns=stored.backoff.until_ns - self._clock.to_monotonic(0))

    def store(self, secondary: HostIdentity, backoff: Backoff | None) -> None:
        """Replace the stored backoff with one for the process `secondary`, or remove it if `backoff` is None."""
        with suppress(OSError):
            if backoff is None:
                self._path.unlink()
                return
            backoff = replace(backoff, until_ns=self._clock.to_monotonic(backoff.until_ns))
            self._path.parent.mkdir(exist_ok=True)
            self._path.write_bytes(codec.dumps(_Stored(self._domain, secondary, backoff)))
